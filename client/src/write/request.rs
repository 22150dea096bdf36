//! The writes that a strategy can batch: payments, proposals and settlements.

use ledger::{AssetType, Contract, Leg, LogTime, OutputId, Party, Quantity, Rejection, Terms};
use proto::convert::Proposal;

use super::legs::{allocations_to_settle, replace_spent_allocations, unfunded_legs};
use crate::connection::client::Client;
use crate::connection::rebuild::REBUILDS_MAX;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::faults::AccountFault;

/// A proposal, settlement or payment for a strategy to execute. The strategy decides which of the party's positions
/// fund it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Proposes terms: locks the funds of this party's legs until `expires_at`.
    Propose {
        /// The terms to offer to the counterparties.
        terms: Terms,
        /// The log time from which the locked funds can be refunded.
        expires_at: LogTime,
    },
    /// Accepts terms and settles them. The proposal's allocations fund their legs, and this party funds the others.
    /// Terms with a single leg are a plain payment ([`Self::pay`]). If a leg has several allocations, the one that
    /// expires last is used.
    Settle(Proposal),
}

impl Request {
    /// Creates a request for a one-way payment.
    ///
    /// **`number` does not identify the payment.** It appears in [`Self::terms`], but is not sent to the ledger, so two requests with
    /// the same number pay twice. Use [`crate::strategy::Strategy::pay_as`], which takes a reference.
    #[must_use]
    pub fn pay(from: Party, to: Party, asset: AssetType, quantity: Quantity, number: u64) -> Self {
        let legs = vec![Leg { payer: from, receiver: to, asset, quantity }];
        Self::Settle(Proposal { terms: Terms { legs, nonce: number }, allocations: Vec::new() })
    }

    /// Returns the request's only leg if the request is a one-way payment.
    pub(crate) fn payment(&self) -> Option<&Leg> {
        match self {
            Self::Settle(Proposal { terms, allocations }) if allocations.is_empty() => match terms.legs.as_slice() {
                [payment] => Some(payment),
                _ => None,
            },
            Self::Settle(_) | Self::Propose { .. } => None,
        }
    }

    /// Returns the terms that the request proposes or settles.
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        match self {
            Self::Propose { terms, .. } => terms,
            Self::Settle(proposal) => &proposal.terms,
        }
    }

    /// Returns the indices of the legs that `party` must fund, or an error if another party must fund a leg first.
    pub(crate) fn legs_to_fund(&self, party: &Party) -> Result<Vec<u16>, AccountFault> {
        match self {
            Self::Propose { terms, .. } => {
                let open = unfunded_legs(terms, &[]).into_iter();
                let own_legs: Vec<u16> = open.filter(|(_, payer)| payer == party).map(|(leg, _)| leg).collect();
                if own_legs.is_empty() { Err(AccountFault::NothingToFund) } else { Ok(own_legs) }
            }
            Self::Settle(Proposal { terms, allocations }) => {
                let open = unfunded_legs(terms, allocations);
                match open.iter().find(|(_, payer)| payer != party) {
                    Some((leg, payer)) => Err(AccountFault::Unfunded { leg: *leg, payer: *payer }),
                    None => Ok(open.into_iter().map(|(leg, _)| leg).collect()),
                }
            }
        }
    }

    /// The assets that `party` receives when the request is carried out.
    pub(crate) fn assets_received_by(&self, party: &Party) -> impl Iterator<Item = AssetType> {
        let legs = match self {
            Self::Propose { .. } => [].as_slice(),
            Self::Settle(proposal) => &proposal.terms.legs,
        };
        legs.iter().filter(move |leg| leg.receiver == *party).map(|leg| leg.asset)
    }

    /// Adds the request to a transaction. `legs` are the legs that the party funds.
    pub(crate) fn add_to<'a>(&self, legs: &[u16], builder: &'a mut TransactionBuilder) -> &'a mut TransactionBuilder {
        match (self, self.payment()) {
            (_, Some(leg)) => builder.transfer(leg.payer, leg.receiver, leg.asset, leg.quantity),
            (Self::Propose { terms, expires_at }, None) => {
                legs.iter().fold(builder, |builder, leg| builder.propose(terms, *leg, *expires_at))
            }
            (Self::Settle(proposal), None) => builder.settle(&proposal.terms, &proposal.allocations),
        }
    }

    /// Keeps only the allocations that `party` should consume. Returns how many times a spent allocation may be
    /// replaced, which is zero unless the proposal had more allocations.
    pub(crate) fn select_allocations(&mut self, party: &Party, client: &Client) -> u32 {
        let (offered @ 1.., Self::Settle(proposal)) = (self.allocations().count(), self) else { return 0 };
        proposal.allocations = allocations_to_settle(&proposal.allocations, party, client.now());
        if proposal.allocations.len() < offered { REBUILDS_MAX } else { 0 }
    }

    /// If `rejection` shows that a selected allocation is spent or unknown, switches to the ledger's current
    /// allocations for the same legs. Returns whether it switched.
    pub(crate) async fn replace_spent_allocations(
        &mut self,
        client: &Client,
        rejection: &Rejection,
        replacements_left: &mut u32,
    ) -> bool {
        let (Self::Settle(proposal), 1..) = (self, *replacements_left) else { return false };
        *replacements_left -= 1;
        replace_spent_allocations(client, &proposal.terms, &mut proposal.allocations, rejection).await
    }

    /// Returns the rejection that the ledger would give if one of the request's allocations has expired by `log_time`,
    /// or `None` if no allocation has expired.
    pub(crate) fn expiry_rejection(&self, log_time: LogTime) -> Option<Rejection> {
        let Self::Settle(proposal) = self else { return None };
        (0..).zip(&proposal.allocations).find_map(|(input, output)| match &output.contract {
            Contract::Allocation(locked) if locked.expires_at <= log_time => {
                Some(Rejection::AllocationExpired { input, expires_at: locked.expires_at })
            }
            Contract::Allocation(_) | Contract::Position(_) | Contract::Grant(_) => None,
        })
    }

    /// The allocations that the request consumes.
    pub(crate) fn allocations(&self) -> impl Iterator<Item = OutputId> + '_ {
        let allocations = match self {
            Self::Propose { .. } => [].as_slice(),
            Self::Settle(proposal) => &proposal.allocations,
        };
        allocations.iter().map(|output| output.id)
    }
}
