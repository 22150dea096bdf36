//! Tests the dependency graph of the sample history.

use ledger::dependency::ConflictKind;
use prover::graph::Graph;

use crate::sample_history::{SampleHistory, batch_chunks};

#[test]
fn the_graph_of_a_contended_batch_shows_its_dependencies() {
    let history = SampleHistory::new();
    let chunks = batch_chunks(&history, 1);
    let graph = Graph::from_chunk(&chunks[0]).unwrap();
    let node = |name: &str| graph.nodes.iter().find(|node| node.transaction == history.id(name)).unwrap();
    assert_eq!(graph.nodes.len(), 14);
    assert_eq!(
        (node("loser").rejection_name, node("loser").conflict_winner),
        (Some("InputSpent"), Some(history.id("winner")))
    );
    assert_eq!(node("winner").connected_component_index, node("chained").connected_component_index);
    assert_ne!(node("winner").connected_component_index, node("settlement").connected_component_index);
    assert_eq!((node("winner").dependency_depth, node("chained").dependency_depth), (0, 1));
    assert_eq!(graph.critical_path.len(), graph.dependency_level_count);
    assert!(graph.conflict_count(ConflictKind::ReadAfterWrite) > 0);
    assert!(graph.conflict_count(ConflictKind::WriteAfterWrite) > 0);
    assert!(graph.conflict_count(ConflictKind::WriteAfterRead) > 0, "the revocation comes after the booking");
    assert!(graph.parallelism_max > 1 && graph.connected_component_count > 1);
}
