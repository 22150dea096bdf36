//! Who has lately lost which race to whom, anywhere on the ledger. Read from the evidence, and only while somebody looks.

use std::collections::{BTreeMap, VecDeque};

use client::Consistency;
use futures::StreamExt;
use ledger::batch::BatchRecord;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Contract, Intent, Limits, OutputId, Party, RecordedOutcome, Rejection, Symbol, TransactionId};
use proto::{Problem, ProblemKind};

use crate::desk::Desk;

/// How far a look goes back, in batches.
pub(crate) const LOOK_BACK: u64 = 2_000;
/// Evidence that one look reads at most, in bytes. The next look goes on from there.
const LOOK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Lost races that are kept: the last ones.
pub(crate) const RACES_MAX: usize = 1_000;
/// Winners that one look asks the ledger for, because they are not in the loser's batch.
const LOOK_UPS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Races {
    /// The last batch that was read.
    reached: u64,
    lost: VecDeque<LostRace>,
}

#[derive(Debug, Clone)]
pub(crate) struct LostRace {
    pub(crate) batch: u64,
    /// The first signer of the rejected transaction.
    pub(crate) loser: Option<Party>,
    /// That of the other one; `None` while it is not known.
    pub(crate) winner: Option<Party>,
    pub(crate) prize: RacePrize,
    pub(crate) output: Option<OutputId>,
    /// The transaction that won, until its signer has been asked for.
    unnamed: Option<TransactionId>,
}

/// What two transactions both wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RacePrize {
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

pub(crate) fn transactions_of(batch: &BatchRecord) -> Result<Vec<ReceivedTransaction>, Problem> {
    batch.transactions(&Limits::V1).map_err(|fault| Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string()))
}

impl Desk {
    /// The races that were lost in the last [`LOOK_BACK`] batches, as far as they have been read. Safe to cancel.
    pub(crate) async fn lost_races(&self) -> Result<Vec<LostRace>, Problem> {
        let mut races = self.races.lock().await;
        let newest = *self.reached.borrow();
        let oldest = newest.saturating_sub(LOOK_BACK);
        races.lost.retain(|race| race.batch > oldest);
        races.reached = races.reached.max(oldest);
        if races.reached < newest {
            match self.read_races(&mut races, newest).await {
                Err(Problem { earliest_batch: Some(earliest), .. }) => races.reached = earliest.saturating_sub(1),
                read => read?,
            }
        }
        self.name_winners(&mut races).await?;
        Ok(races.lost.iter().cloned().collect())
    }

    async fn read_races(&self, races: &mut Races, newest: u64) -> Result<(), Problem> {
        let (mut batches, mut bytes) = (self.client.evidence(races.reached + 1).await?, 0);
        while races.reached < newest && bytes < LOOK_BYTES_MAX {
            let Some(batch) = batches.next().await.transpose()? else { break };
            let (number, length) = (batch.head.batch, batch.bundle.len());
            if batch.records.iter().any(|record| winner_of(&record.outcome).is_some()) {
                let lost = tokio::task::spawn_blocking(move || lost_in(&batch)).await;
                races.lost.extend(lost.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))??);
            }
            races.lost.drain(..races.lost.len().saturating_sub(RACES_MAX));
            races.reached = number;
            bytes += length;
        }
        Ok(())
    }

    async fn name_winners(&self, races: &mut Races) -> Result<(), Problem> {
        for _ in 0..LOOK_UPS_MAX {
            let Some(id) = races.lost.iter().rev().find_map(|race| race.unnamed) else { break };
            let bytes = self.client.transaction(&id, Consistency::Local, true).await?.body;
            let winner = bytes.and_then(|bytes| first_signer(&ReceivedTransaction::decode(&bytes).ok()?));
            for race in races.lost.iter_mut().filter(|race| race.unnamed == Some(id)) {
                (race.winner, race.unnamed) = (winner, None);
            }
        }
        Ok(())
    }
}

fn lost_in(batch: &BatchRecord) -> Result<Vec<LostRace>, Problem> {
    let transactions = transactions_of(batch)?;
    let signers: BTreeMap<_, _> = transactions.iter().map(|sent| (sent.id(), first_signer(sent))).collect();
    let lost = batch.records.iter().zip(&transactions).filter_map(|(record, sent)| {
        let (winner, RecordedOutcome::Rejected(rejection)) = (winner_of(&record.outcome)?, &record.outcome) else {
            return None;
        };
        let (prize, output) = prize_of(rejection, &sent.transaction().body)?;
        Some(LostRace {
            batch: batch.head.batch,
            loser: first_signer(sent),
            winner: signers.get(&winner).copied().flatten(),
            prize,
            output,
            unnamed: Some(winner).filter(|winner| !signers.contains_key(winner)),
        })
    });
    Ok(lost.collect())
}

fn prize_of(rejection: &Rejection, body: &Body) -> Option<(RacePrize, Option<OutputId>)> {
    if let (Rejection::InputSpent { input, output, .. }, Intent::Movements(movements)) = (rejection, &body.intent) {
        let prize = match movements.inputs.get(usize::from(*input))?.contract {
            Contract::Position(position) => RacePrize::Position(position.asset.symbol),
            Contract::Allocation(_) => RacePrize::Proposal,
            Contract::Grant(_) => RacePrize::Grant,
        };
        return Some((prize, Some(*output)));
    }
    let prizes = [
        (matches!(rejection, Rejection::ReferenceSpent { .. }), RacePrize::Grant),
        (matches!(rejection, Rejection::TermsSettled { .. }), RacePrize::Proposal),
        (matches!(rejection, Rejection::NoteRepeated { .. }), RacePrize::Reference),
    ];
    prizes.into_iter().find_map(|(is_it, prize)| is_it.then_some((prize, None)))
}

pub(crate) fn first_signer(sent: &ReceivedTransaction) -> Option<Party> {
    sent.transaction().body.signers.first().copied()
}
