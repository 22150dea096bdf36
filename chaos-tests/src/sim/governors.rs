//! The people who govern a simulated ledger, their keys, and which seeds have them.

use std::sync::{Arc, Mutex};

use clap::ValueEnum as _;
use flaws::{Flaw, is_planted};
use ledger::Party;
use ledger::governance::{GovernanceStatus, GovernedChange, Quorum, SignedChange};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use sequencer::NodeId;

use crate::dice::{Dice, lock};
use crate::sim::cluster::{ClusterOptions, ProverBehaviour, ProverKey};
use crate::sim::liars::ValidatorLie;
use crate::sim::options::SimulationOptions;
use crate::sim::thief::StolenKey;

/// Share of the seeds with the newest protocol that have governors without being asked to, in thousandths.
const GOVERNED_PER_MILLE: u32 = 200;
/// Makes the numbers that decide about governors differ from all others of a seed.
const DICE_MASK: u64 = u64::from_be_bytes(*b"governor");
/// Number of people who may be governors, of those who are at one time, and of those who have to sign.
const CANDIDATES: usize = 5;
const APPOINTED: usize = 3;
const REQUIRED: u16 = 2;

/// A node that governors admit and withdraw again, and that never runs.
pub(super) const ABSENT_NODE: NodeId = 60;

/// When the first governors are appointed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Appointment {
    /// Before the first call of a client.
    AtStart,
    /// Under faults and load.
    Later,
}

/// Gives some clusters governors and a thief. It draws from numbers of its own, and leaves alone the seeds that look for a planted
/// bug or run given faults, so that all these are what they would be without governors.
pub(super) fn draw(options: &SimulationOptions, mut cluster: ClusterOptions) -> ClusterOptions {
    let dice = Dice::new(options.seed ^ DICE_MASK);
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
    cluster.appointment = is_governed.then_some(if is_later { Appointment::Later } else { Appointment::AtStart });
    cluster.protocol = Protocol::NEWEST;
    cluster.validators = cluster.validators.max(2);
    // a validator's key alone steals only where one certificate is enough
    cluster.certificates = if is_governed || !has(StolenKey::Validator) { 2 } else { 1 };
    cluster.lie = has(StolenKey::Validator).then_some(ValidatorLie::ApproveAll);
    cluster.provers.retain(|prover| prover.behaviour != ProverBehaviour::Lying);
    let prover = |behaviour| ProverKey { key: SigningKey::from_seed(dice.key_seed()), behaviour };
    if cluster.provers.is_empty() && (has(StolenKey::Prover) || !options.stolen.is_empty()) {
        cluster.provers.push(prover(ProverBehaviour::Honest));
    }
    if has(StolenKey::Prover) {
        cluster.provers.push(prover(ProverBehaviour::Lying));
        // finding a liar takes a replay from the first batch
        cluster.keep_history_ms = None;
    }
    cluster
}

/// A change of nothing, for the ledger as it is.
pub(super) fn prepare(status: &GovernanceStatus) -> GovernedChange {
    GovernedChange::prepare(status, status.head.log_time)
}

/// All who may govern the ledger. Clones are the same people.
#[derive(Debug, Clone)]
pub(super) struct Governors {
    pub(super) dice: Dice,
    /// The first ones are appointed first.
    pub(super) keys: Vec<SigningKey>,
    /// The key of a prover that never runs, and that of [`ABSENT_NODE`].
    pub(super) absent_prover: Party,
    pub(super) absent_node: Party,
    /// Everything that they have signed. It is no secret.
    signed: Arc<Mutex<Vec<SignedChange>>>,
}

impl Governors {
    pub(super) fn new(dice: Dice) -> Self {
        let key = || SigningKey::from_seed(dice.key_seed());
        let (keys, absent_prover, absent_node) =
            ((0..CANDIDATES).map(|_| key()).collect(), key().party(), key().party());
        Self { dice, keys, absent_prover, absent_node, signed: Arc::default() }
    }

    pub(super) fn first(&self) -> Quorum {
        Quorum::new(REQUIRED, self.keys.iter().take(APPOINTED).map(SigningKey::party))
    }

    /// Has just enough of the governors before and after a change sign it.
    pub(super) fn sign(&self, change: GovernedChange) -> SignedChange {
        let quorums = [change.before.governors.clone(), change.after.governors.clone()];
        let mut signed = change.unsigned();
        let first = usize::try_from(self.dice.between(0..=99)).unwrap_or_default();
        for quorum in quorums {
            let in_turn = self.keys.iter().cycle().skip(first).take(CANDIDATES);
            for key in in_turn.filter(|key| quorum.keys.contains(&key.party())).take(quorum.required.into()) {
                signed.sign(key);
            }
        }
        lock(&self.signed).push(signed.clone());
        signed
    }

    /// One of the changes that they have signed, more often a recent one.
    pub(super) fn some_signed(&self) -> Option<SignedChange> {
        let signed = lock(&self.signed);
        let older = if self.dice.chance(600) { signed.len().saturating_sub(3) } else { 0 };
        self.dice.pick(signed.get(older..)?).cloned()
    }
}
