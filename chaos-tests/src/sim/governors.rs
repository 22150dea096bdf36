//! The governors of a simulated ledger, and the choice of which seeds have governors.

use std::sync::Arc;

use clap::ValueEnum as _;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::governance::{GovernanceStatus, GovernedChange, Quorum, SignedChange};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use seams::sync::Mutex;
use sequencer::NodeId;

use crate::rng::SeededRng;
use crate::sim::byzantine::ByzantineValidator;
use crate::sim::cluster::{ClusterOptions, ProverBehaviour, ProverKey};
use crate::sim::options::SimulationOptions;
use crate::sim::stolen_keys::StolenKey;

/// Share of eligible seeds that have governors even if the options do not request them, in thousandths.
const GOVERNED_PER_MILLE: u32 = 200;
/// A mask that is XORed with the seed to give decisions about governors their own random stream.
const RNG_MASK: u64 = u64::from_be_bytes(*b"governor");
/// The number of keys from which the governors are chosen.
const GOVERNOR_CANDIDATE_COUNT: usize = 5;
const APPOINTED_GOVERNOR_COUNT: usize = 3;
const SIGNATURES_REQUIRED: u16 = 2;

/// The id of a node that never runs. The governors use this id to test admitting a node and withdrawing its admission.
pub(super) const ABSENT_NODE_ID: NodeId = 60;

/// The point in a run at which the ledger's first governors are appointed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppointmentTime {
    /// The governors are appointed before the first client request.
    AtStart,
    /// The governors are appointed during the run, under faults and load.
    Later,
}

/// Adds governors and stolen keys to the cluster options, either on request or at random. The random choice uses its
/// own stream and skips runs with an injected bug or explicit fault kinds, so those runs are unaffected.
pub(super) fn draw_governance(options: &SimulationOptions, mut cluster: ClusterOptions) -> ClusterOptions {
    let rng = SeededRng::new(options.seed ^ RNG_MASK);
    let has_injected_bug = options.bug.is_some() || InjectedBug::ALL.iter().copied().any(is_injected);
    let is_eligible = options.injects_faults
        && options.fault_kinds.is_empty()
        && options.stolen_keys.is_empty()
        && !has_injected_bug
        && !options.is_private;
    let is_drawn = rng.chance(GOVERNED_PER_MILLE) && is_eligible && cluster.protocol >= Protocol::GOVERNORS;
    let is_governed = options.forces_governors || is_drawn;
    if !is_governed && options.stolen_keys.is_empty() {
        return cluster;
    }
    let drawn = rng.pick(StolenKey::value_variants()).copied().filter(|_| rng.chance(850));
    cluster.stolen_keys =
        if options.stolen_keys.is_empty() { drawn.into_iter().collect() } else { options.stolen_keys.clone() };
    let is_stolen = |key| cluster.stolen_keys.contains(&key);
    let is_later = rng.chance(400) && options.injects_faults;
    cluster.governor_appointment =
        is_governed.then_some(if is_later { AppointmentTime::Later } else { AppointmentTime::AtStart });
    cluster.protocol = Protocol::NEWEST;
    cluster.validators = cluster.validators.max(2);
    // Require two certificates, except on an ungoverned ledger with a stolen validator key, where requiring only one
    // lets the attacker steal funds.
    cluster.certificates_required = if is_governed || !is_stolen(StolenKey::Validator) { 2 } else { 1 };
    cluster.byzantine_validator = is_stolen(StolenKey::Validator).then_some(ByzantineValidator::ApproveAll);
    cluster.provers.retain(|prover| prover.behaviour != ProverBehaviour::Byzantine);
    let prover = |behaviour| ProverKey { key: SigningKey::from_seed(rng.key_seed()), behaviour };
    if cluster.provers.is_empty() && (is_stolen(StolenKey::Prover) || !options.stolen_keys.is_empty()) {
        cluster.provers.push(prover(ProverBehaviour::Honest));
    }
    if is_stolen(StolenKey::Prover) {
        cluster.provers.push(prover(ProverBehaviour::Byzantine));
        // Disable pruning, because detecting a Byzantine prover requires a replay from the first batch.
        cluster.keep_history_ms = None;
    }
    cluster
}

/// Prepares an empty change against the ledger's current governed settings.
pub(super) fn prepare_change(status: &GovernanceStatus) -> GovernedChange {
    GovernedChange::prepare(status, status.head.log_time)
}

/// The keys of all potential governors. Clones share the record of signed changes.
#[derive(Debug, Clone)]
pub(super) struct Governors {
    pub(super) rng: SeededRng,
    /// The candidates' signing keys, starting with the initial governors.
    pub(super) keys: Vec<SigningKey>,
    /// The public key of a prover that never runs.
    pub(super) absent_prover_key: Party,
    pub(super) absent_node_key: Party,
    /// Every change that the governors have signed. Signed changes are public.
    signed_changes: Arc<Mutex<Vec<SignedChange>>>,
}

impl Governors {
    pub(super) fn new(rng: SeededRng) -> Self {
        let key = || SigningKey::from_seed(rng.key_seed());
        let (keys, absent_prover_key, absent_node_key) =
            ((0..GOVERNOR_CANDIDATE_COUNT).map(|_| key()).collect(), key().party(), key().party());
        Self { rng, keys, absent_prover_key, absent_node_key, signed_changes: Arc::default() }
    }

    pub(super) fn initial_quorum(&self) -> Quorum {
        Quorum::new(SIGNATURES_REQUIRED, self.keys.iter().take(APPOINTED_GOVERNOR_COUNT).map(SigningKey::party))
    }

    /// Signs a change with just enough keys to satisfy both the old and the new governor quorum.
    pub(super) fn sign(&self, change: GovernedChange) -> SignedChange {
        let quorums = [change.before.governors.clone(), change.after.governors.clone()];
        let mut signed = change.unsigned();
        let first = usize::try_from(self.rng.between(0..=99)).unwrap_or_default();
        for quorum in quorums {
            let rotated_keys = self.keys.iter().cycle().skip(first).take(GOVERNOR_CANDIDATE_COUNT);
            for key in rotated_keys.filter(|key| quorum.keys.contains(&key.party())).take(quorum.required.into()) {
                signed.sign(key);
            }
        }
        self.signed_changes.lock().push(signed.clone());
        signed
    }

    /// Picks a random change that the governors have signed, preferring recent changes.
    pub(super) fn random_signed_change(&self) -> Option<SignedChange> {
        let signed = self.signed_changes.lock();
        let older = if self.rng.chance(600) { signed.len().saturating_sub(3) } else { 0 };
        self.rng.pick(signed.get(older..)?).cloned()
    }
}
