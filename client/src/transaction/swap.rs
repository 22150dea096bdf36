//! Single-transaction swaps: the offer and acceptance messages, and the checks that each party runs before signing.
//!
//! ```text
//! A: SwapOffer (terms, its share) ─► B: adds its share, checks, signs ─► SwapAcceptance ─► A: checks, signs, submits
//! ```
//! The ledger treats a signature as consent to the whole transaction, so each party checks every field before it signs.
//!
//! This module does not reserve funds, read the clock or use the network: [`crate::strategy::Swapper`] does that. The
//! application delivers the messages, and must authenticate the sender of an offer, because offers are not signed.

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

/// The maximum number of change positions allowed when a swap acceptance is verified without the original offer, as
/// after a restart. No strategy splits its change into more positions.
const CHANGE_POSITIONS_MAX: usize = 128;

/// One party's contribution to a swap: its funds and references.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SwapShare {
    party: Party,
    /// The positions that the party spends, and the grants that it references.
    positions_and_grants: Vec<(Origin, Contract)>,
    /// The positions into which the party wants its change split.
    change_positions: Vec<(AssetType, Quantity)>,
    references: Vec<SettlementReference>,
}

impl SwapShare {
    /// Creates the contribution of `party` to a swap. The party pays from the positions or grants in `funds`, and
    /// attaches `references`.
    #[must_use]
    pub fn new<'a>(
        party: Party,
        funds: impl IntoIterator<Item = &'a LiveOutput>,
        references: Vec<SettlementReference>,
    ) -> Self {
        let funds = funds.into_iter().map(|output| (output.origin, output.contract)).collect();
        Self { party, positions_and_grants: funds, change_positions: Vec::new(), references }
    }

    pub(crate) fn with_change_positions(self, change_positions: Vec<(AssetType, Quantity)>) -> Self {
        Self { change_positions, ..self }
    }

    /// Adds the party as a signer of `transaction`, with its references and funds. The swap's terms must be the most
    /// recently added terms.
    fn add_to(&self, transaction: &mut TransactionBuilder) {
        transaction.signer(self.party);
        for reference in &self.references {
            transaction.reference(self.party, reference.clone());
        }
        for (origin, contract) in &self.positions_and_grants {
            let log_position = Place { sequence: Sequence::default(), index: origin.index };
            let output = LiveOutput {
                id: origin.output_id(contract),
                origin: *origin,
                place: log_position,
                contract: *contract,
            };
            match contract {
                Contract::Grant(_) => transaction.under_grant(&output),
                Contract::Position(_) | Contract::Allocation(_) => transaction.spend(&output),
            };
        }
    }
}

/// The first message of a swap, with the terms and the offering party's funds and references. An offer is unsigned and
/// not binding.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SwapOffer {
    cluster: ClusterId,
    raft_group: u16,
    valid_until: LogTime,
    terms: Terms,
    offering_party_share: SwapShare,
}

/// The response to an offer: the complete transaction, signed by the accepting party. The offering party can sign and
/// submit it until the offer's `valid_until`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwapAcceptance {
    body: Body,
    authorization: Authorization,
}

impl SwapOffer {
    /// Creates an offer for the ledger of `context`, which expires at the context's `valid_until`.
    ///
    /// # Errors
    /// If the terms break a rule, or are not between the offering party and exactly one counterparty.
    pub fn new(context: &Context, terms: Terms, share: SwapShare) -> Result<Self, SwapFault> {
        let (cluster, group) = (context.identity.cluster, context.identity.group);
        let offer =
            Self { cluster, raft_group: group, valid_until: context.valid_until, terms, offering_party_share: share };
        offer.check(context)?;
        Ok(offer)
    }

    /// The terms that are offered.
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Returns the party that makes the offer.
    #[must_use]
    pub const fn party(&self) -> Party {
        self.offering_party_share.party
    }

    /// The offering party's references for the swap.
    #[must_use]
    pub fn references(&self) -> &[SettlementReference] {
        &self.offering_party_share.references
    }

    /// The offer's expiry. The swap cannot commit at or after this log time.
    #[must_use]
    pub const fn valid_until(&self) -> LogTime {
        self.valid_until
    }

    /// Validates the offer on its own, and returns the party that can accept it.
    ///
    /// # Errors
    /// If the offer is for another ledger, its terms are not a valid swap between the offering party and one other
    /// party, or it contributes outputs other than the offering party's positions and grants.
    pub fn check(&self, context: &Context) -> Result<Party, SwapFault> {
        if (self.cluster, self.raft_group) != (context.identity.cluster, context.identity.group) {
            return Err(SwapFault::NotAsAgreed("the offer is for another ledger"));
        }
        check_terms(&self.terms, &context.limits).map_err(BuildFault::from)?;
        let counterparty = sole_counterparty(&self.terms, &self.party())?;
        let is_own =
            |contract: &Contract| !matches!(contract, Contract::Allocation(_)) && contract.holder() == self.party();
        if !self.offering_party_share.positions_and_grants.iter().all(|(_, contract)| is_own(contract)) {
            return Err(SwapFault::NotAsAgreed(
                "the offer contributes an output that is not a position or grant of the offering party",
            ));
        }
        Ok(counterparty)
    }

    /// Builds and checks the transaction with both parties' funds, ready for the accepting party to sign. `agreed`
    /// contains the terms that this party expects, and `context` supplies the ledger and the nonce. The caller must
    /// check that [`Self::valid_until`] is acceptable.
    ///
    /// # Errors
    /// If the offer has different terms or is addressed to another party, or the transaction would do anything other
    /// than settle the terms.
    pub fn complete(&self, context: &Context, agreed: &Terms, share: &SwapShare) -> Result<Prepared, SwapFault> {
        self.check_acceptable(context, agreed, &share.party)?;
        let mut transaction = TransactionBuilder::new(Context { valid_until: self.valid_until, ..*context });
        transaction.settle(agreed, &[]);
        let shares = [&self.offering_party_share, share];
        shares.iter().for_each(|share| share.add_to(&mut transaction));
        for SwapShare { party, change_positions, .. } in shares {
            for (asset, quantity) in change_positions {
                transaction.transfer(*party, *party, *asset, *quantity);
            }
        }
        let prepared_transaction = transaction.into_prepared()?;
        check::check_before_signing(prepared_transaction.body(), self, share)?;
        Ok(prepared_transaction)
    }

    pub(crate) fn check_acceptable(&self, context: &Context, agreed: &Terms, party: &Party) -> Result<(), SwapFault> {
        if self.check(context)? != *party {
            return Err(SwapFault::NotAsAgreed("the offer is not addressed to this party"));
        }
        if self.terms != *agreed {
            return Err(SwapFault::NotAsAgreed("the offer has different terms"));
        }
        Ok(())
    }

    /// Verifies an acceptance of this offer, and returns the transaction for the offering party to sign. The offer must
    /// be that party's own copy, not a copy returned with the acceptance. Also call
    /// [`crate::Client::check_acceptance`].
    ///
    /// # Errors
    /// If the transaction does anything other than settle the offer's terms from the offered funds, or the
    /// counterparty's signature is invalid.
    pub fn verify(&self, context: &Context, acceptance: &SwapAcceptance) -> Result<Prepared, SwapFault> {
        let counterparty = self.check(context)?;
        check::check_before_signing(&acceptance.body, self, &self.offering_party_share)?;
        let prepared_transaction = Prepared::validate_body(acceptance.body.clone(), &context.identity, &context.limits);
        Ok(prepared_transaction
            .map_err(BuildFault::from)?
            .add_authorization(counterparty, acceptance.authorization.clone())?)
    }
}

impl SwapAcceptance {
    /// Creates an acceptance from the transaction that [`SwapOffer::complete`] returned, after `party` has signed it.
    ///
    /// # Errors
    /// If `party` has not signed the transaction.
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

    /// Verifies an acceptance for an offering party that has lost its offer in a restart. The party cannot check which
    /// positions it offered, but all other checks of [`SwapOffer::verify`] apply. In particular, its balances change
    /// only as the terms specify.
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
        let own_outputs = movements.outputs.iter().filter(|output| output.holder() == party);
        let mut change_positions: Vec<_> =
            own_outputs.filter_map(Contract::value).take(CHANGE_POSITIONS_MAX + 1).collect();
        if change_positions.len() > CHANGE_POSITIONS_MAX
            || change_positions.iter().any(|(_, quantity)| !quantity.is_positive())
        {
            // Fall back to allowing one position per asset, so that the counterparty cannot add tiny or negative
            // positions.
            change_positions.clear();
        }
        let share =
            SwapShare { party, positions_and_grants: funds, change_positions, references: vec![reference.clone()] };
        let context = Context { valid_until: self.body.valid_until, ..*context };
        SwapOffer::new(&context, terms.clone(), share)?.verify(&context, self)
    }

    /// The id of the transaction that settles the swap if it commits.
    #[must_use]
    pub fn transaction(&self) -> TransactionId {
        self.body.id()
    }

    /// Returns a token with which [`crate::Client::resolve`] waits for the swap's outcome. Resolving this token never
    /// submits the transaction.
    #[must_use]
    pub fn unresolved(&self) -> Unresolved {
        let signatures = vec![Signature::from_bytes([0; SIGNATURE_BYTES]); self.body.signers.len()];
        let (received, bytes) = ReceivedTransaction::encode(Transaction { body: self.body.clone(), signatures });
        Unresolved {
            encoded_transactions: vec![bytes],
            ids: vec![received.id()],
            transaction_index: 0,
            valid_until: self.body.valid_until,
        }
    }

    /// The transaction without its signatures.
    #[must_use]
    pub const fn body(&self) -> &Body {
        &self.body
    }
}

/// Returns the counterparty of `party`. Fails unless the terms are between `party` and exactly one other party.
pub(crate) fn sole_counterparty(terms: &Terms, party: &Party) -> Result<Party, SwapFault> {
    let mut other_parties = terms.parties();
    match (other_parties.remove(party), other_parties.pop_first()) {
        (true, Some(counterparty)) if other_parties.is_empty() => Ok(counterparty),
        _ => Err(SwapFault::NotAsAgreed("the terms are not between this party and exactly one other")),
    }
}
