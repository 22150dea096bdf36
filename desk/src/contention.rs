//! Finds recent transaction conflicts, and the transaction that committed (the winner) in each. Unless the ledger is
//! private, this covers all parties. Batches are scanned only on demand.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use client::Consistency;
use desk_engine::{Engine, Visibility};
use futures::StreamExt;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Contract, Intent, OutputId, Party, RecordedOutcome, Rejection, Symbol, TransactionId};
use proto::Problem;

use crate::batches::{self, TransactionWithOutcome};

/// The number of most recent batches that are scanned for conflicts.
pub(crate) const SCANNED_BATCHES_MAX: u64 = 2_000;
/// The maximum number of bytes of batches that one scan reads. The next scan resumes where it stopped.
const SCAN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of most recent conflicts that are retained.
pub(crate) const CONFLICTS_MAX: usize = 1_000;
/// The maximum number of winning transactions that one scan fetches from the ledger. A fetch is needed when a
/// conflict's winner and loser are in different batches.
const WINNER_LOOKUPS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct ContentionScanner {
    engine: Arc<Engine>,
    state: tokio::sync::Mutex<ScanState>,
}

#[derive(Debug, Default)]
struct ScanState {
    /// The number of the last batch that was scanned for conflicts.
    last_batch: u64,
    conflicts: VecDeque<TransactionConflict>,
}

#[derive(Debug, Clone)]
pub(crate) struct TransactionConflict {
    pub(crate) batch: u64,
    /// The first signer of the rejected transaction.
    pub(crate) losing_party: Option<Party>,
    /// The first signer of the transaction that won the conflict, or `None` if the signer is not known.
    pub(crate) winning_party: Option<Party>,
    pub(crate) resource: ContendedResource,
    pub(crate) output: Option<OutputId>,
    /// The id of the winning transaction, while its signer has not yet been looked up.
    winning_transaction_to_look_up: Option<TransactionId>,
}

/// The resource that two transactions competed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ContendedResource {
    Position(Symbol),
    Proposal,
    Grant,
    Reference,
}

/// Returns the id of the winning transaction if `outcome` is a rejection caused by a conflict.
pub(crate) fn conflict_winner_id(outcome: &RecordedOutcome) -> Option<TransactionId> {
    let RecordedOutcome::Rejected(
        Rejection::InputSpent { winner, .. }
        | Rejection::ReferenceSpent { winner, .. }
        | Rejection::TermsSettled { winner, .. }
        | Rejection::NoteRepeated { winner, .. },
    ) = outcome
    else {
        return None;
    };
    Some(*winner)
}

impl ContentionScanner {
    pub(crate) fn new(engine: &Arc<Engine>) -> Self {
        Self { engine: Arc::clone(engine), state: tokio::sync::Mutex::default() }
    }

    /// Returns the conflicts found so far in the last [`SCANNED_BATCHES_MAX`] batches. A party-scoped caller sees only
    /// conflicts that its parties lost, with other winners hidden. This method is cancel-safe.
    pub(crate) async fn recent_conflicts(&self, visibility: &Visibility) -> Result<Vec<TransactionConflict>, Problem> {
        let mut state = self.state.lock().await;
        let newest = self.engine.follower().last_written_batch();
        let oldest = newest.saturating_sub(SCANNED_BATCHES_MAX);
        state.conflicts.retain(|conflict| conflict.batch > oldest);
        state.last_batch = state.last_batch.max(oldest);
        if state.last_batch < newest {
            match self.scan_batches(&mut state, newest).await {
                Err(Problem { earliest_batch: Some(earliest), .. }) => state.last_batch = earliest.saturating_sub(1),
                read => read?,
            }
        }
        self.resolve_winners(&mut state).await?;
        let is_visible = |party: &Option<Party>| {
            !visibility.is_scoped() || party.is_some_and(|party| visibility.includes_party(&party))
        };
        let visible_conflicts = state.conflicts.iter().filter(|conflict| is_visible(&conflict.losing_party));
        Ok(visible_conflicts
            .map(|conflict| TransactionConflict {
                winning_party: conflict.winning_party.filter(|_| is_visible(&conflict.winning_party)),
                ..conflict.clone()
            })
            .collect())
    }

    async fn scan_batches(&self, state: &mut ScanState, newest: u64) -> Result<(), Problem> {
        let (mut batches, mut bytes) =
            (batches::stream_batches_from(self.engine.client(), state.last_batch + 1).await?, 0);
        while state.last_batch < newest && bytes < SCAN_BYTES_MAX {
            let Some(batch) = batches.next().await.transpose()? else { break };
            let (number, length) = (batch.head().batch, batch.size_bytes());
            if batch.records().iter().any(is_rejected_by_conflict) {
                state.conflicts.extend(conflicts_in_batch(
                    number,
                    &batch.load_transactions(self.engine.client(), is_rejected_by_conflict).await?,
                ));
            }
            state.conflicts.drain(..state.conflicts.len().saturating_sub(CONFLICTS_MAX));
            state.last_batch = number;
            bytes += length;
        }
        Ok(())
    }

    async fn resolve_winners(&self, state: &mut ScanState) -> Result<(), Problem> {
        for _ in 0..WINNER_LOOKUPS_MAX {
            let Some(id) = state.conflicts.iter().rev().find_map(|conflict| conflict.winning_transaction_to_look_up)
            else {
                break;
            };
            let bytes = self.engine.client().transaction(&id, Consistency::Local, true).await?.body;
            let winner = bytes.and_then(|bytes| first_signer(&ReceivedTransaction::decode(&bytes).ok()?));
            for conflict in
                state.conflicts.iter_mut().filter(|conflict| conflict.winning_transaction_to_look_up == Some(id))
            {
                (conflict.winning_party, conflict.winning_transaction_to_look_up) = (winner, None);
            }
        }
        Ok(())
    }
}

fn is_rejected_by_conflict(record: &ledger::OutcomeRecord) -> bool {
    conflict_winner_id(&record.outcome).is_some()
}

fn conflicts_in_batch(batch: u64, transactions: &[TransactionWithOutcome]) -> Vec<TransactionConflict> {
    let signers: BTreeMap<_, _> =
        transactions.iter().map(|(_, transaction)| (transaction.id(), first_signer(transaction))).collect();
    let conflicts = transactions.iter().filter_map(|(record, transaction)| {
        let (winner, RecordedOutcome::Rejected(rejection)) = (conflict_winner_id(&record.outcome)?, &record.outcome)
        else {
            return None;
        };
        let (resource, output) = contended_resource(rejection, &transaction.transaction().body)?;
        Some(TransactionConflict {
            batch,
            losing_party: first_signer(transaction),
            winning_party: signers.get(&winner).copied().flatten(),
            resource,
            output,
            winning_transaction_to_look_up: Some(winner).filter(|winner| !signers.contains_key(winner)),
        })
    });
    conflicts.collect()
}

fn contended_resource(rejection: &Rejection, body: &Body) -> Option<(ContendedResource, Option<OutputId>)> {
    if let (Rejection::InputSpent { input, output, .. }, Intent::Movements(movements)) = (rejection, &body.intent) {
        let resource = match movements.inputs.get(usize::from(*input))?.contract {
            Contract::Position(position) => ContendedResource::Position(position.asset.symbol),
            Contract::Allocation(_) => ContendedResource::Proposal,
            Contract::Grant(_) => ContendedResource::Grant,
        };
        return Some((resource, Some(*output)));
    }
    let resources = [
        (matches!(rejection, Rejection::ReferenceSpent { .. }), ContendedResource::Grant),
        (matches!(rejection, Rejection::TermsSettled { .. }), ContendedResource::Proposal),
        (matches!(rejection, Rejection::NoteRepeated { .. }), ContendedResource::Reference),
    ];
    resources.into_iter().find_map(|(is_match, resource)| is_match.then_some((resource, None)))
}

pub(crate) fn first_signer(transaction: &ReceivedTransaction) -> Option<Party> {
    transaction.transaction().body.signers.first().copied().or_else(|| Some(transaction.policy_change()?.change.party))
}
