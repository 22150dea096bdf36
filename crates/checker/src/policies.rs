//! Signing policies in a replay: the table of all policies, and the evidence of those that a chunk reads.
//!
//! Heads do not commit to policies, so a checkpoint's table is verified only through the evidence of later batches. The
//! evidence therefore also lists absent policies. Policies never depend on UTXO outcomes, so they are checked in a
//! separate phase.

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

/// The maximum amount by which the recovery clock advances between two batches, in milliseconds.
const CLOCK_STEP_MS_MAX: u64 = 3_600_000;

/// All signing policies of a ledger, and its recovery clock. A party that is not in the table has no policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReplayedPolicies {
    clock_ms: u64,
    states: BTreeMap<Party, EncodedPolicy>,
}

/// The canonical bytes of a [`PolicyState`], which take much less memory than its sets of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EncodedPolicy(Box<[u8]>);

impl ReplayedPolicies {
    /// The table of a ledger that has exactly these policies, and this recovery clock in milliseconds.
    pub fn new(clock_ms: u64, states: impl IntoIterator<Item = (Party, PolicyState)>) -> Self {
        Self {
            clock_ms,
            states: states.into_iter().map(|(party, state)| (party, EncodedPolicy::encode(&state))).collect(),
        }
    }

    /// The recovery clock, in milliseconds.
    #[must_use]
    pub const fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// The parties that have a policy, in ascending order.
    pub fn states(&self) -> impl Iterator<Item = (Party, PolicyState)> {
        self.states.iter().map(|(party, encoded)| (*party, encoded.decode()))
    }

    fn get(&self, party: &Party) -> Option<Box<PolicyState>> {
        self.states.get(party).map(|encoded| Box::new(encoded.decode()))
    }

    /// Checks that a chunk's evidence starts from this table.
    pub(crate) fn check_pre_state(&self, evidence: &PolicyEvidence) -> Result<(), Finding> {
        let mismatch = |message: String| Err(Counterexample::new(Invariant::PreState, message).into());
        if evidence.clock_before_ms != self.clock_ms {
            let (claimed, actual) = (evidence.clock_before_ms, self.clock_ms);
            return mismatch(format!("the recovery clock is claimed to be at {claimed} ms, but is at {actual} ms"));
        }
        match evidence.parties.iter().find(|(party, touched)| touched.before != self.get(party)) {
            Some((party, _)) => {
                mismatch(format!("the evidence misstates the signing policy of {party} before the chunk"))
            }
            None => Ok(()),
        }
    }

    /// Applies a chunk's policy changes and advances the recovery clock.
    pub(crate) fn apply(&mut self, chunk: &Chunk) {
        let Some(evidence) = &chunk.policies else { return };
        self.clock_ms = BatchTime::for_chunk(chunk, evidence.clock_before_ms).clock_ms;
        for (party, touched) in &evidence.parties {
            self.states.extend(touched.written.last().map(|state| (*party, EncodedPolicy::encode(state))));
        }
    }
}

/// The log time and the recovery clock at which a chunk's transactions execute.
#[derive(Clone, Copy)]
struct BatchTime {
    log_time: LogTime,
    clock_ms: u64,
}

impl BatchTime {
    /// Only the first chunk of a batch advances the recovery clock, because the later ones start at the batch's log time.
    fn for_chunk(chunk: &Chunk, clock_before_ms: u64) -> Self {
        let gap_ms = chunk.log_time.unix_millis().saturating_sub(chunk.before.log_time.unix_millis());
        Self { log_time: chunk.log_time, clock_ms: clock_before_ms.saturating_add(gap_ms.min(CLOCK_STEP_MS_MAX)) }
    }
}

/// Makes the policy evidence for the chunks of one batch. It assumes that every change applies, and checks nothing.
pub(crate) struct PolicyCollector<'a> {
    before: &'a ReplayedPolicies,
    /// The clock after the batch's earlier chunks, and the policies that they changed.
    changed: ReplayedPolicies,
}

impl<'a> PolicyCollector<'a> {
    pub(crate) fn new(before: &'a ReplayedPolicies) -> Self {
        Self { before, changed: ReplayedPolicies::new(before.clock_ms, []) }
    }

    pub(crate) fn add_evidence(&mut self, chunk: &mut Chunk) {
        let clock_before_ms = self.changed.clock_ms;
        let mut parties = BTreeMap::new();
        let unchanged = |party: &Party| TouchedPolicy {
            before: self.changed.get(party).or_else(|| self.before.get(party)),
            written: Vec::new(),
        };
        for entry in &chunk.entries {
            for party in &entry.received.transaction().body.signers {
                parties.entry(*party).or_insert_with_key(unchanged);
            }
            if let Some(signed) = entry.received.policy_change() {
                let touched = parties.entry(signed.change.party).or_insert_with_key(unchanged);
                let time = BatchTime::for_chunk(chunk, clock_before_ms);
                let next = authority::next_state(touched.after(), &signed.change, entry.sequence, time);
                touched.written.extend(next);
            }
        }
        chunk.policies = Some(PolicyEvidence { clock_before_ms, parties });
        self.changed.apply(chunk);
    }
}

/// Checks a chunk's authorisations and policy changes in log order, starting from the policies that its evidence lists.
pub(crate) fn check(chunk: &Chunk) -> Result<(), Finding> {
    let Some(evidence) = &chunk.policies else {
        return match chunk.entries.iter().find(|entry| entry.received.uses_policies()) {
            Some(entry) => Err(refute(entry, Counterexample::unauthorized("signing policies are not active yet"))),
            None => Ok(()),
        };
    };
    let time = BatchTime::for_chunk(chunk, evidence.clock_before_ms);
    let mut checker = PolicyChecker { evidence, time, checked_changes: BTreeMap::new() };
    for entry in &chunk.entries {
        checker
            .check_signers(entry)
            .and_then(|()| checker.check_change(entry))
            .map_err(|counterexample| refute(entry, counterexample))?;
    }
    match evidence.parties.iter().find(|(party, touched)| touched.written.len() != checker.checked_change_count(party))
    {
        Some((party, _)) => Err(post_state_mismatch(party).into()),
        None => Ok(()),
    }
}

struct PolicyChecker<'a> {
    evidence: &'a PolicyEvidence,
    time: BatchTime,
    /// The number of each party's changes that have been checked.
    checked_changes: BTreeMap<Party, usize>,
}

impl<'a> PolicyChecker<'a> {
    fn checked_change_count(&self, party: &Party) -> usize {
        self.checked_changes.get(party).copied().unwrap_or_default()
    }

    fn current(&self, party: &Party) -> Result<Option<&'a PolicyState>, Counterexample> {
        let touched = self.evidence.parties.get(party).ok_or_else(|| {
            Counterexample::new(Invariant::Completeness, format!("the evidence omits the signing policy of {party}"))
        })?;
        Ok(self
            .checked_change_count(party)
            .checked_sub(1)
            .map_or(touched.before.as_deref(), |last| touched.written.get(last)))
    }

    fn check_signers(&self, entry: &Entry) -> Result<(), Counterexample> {
        // the stateless rules require one authorisation for each signer
        for (party, authorization) in
            entry.received.transaction().body.signers.iter().zip(entry.received.authorizations())
        {
            authority::check_signer(self.current(party)?, &authorization)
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
        let (current, index) = (self.current(party)?, self.checked_change_count(party));
        authority::check_change(current, signed, self.time)
            .map_err(|reason| Counterexample::unauthorized(&format!("in the policy change of {party}, {reason}")))?;
        let claimed = self.evidence.parties.get(party).and_then(|touched| touched.written.get(index));
        if authority::next_state(current, &signed.change, entry.sequence, self.time).as_ref() != claimed {
            return Err(post_state_mismatch(party));
        }
        self.checked_changes.insert(*party, index.saturating_add(1));
        Ok(())
    }
}

fn post_state_mismatch(party: &Party) -> Counterexample {
    Counterexample::new(Invariant::PostState, format!("the claimed policy of {party} does not follow from its changes"))
}

fn refute(entry: &Entry, counterexample: Counterexample) -> Finding {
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
