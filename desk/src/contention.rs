//! Finds recent transaction conflicts and their winners, across the whole ledger if it is open. Batches are scanned
//! only on demand.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use client::Consistency;
use desk_engine::{Engine, Visibility};
use futures::StreamExt;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Contract, Intent, OutputId, Party, RecordedOutcome, Rejection, Symbol, TransactionId};
use proto::Problem;

use crate::batches::{self, TransactionWithOutcome};

/// How far a scan goes back, in batches.
pub(crate) const SCAN_BATCHES: u64 = 2_000;
/// The maximum number of bytes of batches that one scan reads. The next scan resumes where it stopped.
const SCAN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of most recent conflicts that are retained.
pub(crate) const RACES_MAX: usize = 1_000;
/// The maximum number of ledger lookups per scan for winning transactions that are not in the loser's batch.
const LOOKUPS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct ContentionScanner {
    engine: Arc<Engine>,
    read: tokio::sync::Mutex<ScanState>,
}

#[derive(Debug, Default)]
struct ScanState {
    /// The last batch that was read.
    reached: u64,
    lost: VecDeque<LostRace>,
}

#[derive(Debug, Clone)]
pub(crate) struct LostRace {
    pub(crate) batch: u64,
    /// The first signer of the rejected transaction.
    pub(crate) loser: Option<Party>,
    /// The first signer of the transaction that won; `None` while it is not known.
    pub(crate) winner: Option<Party>,
    pub(crate) prize: ContendedResource,
    pub(crate) output: Option<OutputId>,
    /// The id of the winning transaction, while its signer has not yet been looked up.
    unresolved_winner: Option<TransactionId>,
}

/// The resource that two transactions competed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ContendedResource {
    Position(Symbol),
    Proposal,
    Grant,
    Reference,
}

/// The transaction that a rejection names as the winner.
pub(crate) fn winner_of(outcome: &RecordedOutcome) -> Option<TransactionId> {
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
        Self { engine: Arc::clone(engine), read: tokio::sync::Mutex::default() }
    }

    /// Returns the conflicts found so far in the last [`SCAN_BATCHES`] batches. A party-scoped caller sees only
    /// conflicts that its parties lost, with other winners hidden. This method is cancel-safe.
    pub(crate) async fn lost(&self, sight: &Visibility) -> Result<Vec<LostRace>, Problem> {
        let mut races = self.read.lock().await;
        let newest = self.engine.follower().reached();
        let oldest = newest.saturating_sub(SCAN_BATCHES);
        races.lost.retain(|race| race.batch > oldest);
        races.reached = races.reached.max(oldest);
        if races.reached < newest {
            match self.read_races(&mut races, newest).await {
                Err(Problem { earliest_batch: Some(earliest), .. }) => races.reached = earliest.saturating_sub(1),
                read => read?,
            }
        }
        self.resolve_winners(&mut races).await?;
        let is_seen = |party: &Option<Party>| !sight.is_confined() || party.is_some_and(|party| sight.includes(&party));
        let seen = races.lost.iter().filter(|race| is_seen(&race.loser));
        Ok(seen
            .map(|race| LostRace { winner: race.winner.filter(|_| is_seen(&race.winner)), ..race.clone() })
            .collect())
    }

    async fn read_races(&self, races: &mut ScanState, newest: u64) -> Result<(), Problem> {
        let (mut batches, mut bytes) = (batches::from(self.engine.client(), races.reached + 1).await?, 0);
        while races.reached < newest && bytes < SCAN_BYTES_MAX {
            let Some(batch) = batches.next().await.transpose()? else { break };
            let (number, length) = (batch.head().batch, batch.bytes());
            if batch.records().iter().any(has_lost) {
                races.lost.extend(lost_in(number, &batch.transactions(self.engine.client(), has_lost).await?));
            }
            races.lost.drain(..races.lost.len().saturating_sub(RACES_MAX));
            races.reached = number;
            bytes += length;
        }
        Ok(())
    }

    async fn resolve_winners(&self, races: &mut ScanState) -> Result<(), Problem> {
        for _ in 0..LOOKUPS_MAX {
            let Some(id) = races.lost.iter().rev().find_map(|race| race.unresolved_winner) else { break };
            let bytes = self.engine.client().transaction(&id, Consistency::Local, true).await?.body;
            let winner = bytes.and_then(|bytes| first_signer(&ReceivedTransaction::decode(&bytes).ok()?));
            for race in races.lost.iter_mut().filter(|race| race.unresolved_winner == Some(id)) {
                (race.winner, race.unresolved_winner) = (winner, None);
            }
        }
        Ok(())
    }
}

fn has_lost(record: &ledger::OutcomeRecord) -> bool {
    winner_of(&record.outcome).is_some()
}

fn lost_in(batch: u64, decided: &[TransactionWithOutcome]) -> Vec<LostRace> {
    let signers: BTreeMap<_, _> = decided.iter().map(|(_, sent)| (sent.id(), first_signer(sent))).collect();
    let lost = decided.iter().filter_map(|(record, sent)| {
        let (winner, RecordedOutcome::Rejected(rejection)) = (winner_of(&record.outcome)?, &record.outcome) else {
            return None;
        };
        let (prize, output) = prize_of(rejection, &sent.transaction().body)?;
        Some(LostRace {
            batch,
            loser: first_signer(sent),
            winner: signers.get(&winner).copied().flatten(),
            prize,
            output,
            unresolved_winner: Some(winner).filter(|winner| !signers.contains_key(winner)),
        })
    });
    lost.collect()
}

fn prize_of(rejection: &Rejection, body: &Body) -> Option<(ContendedResource, Option<OutputId>)> {
    if let (Rejection::InputSpent { input, output, .. }, Intent::Movements(movements)) = (rejection, &body.intent) {
        let prize = match movements.inputs.get(usize::from(*input))?.contract {
            Contract::Position(position) => ContendedResource::Position(position.asset.symbol),
            Contract::Allocation(_) => ContendedResource::Proposal,
            Contract::Grant(_) => ContendedResource::Grant,
        };
        return Some((prize, Some(*output)));
    }
    let prizes = [
        (matches!(rejection, Rejection::ReferenceSpent { .. }), ContendedResource::Grant),
        (matches!(rejection, Rejection::TermsSettled { .. }), ContendedResource::Proposal),
        (matches!(rejection, Rejection::NoteRepeated { .. }), ContendedResource::Reference),
    ];
    prizes.into_iter().find_map(|(is_it, prize)| is_it.then_some((prize, None)))
}

pub(crate) fn first_signer(sent: &ReceivedTransaction) -> Option<Party> {
    sent.transaction().body.signers.first().copied().or_else(|| Some(sent.policy_change()?.change.party))
}
