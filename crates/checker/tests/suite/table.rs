//! Tests that every forgery in the catalogue is refuted with the expected invariant and transactions, even though the
//! rest of the evidence is made consistent with it.

use checker::{Chunk, Finding};

use crate::fixture;
use crate::sample_history::{SampleHistory, forgeries};

fn first_finding(chunks: &[Chunk]) -> Option<Finding> {
    let mut replay = fixture::genesis();
    chunks.iter().find_map(|chunk| replay.accept(chunk).err())
}

#[test]
fn the_history_itself_is_accepted() {
    let scene = SampleHistory::new();
    assert_eq!(first_finding(&scene.honest()), None);
    let rejected = scene.testimonies.iter().flat_map(|testimony| &testimony.lines);
    assert_eq!(rejected.filter(|line| !line.record.outcome.is_committed()).count(), 7);
}

#[test]
fn every_lie_is_refuted_with_the_transactions_concerned() {
    let scene = SampleHistory::new();
    let mut wrong = Vec::new();
    for lie in forgeries() {
        match first_finding(&(lie.tell)(&scene)) {
            Some(Finding::Refuted(found)) => {
                let named = |name: &str| {
                    // An asterisk marks a transaction that the forgery replaced, which therefore has a different id.
                    name.ends_with('*') || found.transactions.iter().any(|named| named.id == scene.id(name))
                };
                let first_is_replaced = lie.names.iter().any(|name| name.ends_with('*'));
                let names =
                    lie.names.iter().all(|name| named(name)) && (!first_is_replaced || !found.transactions.is_empty());
                if found.invariant != lie.invariant || !names {
                    wrong.push(format!("{}: {found}", lie.name));
                }
            }
            other => wrong.push(format!("{}: {other:?}", lie.name)),
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}
