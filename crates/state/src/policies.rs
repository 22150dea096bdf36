//! The parties' signing policies, from protocol 11 on. Their rows are never pruned.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `policies` | the [`PolicySummary`] |
//! | `policy/`, party, revision from 1 | a committed change, with the state after it |
//! | `policy/`, party, 2^64 − 1 | the party's current state |
//!
//! Invariants: the summary's digest covers every record, and a party's current state is that of its last record. Both
//! are checked whenever tables are opened, because a missing row would revive a retired key.

mod index;

use std::collections::BTreeMap;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::PolicyView;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{PolicyRecord, PolicyState, RecoveryClock};
use ledger::protocol::Protocol;
use ledger::view::ViewFault;
use ledger::{Hash, Head, LogTime, Party, Sequence};
use storage::{KvChanges, StorageFault, Table};

use super::query::{ReadKey, collect_without_short_circuit};
use super::tables::{StateView, to_view_fault};
use super::{CoreMetadata, LedgerState, MemoryState, StateFault};
pub(super) use index::PolicyIndex;

pub(super) const POLICY_SUMMARY_ROW_KEY: &[u8] = b"policies";
const POLICY_KEY_PREFIX: &[u8] = b"policy/";
/// The sentinel revision in the key of a party's current state, which therefore sorts after the party's change records.
const CURRENT_POLICY_SENTINEL_REVISION: u64 = u64::MAX;
const ROWS_PER_SCAN: usize = 1_024;

/// Counts and a digest that summarise all signing policies. Every replica has the same summary after the same batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicySummary {
    /// The number of parties that have a signing policy.
    pub party_count: u64,
    /// The number of committed signing policy changes.
    pub change_count: u64,
    /// The number of parties that have a key recovery pending.
    pub pending_recovery_count: u64,
    /// The log position that follows the most recent policy change.
    pub log_position_after_last_change: Sequence,
    /// The XOR of the hashes of all records. It detects corruption and divergence, but not a deliberate collision.
    pub digest: Hash,
    /// The clock that measures key recovery delays, as of the last batch.
    pub recovery_clock: RecoveryClock,
}

impl Default for PolicySummary {
    fn default() -> Self {
        Self {
            party_count: 0,
            change_count: 0,
            pending_recovery_count: 0,
            log_position_after_last_change: Sequence::default(),
            digest: Hash::from_bytes([0; 32]),
            recovery_clock: RecoveryClock::default(),
        }
    }
}

impl PolicySummary {
    fn add_policy_change(&mut self, record: &PolicyRecord, row: &[u8], had_pending_recovery: bool) {
        self.party_count += u64::from(record.state.revision == 1);
        self.change_count += 1;
        self.pending_recovery_count += u64::from(record.state.pending.is_some());
        self.pending_recovery_count -= u64::from(had_pending_recovery);
        self.log_position_after_last_change = self.log_position_after_last_change.max(record.sequence.plus(1));
        let hash = row_hash(row);
        self.digest = Hash::from_bytes(std::array::from_fn(|index| self.digest.as_bytes()[index] ^ hash[index]));
    }
}

fn policy_row_key(party: &Party, revision: u64) -> Vec<u8> {
    [POLICY_KEY_PREFIX, party.as_bytes(), &revision.to_be_bytes()].concat()
}

fn row_hash(row: &[u8]) -> [u8; 32] {
    tagged_hash(b"seriatim pol row", &[row])
}

fn decode<T: BorshDeserialize>(row: &[u8]) -> Result<T, StateFault> {
    T::try_from_slice(row).map_err(|_reason| StateFault::PoliciesCorrupt("a row cannot be decoded"))
}

/// A function that scans the `Meta` table. Its arguments are a key prefix, a start key and a row limit.
type MetaTableScanner<'a> = dyn Fn(&[u8], &[u8], usize) -> Result<Vec<(Bytes, Bytes)>, StorageFault> + 'a;

fn visit_rows<E: From<StateFault>>(
    scan: &MetaTableScanner<'_>,
    mut visit: impl FnMut(&Bytes, &Bytes) -> Result<(), E>,
) -> Result<(), E> {
    let mut next_page = Some(Vec::new());
    while let Some(from) = next_page {
        let page = scan(POLICY_KEY_PREFIX, &from, ROWS_PER_SCAN).map_err(StateFault::from)?;
        page.iter().try_for_each(|(key, row)| visit(key, row))?;
        next_page = page.get(ROWS_PER_SCAN - 1).map(|(last, _)| [last.as_ref(), &[0]].concat());
    }
    Ok(())
}

/// Verifies the stored signing policy rows against the summary in `core`, and builds their in-memory index.
pub(super) fn load_policy_index(scan: &MetaTableScanner<'_>, core: &CoreMetadata) -> Result<PolicyIndex, StateFault> {
    let mut index = PolicyIndex::default();
    let Some(expected) = core.policy_summary.filter(|_| !is_injected(InjectedBug::StoredPoliciesOverlooked)) else {
        return Ok(index);
    };
    let mut found = PolicySummary { recovery_clock: expected.recovery_clock, ..PolicySummary::default() };
    let mut previous: Option<(Party, PolicyState)> = None;
    visit_rows(scan, |stored_key, row| {
        let is_expected = match previous.take() {
            Some((party, state)) if *stored_key == policy_row_key(&party, CURRENT_POLICY_SENTINEL_REVISION) => {
                index.insert(party, row);
                *row == canonical_bytes(&state)
            }
            before => {
                let record: PolicyRecord = decode(row)?;
                let (party, revision) = (record.signed_change.change.party, record.state.revision);
                found.add_policy_change(
                    &record,
                    row,
                    before.as_ref().is_some_and(|(_, state)| state.pending.is_some()),
                );
                previous = Some((party, record.state));
                *stored_key == policy_row_key(&party, revision) && before.is_none_or(|(before, _)| before == party)
            }
        };
        is_expected.then_some(()).ok_or(StateFault::PoliciesCorrupt("a party's state does not match its changes"))
    })?;
    if found != expected || previous.is_some() {
        return Err(StateFault::PoliciesCorrupt("the rows do not match their digest"));
    }
    Ok(index)
}

/// The recent signing policy changes that are held in memory between two flushes.
#[derive(Debug, Default)]
pub(super) struct RecentPolicies {
    states_by_party: BTreeMap<Party, Arc<PolicyState>>,
    /// Encoded records, by party and revision.
    records_by_party_and_revision: BTreeMap<(Party, u64), Vec<u8>>,
    /// The approximate size of `states_by_party` and `records_by_party_and_revision`, in bytes.
    pub(super) size_bytes: usize,
}

impl RecentPolicies {
    pub(super) fn write_to(&self, changes: &mut dyn KvChanges) {
        for ((party, revision), row) in &self.records_by_party_and_revision {
            changes.put(Table::Meta, &policy_row_key(party, *revision), row);
        }
        for (party, state) in &self.states_by_party {
            changes.put(
                Table::Meta,
                &policy_row_key(party, CURRENT_POLICY_SENTINEL_REVISION),
                &canonical_bytes(&**state),
            );
        }
    }
}

impl CoreMetadata {
    /// Advances the clock that measures key recovery delays. Called for every batch. The clock starts at the batch that
    /// activates protocol 11.
    pub(super) fn advance_recovery_clock(&mut self, log_time: LogTime) {
        if self.configuration.protocol >= Protocol::POLICIES {
            let clock = RecoveryClock { elapsed_ms: 0, log_time };
            let summary =
                self.policy_summary.get_or_insert(PolicySummary { recovery_clock: clock, ..PolicySummary::default() });
            summary.recovery_clock = summary.recovery_clock.advanced_to(log_time);
        }
    }
}

impl MemoryState {
    /// Adds a committed signing policy change to the in-memory state. `was_pending` is whether the party had a key
    /// recovery pending before the batch.
    pub(super) fn add_policy_change(&mut self, record: PolicyRecord, was_pending: bool) {
        let (party, row) = (record.signed_change.change.party, canonical_bytes(&record));
        let recent = &mut self.current_overlay.policies;
        let was_pending = recent.states_by_party.get(&party).map_or(was_pending, |state| state.pending.is_some());
        self.core_metadata.policy_summary.as_mut().expect("changes commit only from protocol 11 on").add_policy_change(
            &record,
            &row,
            was_pending,
        );
        self.core_metadata.record_reapplied_change(&record.signed_change.change);
        self.policy_index.insert(party, &canonical_bytes(&record.state));
        recent.size_bytes += 3 * row.len();
        recent.records_by_party_and_revision.insert((party, record.state.revision), row);
        recent.states_by_party.insert(party, Arc::new(record.state));
    }
}

impl StateView<'_> {
    /// Looks up a party's policy state without reading the disk. Returns `Some(None)` if the party has no policy, and
    /// `None` if a disk read is needed.
    pub(super) fn policy_in_memory(&self, party: &Party) -> Option<Option<Arc<PolicyState>>> {
        let index = &self.memory.policy_index;
        if !index.may_have_policy(party) {
            return Some(None);
        }
        let recent = self.overlays().find_map(|overlay| overlay.policies.states_by_party.get(party));
        recent.cloned().map(Some).or_else(|| index.cached_state(party))
    }

    pub(super) fn policy_state(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, StateFault> {
        if let Some(known) = self.policy_in_memory(party) {
            return Ok(known);
        }
        let row = self.store.get(Table::Meta, &policy_row_key(party, CURRENT_POLICY_SENTINEL_REVISION))?;
        if !self.memory.policy_index.matches_checksum(party, row.as_deref()) {
            return Err(StateFault::PoliciesCorrupt("a party's state is missing or altered"));
        }
        let decoded = |row: Bytes| {
            self.store.load(
                ReadKey::DerivedValue("policy", policy_row_key(party, CURRENT_POLICY_SENTINEL_REVISION)),
                move |_| decode::<PolicyState>(&row).map(Arc::new),
            )
        };
        let state = row.map(decoded).transpose()?;
        self.memory.policy_index.add_to_cache(*party, state.clone());
        Ok(state)
    }

    fn policy_record(&self, party: &Party, revision: u64) -> Result<PolicyRecord, StateFault> {
        let recent = self
            .overlays()
            .find_map(|overlay| overlay.policies.records_by_party_and_revision.get(&(*party, revision)))
            .cloned();
        let key = policy_row_key(party, revision);
        self.store.load(ReadKey::DerivedValue("policy change", key.clone()), move |kv| match recent {
            Some(row) => decode(&row),
            None => decode(&kv.get(Table::Meta, &key)?.ok_or(StateFault::PoliciesCorrupt("a change is missing"))?),
        })
    }

    /// Finds, by binary search, the party's first policy record that was activated at log position `from` or later.
    /// Revision `newest` is the upper bound of the search, and must meet that condition.
    fn first_policy_activated_since(
        &self,
        party: &Party,
        from: Sequence,
        newest: u64,
    ) -> Result<PolicyRecord, StateFault> {
        let (mut low, mut high) = (1, newest);
        while low < high {
            let middle = u64::midpoint(low, high);
            if self.policy_record(party, middle)?.state.since < from { low = middle + 1 } else { high = middle }
        }
        self.policy_record(party, low)
    }
}

impl PolicyView for StateView<'_> {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        self.policy_state(party).map_err(to_view_fault)
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.memory.core_metadata.policy_summary.unwrap_or_default().recovery_clock
    }
}

/// The signing policy state of each requested party, with the ledger head and the key recovery clock at the time of the
/// read.
type PolicyStatesAtHead = (Vec<Option<Arc<PolicyState>>>, Head, RecoveryClock);

impl LedgerState {
    /// Returns the current signing policy state of each party, all read at the same head. A party without a policy
    /// costs only one in-memory lookup.
    pub fn policies(&self, parties: &[Party]) -> Result<PolicyStatesAtHead, StateFault> {
        self.query(|view| {
            let states = collect_without_short_circuit(parties.iter().map(|party| view.policy_state(party)))?;
            Ok((states, *view.memory.core_metadata.commitments.head(), view.recovery_clock()))
        })
    }

    /// Returns up to `limit` of the party's signing policy changes after `after_revision`, oldest first.
    pub fn policy_changes(
        &self,
        party: &Party,
        after_revision: u64,
        limit: usize,
    ) -> Result<Vec<PolicyRecord>, StateFault> {
        self.query(|view| {
            let newest = view.policy_state(party)?.map_or(0, |state| state.revision);
            collect_without_short_circuit(
                (after_revision..newest).take(limit).map(|before| view.policy_record(party, before + 1)),
            )
        })
    }

    /// Looks up the party's signing policy that was in force at log position `sequence`. Returns the last state of that
    /// policy, and the log position (exclusive) until which it is known to apply.
    ///
    /// # Errors
    /// The position is not applied yet, or the store fails.
    pub fn policy_at(&self, party: &Party, sequence: Sequence) -> Result<Option<(PolicyState, Sequence)>, StateFault> {
        self.query(|view| {
            let size = view.memory.core_metadata.commitments.head().size;
            if sequence >= size {
                return Err(StateFault::LogSizeOutOfRange);
            }
            let Some(current) = view.policy_state(party)? else { return Ok(None) };
            if current.since < sequence {
                return Ok(Some((PolicyState::clone(&current), size)));
            }
            let next = view.first_policy_activated_since(party, sequence, current.revision)?;
            let before = (next.state.revision > 1).then(|| view.policy_record(party, next.state.revision - 1));
            Ok(before.transpose()?.map(|before| (before.state, next.sequence.plus(1))))
        })
    }

    /// Calls `visit` for every policy record on disk, ordered by party and revision. Unflushed changes are omitted.
    pub fn visit_stored_policy_records<E: From<StateFault>>(
        &self,
        mut visit: impl FnMut(PolicyRecord) -> Result<(), E>,
    ) -> Result<(), E> {
        visit_rows(&|prefix, from, limit| self.kv.scan(Table::Meta, prefix, from, limit), |key, row| {
            if key.ends_with(&CURRENT_POLICY_SENTINEL_REVISION.to_be_bytes()) { Ok(()) } else { visit(decode(row)?) }
        })
    }

    /// Returns the summary of all signing policies, without reading the disk.
    pub fn policy_summary(&self) -> PolicySummary {
        self.read_lock_memory_state().core_metadata.policy_summary.unwrap_or_default()
    }

    /// Returns the current signing policy summary for comparison with another replica, or `None` before protocol 11.
    pub fn policy_summary_at_last_batch(&self) -> Option<PolicySummaryAtBatch> {
        let core = &self.read_lock_memory_state().core_metadata;
        let head = core.commitments.head();
        core.policy_summary.map(|summary| PolicySummaryAtBatch { batch: head.batch, log_size: head.size, summary })
    }
}

/// A replica's signing policy summary as of one batch. Replicas exchange it along with their heads to detect
/// divergence, because heads do not cover signing policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PolicySummaryAtBatch {
    batch: u64,
    log_size: Sequence,
    summary: PolicySummary,
}

impl PolicySummaryAtBatch {
    /// Describes how the signing policies of two replicas differ, if they do. The replicas may be at different batches,
    /// provided that each has applied the log up to the other's last policy change.
    #[must_use]
    pub fn describe_divergence(&self, other: &Self) -> Option<String> {
        let (ours, theirs) = (&self.summary, &other.summary);
        let is_comparable = ours.log_position_after_last_change <= other.log_size
            && theirs.log_position_after_last_change <= self.log_size;
        let differs =
            if self.batch == other.batch { ours != theirs } else { is_comparable && ours.digest != theirs.digest };
        differs.then(|| {
            format!(
                "their signing policies differ (this replica has {} changes with digest {}, and the other has {} with digest {})",
                ours.change_count, ours.digest, theirs.change_count, theirs.digest
            )
        })
    }
}
