//! The state that all workload clients share: parties with their keys, assets, positions that may still be unspent, and
//! open proposals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ledger::check::LedgerIdentity;
use ledger::governance::GovernedSettings;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::transaction::SeenHead;
use ledger::{
    Allocation, AssetType, Contract, Head, Intent, Origin, Party, Position, Quantity, RecordedOutcome, Rejection,
    Sequence, Terms, TermsAction, Transaction, TransactionId,
};
use seams::sync::Mutex;

use seams::Clock;

use crate::history::ReportedOutcome;
use crate::rng::SeededRng;

/// Number of parties that trade.
const PARTY_COUNT: u64 = 6;
/// The number of assets. Each asset is issued by a different trading party.
const ASSET_COUNT: usize = 2;
/// The maximum number of cached positions. The oldest are evicted first, because most of them are spent.
const POSITIONS_MAX: usize = 60;

/// The number of registers for the linearizability check. A register is a party with a single position that clients
/// repeatedly replace.
const REGISTER_COUNT: u64 = 3;
/// The default validity period of a transaction. It outlasts any simulation, even with clock skew. A ledger that prunes
/// its history may need a shorter period.
pub(super) const DEFAULT_VALIDITY: Duration = Duration::from_secs(3_600);
/// The initial quantity of the hot position, the single position that all clients compete to pay from.
const HOT_POSITION_QUANTITY: i128 = 1_000_000_000;

/// The parties, assets and known outputs from which clients build transactions. Clones share the state.
#[derive(Debug, Clone)]
pub struct WorkloadMarket {
    pub(super) rng: SeededRng,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) identity: LedgerIdentity,
    /// How long most transactions stay valid.
    pub(super) validity: Duration,
    /// The minimum log size of a head that a transaction may cite as its `seen_head`. Earlier heads are ignored.
    head_size_min: Sequence,
    pub(crate) has_references: bool,
    pub(crate) has_multi_signer_commands: bool,
    pub(super) keys: Arc<Vec<SigningKey>>,
    pub(super) assets: Arc<Vec<AssetType>>,
    register_keys: Arc<Vec<SigningKey>>,
    hot_position_key: SigningKey,
    state: Arc<Mutex<MarketState>>,
}

#[derive(Debug, Default)]
struct MarketState {
    positions: Vec<(Origin, Position)>,
    proposals: Vec<FundedTerms>,
    /// The last known position of each party whose single position all clients compete to spend.
    contended_positions: BTreeMap<Party, (Origin, Position)>,
    /// The first output of each transaction that competes for a contended position. A losing client learns only the
    /// winner's transaction id, and looks up the new position here.
    competing_outputs: BTreeMap<TransactionId, Position>,
    last_seen_head: Option<SeenHead>,
    last_nonce: u64,
    /// The terms of the most recent settle command, saved so that they can be submitted again.
    last_terms: Option<Terms>,
}

/// A proposal: the terms of a trade, and the allocation that holds the funds of its first leg in escrow.
#[derive(Debug, Clone)]
pub(super) struct FundedTerms {
    pub(super) terms: Terms,
    pub(super) origin: Origin,
    pub(super) allocation: Allocation,
}

impl WorkloadMarket {
    /// Creates a market with keys drawn from `rng`. No assets are issued yet.
    ///
    /// # Panics
    /// Never: the symbols are well formed.
    #[must_use]
    pub fn new(rng: &SeededRng, clock: Arc<dyn Clock>, identity: LedgerIdentity) -> Self {
        let keys: Vec<SigningKey> = (0..PARTY_COUNT).map(|_| SigningKey::from_seed(rng.key_seed())).collect();
        let symbol = "COIN".parse().expect("four letters are a symbol");
        let assets = keys.iter().take(ASSET_COUNT).map(|key| AssetType { issuer: key.party(), symbol }).collect();
        Self {
            rng: rng.clone(),
            clock,
            identity,
            validity: DEFAULT_VALIDITY,
            head_size_min: Sequence::default(),
            has_references: true,
            has_multi_signer_commands: true,
            keys: Arc::new(keys),
            assets: Arc::new(assets),
            register_keys: Arc::new((0..REGISTER_COUNT).map(|_| SigningKey::from_seed(rng.key_seed())).collect()),
            hot_position_key: SigningKey::from_seed(rng.key_seed()),
            state: Arc::default(),
        }
    }

    /// Sets the validity period of most transactions.
    #[must_use]
    pub fn with_validity(self, validity: Duration) -> Self {
        Self { validity, ..self }
    }

    /// Sets the clock that the market's clients use.
    pub(crate) fn with_clock(self, clock: Arc<dyn Clock>) -> Self {
        Self { clock, ..self }
    }

    /// Restricts the market to the features of `protocol`, because the ledger may never be upgraded.
    #[must_use]
    pub fn for_protocol(self, protocol: Protocol) -> Self {
        Self { has_references: protocol >= Protocol::NOTES, ..self }
    }

    /// Disables commands with several signers, which a private ledger refuses.
    #[must_use]
    pub fn for_private_ledger(self) -> Self {
        Self { has_multi_signer_commands: false, ..self }
    }

    /// Adapts the market to the `settings` of a ledger that is already running. Transactions will not cite heads before
    /// `start`, because the checker does not read that part of the log.
    #[must_use]
    pub fn for_running_ledger(self, start: &Head, settings: &GovernedSettings) -> Self {
        // A transaction must not outlive the retention period. Using half of the period leaves room for clock
        // differences.
        let validity = settings
            .keep_history_ms
            .map_or(DEFAULT_VALIDITY, |keep_ms| DEFAULT_VALIDITY.min(Duration::from_millis(keep_ms / 2)));
        Self {
            head_size_min: start.size,
            validity,
            has_multi_signer_commands: !settings.is_private,
            ..self.for_protocol(settings.protocol)
        }
    }

    /// Picks a random trading party.
    ///
    /// # Panics
    /// Never: there is at least one party.
    pub fn random_party(&self) -> Party {
        self.rng.pick(&self.keys).expect("there are parties").party()
    }

    pub(super) fn random_party_except(&self, excluded: Party) -> Party {
        loop {
            let party = self.random_party();
            if party != excluded {
                return party;
            }
        }
    }

    pub(super) fn random_asset(&self) -> AssetType {
        *self.rng.pick(&self.assets).expect("there are assets")
    }

    /// Returns the parties whose single position serves as a register for the linearizability check.
    pub fn registers(&self) -> BTreeSet<Party> {
        self.register_keys.iter().map(SigningKey::party).collect()
    }

    /// Picks a random party whose holdings a client can read: a trading party, or a register of the linearizability
    /// check.
    pub fn random_holder(&self) -> Party {
        let register = self.rng.pick(&self.register_keys).map(SigningKey::party);
        if self.rng.chance(400) { register.unwrap_or_else(|| self.random_party()) } else { self.random_party() }
    }

    /// Returns the transactions that issue the positions that clients compete to spend. Commit them before any other
    /// transaction.
    pub fn setup_transactions(&self) -> Vec<Transaction> {
        let registers = self.register_keys.iter().map(|key| self.issue_to(key.party(), Quantity::new(1)));
        registers.chain([self.issue_to(self.hot_position_key.party(), Quantity::new(HOT_POSITION_QUANTITY))]).collect()
    }

    /// Picks a random register of the linearizability check, and returns its last known position.
    pub(super) fn random_register(&self) -> Option<(Origin, Position)> {
        let party = self.rng.pick(&self.register_keys)?.party();
        self.state.lock().contended_positions.get(&party).copied()
    }

    /// Returns the last known state of the hot position, the single position that all clients compete to pay from.
    pub(super) fn hot_position(&self) -> Option<(Origin, Position)> {
        self.state.lock().contended_positions.get(&self.hot_position_key.party()).copied()
    }

    /// Records a transaction that competes for a contended position, and the position that it would create.
    pub(super) fn record_competitor(&self, id: TransactionId, created: Position) {
        self.state.lock().competing_outputs.insert(id, created);
    }

    /// Returns the log size of the last head that a client has observed, or 0 if there is none.
    pub fn last_seen_log_size(&self) -> Sequence {
        self.last_seen_head().map(|seen| seen.size).unwrap_or_default()
    }

    pub(crate) fn key_of(&self, party: &Party) -> Option<&SigningKey> {
        let all = self.keys.iter().chain(self.register_keys.iter()).chain([&self.hot_position_key]);
        all.into_iter().find(|key| key.party() == *party)
    }

    /// Picks a known position, which may already be spent. In 3 of 10 cases it stays in the list, so that another
    /// client also tries to spend it.
    pub(super) fn random_position(&self) -> Option<(Origin, Position)> {
        let mut state = self.state.lock();
        let found = *self.rng.pick(&state.positions)?;
        if self.rng.chance(700) {
            state.positions.retain(|other| other.0 != found.0);
        }
        Some(found)
    }

    /// The newest known position of this owner and asset.
    pub(super) fn position_of(&self, owner: &Party, asset: &AssetType) -> Option<(Origin, Position)> {
        let state = self.state.lock();
        let mut newest_first = state.positions.iter().rev();
        newest_first.find(|(_, position)| position.owner == *owner && position.asset == *asset).copied()
    }

    /// Picks a known proposal, which may no longer be open.
    pub(super) fn random_proposal(&self) -> Option<FundedTerms> {
        let mut state = self.state.lock();
        let found = self.rng.pick(&state.proposals)?.clone();
        if self.rng.chance(700) {
            state.proposals.retain(|other| other.origin != found.origin);
        }
        Some(found)
    }

    pub(super) fn next_nonce(&self) -> u64 {
        let mut state = self.state.lock();
        state.last_nonce += 1;
        state.last_nonce
    }

    /// Returns `terms`, or sometimes the previous terms, which may have settled already.
    pub(super) fn maybe_repeat_terms(&self, terms: Terms) -> Terms {
        let mut state = self.state.lock();
        match state.last_terms.take().filter(|_| terms.nonce.is_multiple_of(3)) {
            Some(last) => last,
            None => state.last_terms.insert(terms).clone(),
        }
    }

    pub(super) fn last_seen_head(&self) -> Option<SeenHead> {
        self.state.lock().last_seen_head
    }

    /// Records a head that a client has observed.
    pub fn observe_head(&self, head: &Head) {
        if head.size >= self.head_size_min {
            self.state.lock().last_seen_head = Some(SeenHead { size: head.size, log_root: head.log_root });
        }
    }

    /// Records the outputs of committed transactions.
    pub fn record_outcomes(&self, members: &[Transaction], outcomes: &[Option<ReportedOutcome>]) {
        for (member, reported) in members.iter().zip(outcomes) {
            if let Some(ReportedOutcome::Sequenced(record)) = reported {
                self.update_contended_position(member, &record.outcome);
            }
            if let Some(ReportedOutcome::Sequenced(record)) = reported
                && let (RecordedOutcome::Committed { .. }, Intent::Movements(movements)) =
                    (&record.outcome, &member.body.intent)
            {
                let proposed = movements.terms.iter().find(|entry| entry.action == TermsAction::Propose);
                for (index, contract) in (0_u16..).zip(&movements.outputs) {
                    let origin = Origin { transaction: record.transaction, index };
                    self.record_output(origin, contract, proposed.map(|entry| &entry.terms));
                }
            }
        }
    }

    /// Updates the cached position after a race to spend it. The new position is the output of `member` if it
    /// committed, or of the winning transaction that its rejection identifies.
    fn update_contended_position(&self, member: &Transaction, outcome: &RecordedOutcome) {
        let mut state = self.state.lock();
        let (winner, created) = match outcome {
            RecordedOutcome::Committed { .. } => (member.id(), first_position(member)),
            RecordedOutcome::Rejected(Rejection::InputSpent { winner, .. }) => {
                (*winner, state.competing_outputs.get(winner).copied())
            }
            RecordedOutcome::Rejected(_) => return,
        };
        let Some(created) = created.filter(|created| self.is_contended(&created.owner)) else { return };
        let current = state.contended_positions.get(&created.owner).map(|(origin, _)| *origin);
        // Update the cached position only if this transaction tried to spend it. Otherwise the cache is already newer
        // than this outcome.
        let spent_origin = match &member.body.intent {
            Intent::Movements(movements) => movements.inputs.first().map(|input| input.origin),
            Intent::Command(_) => None,
        };
        if current == spent_origin {
            state.contended_positions.insert(created.owner, (Origin { transaction: winner, index: 0 }, created));
        }
    }

    fn is_contended(&self, party: &Party) -> bool {
        self.hot_position_key.party() == *party || self.register_keys.iter().any(|key| key.party() == *party)
    }

    fn record_output(&self, origin: Origin, contract: &Contract, terms: Option<&Terms>) {
        let mut state = self.state.lock();
        match (contract, terms) {
            (Contract::Position(position), _) if self.is_contended(&position.owner) => {}
            (Contract::Position(position), _) => state.positions.push((origin, *position)),
            (Contract::Allocation(allocation), Some(terms)) => {
                state.proposals.push(FundedTerms { terms: terms.clone(), origin, allocation: *allocation });
            }
            (Contract::Allocation(_), None) | (Contract::Grant(_), _) => {}
        }
        if state.positions.len() > POSITIONS_MAX {
            state.positions.remove(0);
        }
    }
}

fn first_position(transaction: &Transaction) -> Option<Position> {
    match &transaction.body.intent {
        Intent::Movements(movements) => match movements.outputs.first()? {
            Contract::Position(position) => Some(*position),
            Contract::Allocation(_) | Contract::Grant(_) => None,
        },
        Intent::Command(_) => None,
    }
}
