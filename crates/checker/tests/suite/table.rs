//! Tests that the checker refutes every predefined forgery and reports the expected invariant and transactions, even
//! when the rest of the evidence is adjusted to match the forgery.

use checker::{Chunk, Finding};

use crate::fixture;
use crate::sample_history::{SampleHistory, forgeries};

fn first_finding(chunks: &[Chunk]) -> Option<Finding> {
    let mut replay = fixture::genesis_replay();
    chunks.iter().find_map(|chunk| replay.accept(chunk).err())
}

#[test]
fn the_unmodified_history_is_accepted() {
    let history = SampleHistory::new();
    assert_eq!(first_finding(&history.honest_chunks()), None);
    let rejected = history.batches.iter().flat_map(|testimony| &testimony.transactions);
    assert_eq!(rejected.filter(|line| !line.record.outcome.is_committed()).count(), 7);
}

#[test]
fn every_forgery_is_refuted_with_the_transactions_involved() {
    let history = SampleHistory::new();
    let mut failures = Vec::new();
    for forgery in forgeries() {
        match first_finding(&(forgery.forge)(&history)) {
            Some(Finding::Refuted(found)) => {
                let is_reported = |name: &str| {
                    // An asterisk marks a transaction that the forgery replaced, which therefore has a different id.
                    name.ends_with('*')
                        || found.transactions.iter().any(|is_reported| is_reported.id == history.id(name))
                };
                let first_is_replaced = forgery.blamed_transactions.iter().any(|name| name.ends_with('*'));
                let names = forgery.blamed_transactions.iter().all(|name| is_reported(name))
                    && (!first_is_replaced || !found.transactions.is_empty());
                if found.invariant != forgery.invariant || !names {
                    failures.push(format!("{}: {found}", forgery.name));
                }
            }
            other => failures.push(format!("{}: {other:?}", forgery.name)),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
