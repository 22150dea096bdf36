//! A payment or trade as the ledger records it.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::{Duration, SystemTime};

use ledger::books::hold::without_hold_marker_leg;
use ledger::{
    AssetType, EventKind, Head, Leg, LogTime, Party, SettlementEvent, SettlementReference, TermsId, TransactionId,
};

use super::{Amount, Asset};
use crate::as_netted_payment;

/// A payment, issue or trade that is on the ledger. Two values are equal if they show the same settlement in the same
/// state.
#[derive(Debug, Clone)]
pub struct Settlement {
    pub(super) kind: Kind,
    pub(super) state: State,
    pub(super) time: Option<LogTime>,
    pub(super) transaction: TransactionId,
    pub(super) batch: Option<u64>,
    pub(super) terms: Option<TermsId>,
    pub(super) transfers: Vec<Transfer>,
    pub(super) references: Vec<(Party, SettlementReference)>,
    pub(super) expires_at: Option<LogTime>,
    pub(super) is_repeated_request: bool,
}

/// The type of a settlement, such as a payment or a trade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Kind {
    /// One party pays one or more others. A hold is a payment in the state [`State::Proposed`]. Its capture lists the
    /// captured amount first, and then any further legs.
    Payment,
    /// An issuer creates new units and pays them to a party.
    Issue,
    /// An issuer destroys units of its asset. The transfer lists the holder as both payer and receiver.
    Redemption,
    /// Several parties pay, as in a trade or a [transfer](super::Account::transfer).
    Trade,
    /// The settlement cannot be classified, because the ledger does not show who paid whom or has pruned the details.
    /// The balance changes in its event are still exact.
    Other,
    /// The asset's issuer and its controller [transfer](super::Account::force) a holder's funds without its consent.
    /// The reference belongs to the issuer.
    Forced,
}

/// The state of a settlement. Funds change hands only in [`Self::Settled`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum State {
    /// The proposer's funds are locked, and the counterparty can accept.
    Proposed,
    /// All transfers were made. This is final.
    Settled,
    /// A party rejected the proposal.
    Rejected,
    /// The proposer withdrew the proposal.
    Withdrawn,
    /// The proposal was not accepted in time.
    Expired,
}

/// One movement of funds within a settlement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    payer: Party,
    receiver: Party,
    amount: Amount,
}

impl Settlement {
    /// The type of the settlement, such as a payment or a trade.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.kind(), Kind::Payment);
    /// # });
    /// ```
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the ledger time at which the [transaction](Self::transaction) committed. Events and new writes always
    /// have a time. The time is `None` for a listed proposal without a reference, and may be `None` if the transaction
    /// that closed a proposal was pruned.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.time(), Some(ledger.now()));
    /// # });
    /// ```
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        self.time.map(to_system_time)
    }

    /// Returns the settlement's state at the time when it was read.
    ///
    /// ```
    /// # client::example!(alice, purchase => {
    /// assert_eq!(alice.propose("T-1", &purchase).await?.state(), State::Proposed);
    /// # });
    /// ```
    #[must_use]
    pub const fn state(&self) -> State {
        self.state
    }

    /// The settlement's latest transaction. Many settlements can share a transaction, so identify them by reference.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// println!("paid in {}", paid.transaction());
    /// # });
    /// ```
    #[must_use]
    pub const fn transaction(&self) -> TransactionId {
        self.transaction
    }

    /// Returns the number of the batch that contains the transaction. Returns `None` if the settlement was read from a
    /// proof, or is a proposal without a reference.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// assert!(alice.pay("P-1", bob.party(), usd.amount("1")?).await?.batch().is_some());
    /// # });
    /// ```
    #[must_use]
    pub const fn batch(&self) -> Option<u64> {
        self.batch
    }

    /// Returns the terms id of a trade, a payment hold or a payment with several transfers. The id is the same for all
    /// parties and in every state.
    ///
    /// ```
    /// # client::example!(alice, bob, purchase, sale => {
    /// let proposed = alice.propose("T-1", &purchase).await?;
    /// assert_eq!(bob.accept("T-1", &sale).await?.terms(), proposed.terms());
    /// # });
    /// ```
    #[must_use]
    pub const fn terms(&self) -> Option<TermsId> {
        self.terms
    }

    /// The transfers that were made or proposed. Can be empty if the kind is [`Kind::Other`].
    ///
    /// ```
    /// # client::example!(alice, purchase => {
    /// assert_eq!(alice.propose("T-1", &purchase).await?.transfers().len(), 2);
    /// # });
    /// ```
    #[must_use]
    pub fn transfers(&self) -> &[Transfer] {
        &self.transfers
    }

    /// The known references, each with the party that chose it. The result of a write or lookup may omit the
    /// counterparty's reference.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.references(), [(alice.party(), "P-1".parse()?)]);
    /// # });
    /// ```
    #[must_use]
    pub fn references(&self) -> &[(Party, SettlementReference)] {
        &self.references
    }

    /// Returns the reference that `party` gave to the settlement, if it is known.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.reference_of(alice.party()), Some("P-1"));
    /// # });
    /// ```
    #[must_use]
    pub fn reference_of(&self, party: Party) -> Option<&str> {
        self.references.iter().find(|(owner, _)| *owner == party).map(|(_, reference)| reference.as_str())
    }

    /// Returns the expiry time of an open proposal, or `None` in any other state.
    ///
    /// ```
    /// # client::example!(ledger, alice, purchase => {
    /// assert!(alice.propose("T-1", &purchase).await?.expires_at() > Some(ledger.now()));
    /// # });
    /// ```
    #[must_use]
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.expires_at.filter(|_| self.state == State::Proposed).map(to_system_time)
    }

    /// Returns whether an earlier call had already made this settlement. Use this only for diagnostics: after a crash,
    /// every result that your application sees may be a repeat.
    ///
    /// If another process completes a swap that this process offered, `complete` in this process returns the same
    /// settlement but does not mark it as a repeat.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert!(alice.pay("P-1", bob.party(), usd.amount("1")?).await?.is_repeat());
    /// # });
    /// ```
    #[must_use]
    pub const fn is_repeat(&self) -> bool {
        self.is_repeated_request
    }

    pub(super) fn new(state: State, transaction: TransactionId, transfers: Vec<Transfer>) -> Self {
        let kind = match transfers.as_slice() {
            [] => Kind::Other,
            [first, rest @ ..] if rest.iter().all(|it| it.payer == first.payer) => Kind::Payment,
            _ => Kind::Trade,
        };
        Self {
            kind,
            time: None,
            state,
            transaction,
            batch: None,
            terms: None,
            transfers,
            references: Vec::new(),
            expires_at: None,
            is_repeated_request: false,
        }
    }

    /// Sets the kind to [`Kind::Issue`] if the event is an issue. The transfers alone do not distinguish an issue from
    /// a payment.
    pub(super) fn with_event_kind(self, event: EventKind) -> Self {
        if event == EventKind::Issued { Self { kind: Kind::Issue, ..self } } else { self }
    }

    pub(super) fn with_forced(self, is_forced: bool) -> Self {
        if is_forced { Self { kind: Kind::Forced, ..self } } else { self }
    }

    /// Sets the kind of a captured hold, which remains a payment even if its onward transfer has other payers.
    pub(super) fn into_capture(self) -> Self {
        Self { kind: Kind::Payment, ..self }
    }

    /// Returns whether this is an issuer's payment to itself, which is how a redemption with a reference appears on the
    /// ledger.
    pub(super) fn may_be_redemption(&self) -> bool {
        let is_issuer_self_payment =
            |it: &Transfer| it.payer == it.receiver && it.payer == it.amount.asset().id().issuer;
        self.kind == Kind::Payment && self.transfers.iter().all(is_issuer_self_payment)
    }

    pub(super) fn involves(&self, party: Party) -> bool {
        self.transfers.iter().any(|it| it.payer == party || it.receiver == party)
    }

    pub(super) fn from_event(event: &SettlementEvent, head: &Head, assets: &BTreeMap<AssetType, Asset>) -> Self {
        let netted_payment = as_netted_payment(event);
        let event = netted_payment.as_ref().unwrap_or(event);
        let state = match event.kind {
            EventKind::Paid | EventKind::Issued | EventKind::Settled => State::Settled,
            EventKind::Proposed => State::Proposed,
            EventKind::Rejected => State::Rejected,
            EventKind::Withdrawn => State::Withdrawn,
            EventKind::Expired => State::Expired,
        };
        Self {
            batch: Some(head.batch),
            time: Some(head.log_time),
            terms: event.terms.filter(|_| netted_payment.is_none()),
            references: event.references.clone(),
            expires_at: event.allocations.iter().map(|(_, locked)| locked.expires_at).min(),
            ..Self::new(state, event.transaction, Transfer::from_legs(&event.legs, assets)).with_event_kind(event.kind)
        }
        .with_forced(event.is_forced())
    }
}

/// Adds a proposal's legs and references to the event that ended the proposal.
pub(super) fn copy_proposal_details(closing_event: &mut SettlementEvent, proposed: &SettlementEvent) {
    closing_event.legs.clone_from(&proposed.legs);
    closing_event.nonce = proposed.nonce;
    closing_event.references.retain(|reference| !proposed.references.contains(reference));
    closing_event.references.splice(..0, proposed.references.iter().cloned());
}

pub(super) fn to_system_time(time: LogTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time.unix_millis())
}

/// Returns the asset of each leg, excluding the placeholder second leg of a payment hold.
pub(super) fn assets_of(legs: &[Leg]) -> impl Iterator<Item = AssetType> {
    without_hold_marker_leg(legs).iter().map(|leg| leg.asset)
}

impl Kind {
    /// The kind's name for logs and databases.
    ///
    /// ```
    /// # client::example!(=> {
    /// assert_eq!(Kind::Payment.name(), "payment");
    /// # });
    /// ```
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Payment => "payment",
            Self::Issue => "issue",
            Self::Redemption => "redemption",
            Self::Trade => "trade",
            Self::Other => "other",
            Self::Forced => "forced",
        }
    }
}

impl State {
    /// The state's name for logs and databases.
    ///
    /// ```
    /// # client::example!(=> {
    /// assert_eq!(State::Settled.name(), "settled");
    /// # });
    /// ```
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Proposed => "proposed",
            Self::Settled => "settled",
            Self::Rejected => "rejected",
            Self::Withdrawn => "withdrawn",
            Self::Expired => "expired",
        }
    }
}

impl Transfer {
    /// The party that pays or issues.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.transfers()[0].payer(), alice.party());
    /// # });
    /// ```
    #[must_use]
    pub const fn payer(&self) -> Party {
        self.payer
    }

    /// Returns the party that receives the funds.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.transfers()[0].receiver(), bob.party());
    /// # });
    /// ```
    #[must_use]
    pub const fn receiver(&self) -> Party {
        self.receiver
    }

    /// Returns the transferred amount, which is always positive.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(paid.transfers()[0].amount().to_string(), "1.00 USD");
    /// # });
    /// ```
    #[must_use]
    pub const fn amount(&self) -> &Amount {
        &self.amount
    }

    pub(super) fn new(leg: &Leg, asset: &Asset) -> Self {
        Self { payer: leg.payer, receiver: leg.receiver, amount: asset.amount_from_quantity(leg.quantity) }
    }

    pub(super) fn from_legs(legs: &[Leg], assets: &BTreeMap<AssetType, Asset>) -> Vec<Self> {
        let asset = |id| assets.get(&id).cloned().unwrap_or_else(|| Asset::new(id, None));
        without_hold_marker_leg(legs).iter().map(|leg| Self::new(leg, &asset(leg.asset))).collect()
    }
}

impl PartialEq for Settlement {
    fn eq(&self, other: &Self) -> bool {
        (self.state, self.transaction, self.terms) == (other.state, other.transaction, other.terms)
            && (self.terms.is_some() || (self.references == other.references && self.transfers == other.transfers))
    }
}

impl Eq for Settlement {}

impl Display for Settlement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Transfer { receiver, amount, .. } in &self.transfers {
            let relation = match self.kind {
                Kind::Redemption => "redeemed by",
                Kind::Forced => "forced by the issuer to",
                Kind::Payment | Kind::Issue | Kind::Trade | Kind::Other => "to",
            };
            write!(formatter, "{amount} {relation} {}, ", receiver.address())?;
        }
        write!(formatter, "{} in transaction {}", self.state.name(), self.transaction)
    }
}
