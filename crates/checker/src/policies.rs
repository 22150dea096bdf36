//! Tracks every party's signing policy during a replay, and builds and checks the policy evidence in each chunk.
//!
//! Heads do not commit to policies, so the policies in a checkpoint can be verified only against the evidence of later
//! batches. The evidence therefore also lists signers that have no policy. Policies never depend on UTXO outcomes, so
//! they are checked in a separate phase.

mod authority;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::policy::PolicyState;
use ledger::{LogTime, Party};

use crate::evidence::{Chunk, Entry, PolicyEvidence, TouchedPolicy};
use crate::verdict::{Counterexample, Finding, Invariant};

pub(crate) use authority::is_valid;

/// The maximum advance of the recovery clock (which measures key recovery delays) per batch, in milliseconds. The cap
/// prevents a jump in log time from skipping a long delay.
const KEY_RECOVERY_CLOCK_ADVANCE_MS_MAX: u64 = 3_600_000;

/// Every party's signing policy, together with the clock that measures key recovery delays. Parties without a policy
/// have no entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReplayedPolicies {
    recovery_clock_ms: u64,
    states_by_party: BTreeMap<Party, EncodedPolicy>,
}

/// A [`PolicyState`] stored as its canonical bytes, which take much less memory than the decoded sets of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EncodedPolicy(Box<[u8]>);

impl ReplayedPolicies {
    /// Creates a policy table from each party's policy state, and from the reading in milliseconds of the clock that
    /// measures key recovery delays.
    pub fn new(clock_ms: u64, states: impl IntoIterator<Item = (Party, PolicyState)>) -> Self {
        Self {
            recovery_clock_ms: clock_ms,
            states_by_party: states.into_iter().map(|(party, state)| (party, EncodedPolicy::encode(&state))).collect(),
        }
    }

    /// Returns the reading of the clock that measures key recovery delays, in milliseconds.
    #[must_use]
    pub const fn clock_ms(&self) -> u64 {
        self.recovery_clock_ms
    }

    /// Returns each party that has a signing policy, with its policy state, sorted by party.
    pub fn states(&self) -> impl Iterator<Item = (Party, PolicyState)> {
        self.states_by_party.iter().map(|(party, encoded)| (*party, encoded.decode()))
    }

    fn get(&self, party: &Party) -> Option<Box<PolicyState>> {
        self.states_by_party.get(party).map(|encoded| Box::new(encoded.decode()))
    }

    /// Checks that the initial signing policies and clock reading in a chunk's evidence match the replay's current
    /// state.
    pub(crate) fn check_pre_state(&self, evidence: &PolicyEvidence) -> Result<(), Finding> {
        let mismatch = |message: String| Err(Counterexample::new(Invariant::PreState, message).into());
        if evidence.clock_before_ms != self.recovery_clock_ms {
            let (claimed, actual) = (evidence.clock_before_ms, self.recovery_clock_ms);
            return mismatch(format!("the recovery clock is claimed to be at {claimed} ms, but is at {actual} ms"));
        }
        match evidence.parties.iter().find(|(party, touched)| touched.before != self.get(party)) {
            Some((party, _)) => {
                mismatch(format!("the evidence misstates the signing policy of {party} before the chunk"))
            }
            None => Ok(()),
        }
    }

    /// Applies a chunk's signing policy changes, and advances the clock that measures key recovery delays.
    pub(crate) fn apply(&mut self, chunk: &Chunk) {
        let Some(evidence) = &chunk.policies else { return };
        self.recovery_clock_ms = BatchTimestamps::for_chunk(chunk, evidence.clock_before_ms).recovery_clock_ms;
        for (party, touched) in &evidence.parties {
            self.states_by_party.extend(touched.written.last().map(|state| (*party, EncodedPolicy::encode(state))));
        }
    }
}

/// The time at which a batch's transactions execute, both as log time and on the clock that measures key recovery
/// delays.
#[derive(Clone, Copy)]
struct BatchTimestamps {
    log_time: LogTime,
    recovery_clock_ms: u64,
}

impl BatchTimestamps {
    /// Computes the time at which `chunk` executes. The clock for key recovery delays advances by the elapsed log time,
    /// up to a cap. Only the first chunk of a batch advances that clock, because later chunks have the same log time.
    fn for_chunk(chunk: &Chunk, clock_before_ms: u64) -> Self {
        let gap_ms = chunk.log_time.unix_millis().saturating_sub(chunk.before.log_time.unix_millis());
        Self {
            log_time: chunk.log_time,
            recovery_clock_ms: clock_before_ms.saturating_add(gap_ms.min(KEY_RECOVERY_CLOCK_ADVANCE_MS_MAX)),
        }
    }
}

/// Builds the signing policy evidence for the chunks of one batch. Every policy change is assumed to be valid, and is
/// checked later by the replay.
pub(crate) struct PolicyEvidenceBuilder<'a> {
    policies_before_batch: &'a ReplayedPolicies,
    /// The signing policies that earlier chunks of this batch changed, and the clock for key recovery delays after
    /// those chunks.
    changed_policies: ReplayedPolicies,
}

impl<'a> PolicyEvidenceBuilder<'a> {
    pub(crate) fn new(before: &'a ReplayedPolicies) -> Self {
        Self { policies_before_batch: before, changed_policies: ReplayedPolicies::new(before.recovery_clock_ms, []) }
    }

    pub(crate) fn add_evidence(&mut self, chunk: &mut Chunk) {
        let clock_before_ms = self.changed_policies.recovery_clock_ms;
        let mut parties = BTreeMap::new();
        let initial_entry = |party: &Party| TouchedPolicy {
            before: self.changed_policies.get(party).or_else(|| self.policies_before_batch.get(party)),
            written: Vec::new(),
        };
        for entry in &chunk.entries {
            for party in &entry.received.transaction().body.signers {
                parties.entry(*party).or_insert_with_key(initial_entry);
            }
            if let Some(signed) = entry.received.policy_change() {
                let party_entry = parties.entry(signed.change.party).or_insert_with_key(initial_entry);
                let time = BatchTimestamps::for_chunk(chunk, clock_before_ms);
                let next = authority::next_state(party_entry.after(), &signed.change, entry.sequence, time);
                party_entry.written.extend(next);
            }
        }
        chunk.policies = Some(PolicyEvidence { clock_before_ms, parties });
        self.changed_policies.apply(chunk);
    }
}

/// Checks, in log order, that each transaction and policy change in a chunk is authorised by the signing policies in
/// force. The initial policies are taken from the chunk's evidence.
pub(crate) fn check_chunk_authorization(chunk: &Chunk) -> Result<(), Finding> {
    let Some(evidence) = &chunk.policies else {
        return match chunk.entries.iter().find(|entry| entry.received.uses_policies()) {
            Some(entry) => Err(refutation_for_transaction(
                entry,
                Counterexample::unauthorized("signing policies are not active yet"),
            )),
            None => Ok(()),
        };
    };
    let time = BatchTimestamps::for_chunk(chunk, evidence.clock_before_ms);
    let mut checker = PolicyChecker { evidence, time, checked_change_counts_by_party: BTreeMap::new() };
    for entry in &chunk.entries {
        checker
            .check_signers(entry)
            .and_then(|()| checker.check_change(entry))
            .map_err(|counterexample| refutation_for_transaction(entry, counterexample))?;
    }
    match evidence.parties.iter().find(|(party, touched)| touched.written.len() != checker.checked_change_count(party))
    {
        Some((party, _)) => Err(post_state_mismatch(party).into()),
        None => Ok(()),
    }
}

struct PolicyChecker<'a> {
    evidence: &'a PolicyEvidence,
    time: BatchTimestamps,
    /// For each party, the number of its policy changes in the chunk that have been checked so far.
    checked_change_counts_by_party: BTreeMap<Party, usize>,
}

impl<'a> PolicyChecker<'a> {
    fn checked_change_count(&self, party: &Party) -> usize {
        self.checked_change_counts_by_party.get(party).copied().unwrap_or_default()
    }

    fn current_policy(&self, party: &Party) -> Result<Option<&'a PolicyState>, Counterexample> {
        let touched = self.evidence.parties.get(party).ok_or_else(|| {
            Counterexample::new(Invariant::Completeness, format!("the evidence omits the signing policy of {party}"))
        })?;
        Ok(self
            .checked_change_count(party)
            .checked_sub(1)
            .map_or(touched.before.as_deref(), |last| touched.written.get(last)))
    }

    fn check_signers(&self, entry: &Entry) -> Result<(), Counterexample> {
        // The zip skips no signer, because stateless validation requires exactly one authorisation per signer.
        for (party, authorization) in
            entry.received.transaction().body.signers.iter().zip(entry.received.authorizations())
        {
            authority::check_signer(self.current_policy(party)?, &authorization)
                .map_err(|reason| Counterexample::unauthorized(&format!("for signer {party}, {reason}")))?;
        }
        Ok(())
    }

    fn check_change(&mut self, entry: &Entry) -> Result<(), Counterexample> {
        let Some(signed) = entry.received.policy_change() else { return Ok(()) };
        if !entry.outcome.is_committed() {
            return Err(Counterexample::new(Invariant::Outcome, "a policy change must commit or have no log position"));
        }
        let party = &signed.change.party;
        let (current, index) = (self.current_policy(party)?, self.checked_change_count(party));
        authority::check_change(current, signed, self.time)
            .map_err(|reason| Counterexample::unauthorized(&format!("in the policy change of {party}, {reason}")))?;
        let reported_state = self.evidence.parties.get(party).and_then(|touched| touched.written.get(index));
        if authority::next_state(current, &signed.change, entry.sequence, self.time).as_ref() != reported_state {
            return Err(post_state_mismatch(party));
        }
        self.checked_change_counts_by_party.insert(*party, index.saturating_add(1));
        Ok(())
    }
}

fn post_state_mismatch(party: &Party) -> Counterexample {
    Counterexample::new(Invariant::PostState, format!("the claimed policy of {party} does not follow from its changes"))
}

fn refutation_for_transaction(entry: &Entry, counterexample: Counterexample) -> Finding {
    counterexample.naming(entry.id(), Some(entry.sequence)).into()
}

impl EncodedPolicy {
    fn encode(state: &PolicyState) -> Self {
        Self(canonical_bytes(state).as_slice().into())
    }

    fn decode(&self) -> PolicyState {
        borsh::from_slice(&self.0).expect("the bytes were encoded from a state")
    }
}

impl BorshSerialize for EncodedPolicy {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        writer.write_all(&self.0)
    }
}

impl BorshDeserialize for EncodedPolicy {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        Ok(Self::encode(&PolicyState::deserialize_reader(reader)?))
    }
}
