//! Forges self-consistent evidence for testing the checker. The forger changes a batch's reported outcomes and
//! transaction order at random, then recomputes the output states, digests, Merkle root and head to match. The
//! reference model decides whether the result is really invalid.

use checker::collect::{self, BatchClaims};
use checker::frontier::Standing;
use checker::{Chunk, Replay};
use ledger::protocol::Protocol;
use ledger::{
    AtomicGroupId, Head, Intent, Origin, RecordedOutcome, Rejection, Sequence, Transaction, TransactionId, merkle,
};

use crate::fixture;
use crate::history::Batch;
use crate::model::Model;
use crate::support::TestSubmission;

/// A ledger history in which only the last batch's reported transactions and outcomes may be falsified.
#[derive(Clone)]
pub struct FalsifiedHistory {
    /// The checker's replay state just before the last batch, which is the batch to falsify.
    pub replay: Replay,
    /// The reference model's state just before the last batch, which is the batch to falsify.
    pub model: Model,
    /// The transactions of all batches before the falsified batch.
    pub earlier_transactions: Vec<Transaction>,
    pub last_batch_claims: BatchClaims,
}

impl FalsifiedHistory {
    pub fn new(history: &[Batch], changes: &[Falsification], batch_index: usize) -> Self {
        Self::without_falsifications(history, batch_index).with_falsifications(changes)
    }

    /// Returns a copy of this history with the falsifications in `changes` applied to its last batch.
    pub fn with_falsifications(&self, changes: &[Falsification]) -> Self {
        let mut falsified = self.clone();
        falsify(&mut falsified.last_batch_claims, changes);
        falsified
    }

    /// Creates a history that is not yet falsified. It ends with the batch at `batch_index`, modulo the number of
    /// batches.
    pub fn without_falsifications(history: &[Batch], batch_index: usize) -> Self {
        let mut batches = fixture::claims_of_history(history);
        batches.truncate(batch_index % batches.len() + 1);
        let claims = batches.pop().unwrap();
        let mut falsified = Self {
            replay: fixture::genesis_replay(),
            model: Model::new(Protocol::NEWEST),
            earlier_transactions: Vec::new(),
            last_batch_claims: claims,
        };
        batches.iter().for_each(|honest| falsified.apply_honest_batch(honest));
        falsified
    }

    fn apply_honest_batch(&mut self, honest: &BatchClaims) {
        for chunk in collect::chunks(honest, &self.replay) {
            if let Err(finding) = self.replay.accept(&chunk) {
                panic!("honest evidence is refuted: {finding}");
            }
        }
        let submissions = reconstruct_submissions(honest, &self.earlier_transactions).unwrap();
        let log_time = honest.transactions.first().map_or(honest.head.log_time, |line| line.record.log_time);
        self.model.apply_batch(log_time, &submissions);
        self.model.end_batch(&honest.head, None);
        self.earlier_transactions.extend(honest.transactions.iter().map(|line| line.transaction.transaction().clone()));
    }
}

/// Random values that describe one falsification of a batch: its kind, two transaction indexes, and a selector for
/// rejection details.
pub type Falsification = (u8, u16, u16, u16);

/// Falsifies a batch by altering outcomes, or by reordering or removing transactions, as `changes` specifies.
pub fn falsify(batch_claims: &mut BatchClaims, changes: &[Falsification]) {
    for (kind, a, b, c) in changes {
        if batch_claims.transactions.is_empty() {
            return;
        }
        let count = batch_claims.transactions.len();
        let (a, b) = (usize::from(*a) % count, usize::from(*b) % count);
        match kind % 10 {
            0 => {
                let (one, other) = (
                    batch_claims.transactions[a].record.outcome.clone(),
                    batch_claims.transactions[b].record.outcome.clone(),
                );
                batch_claims.transactions[a].record.outcome = other;
                batch_claims.transactions[b].record.outcome = one;
            }
            1 => batch_claims.transactions[a].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() },
            2 | 3 => {
                let other = batch_claims.transactions[b].record.transaction;
                if let Some(reason) = forge_rejection(batch_claims, a, *c, other) {
                    batch_claims.transactions[a].record.outcome = RecordedOutcome::Rejected(reason);
                }
            }
            4 => {
                let adjusted = alter_rejection_details(
                    &batch_claims.transactions[a].record.outcome,
                    *c,
                    batch_claims.transactions[b].record.transaction,
                );
                batch_claims.transactions[a].record.outcome = adjusted;
            }
            5 | 6 => batch_claims.transactions.swap(a, b),
            7 => {
                let next = (a + 1) % count;
                batch_claims.transactions.swap(a, next);
            }
            8 => {
                let line = batch_claims.transactions.remove(a);
                let index = b.min(batch_claims.transactions.len());
                batch_claims.transactions.insert(index, line);
            }
            _ => drop(batch_claims.transactions.remove(a)),
        }
    }
}

/// Builds a plausible forged rejection for the batch's transaction at index `line`. `selector` determines the kind of
/// rejection.
fn forge_rejection(batch_claims: &BatchClaims, line: usize, selector: u16, other: TransactionId) -> Option<Rejection> {
    let line = &batch_claims.transactions[line];
    let effects = ledger::effects::Effects::of(&line.record.transaction, &line.transaction.transaction().body);
    let input = selector / 8 % u16::try_from(effects.consumed.len().max(1)).unwrap();
    let consumed = effects.consumed.get(usize::from(input)).map(|(output, _)| *output);
    let referenced = effects.referenced.first().map(|(output, _)| *output);
    match selector % 8 {
        0 | 1 => consumed.map(|output| Rejection::InputSpent { input, output, winner: other }),
        2 => consumed.map(|output| Rejection::InputUnknown { input, output }),
        3 => referenced.map(|output| Rejection::ReferenceSpent { reference: 0, output, winner: other }),
        4 => referenced.map(|output| Rejection::ReferenceUnknown { reference: 0, output }),
        5 => Some(Rejection::Expired { log_time: line.record.log_time }),
        6 => Some(Rejection::GroupMemberRejected { member: selector / 8 % 3, code: 205 + selector / 24 % 2 }),
        _ => Some(Rejection::GroupMemberSequenced { member: selector / 8 % 3 }),
    }
}

/// Returns the outcome with altered rejection details, such as a different conflicting transaction or input index.
fn alter_rejection_details(outcome: &RecordedOutcome, selector: u16, other: TransactionId) -> RecordedOutcome {
    let RecordedOutcome::Rejected(reason) = outcome else { return outcome.clone() };
    RecordedOutcome::Rejected(match reason.clone() {
        Rejection::InputSpent { input, output, .. } if selector.is_multiple_of(3) => {
            Rejection::InputSpent { input, output, winner: other }
        }
        Rejection::InputSpent { input, output, .. } if selector % 3 == 1 => Rejection::InputUnknown { input, output },
        Rejection::InputSpent { input, output, winner } => Rejection::InputSpent { input: input ^ 1, output, winner },
        Rejection::InputUnknown { input, output } => Rejection::InputSpent { input, output, winner: other },
        Rejection::GroupMemberRejected { member, code } if selector.is_multiple_of(2) => {
            Rejection::GroupMemberRejected { member: member ^ 1, code }
        }
        Rejection::GroupMemberRejected { member, code } => Rejection::GroupMemberRejected { member, code: code ^ 1 },
        Rejection::GroupMemberSequenced { member } => Rejection::GroupMemberSequenced { member: member ^ 1 },
        Rejection::ReferenceSpent { reference, output, .. } => {
            Rejection::ReferenceSpent { reference, output, winner: other }
        }
        Rejection::AllocationExpired { input, expires_at } => Rejection::NotYetExpired { input, expires_at },
        reason => reason,
    })
}

/// Builds the chunks of a falsified batch. Log positions, Merkle root, digest and head are recomputed to match the
/// claims.
pub fn build_forged_chunks(batch_claims: &BatchClaims, replay: &Replay, transactions_max: usize) -> Vec<Chunk> {
    let mut batch_claims = batch_claims.clone();
    let first = replay.frontier().next;
    for (position, line) in (0_u64..).zip(&mut batch_claims.transactions) {
        line.record.sequence = first.plus(position);
        line.record.stamp = first;
        line.response_stamp = Some(line.record.sequence.plus(1));
    }
    let positions: Vec<(TransactionId, Sequence)> =
        batch_claims.transactions.iter().map(|line| (line.record.transaction, line.record.sequence)).collect();
    for line in &mut batch_claims.transactions {
        let named: Vec<Origin> = match &line.transaction.transaction().body.intent {
            Intent::Movements(movements) => movements.inputs.iter().map(|input| input.origin).collect(),
            Intent::Command(_) => line.ledger_selected_inputs.iter().map(|(origin, _)| *origin).collect(),
        };
        for (created_at, origin) in line.input_creation_log_positions.iter_mut().zip(named) {
            if let Some((_, log_position)) = positions.iter().find(|(id, _)| *id == origin.transaction) {
                *created_at = *log_position;
            }
        }
    }
    let mut chunks = collect::build_chunks_with_limit(&batch_claims, replay, transactions_max);
    chunks.last_mut().iter_mut().for_each(|last| recompute_commitments(last));
    chunks
}

/// Recomputes a modified chunk's final Merkle root, UTXO set digest and head, so that they match its contents.
pub fn recompute_commitments(chunk: &mut Chunk) {
    let mut log: merkle::MerkleFrontier = chunk.log.clone();
    let mut unspent = chunk.before.unspent;
    chunk.entries.iter().for_each(|entry| log.append(entry.record(chunk.log_time).leaf()));
    for output in &chunk.touched {
        match (output.before.is_live(), output.after.is_live()) {
            (true, false) => unspent.remove(&output.id),
            (false, true) => unspent.insert(&output.id),
            _ => {}
        }
    }
    let invoked = chunk.entries.iter().map(|entry| entry.invoked).max().unwrap_or_default();
    chunk.after.log_root = log.root();
    chunk.after.next = Sequence::new(log.size());
    chunk.after.unspent = unspent;
    chunk.after.real_time = chunk.before.real_time.max(invoked);
    if let Some(head) = &mut chunk.head {
        chunk.after.standing = Standing::BetweenBatches;
        *head = Head { log_root: log.root(), size: Sequence::new(log.size()), unspent, ..*head };
    }
}

/// Returns whether the reference model produces the outcomes in `batch_claims` when it applies the same transactions in
/// the same order.
pub fn matches_model(model: &Model, batch_claims: &BatchClaims, earlier_transactions: &[Transaction]) -> bool {
    let Some(submissions) = reconstruct_submissions(batch_claims, earlier_transactions) else { return false };
    let first = model.records.len();
    let log_time = batch_claims.transactions.first().map_or(batch_claims.head.log_time, |line| line.record.log_time);
    let mut model = model.clone();
    model.apply_batch(log_time, &submissions);
    let order = model.ordered_records();
    let actual = order.iter().skip(first).map(|record| (record.transaction, &record.outcome));
    actual.eq(batch_claims.transactions.iter().map(|line| (line.record.transaction, &line.record.outcome)))
}

/// Reconstructs the submissions that would produce exactly the claimed transactions, or returns `None` if no
/// submissions could.
pub fn reconstruct_submissions(
    batch_claims: &BatchClaims,
    earlier_transactions: &[Transaction],
) -> Option<Vec<(TestSubmission, bool)>> {
    let mut submissions: Vec<(TestSubmission, bool)> = Vec::new();
    let mut current_group: Option<AtomicGroupId> = None;
    for line in &batch_claims.transactions {
        let transaction = line.transaction.transaction().clone();
        let group = transaction.body.atomic;
        match submissions.last_mut() {
            Some((submission, _)) if group.is_some() && group == current_group => submission.members.push(transaction),
            _ => submissions.push((TestSubmission::new(vec![transaction]), true)),
        }
        current_group = group;
    }
    for (submission, _) in &mut submissions {
        let ids: Vec<TransactionId> = submission.members.iter().map(Transaction::id).collect();
        let Some(group) = submission.members[0].body.atomic.filter(|group| *group != AtomicGroupId::of(&ids)) else {
            continue;
        };
        // Rebuild the full atomic group. Only some of its members appear here, because the others were sequenced
        // earlier.
        let all = batch_claims.atomic_groups.iter().find(|all| AtomicGroupId::of(all) == group)?;
        if !all.iter().filter(|member| ids.contains(member)).eq(&ids) {
            return None;
        }
        let find = |id: &TransactionId| {
            let present = submission.members.iter().find(|member| member.id() == *id);
            let claims = batch_claims.transactions.iter().map(|line| line.transaction.transaction());
            present.or_else(|| earlier_transactions.iter().chain(claims).find(|member| member.id() == *id)).cloned()
        };
        submission.members = all.iter().map(find).collect::<Option<_>>()?;
    }
    Some(submissions)
}

/// Returns whether any transaction appears twice in the batch, or also appears in `earlier_transactions`.
pub fn has_duplicates(batch_claims: &BatchClaims, earlier_transactions: &[Transaction]) -> bool {
    let ids: Vec<TransactionId> = batch_claims.transactions.iter().map(|line| line.record.transaction).collect();
    ids.iter()
        .enumerate()
        .any(|(index, id)| ids[..index].contains(id) || earlier_transactions.iter().any(|it| it.id() == *id))
}
