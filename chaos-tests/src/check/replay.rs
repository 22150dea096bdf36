//! Replays a node's log on the reference model of the ledger. Also checks the properties that the model omits: heads,
//! signatures, policies and conservation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use client::Total;
use ledger::digest::UnspentDigest;
use ledger::governance::GovernedSettings;
use ledger::merkle::{empty_root, node_hash};
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, AtomicGroupId, Contract, Hash, Head, Intent, Limits, LogTime, OutcomeRecord, OutputId, Party, Quantity,
    RecordedOutcome, Reference, Rejection, Transaction, TransactionId,
};
use testing::model::{Model, ModelOutput, StateChange};

use super::policies::{PolicyModel, has_valid_signatures};
use super::pruning::PruningBounds;
use super::{OrderedBatch, Property, PropertyViolation};

/// The state of the reference model after replaying a prefix of the log.
#[derive(Debug)]
pub struct LogReplay {
    model: Model,
    policies: PolicyModel,
    /// The unspent outputs of each holder.
    unspent_by_holder: BTreeMap<Party, BTreeSet<OutputId>>,
    /// The perfect subtrees of the log's Merkle tree from left to right, as (leaf count, root).
    merkle_peaks: Vec<(u64, Hash)>,
    unspent_digest: UnspentDigest,
    /// Issued minus redeemed quantity of each asset.
    supply: AssetTotals,
    unspent_totals: AssetTotals,
    group_count: usize,
    head: Option<Head>,
    /// Bounds on what the ledger may have pruned. Set only if the replay sees just a part of the log.
    pruning_bounds: Option<PruningBounds>,
}

type RecordedTransaction<'a> = (&'a ReceivedTransaction, &'a OutcomeRecord);

impl Default for LogReplay {
    fn default() -> Self {
        Self {
            model: Model::new(Protocol::default()),
            policies: PolicyModel::default(),
            unspent_by_holder: BTreeMap::new(),
            merkle_peaks: Vec::new(),
            unspent_digest: UnspentDigest::default(),
            supply: AssetTotals::default(),
            unspent_totals: AssetTotals::default(),
            group_count: 0,
            head: None,
            pruning_bounds: None,
        }
    }
}

impl LogReplay {
    /// Creates a replay of the part of the log after `head`. Its batches may omit unrelated transactions, so the replay
    /// verifies neither Merkle roots nor UTXO digests.
    #[must_use]
    pub fn starting_after(head: Head, settings: &GovernedSettings) -> Self {
        Self {
            model: Model::starting_after(&head, settings.protocol, settings.keep_history_ms),
            head: Some(head),
            pruning_bounds: Some(PruningBounds::new(head, settings)),
            ..Self::default()
        }
    }

    /// Returns the outcome of a transaction, if it has been replayed.
    #[must_use]
    pub fn outcome_record(&self, id: &TransactionId) -> Option<&OutcomeRecord> {
        self.model.records.get(id)
    }

    /// Returns the model of the parties' signing policies.
    pub const fn policies(&self) -> &PolicyModel {
        &self.policies
    }

    /// The head of the last batch.
    pub const fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// Returns the number of replayed transactions.
    pub fn transaction_count(&self) -> usize {
        self.model.records.len()
    }

    /// Returns the number of replayed atomic groups.
    pub const fn group_count(&self) -> usize {
        self.group_count
    }

    /// Returns the party's unspent outputs.
    #[must_use]
    pub fn unspent_outputs(&self, party: &Party) -> &BTreeSet<OutputId> {
        static EMPTY: BTreeSet<OutputId> = BTreeSet::new();
        self.unspent_by_holder.get(party).unwrap_or(&EMPTY)
    }

    /// Every party that ever held an output.
    pub fn holders(&self) -> impl Iterator<Item = &Party> {
        self.unspent_by_holder.keys()
    }

    /// Replays a batch and compares the outcomes and the head with the expected ones.
    ///
    /// # Errors
    /// Returns the first mismatch as a violation of the corresponding property.
    pub fn apply(&mut self, batch: &OrderedBatch, limits: &Limits) -> Result<(), PropertyViolation> {
        let before = self.head;
        let log_time = batch.head.log_time;
        if before.is_some_and(|before| before.log_time > log_time || before.batch + 1 != batch.head.batch) {
            let message = format!("the head {:?} does not follow {before:?}", batch.head);
            return Err(PropertyViolation::new(Property::AppendOnly, message));
        }
        if batch.transactions.len() != batch.records.len() {
            let message = format!("{} outcomes for {} transactions", batch.records.len(), batch.transactions.len());
            return Err(PropertyViolation::new(Property::Outcomes, message));
        }
        self.policies.apply(batch).map_err(|message| PropertyViolation::new(Property::Policies, message))?;
        let members: Vec<RecordedTransaction<'_>> = batch.transactions.iter().zip(&batch.records).collect();
        let group = |member: &RecordedTransaction<'_>| member.0.transaction().body.atomic;
        for submission in members.chunk_by(|left, right| group(left).is_some() && group(left) == group(right)) {
            if let (Some(bounds), Some((_, first))) = (&self.pruning_bounds, submission.first()) {
                let records = submission.iter().map(|(_, record)| *record);
                self.model.assumed_retention = Some(bounds.infer_retention(records, log_time, &self.model));
                self.model.skip_to(first.sequence);
            }
            self.apply_submission(submission, log_time, limits)?;
        }
        if let Some(bounds) = &mut self.pruning_bounds {
            bounds.record_batch(batch.head, batch.change.as_ref());
            self.model.skip_to(batch.head.size);
        }
        self.check_head(&batch.head)?;
        self.model.end_batch(&batch.head, batch.change.as_ref());
        self.head = Some(batch.head);
        Ok(())
    }

    /// Applies a single transaction or a whole atomic group.
    fn apply_submission(
        &mut self,
        submission: &[RecordedTransaction<'_>],
        time: LogTime,
        limits: &Limits,
    ) -> Result<(), PropertyViolation> {
        let latest = self.model.valid_until_max(time, limits);
        if let Some((transaction, _)) = submission.iter().find(|(it, _)| it.transaction().body.valid_until > latest) {
            let message =
                format!("{} is in the log, but may still be valid after its outcome is pruned", transaction.id());
            return Err(PropertyViolation::new(Property::OneOutcome, message));
        }
        self.group_count += usize::from(submission.len() > 1);
        let transactions: Vec<&Transaction> = submission.iter().map(|(received, _)| received.transaction()).collect();
        let rejections: Option<Vec<_>> = submission
            .iter()
            .map(|(_, record)| partial_group_rejection(submission, record).map(RecordedOutcome::Rejected))
            .collect();
        let (expected, changes) = rejections
            .map_or_else(|| self.model.execute(&transactions, time, limits), |outcomes| (outcomes, Vec::new()));
        for (transaction, change) in transactions.iter().zip(&changes) {
            check_quantities(transaction, change)?;
            if expected.iter().all(RecordedOutcome::is_committed) {
                self.update_totals(transaction, change);
            }
        }
        for ((transaction, record), outcome) in submission.iter().zip(expected) {
            self.check_record(transaction, record, outcome, time, submission.len() > 1)?;
        }
        Ok(())
    }

    /// Updates the UTXO digest, the parties' unspent outputs and the per-asset totals for a committed transaction.
    fn update_totals(&mut self, transaction: &Transaction, change: &StateChange) {
        for (output, ModelOutput { contract, .. }) in &change.consumed_outputs {
            self.unspent_totals.subtract(contract.value());
            self.unspent_digest.remove(output);
            self.unspent_by_holder.entry(contract.holder()).or_default().remove(output);
        }
        for (output, contract) in &change.created_outputs {
            self.unspent_totals.add(contract.value());
            self.unspent_digest.insert(output);
            self.unspent_by_holder.entry(contract.holder()).or_default().insert(*output);
        }
        if let Intent::Movements(movements) = &transaction.body.intent {
            self.supply.add(movements.supply.iter().map(|issued| (issued.asset, issued.quantity)));
        }
    }

    fn check_record(
        &mut self,
        received: &ReceivedTransaction,
        record: &OutcomeRecord,
        outcome: RecordedOutcome,
        time: LogTime,
        is_in_group: bool,
    ) -> Result<(), PropertyViolation> {
        let (id, valid_until) = (received.id(), received.transaction().body.valid_until);
        let is_repeated = self.model.records.contains_key(&id);
        let expected =
            self.model.record_outcome(id, valid_until, record.stamp.min(self.model.next_position()), time, outcome);
        if *record != expected {
            let message = format!("{id} should have the outcome {expected:?}, but has {record:?}");
            return Err(PropertyViolation::new(
                violated_property(&record.outcome, &expected.outcome, is_in_group),
                message,
            ));
        }
        if record.outcome.is_committed() && !has_valid_signatures(received) {
            return Err(PropertyViolation::new(
                Property::Authority,
                format!("{id} took effect with invalid signatures"),
            ));
        }
        if is_repeated {
            return Err(PropertyViolation::new(Property::OneOutcome, format!("{id} has two outcomes")));
        }
        self.append_leaf(record.leaf());
        Ok(())
    }

    /// Adds a leaf to the log, and merges neighbouring subtrees of equal size.
    fn append_leaf(&mut self, leaf: Hash) {
        self.merkle_peaks.push((1, leaf));
        while let [.., (left, left_root), (right, right_root)] = self.merkle_peaks.as_slice()
            && left == right
        {
            let joined = (left + right, node_hash(left_root, right_root));
            self.merkle_peaks.truncate(self.merkle_peaks.len() - 2);
            self.merkle_peaks.push(joined);
        }
    }

    fn check_head(&self, head: &Head) -> Result<(), PropertyViolation> {
        let roots = self.merkle_peaks.iter().rev().map(|(_, root)| *root);
        let root = roots.reduce(|right, left| node_hash(&left, &right)).unwrap_or_else(empty_root);
        let size = self.model.next_position();
        if head.size != size || (self.pruning_bounds.is_none() && head.log_root != root) {
            let message = format!(
                "the head has {} leaves with root {}, expected {size} with root {root}",
                head.size, head.log_root
            );
            return Err(PropertyViolation::new(Property::AppendOnly, message));
        }
        if self.pruning_bounds.is_none() && head.unspent != self.unspent_digest {
            let message =
                format!("the head's digest of unspent outputs is {}, not {}", head.unspent, self.unspent_digest);
            return Err(PropertyViolation::new(Property::Outcomes, message));
        }
        Ok(())
    }

    /// Recomputes the digest and the per-asset totals from the unspent outputs, and compares them with the
    /// incrementally maintained values.
    pub fn check_totals(&self) -> Result<(), PropertyViolation> {
        let mut unspent = UnspentDigest::default();
        let mut unspent_totals = AssetTotals::default();
        for (id, ModelOutput { contract, .. }) in &self.model.unspent_outputs {
            unspent.insert(id);
            unspent_totals.add(contract.value());
        }
        if unspent_totals.non_zero_totals().ne(self.supply.non_zero_totals())
            || unspent_totals.non_zero_totals().ne(self.unspent_totals.non_zero_totals())
        {
            let message = format!("the unspent outputs total [{unspent_totals}], but [{}] were issued", self.supply);
            return Err(PropertyViolation::new(Property::Conservation, message));
        }
        if self.pruning_bounds.is_none() && self.head.is_some_and(|head| head.unspent != unspent) {
            return Err(PropertyViolation::new(
                Property::Outcomes,
                "the unspent outputs do not match the last head's digest",
            ));
        }
        Ok(())
    }
}

/// Exact totals by asset. They use a wider type than `Quantity`, because an asset's supply may exceed that type's
/// range.
#[derive(Debug, Default)]
struct AssetTotals(BTreeMap<AssetType, Total>);

impl AssetTotals {
    fn add(&mut self, values: impl IntoIterator<Item = (AssetType, Quantity)>) {
        values.into_iter().for_each(|(asset, quantity)| self.0.entry(asset).or_default().add(quantity));
    }

    fn subtract(&mut self, values: impl IntoIterator<Item = (AssetType, Quantity)>) {
        for (asset, quantity) in values {
            // Add `-1 - quantity` and then 1, because negating `i128::MIN` directly would overflow.
            self.add([-1 - quantity.minor_units(), 1].map(|units| (asset, Quantity::new(units))));
        }
    }

    fn non_zero_totals(&self) -> impl Iterator<Item = (&AssetType, &Total)> {
        self.0.iter().filter(|(_, total)| **total != Total::default())
    }
}

impl fmt::Display for AssetTotals {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let totals: Vec<String> = self.non_zero_totals().map(|(asset, total)| format!("{total} of {asset}")).collect();
        out.write_str(&totals.join(", "))
    }
}

/// Returns the property that is violated when a transaction's outcome is `actual` instead of `expected`.
fn violated_property(actual: &RecordedOutcome, expected: &RecordedOutcome, is_in_group: bool) -> Property {
    let RecordedOutcome::Rejected(reason) = expected else {
        return if is_in_group && !actual.is_committed() { Property::Atomicity } else { Property::Outcomes };
    };
    if !actual.is_committed() {
        return Property::Outcomes;
    }
    let is_one_of = |reasons: &[&str]| reasons.contains(&reason.name());
    if is_one_of(&["InputSpent", "ReferenceSpent"]) {
        Property::SingleSpend
    } else if is_one_of(&["InputUnknown", "ReferenceUnknown"]) {
        Property::KnownInputs
    } else if is_one_of(&["GroupMemberRejected", "GroupMemberSequenced"]) {
        Property::Atomicity
    } else {
        Property::Outcomes
    }
}

/// Returns the expected rejection for an atomic group that is incomplete because another member was sequenced earlier.
/// The index of that member is taken from `record`.
fn partial_group_rejection(submission: &[RecordedTransaction<'_>], record: &OutcomeRecord) -> Option<Rejection> {
    let group = submission.first()?.0.transaction().body.atomic?;
    let ids: Vec<TransactionId> = submission.iter().map(|(transaction, _)| transaction.id()).collect();
    if AtomicGroupId::of(&ids) == group {
        return None;
    }
    match &record.outcome {
        RecordedOutcome::Rejected(reason @ Rejection::GroupMemberSequenced { .. }) => Some(reason.clone()),
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => {
            Some(Rejection::GroupMemberSequenced { member: u16::MAX })
        }
    }
}

/// Checks invariants 3 and 4. Created quantities are positive, except for positions under a grant. A transaction
/// creates as much as it consumes, apart from what an issuer issues or redeems.
fn check_quantities(transaction: &Transaction, change: &StateChange) -> Result<(), PropertyViolation> {
    let (references, supply) = match &transaction.body.intent {
        Intent::Movements(movements) => (&movements.references[..], &movements.supply[..]),
        Intent::Command(_) => Default::default(),
    };
    let mut balance = AssetTotals::default();
    for (_, ModelOutput { contract, .. }) in &change.consumed_outputs {
        balance.subtract(contract.value());
    }
    for (_, contract) in &change.created_outputs {
        let is_granted = |asset| {
            let grants = |reference: &Reference| matches!(reference.contract, Contract::Grant(grant) if (grant.owner, grant.asset) == (contract.holder(), asset));
            matches!(contract, Contract::Position(_)) && references.iter().any(grants)
        };
        if let Some((asset, quantity)) =
            contract.value().filter(|(asset, quantity)| !quantity.is_positive() && !is_granted(*asset))
        {
            let message = format!("{} creates a position of {quantity} of {asset}", transaction.id());
            return Err(PropertyViolation::new(Property::NonNegativity, message));
        }
        balance.add(contract.value());
    }
    balance.subtract(supply.iter().map(|issued| (issued.asset, issued.quantity)));
    let Some((asset, sum)) = balance.non_zero_totals().next() else { return Ok(()) };
    let message = format!("{} creates {sum} of {asset} from nothing", transaction.id());
    Err(PropertyViolation::new(Property::Conservation, message))
}
