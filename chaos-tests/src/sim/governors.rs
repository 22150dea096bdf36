//! The governors of a simulated ledger, and the choice of which seeds have governors.

use std::sync::{Arc, Mutex};

use clap::ValueEnum as _;
use flaws::{Flaw, is_planted};
use ledger::Party;
use ledger::governance::{GovernanceStatus, GovernedChange, Quorum, SignedChange};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use sequencer::NodeId;

use crate::rng::{SeededRng, lock};
use crate::sim::byzantine::ByzantineValidator;
use crate::sim::cluster::{ClusterOptions, ProverBehaviour, ProverKey};
use crate::sim::options::SimulationOptions;
use crate::sim::stolen_keys::StolenKey;

/// Share of eligible seeds that have governors even if the options do not request them, in thousandths.
const GOVERNED_PER_MILLE: u32 = 200;
/// Combined with the seed to give decisions about governors their own random stream.
const RNG_MASK: u64 = u64::from_be_bytes(*b"governor");
/// The number of keys that can become governors. `APPOINTED_GOVERNORS` of them govern at a time, and
/// `SIGNATURES_REQUIRED` must sign.
const GOVERNOR_CANDIDATES: usize = 5;
const APPOINTED_GOVERNORS: usize = 3;
const SIGNATURES_REQUIRED: u16 = 2;

/// A node that governors admit and withdraw again, and that never runs.
pub(super) const ABSENT_NODE: NodeId = 60;

/// When the first governors are appointed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppointmentTime {
    /// The governors are appointed before the first client request.
    AtStart,
    /// The governors are appointed during the run, under faults and load.
    Later,
}

/// Adds governors and an attacker to some clusters. It uses a separate random stream, and does not pick seeds that have
/// an injected bug or a given list of faults, so that those runs are unaffected.
pub(super) fn draw(options: &SimulationOptions, mut cluster: ClusterOptions) -> ClusterOptions {
    let dice = SeededRng::new(options.seed ^ RNG_MASK);
    let is_planted = options.bug.is_some() || Flaw::ALL.iter().copied().any(is_planted);
    let is_free =
        options.faults && options.kinds.is_empty() && options.stolen.is_empty() && !is_planted && !options.private;
    let is_drawn = dice.chance(GOVERNED_PER_MILLE) && is_free && cluster.protocol >= Protocol::GOVERNORS;
    let is_governed = options.governors || is_drawn;
    if !is_governed && options.stolen.is_empty() {
        return cluster;
    }
    let drawn = dice.pick(StolenKey::value_variants()).copied().filter(|_| dice.chance(850));
    cluster.stolen = if options.stolen.is_empty() { drawn.into_iter().collect() } else { options.stolen.clone() };
    let has = |key| cluster.stolen.contains(&key);
    let is_later = dice.chance(400) && options.faults;
    cluster.appointment =
        is_governed.then_some(if is_later { AppointmentTime::Later } else { AppointmentTime::AtStart });
    cluster.protocol = Protocol::NEWEST;
    cluster.validators = cluster.validators.max(2);
    // A stolen validator key is enough to steal funds only if one certificate is required.
    cluster.certificates = if is_governed || !has(StolenKey::Validator) { 2 } else { 1 };
    cluster.lie = has(StolenKey::Validator).then_some(ByzantineValidator::ApproveAll);
    cluster.provers.retain(|prover| prover.behaviour != ProverBehaviour::Byzantine);
    let prover = |behaviour| ProverKey { key: SigningKey::from_seed(dice.key_seed()), behaviour };
    if cluster.provers.is_empty() && (has(StolenKey::Prover) || !options.stolen.is_empty()) {
        cluster.provers.push(prover(ProverBehaviour::Honest));
    }
    if has(StolenKey::Prover) {
        cluster.provers.push(prover(ProverBehaviour::Byzantine));
        // Detecting a Byzantine prover requires a replay from the first batch.
        cluster.keep_history_ms = None;
    }
    cluster
}

/// Prepares an empty change against the ledger's current governed settings.
pub(super) fn prepare(status: &GovernanceStatus) -> GovernedChange {
    GovernedChange::prepare(status, status.head.log_time)
}

/// The keys of all potential governors. Clones share the record of signed changes.
#[derive(Debug, Clone)]
pub(super) struct Governors {
    pub(super) dice: SeededRng,
    /// The candidates' signing keys, starting with the initial governors.
    pub(super) keys: Vec<SigningKey>,
    /// The public key of a prover that never runs.
    pub(super) absent_prover: Party,
    pub(super) absent_node: Party,
    /// Every change that the governors have signed. Signed changes are public.
    signed: Arc<Mutex<Vec<SignedChange>>>,
}

impl Governors {
    pub(super) fn new(dice: SeededRng) -> Self {
        let key = || SigningKey::from_seed(dice.key_seed());
        let (keys, absent_prover, absent_node) =
            ((0..GOVERNOR_CANDIDATES).map(|_| key()).collect(), key().party(), key().party());
        Self { dice, keys, absent_prover, absent_node, signed: Arc::default() }
    }

    pub(super) fn first(&self) -> Quorum {
        Quorum::new(SIGNATURES_REQUIRED, self.keys.iter().take(APPOINTED_GOVERNORS).map(SigningKey::party))
    }

    /// Signs a change with just enough keys to satisfy both the old and the new governor quorum.
    pub(super) fn sign(&self, change: GovernedChange) -> SignedChange {
        let quorums = [change.before.governors.clone(), change.after.governors.clone()];
        let mut signed = change.unsigned();
        let first = usize::try_from(self.dice.between(0..=99)).unwrap_or_default();
        for quorum in quorums {
            let in_turn = self.keys.iter().cycle().skip(first).take(GOVERNOR_CANDIDATES);
            for key in in_turn.filter(|key| quorum.keys.contains(&key.party())).take(quorum.required.into()) {
                signed.sign(key);
            }
        }
        lock(&self.signed).push(signed.clone());
        signed
    }

    /// Picks a random change that the governors have signed, preferring recent changes.
    pub(super) fn some_signed(&self) -> Option<SignedChange> {
        let signed = lock(&self.signed);
        let older = if self.dice.chance(600) { signed.len().saturating_sub(3) } else { 0 };
        self.dice.pick(signed.get(older..)?).cloned()
    }
}
