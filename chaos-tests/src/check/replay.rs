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
    held: BTreeMap<Party, BTreeSet<OutputId>>,
    /// The perfect subtrees of the log's Merkle tree from left to right, as (leaf count, root).
    peaks: Vec<(u64, Hash)>,
    unspent: UnspentDigest,
    /// Issued minus redeemed quantity of each asset.
    supply: AssetTotals,
    sums: AssetTotals,
    groups: usize,
    head: Option<Head>,
    /// Bounds on what the ledger may have pruned. Set only if the replay sees just a part of the log.
    partial: Option<PruningBounds>,
}

type RecordedTransaction<'a> = (&'a ReceivedTransaction, &'a OutcomeRecord);

impl Default for LogReplay {
    fn default() -> Self {
        Self {
            model: Model::new(Protocol::default()),
            policies: PolicyModel::default(),
            held: BTreeMap::new(),
            peaks: Vec::new(),
            unspent: UnspentDigest::default(),
            supply: AssetTotals::default(),
            sums: AssetTotals::default(),
            groups: 0,
            head: None,
            partial: None,
        }
    }
}

impl LogReplay {
    /// A partial replay, which starts after this head. Its batches may omit unrelated transactions, so it recomputes neither
    /// Merkle roots nor UTXO digests.
    #[must_use]
    pub fn after(head: Head, settings: &GovernedSettings) -> Self {
        Self {
            model: Model::after(&head, settings.protocol, settings.keep_history_ms),
            head: Some(head),
            partial: Some(PruningBounds::new(head, settings)),
            ..Self::default()
        }
    }

    /// The outcome of a transaction.
    #[must_use]
    pub fn record(&self, id: &TransactionId) -> Option<&OutcomeRecord> {
        self.model.records.get(id)
    }

    /// The signing policies.
    #[must_use]
    pub const fn policies(&self) -> &PolicyModel {
        &self.policies
    }

    /// The head of the last batch.
    #[must_use]
    pub const fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// Returns the number of replayed transactions.
    #[must_use]
    pub fn size(&self) -> usize {
        self.model.records.len()
    }

    /// Returns the number of replayed atomic groups.
    #[must_use]
    pub const fn groups(&self) -> usize {
        self.groups
    }

    /// Returns the party's unspent outputs.
    #[must_use]
    pub fn held_by(&self, party: &Party) -> &BTreeSet<OutputId> {
        static EMPTY: BTreeSet<OutputId> = BTreeSet::new();
        self.held.get(party).unwrap_or(&EMPTY)
    }

    /// Every party that ever held an output.
    pub fn holders(&self) -> impl Iterator<Item = &Party> {
        self.held.keys()
    }

    /// Replays a batch and compares the outcomes and the head with the expected ones.
    ///
    /// # Errors
    /// Returns the first mismatch as a violation of the corresponding property.
    pub fn apply(&mut self, batch: &OrderedBatch, limits: &Limits) -> Result<(), PropertyViolation> {
        let before = self.head;
        let log_time = batch.head.log_time;
        if before.is_some_and(|before| before.log_time > log_time || before.batch + 1 != batch.head.batch) {
            let what = format!("the head {:?} does not follow {before:?}", batch.head);
            return Err(PropertyViolation::new(Property::AppendOnly, what));
        }
        if batch.transactions.len() != batch.records.len() {
            let what = format!("{} outcomes for {} transactions", batch.records.len(), batch.transactions.len());
            return Err(PropertyViolation::new(Property::Outcomes, what));
        }
        self.policies.apply(batch).map_err(|what| PropertyViolation::new(Property::Policies, what))?;
        let members: Vec<RecordedTransaction<'_>> = batch.transactions.iter().zip(&batch.records).collect();
        let group = |member: &RecordedTransaction<'_>| member.0.transaction().body.atomic;
        for unit in members.chunk_by(|left, right| group(left).is_some() && group(left) == group(right)) {
            if let (Some(bounds), Some((_, first))) = (&self.partial, unit.first()) {
                let records = unit.iter().map(|(_, record)| *record);
                self.model.assumed_retention = Some(bounds.explaining(records, log_time, &self.model));
                self.model.skip_to(first.sequence);
            }
            self.apply_unit(unit, log_time, limits)?;
        }
        if let Some(bounds) = &mut self.partial {
            bounds.end_batch(batch.head, batch.change.as_ref());
            self.model.skip_to(batch.head.size);
        }
        self.check_head(&batch.head)?;
        self.model.end_batch(&batch.head, batch.change.as_ref());
        self.head = Some(batch.head);
        Ok(())
    }

    /// Applies a single transaction or a whole atomic group.
    fn apply_unit(
        &mut self,
        unit: &[RecordedTransaction<'_>],
        time: LogTime,
        limits: &Limits,
    ) -> Result<(), PropertyViolation> {
        let latest = self.model.valid_until_max(time, limits);
        if let Some((transaction, _)) = unit.iter().find(|(it, _)| it.transaction().body.valid_until > latest) {
            let what =
                format!("{} is in the log, but may still be valid after its outcome is pruned", transaction.id());
            return Err(PropertyViolation::new(Property::OneOutcome, what));
        }
        self.groups += usize::from(unit.len() > 1);
        let transactions: Vec<&Transaction> = unit.iter().map(|(received, _)| received.transaction()).collect();
        let rejections: Option<Vec<_>> = unit
            .iter()
            .map(|(_, record)| partial_group_rejection(unit, record).map(RecordedOutcome::Rejected))
            .collect();
        let (expected, changes) = rejections
            .map_or_else(|| self.model.execute(&transactions, time, limits), |outcomes| (outcomes, Vec::new()));
        for (transaction, change) in transactions.iter().zip(&changes) {
            check_quantities(transaction, change)?;
            if expected.iter().all(RecordedOutcome::is_committed) {
                self.account(transaction, change);
            }
        }
        for ((transaction, record), outcome) in unit.iter().zip(expected) {
            self.compare(transaction, record, outcome, time, unit.len() > 1)?;
        }
        Ok(())
    }

    /// Adds a committed transaction to the digest, the holdings and the sums.
    fn account(&mut self, transaction: &Transaction, change: &StateChange) {
        for (output, ModelOutput { contract, .. }) in &change.consumed {
            self.sums.subtract(contract.value());
            self.unspent.remove(output);
            self.held.entry(contract.holder()).or_default().remove(output);
        }
        for (output, contract) in &change.created {
            self.sums.add(contract.value());
            self.unspent.insert(output);
            self.held.entry(contract.holder()).or_default().insert(*output);
        }
        if let Intent::Movements(movements) = &transaction.body.intent {
            self.supply.add(movements.supply.iter().map(|issued| (issued.asset, issued.quantity)));
        }
    }

    fn compare(
        &mut self,
        received: &ReceivedTransaction,
        record: &OutcomeRecord,
        outcome: RecordedOutcome,
        time: LogTime,
        grouped: bool,
    ) -> Result<(), PropertyViolation> {
        let (id, valid_until) = (received.id(), received.transaction().body.valid_until);
        let is_repeated = self.model.records.contains_key(&id);
        let expected = self.model.record(id, valid_until, record.stamp.min(self.model.sequence()), time, outcome);
        if *record != expected {
            let what = format!("{id} should have the outcome {expected:?}, but has {record:?}");
            return Err(PropertyViolation::new(violated_property(&record.outcome, &expected.outcome, grouped), what));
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
        self.append(record.leaf());
        Ok(())
    }

    /// Adds a leaf to the log, and merges neighbouring subtrees of equal size.
    fn append(&mut self, leaf: Hash) {
        self.peaks.push((1, leaf));
        while let [.., (left, left_root), (right, right_root)] = self.peaks.as_slice()
            && left == right
        {
            let joined = (left + right, node_hash(left_root, right_root));
            self.peaks.truncate(self.peaks.len() - 2);
            self.peaks.push(joined);
        }
    }

    fn check_head(&self, head: &Head) -> Result<(), PropertyViolation> {
        let roots = self.peaks.iter().rev().map(|(_, root)| *root);
        let root = roots.reduce(|right, left| node_hash(&left, &right)).unwrap_or_else(empty_root);
        let size = self.model.sequence();
        if head.size != size || (self.partial.is_none() && head.log_root != root) {
            let what = format!(
                "the head has {} leaves with root {}, expected {size} with root {root}",
                head.size, head.log_root
            );
            return Err(PropertyViolation::new(Property::AppendOnly, what));
        }
        if self.partial.is_none() && head.unspent != self.unspent {
            let what = format!("the head's digest of unspent outputs is {}, not {}", head.unspent, self.unspent);
            return Err(PropertyViolation::new(Property::Outcomes, what));
        }
        Ok(())
    }

    /// Recomputes the digest and the per-asset totals from the unspent outputs, and compares them with the
    /// incrementally maintained values.
    pub fn check_totals(&self) -> Result<(), PropertyViolation> {
        let mut unspent = UnspentDigest::default();
        let mut sums = AssetTotals::default();
        for (id, ModelOutput { contract, .. }) in &self.model.live {
            unspent.insert(id);
            sums.add(contract.value());
        }
        if sums.non_zero().ne(self.supply.non_zero()) || sums.non_zero().ne(self.sums.non_zero()) {
            let what = format!("the unspent outputs total [{sums}], but [{}] were issued", self.supply);
            return Err(PropertyViolation::new(Property::Conservation, what));
        }
        if self.partial.is_none() && self.head.is_some_and(|head| head.unspent != unspent) {
            return Err(PropertyViolation::new(
                Property::Outcomes,
                "the unspent outputs do not match the last head's digest",
            ));
        }
        Ok(())
    }
}

/// Exact sums by asset. An asset's supply may exceed the range of a quantity.
#[derive(Debug, Default)]
struct AssetTotals(BTreeMap<AssetType, Total>);

impl AssetTotals {
    fn add(&mut self, values: impl IntoIterator<Item = (AssetType, Quantity)>) {
        values.into_iter().for_each(|(asset, quantity)| self.0.entry(asset).or_default().add(quantity));
    }

    fn subtract(&mut self, values: impl IntoIterator<Item = (AssetType, Quantity)>) {
        for (asset, quantity) in values {
            // in two steps, because `i128::MIN` cannot be negated
            self.add([-1 - quantity.minor_units(), 1].map(|units| (asset, Quantity::new(units))));
        }
    }

    fn non_zero(&self) -> impl Iterator<Item = (&AssetType, &Total)> {
        self.0.iter().filter(|(_, total)| **total != Total::default())
    }
}

impl fmt::Display for AssetTotals {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let totals: Vec<String> = self.non_zero().map(|(asset, total)| format!("{total} of {asset}")).collect();
        out.write_str(&totals.join(", "))
    }
}

/// Returns the property that is violated when a transaction's outcome is `actual` instead of `expected`.
fn violated_property(found: &RecordedOutcome, expected: &RecordedOutcome, grouped: bool) -> Property {
    let RecordedOutcome::Rejected(reason) = expected else {
        return if grouped && !found.is_committed() { Property::Atomicity } else { Property::Outcomes };
    };
    if !found.is_committed() {
        return Property::Outcomes;
    }
    let is = |reasons: &[&str]| reasons.contains(&reason.name());
    if is(&["InputSpent", "ReferenceSpent"]) {
        Property::SingleSpend
    } else if is(&["InputUnknown", "ReferenceUnknown"]) {
        Property::KnownInputs
    } else if is(&["GroupMemberRejected", "GroupMemberSequenced"]) {
        Property::Atomicity
    } else {
        Property::Outcomes
    }
}

/// Returns the expected rejection for an atomic group that is incomplete because another member was sequenced earlier.
/// The index of that member is taken from `record`.
fn partial_group_rejection(unit: &[RecordedTransaction<'_>], record: &OutcomeRecord) -> Option<Rejection> {
    let group = unit.first()?.0.transaction().body.atomic?;
    let ids: Vec<TransactionId> = unit.iter().map(|(transaction, _)| transaction.id()).collect();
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

/// Checks invariants 3 and 4. Created quantities are positive, except for positions under a grant. A transaction creates as
/// much as it consumes, apart from what an issuer issues or redeems.
fn check_quantities(transaction: &Transaction, change: &StateChange) -> Result<(), PropertyViolation> {
    let (references, supply) = match &transaction.body.intent {
        Intent::Movements(movements) => (&movements.references[..], &movements.supply[..]),
        Intent::Command(_) => Default::default(),
    };
    let mut balance = AssetTotals::default();
    for (_, ModelOutput { contract, .. }) in &change.consumed {
        balance.subtract(contract.value());
    }
    for (_, contract) in &change.created {
        let is_granted = |asset| {
            let grants = |reference: &Reference| matches!(reference.contract, Contract::Grant(grant) if (grant.owner, grant.asset) == (contract.holder(), asset));
            matches!(contract, Contract::Position(_)) && references.iter().any(grants)
        };
        if let Some((asset, quantity)) =
            contract.value().filter(|(asset, quantity)| !quantity.is_positive() && !is_granted(*asset))
        {
            let what = format!("{} creates a position of {quantity} of {asset}", transaction.id());
            return Err(PropertyViolation::new(Property::NonNegativity, what));
        }
        balance.add(contract.value());
    }
    balance.subtract(supply.iter().map(|issued| (issued.asset, issued.quantity)));
    let Some((asset, sum)) = balance.non_zero().next() else { return Ok(()) };
    let what = format!("{} creates {sum} of {asset} from nothing", transaction.id());
    Err(PropertyViolation::new(Property::Conservation, what))
}
