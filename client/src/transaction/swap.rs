//! A swap that both parties sign, in one transaction: the two messages, and what a party checks before it signs.
//!
//! ```text
//! A: SwapOffer (terms, its share) ─► B: adds its share, checks, signs ─► SwapAcceptance ─► A: checks, signs, submits
//! ```
//! The ledger protects only parties that do not sign. So neither party signs before it has checked the whole transaction.
//!
//! Deliberately absent: claims, time and the network. [`crate::strategy::Swapper`] adds them. The channel is the application's,
//! and has to tell who sent an offer: an offer is not signed.

mod fault;
mod check;
mod encoding;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::policy::Authorization;
use ledger::transaction::{ReceivedTransaction, SIGNATURE_BYTES};
use ledger::view::{LiveOutput, Place};
use ledger::{
    AssetType, Body, ClusterId, Contract, Intent, LogTime, Origin, Party, Quantity, Sequence, SettlementReference,
    Signature, Terms, Transaction, TransactionId,
};

use crate::transaction::build_fault::BuildFault;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::context::Context;
use crate::transaction::outcome::Unresolved;
use crate::transaction::prepared::{Prepared, SignatureFault};

pub(crate) use check::{check_net_change, check_terms, require};
pub use fault::SwapFault;

/// The most positions that a party accepts as its change when it has lost its offer. Strategies ask for fewer.
const PIECES_MAX: usize = 128;

/// What one party puts into a swap.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SwapShare {
    party: Party,
    /// Positions to consume, and grants to pay under.
    funds: Vec<(Origin, Contract)>,
    /// Positions to make of the party's change.
    pieces: Vec<(AssetType, Quantity)>,
    references: Vec<SettlementReference>,
}

impl SwapShare {
    /// The party pays out of these positions, or under these grants, and gives the swap these references.
    #[must_use]
    pub fn new<'a>(
        party: Party,
        funds: impl IntoIterator<Item = &'a LiveOutput>,
        references: Vec<SettlementReference>,
    ) -> Self {
        let funds = funds.into_iter().map(|output| (output.origin, output.contract)).collect();
        Self { party, funds, pieces: Vec::new(), references }
    }

    pub(crate) fn with_pieces(self, pieces: Vec<(AssetType, Quantity)>) -> Self {
        Self { pieces, ..self }
    }

    /// Adds the share to a transaction whose latest terms are the swap's.
    fn add_to(&self, transaction: &mut TransactionBuilder) {
        transaction.signer(self.party);
        for reference in &self.references {
            transaction.reference(self.party, reference.clone());
        }
        for (origin, contract) in &self.funds {
            let place = Place { sequence: Sequence::default(), index: origin.index };
            let output = LiveOutput { id: origin.output_id(contract), origin: *origin, place, contract: *contract };
            match contract {
                Contract::Grant(_) => transaction.under_grant(&output),
                Contract::Position(_) | Contract::Allocation(_) => transaction.spend(&output),
            };
        }
    }
}

/// The first message of a swap: terms between two parties, and the share of the one that offers. It binds nobody.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SwapOffer {
    cluster: ClusterId,
    group: u16,
    valid_until: LogTime,
    terms: Terms,
    share: SwapShare,
}

/// The answer to an offer: the whole transaction, signed by the party that accepts. Until the offer's `valid_until`, the party
/// that offered can make it happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwapAcceptance {
    body: Body,
    authorization: Authorization,
}

impl SwapOffer {
    /// An offer on the context's ledger, until its `valid_until`.
    ///
    /// # Errors
    /// If the terms break a rule, or are not between the share's party and exactly one other.
    pub fn new(context: &Context, terms: Terms, share: SwapShare) -> Result<Self, SwapFault> {
        let (cluster, group) = (context.identity.cluster, context.identity.group);
        let offer = Self { cluster, group, valid_until: context.valid_until, terms, share };
        offer.check(context)?;
        Ok(offer)
    }

    /// The terms that are offered.
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        &self.terms
    }

    /// The party that offers.
    #[must_use]
    pub const fn party(&self) -> Party {
        self.share.party
    }

    /// The references that this party gives the swap.
    #[must_use]
    pub fn references(&self) -> &[SettlementReference] {
        &self.share.references
    }

    /// The log time from which on the swap can no longer happen.
    #[must_use]
    pub const fn valid_until(&self) -> LogTime {
        self.valid_until
    }

    /// Checks the offer by itself, and returns the party that can accept it.
    ///
    /// # Errors
    /// If it is for another ledger, its terms are no swap of its party with one other, or it puts in what is not its party's.
    pub fn check(&self, context: &Context) -> Result<Party, SwapFault> {
        if (self.cluster, self.group) != (context.identity.cluster, context.identity.group) {
            return Err(SwapFault::NotAsAgreed("the offer is for another ledger"));
        }
        check_terms(&self.terms, &context.limits).map_err(BuildFault::from)?;
        let other = other_party(&self.terms, &self.party())?;
        let is_own =
            |contract: &Contract| !matches!(contract, Contract::Allocation(_)) && contract.holder() == self.party();
        if !self.share.funds.iter().all(|(_, contract)| is_own(contract)) {
            return Err(SwapFault::NotAsAgreed(
                "the offer contributes an output that is not a position or grant of the offering party",
            ));
        }
        Ok(other)
    }

    /// For the party that accepts: the transaction with both shares, checked and ready for its signature. `agreed` are the terms
    /// that it wants. The context gives the ledger and the nonce. The caller judges [`Self::valid_until`].
    ///
    /// # Errors
    /// If the offer has other terms or is for another party, or the transaction would do anything else than settle them.
    pub fn complete(&self, context: &Context, agreed: &Terms, share: &SwapShare) -> Result<Prepared, SwapFault> {
        self.check_for(context, agreed, &share.party)?;
        let mut transaction = TransactionBuilder::new(Context { valid_until: self.valid_until, ..*context });
        transaction.settle(agreed, &[]);
        let shares = [&self.share, share];
        shares.iter().for_each(|share| share.add_to(&mut transaction));
        for SwapShare { party, pieces, .. } in shares {
            for (asset, quantity) in pieces {
                transaction.transfer(*party, *party, *asset, *quantity);
            }
        }
        let prepared = transaction.into_prepared()?;
        check::before_signing(prepared.body(), self, share)?;
        Ok(prepared)
    }

    pub(crate) fn check_for(&self, context: &Context, agreed: &Terms, party: &Party) -> Result<(), SwapFault> {
        if self.check(context)? != *party {
            return Err(SwapFault::NotAsAgreed("the offer is not addressed to this party"));
        }
        if self.terms != *agreed {
            return Err(SwapFault::NotAsAgreed("the offer has different terms"));
        }
        Ok(())
    }

    /// For the party that made this offer: the accepted transaction, checked and ready for the last signature. The offer must
    /// be the party's own copy, not one that came back with the acceptance. Also call [`crate::Client::check_acceptance`].
    ///
    /// # Errors
    /// If the transaction does anything else than settle the offer's terms out of its share, or the signature is false.
    pub fn verify(&self, context: &Context, acceptance: &SwapAcceptance) -> Result<Prepared, SwapFault> {
        let other = self.check(context)?;
        check::before_signing(&acceptance.body, self, &self.share)?;
        let prepared = Prepared::check(acceptance.body.clone(), &context.identity, &context.limits);
        Ok(prepared.map_err(BuildFault::from)?.add_authorization(other, acceptance.authorization.clone())?)
    }
}

impl SwapAcceptance {
    /// The acceptance by `party`, which has signed what [`SwapOffer::complete`] returned.
    ///
    /// # Errors
    /// If it has not.
    pub fn new(signed: &Prepared, party: &Party) -> Result<Self, SignatureFault> {
        let authorization =
            signed.authorization_of(party).cloned().ok_or_else(|| SignatureFault::Missing(vec![*party]))?;
        Ok(Self { body: signed.body().clone(), authorization })
    }

    /// The accepting party's signatures.
    #[doc(hidden)]
    #[must_use]
    pub const fn authorization(&self) -> &Authorization {
        &self.authorization
    }

    /// As [`SwapOffer::verify`], for an offering party that has lost its offer in a restart. The party cannot tell which of its
    /// positions it offered, but all other checks apply. In particular, its balances change only as the terms specify.
    pub(crate) fn verify_without_offer(
        &self,
        context: &Context,
        terms: &Terms,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Prepared, SwapFault> {
        let Intent::Movements(movements) = &self.body.intent else {
            return Err(SwapFault::NotAsAgreed("the transaction is a command"));
        };
        let inputs = movements.inputs.iter().map(|input| (input.origin, input.contract));
        let grants = movements.references.iter().map(|grant| (grant.origin, grant.contract));
        let funds = inputs.chain(grants).filter(|(_, contract)| contract.holder() == party).collect();
        let created = movements.outputs.iter().filter(|output| output.holder() == party);
        let mut pieces: Vec<_> = created.filter_map(Contract::value).take(PIECES_MAX + 1).collect();
        if pieces.len() > PIECES_MAX || pieces.iter().any(|(_, quantity)| !quantity.is_positive()) {
            // allow only one position per asset, so that neither dust nor a debt can be added
            pieces.clear();
        }
        let share = SwapShare { party, funds, pieces, references: vec![reference.clone()] };
        let context = Context { valid_until: self.body.valid_until, ..*context };
        SwapOffer::new(&context, terms.clone(), share)?.verify(&context, self)
    }

    /// The transaction in which the swap happens, if it does.
    #[must_use]
    pub fn transaction(&self) -> TransactionId {
        self.body.id()
    }

    /// The token with which [`crate::Client::resolve`] waits for the outcome. It never sends the transaction.
    #[must_use]
    pub fn unresolved(&self) -> Unresolved {
        let signatures = vec![Signature::from_bytes([0; SIGNATURE_BYTES]); self.body.signers.len()];
        let (received, bytes) = ReceivedTransaction::encode(Transaction { body: self.body.clone(), signatures });
        Unresolved { members: vec![bytes], ids: vec![received.id()], member: 0, valid_until: self.body.valid_until }
    }

    /// The transaction without its signatures.
    #[must_use]
    pub const fn body(&self) -> &Body {
        &self.body
    }
}

/// The only party of the terms besides this one.
pub(crate) fn other_party(terms: &Terms, party: &Party) -> Result<Party, SwapFault> {
    let mut others = terms.parties();
    match (others.remove(party), others.pop_first()) {
        (true, Some(other)) if others.is_empty() => Ok(other),
        _ => Err(SwapFault::NotAsAgreed("the terms are not between this party and exactly one other")),
    }
}
