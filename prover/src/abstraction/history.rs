//! Splits a batch into one access history per object (an output, terms, a note or a flag), and replaces the ids and log
//! positions in each history with small numbers.

use std::collections::HashSet;

use checker::Fate;
use checker::controls::Flag;
use ledger::{Sequence, TransactionId};

use super::{ClaimedResult, ObligationSubject, ObligationVisitor, ProofObligation};
use crate::index::{BatchIndex, IndexedTransaction, ObjectIdentity, OccurrenceKind};
use crate::pattern::flags::{FlagAccess, FlagPattern};
use crate::pattern::history::{AccessPattern, EncodedObjectState, HistoryEvent, HistoryPattern, intern};
use crate::pattern::{AccessRole, ClaimedExecution, Pattern};

/// The initial state of terms that have not settled yet, or of a note that has not been committed yet. Both can be used
/// only once, so they are modelled as unspent outputs.
const UNUSED_TERMS_OR_NOTE_STATE: Fate = Fate::Live { created_at: Sequence::new(0) };

/// Calls `visit` with the proof obligation for each object's access history.
pub(super) fn for_each_obligation(index: &BatchIndex<'_>, claims: &[ClaimedResult], visit: ObligationVisitor<'_>) {
    let (mut events, mut numbering, mut ids) = (Vec::new(), ObjectStateInterner(Vec::new()), None);
    for (object, indexed) in index.objects.iter().enumerate() {
        events.clear();
        numbering.0.clear();
        let initial = match indexed.identity {
            ObjectIdentity::Output(output) => numbering.intern_state(&output.before),
            ObjectIdentity::TermsOrNote(_) => {
                numbering.intern_state(&infer_initial_terms_or_note_state(index, claims, object, &mut ids))
            }
            ObjectIdentity::Flag(flag) => {
                visit(&flag_obligation(index, claims, object, &flag));
                continue;
            }
        };
        let (mut first, mut previous_unit) = (None, None);
        for mention in index.history(object) {
            events.push(match mention {
                OccurrenceKind::ChunkBoundaryState(state) => {
                    HistoryEvent::ChunkBoundaryState(numbering.intern_state(state))
                }
                OccurrenceKind::Access { transaction, index: position, role } => {
                    let (indexed, claimed) = (&index.transactions[transaction], &claims[transaction]);
                    let (entry, claim, rank) =
                        (indexed.entry, claimed.claim, claimed.compare_to_failed_access(position));
                    let observation = entry.observations.get(position).filter(|_| claimed.has_observations);
                    first = first.or(Some(transaction));
                    HistoryEvent::Access(AccessPattern {
                        role,
                        claimed_result: claim,
                        is_committed: entry.outcome.is_committed(),
                        continues_atomic_group: previous_unit.replace(indexed.submission_index)
                            == Some(indexed.submission_index)
                            && claim != ClaimedExecution::Skipped,
                        order_relative_to_failed_access: rank,
                        state_reported_in_rejection: claimed
                            .conflicting_transaction_for(position)
                            .map_or(0, |by| numbering.intern_state(&Fate::Spent { by })),
                        writer_id: match (
                            claim == ClaimedExecution::Passes && role.writes(),
                            role == AccessRole::CreatedOutput,
                        ) {
                            (true, true) => numbering.intern_state(&Fate::Live { created_at: entry.sequence }),
                            (true, false) => numbering.intern_state(&Fate::Spent { by: entry.id() }).abs(),
                            (false, _) => 0,
                        },
                        observed_state: observation.and_then(Option::as_ref).map(|state| numbering.intern_state(state)),
                    })
                }
            });
        }
        let pattern = Pattern::History(HistoryPattern { initial_state: initial, events });
        let instance = ProofObligation {
            subject: ObligationSubject::ObjectHistory(object),
            ..ProofObligation::new(pattern, first.unwrap_or(0))
        };
        visit(&instance);
        // Reuse the event buffer, because a batch has thousands of object histories.
        events = if let Pattern::History(pattern) = instance.pattern { pattern.events } else { Vec::new() };
    }
}

fn flag_obligation(index: &BatchIndex<'_>, claims: &[ClaimedResult], object: usize, flag: &Flag) -> ProofObligation {
    let (mut accesses, mut first, mut previous) = (Vec::new(), None, None::<&IndexedTransaction<'_>>);
    for mention in index.history(object) {
        let OccurrenceKind::Access { transaction, index: position, role } = mention else { continue };
        let (indexed, claimed) = (&index.transactions[transaction], &claims[transaction]);
        let (previous, listed_count) = (previous.replace(indexed), indexed.chunk.grant_counts[flag]);
        first.get_or_insert((transaction, listed_count));
        accesses.push(FlagAccess {
            role,
            creations_and_revocations: if role.writes() { indexed.flag_changes[flag] } else { (0, 0) },
            claimed_result: claimed.claim,
            is_committed: indexed.entry.outcome.is_committed(),
            continues_atomic_group: previous.is_some_and(|it| it.submission_index == indexed.submission_index)
                && claimed.claim != ClaimedExecution::Skipped,
            order_relative_to_failed_access: claimed.compare_to_failed_access(position),
            listed_count: previous.is_some_and(|it| !std::ptr::eq(it.chunk, indexed.chunk)).then_some(listed_count),
        });
    }
    let (first, prior_count) = first.unwrap_or_default();
    let pattern = Pattern::Flag(FlagPattern { prior_count, earlier_creations_and_revocations: (0, 0), accesses });
    ProofObligation { subject: ObligationSubject::ObjectHistory(object), ..ProofObligation::new(pattern, first) }
}

/// Infers the initial state of terms or a note, which the evidence does not list. The object is treated as already used
/// if a rejection cites a conflicting transaction from outside the batch. The replay verifies that conflict.
fn infer_initial_terms_or_note_state(
    index: &BatchIndex<'_>,
    claims: &[ClaimedResult],
    object: usize,
    ids: &mut Option<HashSet<TransactionId>>,
) -> Fate {
    let mut winners = index.history(object).filter_map(|mention| match mention {
        OccurrenceKind::Access { transaction, index, .. } => claims[transaction].conflicting_transaction_for(index),
        OccurrenceKind::ChunkBoundaryState(_) => None,
    });
    let all_ids = || index.transactions.iter().map(|transaction| transaction.entry.id()).collect();
    winners
        .find(|winner| !ids.get_or_insert_with(all_ids).contains(winner))
        .map_or(UNUSED_TERMS_OR_NOTE_STATE, |by| Fate::Spent { by })
}

/// Assigns small numbers to the distinct states that one object's history mentions.
struct ObjectStateInterner(Vec<Fate>);

impl ObjectStateInterner {
    fn intern_state(&mut self, state: &Fate) -> EncodedObjectState {
        match state {
            Fate::Absent => 0,
            Fate::Live { .. } => intern(&mut self.0, *state),
            Fate::Spent { .. } => -intern(&mut self.0, *state),
        }
    }
}
