//! Generates the workload's valid and invalid transactions.

use std::time::Duration;

use ledger::transaction::SupplyChange;
use ledger::{
    Allocation, AtomicGroupId, Body, Command, Contract, Input, Intent, Leg, LogTime, Movements, Note, Origin, Party,
    Position, Quantity, ReferenceTarget, Signature, Terms, TermsAction, TermsEntry, Transaction, Unlock,
};
use seams::saturating;

use super::market::{DEFAULT_VALIDITY, FundedTerms, WorkloadMarket};

/// The validity period of the few transactions that are intended to expire.
const SHORT_VALIDITY: Duration = Duration::from_millis(1_500);
/// One in every `REFERENCE_INTERVAL` payments or proposals has a reference.
const REFERENCE_INTERVAL: u64 = 7;
/// The number of distinct references per party. It is small, so that references repeat, including across snapshots and
/// pruning.
const REFERENCES_PER_PARTY: u64 = 8;

/// A kind of transaction that a client may submit. If the market has no suitable input for a kind, the client issues an
/// asset instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TradeKind {
    /// Issues a random asset to a random party.
    Issue,
    /// Writes to a register of the linearizability check, by replacing the single position of the register's party.
    Register,
    /// A payment from the hot position, the single position that all clients compete to spend.
    Hot,
    /// A payment, which needs no counterparty's signature.
    Transfer,
    /// Two payments that spend the same position.
    DoubleSpend,
    /// Proposes a swap, and puts the funds of its first leg in escrow.
    Propose,
    /// Accepts a swap and settles it.
    Settle,
    /// Refunds a proposal's allocation by withdrawal, rejection or expiry.
    ReturnAllocation,
    /// Two payments that take effect together or not at all.
    Group,
    /// A command, which is a transaction whose inputs the ledger selects when it applies the transaction.
    Command,
    /// A payment with invalid signatures.
    Forgery,
}

/// The transaction kinds to draw from. Each kind is repeated according to its frequency.
const TRADE_MIX: [TradeKind; 31] = [
    TradeKind::Issue,
    TradeKind::Issue,
    TradeKind::Register,
    TradeKind::Register,
    TradeKind::Hot,
    TradeKind::Hot,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::Transfer,
    TradeKind::DoubleSpend,
    TradeKind::DoubleSpend,
    TradeKind::DoubleSpend,
    TradeKind::Propose,
    TradeKind::Propose,
    TradeKind::Propose,
    TradeKind::Settle,
    TradeKind::Settle,
    TradeKind::Settle,
    TradeKind::ReturnAllocation,
    TradeKind::ReturnAllocation,
    TradeKind::Group,
    TradeKind::Group,
    TradeKind::Command,
    TradeKind::Command,
    TradeKind::Command,
    TradeKind::Forgery,
];

impl WorkloadMarket {
    /// Draws a client's next submission, or several submissions that race each other.
    pub fn draw_submissions(&self) -> Vec<Vec<Transaction>> {
        self.draw_submissions_from(&TRADE_MIX)
    }

    /// Draws a client's next submissions from `kinds` only. A kind that is listed twice is drawn twice as often.
    #[must_use]
    pub fn draw_submissions_from(&self, kinds: &[TradeKind]) -> Vec<Vec<Transaction>> {
        let single = |body: Option<Body>| body.map(|body| vec![vec![self.sign(body)]]);
        let drawn = match self.rng.pick(kinds).copied().unwrap_or(TradeKind::Issue) {
            TradeKind::Issue => None,
            TradeKind::Register => self.replace_register().map(|write| vec![vec![write]]),
            TradeKind::Hot => self.pay_from_hot_position().map(|settlement| vec![vec![settlement]]),
            TradeKind::Transfer => single(self.transfer()),
            TradeKind::DoubleSpend => self.double_spend(),
            TradeKind::Propose => single(self.propose()),
            TradeKind::Settle => single(self.settle()),
            TradeKind::ReturnAllocation => single(self.return_allocation()),
            TradeKind::Group => self.atomic_group(),
            TradeKind::Command => single(Some(self.command())),
            TradeKind::Forgery => self.transfer().map(|transfer| vec![vec![self.with_invalid_signatures(transfer)]]),
        };
        drawn.unwrap_or_else(|| vec![vec![self.issue()]])
    }

    /// Builds a transaction that issues a random asset to a random party.
    pub fn issue(&self) -> Transaction {
        self.issue_to(self.random_party(), Quantity::new(i128::from(self.rng.between(100..=10_000))))
    }

    /// Builds a transaction that issues one unit to each of `receivers` new parties. Their random ids keep the
    /// transaction large even after compression.
    #[must_use]
    pub fn issue_to_many(&self, receivers: u16) -> Transaction {
        let asset = self.random_asset();
        let position =
            |_| Position { asset, owner: Party::from_bytes(self.rng.key_seed()), quantity: Quantity::new(1) };
        let movements = Movements {
            outputs: (0..receivers).map(position).map(Contract::Position).collect(),
            supply: vec![SupplyChange { asset, quantity: Quantity::new(i128::from(receivers)) }],
            ..Movements::default()
        };
        let body = self.body(vec![asset.issuer], Intent::Movements(movements));
        self.sign(Body { valid_until: self.time_from_now(Duration::from_secs(300)), ..body })
    }

    /// Builds a transaction that issues `quantity` of a random asset to `owner`.
    pub(super) fn issue_to(&self, owner: Party, quantity: Quantity) -> Transaction {
        let asset = self.random_asset();
        let position = Position { asset, owner, quantity };
        self.sign(self.body(
            vec![asset.issuer],
            Intent::Movements(Movements {
                outputs: vec![Contract::Position(position)],
                supply: vec![SupplyChange { asset, quantity }],
                ..Movements::default()
            }),
        ))
    }

    /// Builds a write to a register of the linearizability check, which spends and recreates the register's position.
    /// At most one transaction that spends a given position can commit.
    fn replace_register(&self) -> Option<Transaction> {
        let (origin, position) = self.random_register()?;
        let outputs = vec![Contract::Position(position)];
        let movements = Movements { inputs: vec![position_input(origin, position)], outputs, ..Movements::default() };
        let transaction = self.sign(self.body(vec![position.owner], Intent::Movements(movements)));
        self.record_competitor(transaction.id(), position);
        Some(transaction)
    }

    /// Builds a payment of one unit from the position that all clients compete to spend, with the change returned to
    /// its owner.
    fn pay_from_hot_position(&self) -> Option<Transaction> {
        let (origin, position) = self.hot_position()?;
        let one = Quantity::new(1);
        let rest = Position { quantity: position.quantity.checked_sub(one)?, ..position };
        let paid = Position { owner: self.random_party(), quantity: one, ..position };
        let outputs = vec![Contract::Position(rest), Contract::Position(paid)];
        let movements = Movements { inputs: vec![position_input(origin, position)], outputs, ..Movements::default() };
        let transaction = self.sign(self.body(vec![position.owner], Intent::Movements(movements)));
        self.record_competitor(transaction.id(), rest);
        Some(transaction)
    }

    fn transfer(&self) -> Option<Body> {
        let (origin, position) = self.random_position()?;
        Some(self.with_optional_reference(
            self.pay(origin, position, self.random_party_except(position.owner)),
            ReferenceTarget::Payment(0),
        ))
    }

    /// Builds a payment of a random part of `position` to `to`, with the change returned to its owner.
    fn pay(&self, origin: Origin, position: Position, to: Party) -> Body {
        let paid = self.random_part_of(position.quantity);
        let mut outputs = vec![Contract::Position(Position { owner: to, quantity: paid, ..position })];
        outputs.extend(change_output(&position, paid));
        let movements = Movements { inputs: vec![position_input(origin, position)], outputs, ..Movements::default() };
        self.body(vec![position.owner], Intent::Movements(movements))
    }

    fn random_part_of(&self, quantity: Quantity) -> Quantity {
        let total = u64::try_from(quantity.minor_units()).unwrap_or(1).max(1);
        Quantity::new(i128::from(self.rng.between(1..=total)))
    }

    /// Two payments that spend the same position: at most one can commit.
    fn double_spend(&self) -> Option<Vec<Vec<Transaction>>> {
        let (origin, position) = self.random_position()?;
        let pay = || self.sign(self.pay(origin, position, self.random_party_except(position.owner)));
        Some(vec![vec![pay()], vec![pay()]])
    }

    /// Builds a swap proposal that puts part of a random position in escrow, in exchange for a payment from another
    /// party.
    fn propose(&self) -> Option<Body> {
        let (origin, position) = self.random_position()?;
        let payer = position.owner;
        let counterparty = self.random_party_except(payer);
        let asset = self.random_asset();
        let quantity = self.random_part_of(position.quantity);
        let price = Quantity::new(i128::from(self.rng.between(1..=50)));
        let legs = vec![
            Leg { payer, receiver: counterparty, asset: position.asset, quantity },
            Leg { payer: counterparty, receiver: payer, asset, quantity: price },
        ];
        let terms = Terms { legs, nonce: self.next_nonce() };
        let lifetimes = [Duration::from_secs(2), Duration::from_secs(10), DEFAULT_VALIDITY];
        let lifetime = self.rng.pick(&lifetimes).copied().unwrap_or(DEFAULT_VALIDITY);
        let allocation = Allocation {
            terms: terms.id(),
            leg: 0,
            asset: position.asset,
            quantity,
            payer,
            return_to: payer,
            expires_at: self.time_from_now(lifetime),
        };
        let mut outputs = vec![Contract::Allocation(allocation)];
        outputs.extend(change_output(&position, quantity));
        let movements = Movements {
            inputs: vec![position_input(origin, position)],
            outputs,
            terms: vec![TermsEntry { action: TermsAction::Propose, terms }],
            ..Movements::default()
        };
        Some(
            self.with_optional_reference(
                self.body(vec![payer], Intent::Movements(movements)),
                ReferenceTarget::Terms(0),
            ),
        )
    }

    /// Accepts a proposal and settles it: the payer of the second leg signs and spends a position.
    fn settle(&self) -> Option<Body> {
        let FundedTerms { terms, origin, allocation } = self.random_proposal()?;
        let (first_leg, second_leg) = (terms.legs.first()?, terms.legs.get(1)?);
        let (funds, position) = self.position_of(&second_leg.payer, &second_leg.asset)?;
        if position.quantity < second_leg.quantity {
            return None;
        }
        let pay =
            |leg: &Leg| Contract::Position(Position { asset: leg.asset, owner: leg.receiver, quantity: leg.quantity });
        let mut outputs = vec![pay(first_leg), pay(second_leg)];
        outputs.extend(change_output(&position, second_leg.quantity));
        let locked = Input { origin, contract: Contract::Allocation(allocation), unlock: Unlock::Settle };
        let signers = vec![second_leg.payer];
        let movements = Movements {
            inputs: vec![locked, position_input(funds, position)],
            outputs,
            terms: vec![TermsEntry { action: TermsAction::Settle, terms: terms.clone() }],
            ..Movements::default()
        };
        Some(self.body(signers, Intent::Movements(movements)))
    }

    /// Builds a transaction that refunds an allocation, through withdrawal by its payer, rejection by its counterparty,
    /// or expiry.
    fn return_allocation(&self) -> Option<Body> {
        let FundedTerms { terms, origin, allocation } = self.random_proposal()?;
        let counterparty = terms.legs.first()?.receiver;
        let (unlock, signers) = match self.rng.between(0..=2) {
            0 => (Unlock::Withdraw, vec![allocation.payer]),
            1 => (Unlock::Reject, vec![counterparty]),
            _ => (Unlock::Expire, Vec::new()),
        };
        let Allocation { asset, quantity, return_to: owner, .. } = allocation;
        let revealed = TermsEntry { action: TermsAction::Reject, terms };
        let movements = Movements {
            inputs: vec![Input { origin, contract: Contract::Allocation(allocation), unlock }],
            outputs: vec![Contract::Position(Position { asset, owner, quantity })],
            terms: if unlock == Unlock::Reject { vec![revealed] } else { Vec::new() },
            ..Movements::default()
        };
        Some(self.body(signers, Intent::Movements(movements)))
    }

    /// Two transfers in an atomic group; in half of the cases the second spends an output of the first.
    fn atomic_group(&self) -> Option<Vec<Vec<Transaction>>> {
        let first = self.transfer()?;
        let second = if self.rng.chance(500) { self.spend_uncommitted_output(&first)? } else { self.transfer()? };
        let mut bodies = vec![first, second];
        let group = AtomicGroupId::of(&bodies.iter().map(Body::id).collect::<Vec<_>>());
        bodies.iter_mut().for_each(|body| body.atomic = Some(group));
        Some(vec![bodies.into_iter().map(|body| self.sign(body)).collect()])
    }

    /// Pays out of the first output of a transfer that is not committed yet.
    fn spend_uncommitted_output(&self, transfer: &Body) -> Option<Body> {
        let Intent::Movements(movements) = &transfer.intent else { return None };
        let Contract::Position(received) = *movements.outputs.first()? else { return None };
        let origin = Origin { transaction: transfer.id(), index: 0 };
        Some(self.pay(origin, received, self.random_party_except(received.owner)))
    }

    fn command(&self) -> Body {
        let from = self.random_party();
        let to = self.random_party_except(from);
        let (asset, other) = (self.random_asset(), self.random_asset());
        let quantity = |max: u64| Quantity::new(i128::from(self.rng.between(1..=max)));
        if self.rng.chance(700) || !self.has_multi_signer_commands {
            let command = Command::Transfer { asset, from, to, quantity: quantity(500) };
            return self.body(vec![from], Intent::Command(command));
        }
        let leg = |payer, receiver, asset, quantity| Leg { payer, receiver, asset, quantity };
        let legs = vec![leg(from, to, asset, quantity(50)), leg(to, from, other, quantity(50))];
        let terms = self.maybe_repeat_terms(Terms { legs, nonce: self.next_nonce() });
        let signers = terms.parties().into_iter().collect();
        self.body(signers, Intent::Command(Command::Settle { terms }))
    }

    fn body(&self, mut signers: Vec<Party>, intent: Intent) -> Body {
        signers.sort_unstable();
        let short = self.rng.chance(50);
        Body {
            cluster: self.identity.cluster,
            group: self.identity.group,
            valid_until: self.time_from_now(if short { SHORT_VALIDITY } else { self.validity }),
            nonce: self.next_nonce(),
            notes: Vec::new(),
            atomic: None,
            seen_head: if self.rng.chance(200) { self.last_seen_head() } else { None },
            signers,
            intent,
        }
    }

    fn with_optional_reference(&self, mut body: Body, target: ReferenceTarget) -> Body {
        let is_due = self.has_references && body.nonce.is_multiple_of(REFERENCE_INTERVAL);
        if let Some(&party) = body.signers.first().filter(|_| is_due) {
            let reference = format!("R-{}", body.nonce % REFERENCES_PER_PARTY)
                .parse()
                .expect("a letter and digits are a reference");
            body.notes.push(Note::Reference { party, reference, target });
        }
        body
    }

    /// Returns the current time plus the duration `time`. It uses the client's clock, which is never skewed.
    fn time_from_now(&self, time: Duration) -> LogTime {
        let millis = saturating::millis(time);
        LogTime::from_unix_millis(self.clock.unix_millis().saturating_add(millis))
    }

    fn sign(&self, body: Body) -> Transaction {
        let keys = body.signers.iter().filter_map(|signer| self.key_of(signer));
        let signatures = keys.map(|key| key.sign_transaction(&body)).collect();
        Transaction { body, signatures }
    }

    fn with_invalid_signatures(&self, body: Body) -> Transaction {
        let mut transaction = self.sign(body);
        transaction.signatures.fill(Signature::from_bytes([7; 64]));
        transaction
    }
}

fn position_input(origin: Origin, position: Position) -> Input {
    Input { origin, contract: Contract::Position(position), unlock: Unlock::Owner }
}

fn change_output(position: &Position, paid: Quantity) -> Option<Contract> {
    let rest = position.quantity.checked_sub(paid).filter(|rest| rest.is_positive())?;
    Some(Contract::Position(Position { quantity: rest, ..*position }))
}
