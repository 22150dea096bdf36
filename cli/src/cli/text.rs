//! Formats the results, sizes and tables that several commands print.

use serde_json::Value;

/// The result of a command, both as human-readable text and as JSON.
pub(super) struct CommandOutput {
    pub(super) text: String,
    pub(super) json: Value,
}

/// Formats a number with its noun, such as `1 batch` or `2 batches`.
pub(super) fn format_count(count: impl std::fmt::Display, noun: &str) -> String {
    match count.to_string() {
        count if count == "1" => format!("1 {noun}"),
        count if noun.ends_with("ch") => format!("{count} {noun}es"),
        count => match noun.strip_suffix("ry") {
            Some(stem) => format!("{count} {stem}ries"),
            None => format!("{count} {noun}s"),
        },
    }
}

/// Formats microseconds as milliseconds with one decimal.
pub(super) fn format_micros(micros: u64) -> String {
    format!("{}.{} ms", micros / 1_000, micros / 100 % 10)
}

/// Formats a size in bytes with a suitable binary unit.
pub(super) fn format_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes;
    let mut unit = 0;
    while value >= 10_240 && unit + 1 < units.len() {
        value /= 1024;
        unit += 1;
    }
    format!("{value} {}", units.get(unit).unwrap_or(&"?"))
}

/// Formats rows as aligned columns.
pub(super) fn format_columns(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
