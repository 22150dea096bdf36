//! Draws a batch's transaction dependency graph as SVG. Each connected component is drawn separately, with one column
//! per dependency depth. Transactions without conflicts are counted but not drawn.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use ledger::dependency::{Conflict, ConflictKind};
use prover::graph::{Graph, GraphNode};

const COLUMN_WIDTH: usize = 96;
const ROW_HEIGHT: usize = 34;
const MARGIN: usize = 24;
const HEADER_HEIGHT: usize = 92;
const NODE_RADIUS: usize = 11;
/// The width of the drawing's legend, in pixels.
const LEGEND_WIDTH: usize = 760;
/// The maximum number of connected components to draw. Further components are only counted.
const DRAWN_GRAPH_COMPONENTS_MAX: usize = 60;
/// The width in pixels beyond which the next connected component wraps to a new row.
const WRAP_WIDTH: usize = 1_200;

const TEXT_COLOR: &str = "#424a53";
const MUTED_TEXT_COLOR: &str = "#8c959f";
const COMMITTED_COLOR: &str = "#1f6feb";
const REJECTED_COLOR: &str = "#c1121f";
const CRITICAL_PATH_COLOR: &str = "#bf8700";

struct Coordinates {
    x: usize,
    y: usize,
}

/// Renders a dependency graph as SVG, with `name` in the title.
pub fn render_svg(name: &str, graph: &Graph) -> String {
    let mut components: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (position, node) in graph.nodes.iter().enumerate() {
        components.entry(node.connected_component_index).or_default().push(position);
    }
    let isolated_count = components.values().filter(|members| members.len() == 1).count();
    let mut drawn_components: Vec<&Vec<usize>> = components.values().filter(|members| members.len() > 1).collect();
    drawn_components.sort_by_key(|members| std::cmp::Reverse(members.len()));
    let omitted_count = drawn_components.len().saturating_sub(DRAWN_GRAPH_COMPONENTS_MAX);
    drawn_components.truncate(DRAWN_GRAPH_COMPONENTS_MAX);
    let mut positions: BTreeMap<usize, Coordinates> = BTreeMap::new();
    let (mut x, mut y, mut tallest, mut width) = (MARGIN, HEADER_HEIGHT, 0, LEGEND_WIDTH);
    for members in drawn_components {
        let (columns, rows) = component_grid_size(graph, members);
        if x > MARGIN && x + columns * COLUMN_WIDTH > WRAP_WIDTH {
            (x, y, tallest) = (MARGIN, y + tallest * ROW_HEIGHT + ROW_HEIGHT / 2, 0);
        }
        lay_out_component(graph, members, (x, y), &mut positions);
        x += columns * COLUMN_WIDTH;
        tallest = tallest.max(rows);
        width = width.max(x);
    }
    let height = y + tallest * ROW_HEIGHT + MARGIN;
    let width = width + MARGIN;
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\" \
         font-family=\"system-ui, sans-serif\" font-size=\"11\" fill=\"{TEXT_COLOR}\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         <text x=\"{MARGIN}\" y=\"28\" font-size=\"16\" font-weight=\"600\">{name}: transactions {}, levels {}</text>\n\
         <text x=\"{MARGIN}\" y=\"47\">{isolated_count} transactions without conflicts are not drawn{}</text>\n",
        graph.nodes.len(),
        graph.dependency_level_count,
        if omitted_count > 0 { format!(", nor are {omitted_count} smaller components") } else { String::new() }
    );
    draw_legend(&mut text);
    for conflict in &graph.conflicts {
        draw_edge(&mut text, graph, conflict, &positions);
    }
    for (number, position) in &positions {
        if let Some(node) = graph.nodes.get(*number) {
            draw_transaction(&mut text, node, position, graph.critical_path.contains(number));
        }
    }
    text.push_str("</svg>");
    text
}

/// Returns the number of columns and rows that a connected component occupies in the drawing.
fn component_grid_size(graph: &Graph, members: &[usize]) -> (usize, usize) {
    let mut rows: BTreeMap<usize, usize> = BTreeMap::new();
    for node in members.iter().filter_map(|index| graph.nodes.get(*index)) {
        *rows.entry(node.dependency_depth).or_default() += 1;
    }
    let (first, last) = (rows.keys().next().copied().unwrap_or(0), rows.keys().last().copied().unwrap_or(0));
    (last - first + 1, rows.values().copied().max().unwrap_or(1))
}

fn lay_out_component(
    graph: &Graph,
    members: &[usize],
    (x, y): (usize, usize),
    positions: &mut BTreeMap<usize, Coordinates>,
) {
    let first_level = members
        .iter()
        .filter_map(|position| graph.nodes.get(*position))
        .map(|node| node.dependency_depth)
        .min()
        .unwrap_or(0);
    let mut rows: BTreeMap<usize, usize> = BTreeMap::new();
    for number in members {
        let Some(node) = graph.nodes.get(*number) else { continue };
        let row = rows.entry(node.dependency_depth).or_default();
        let position = Coordinates {
            x: x + (node.dependency_depth - first_level) * COLUMN_WIDTH + COLUMN_WIDTH / 2,
            y: y + *row * ROW_HEIGHT + ROW_HEIGHT / 2,
        };
        *row += 1;
        positions.insert(*number, position);
    }
}

fn draw_legend(text: &mut String) {
    let entries = [
        (MARGIN, edge_style(ConflictKind::ReadAfterWrite), "read after write"),
        (MARGIN + 135, edge_style(ConflictKind::WriteAfterWrite), "write after write"),
        (MARGIN + 270, edge_style(ConflictKind::WriteAfterRead), "write after read"),
    ];
    for (x, style, name) in entries {
        append_formatted(
            text,
            format_args!("<path d=\"M{x} 66h22\" {style}/><text x=\"{}\" y=\"70\">{name}</text>\n", x + 28),
        );
    }
    let x = MARGIN + 400;
    append_formatted(
        text,
        format_args!(
            "<circle cx=\"{x}\" cy=\"66\" r=\"6\" fill=\"#fff\" stroke=\"{REJECTED_COLOR}\" stroke-width=\"2\"/>\
             <text x=\"{}\" y=\"70\">rejected; dashed: its winner</text>\
             <circle cx=\"{}\" cy=\"66\" r=\"6\" fill=\"{COMMITTED_COLOR}\" stroke=\"{CRITICAL_PATH_COLOR}\" stroke-width=\"3\"/>\
             <text x=\"{}\" y=\"70\">on the critical path</text>\n",
            x + 12,
            x + 180,
            x + 193
        ),
    );
}

const fn edge_style(kind: ConflictKind) -> &'static str {
    match kind {
        ConflictKind::ReadAfterWrite => "stroke=\"#8c959f\" stroke-width=\"1.4\" fill=\"none\"",
        ConflictKind::WriteAfterWrite => {
            "stroke=\"#c1121f\" stroke-width=\"1.4\" stroke-dasharray=\"4 3\" fill=\"none\""
        }
        ConflictKind::WriteAfterRead => {
            "stroke=\"#1a7f37\" stroke-width=\"1.4\" stroke-dasharray=\"1 3\" fill=\"none\""
        }
    }
}

fn draw_edge(text: &mut String, graph: &Graph, conflict: &Conflict, positions: &BTreeMap<usize, Coordinates>) {
    let (Some(from), Some(to)) = (positions.get(&conflict.earlier), positions.get(&conflict.later)) else { return };
    let follows = |pair: &[usize]| pair == [conflict.earlier, conflict.later];
    let on_path = graph.critical_path.windows(2).any(follows);
    let (start, end) = (from.x + NODE_RADIUS, to.x.saturating_sub(NODE_RADIUS));
    let middle = usize::midpoint(start, end);
    let path_data = format!("M{start} {}C{middle} {} {middle} {} {end} {}", from.y, from.y, to.y, to.y);
    if on_path {
        append_formatted(
            text,
            format_args!(
                "<path d=\"{path_data}\" stroke=\"{CRITICAL_PATH_COLOR}\" stroke-width=\"4\" opacity=\"0.35\" fill=\"none\"/>\n"
            ),
        );
    }
    append_formatted(text, format_args!("<path d=\"{path_data}\" {}/>\n", edge_style(conflict.kind)));
}

fn draw_transaction(text: &mut String, node: &GraphNode, position: &Coordinates, on_path: bool) {
    let Coordinates { x, y } = position;
    let (fill, stroke, text_color) = match node.rejection_name {
        Some(_) => ("#fff", REJECTED_COLOR, REJECTED_COLOR),
        None => (COMMITTED_COLOR, COMMITTED_COLOR, "#fff"),
    };
    let stroke = if on_path && node.rejection_name.is_none() { CRITICAL_PATH_COLOR } else { stroke };
    let width = if on_path { 3 } else { 2 };
    let title = match (node.rejection_name, node.conflict_winner) {
        (Some(reason), Some(winner)) => format!("{}: {reason}, lost to {winner}", node.transaction),
        (Some(reason), None) => format!("{}: {reason}", node.transaction),
        (None, _) => node.transaction.to_string(),
    };
    // Label the transaction with the last four digits of its log position, which are enough to identify it within a
    // batch.
    let label = node.sequence.get() % 10_000;
    append_formatted(
        text,
        format_args!(
            "<g><title>{title}</title><circle cx=\"{x}\" cy=\"{y}\" r=\"{NODE_RADIUS}\" fill=\"{fill}\" stroke=\"{stroke}\" \
             stroke-width=\"{width}\"/><text x=\"{x}\" y=\"{}\" text-anchor=\"middle\" font-size=\"8.5\" fill=\"{text_color}\">{label}\
             </text></g>\n",
            y + 3
        ),
    );
    if let Some(reason) = node.rejection_name {
        append_formatted(
            text,
            format_args!(
                "<text x=\"{x}\" y=\"{}\" text-anchor=\"middle\" font-size=\"8\" fill=\"{MUTED_TEXT_COLOR}\">{reason}</text>\n",
                y + NODE_RADIUS + 9
            ),
        );
    }
}

fn append_formatted(text: &mut String, fragment: std::fmt::Arguments<'_>) {
    text.write_fmt(fragment).expect("writing to memory cannot fail");
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use ledger::{OutputId, Sequence, TransactionId};

    fn transaction_id(number: usize) -> TransactionId {
        TransactionId::from_bytes([u8::try_from(number).unwrap(); 32])
    }

    /// Builds a sample dependency graph. It contains two chains that merge, two rejected double spends, a transaction
    /// that references a grant, two transactions that conflict only with each other, and two without conflicts.
    fn contended_graph() -> Graph {
        let levels = [0, 1, 2, 0, 1, 3, 1, 1, 0, 0, 1, 0, 0];
        let components = [0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 3];
        let node = |(index, (level, component)): (usize, (usize, usize))| GraphNode {
            transaction: transaction_id(index),
            sequence: Sequence::new(40_210 + u64::try_from(index).unwrap()),
            rejection_name: [6, 7].contains(&index).then_some("InputSpent"),
            conflict_winner: [6, 7].contains(&index).then(|| transaction_id(1)),
            dependency_depth: level,
            connected_component_index: component,
        };
        let conflict =
            |(earlier, later, kind)| Conflict { earlier, later, kind, output: OutputId::from_bytes([1; 32]) };
        use ConflictKind::{ReadAfterWrite, WriteAfterRead, WriteAfterWrite};
        let conflicts = [
            (0, 1, ReadAfterWrite),
            (1, 2, ReadAfterWrite),
            (3, 4, ReadAfterWrite),
            (4, 5, ReadAfterWrite),
            (2, 5, ReadAfterWrite),
            (0, 6, ReadAfterWrite),
            (0, 7, ReadAfterWrite),
            (1, 6, WriteAfterWrite),
            (6, 7, WriteAfterWrite),
            (8, 4, WriteAfterRead),
            (9, 10, ReadAfterWrite),
        ];
        Graph {
            nodes: levels.into_iter().zip(components).enumerate().map(node).collect(),
            conflicts: conflicts.map(conflict).to_vec(),
            critical_path: vec![0, 1, 2, 5],
            parallelism_max: 6,
            dependency_level_count: 4,
            connected_component_count: 4,
        }
    }

    #[test]
    fn every_transaction_with_a_conflict_is_drawn_once() {
        let text = render_svg("Batch 17", &contended_graph());
        assert_eq!(text.matches("<title>").count(), 11);
        assert!(text.contains("2 transactions without conflicts"));
        assert_eq!(text.matches("InputSpent, lost to").count(), 2);
        // Expect three SVG paths for the legend, one for each of the 11 conflicts, and three that highlight the
        // critical path.
        assert_eq!(text.matches("<path").count(), 3 + 11 + 3);
    }

    #[test]
    fn a_large_batch_is_drawn_within_bounds() {
        let mut graph = contended_graph();
        for number in 0..2_000 {
            let node = graph.nodes[9].clone();
            graph.nodes.push(GraphNode { connected_component_index: 10 + number / 2, ..node });
        }
        let text = render_svg("Batch 1", &graph);
        assert!(
            text.contains("smaller components")
                && text.matches("<title>").count() <= 2 * DRAWN_GRAPH_COMPONENTS_MAX + 11
        );
    }
}
