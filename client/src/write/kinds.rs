//! Defines each kind of write: the funds that it needs, its transaction, and the content that a repeat must have.

use ledger::books::hold::payment_leg_of_hold;
use ledger::view::LiveOutput;
use ledger::{AssetDescription, AssetType, Contract, EventKind, Leg, LogTime, Party, Quantity, SettlementReference};
use proto::convert::Proposal;

use super::content::Content;
use super::joint::{JointWrite, add_capture};
use super::legs::{allocations_to_settle, required_funds};
use super::request::Request;
use crate::transaction::builder::{TransactionBuilder, build_chained_atomic_group};
use crate::transaction::faults::AccountFault;
use crate::transaction::prepared::Prepared;

/// A change to the ledger that one party makes with one transaction or atomic group.
#[derive(Debug, Clone)]
pub enum Write {
    /// A payment, proposal or settlement. A strategy can batch several of these in one transaction.
    Request(Request),
    /// Creates supply of the payer's own asset for the receiver.
    Issue(Leg),
    /// Destroys supply. The issuer is both the payer and the receiver.
    Redeem(Leg),
    /// Settles a payment hold. The receiver issues the marker that the hold's second leg requires.
    Capture(Proposal),
    /// Sets an asset's name and decimals.
    Describe(AssetDescription),
    /// Refunds a proposal's allocations, as any of its parties.
    Reject(Proposal),
    /// Refunds allocations, as their payer.
    Withdraw(Vec<LiveOutput>),
    /// Refunds expired allocations.
    Expire(Vec<LiveOutput>),
    /// Merges positions into one.
    Merge(Vec<LiveOutput>),
}

impl Write {
    /// Creates a one-way payment.
    #[must_use]
    pub fn pay(Leg { payer, receiver, asset, quantity }: Leg) -> Self {
        Self::Request(Request::pay(payer, receiver, asset, quantity, 0))
    }

    /// Returns `party`'s acceptance of a proposal, which is a capture if the proposal is a hold for `party`.
    #[must_use]
    pub fn accept(proposal: Proposal, party: &Party, now: LogTime) -> Self {
        match payment_leg_of_hold(&proposal.terms.legs).is_some_and(|payment| payment.receiver == *party) {
            true => Self::Capture(Self::capturable(proposal, party, now)),
            false => Self::Request(Request::Settle(proposal)),
        }
    }

    /// Returns `hold` with the one allocation that its capture by `receiver` consumes.
    #[must_use]
    pub fn capturable(mut hold: Proposal, receiver: &Party, now: LogTime) -> Proposal {
        hold.allocations.retain(|output| matches!(output.contract, Contract::Allocation(locked) if locked.leg == 0));
        Proposal { allocations: allocations_to_settle(&hold.allocations, receiver, now), ..hold }
    }

    /// Returns the content that a repeat must have, or `None` if the write takes no reference because it is safe to
    /// repeat without one.
    #[must_use]
    pub fn content(&self) -> Option<Content> {
        Some(match self {
            Self::Request(Request::Propose { terms, .. }) => Content::new(EventKind::Proposed, &terms.legs),
            Self::Request(Request::Settle(Proposal { terms, allocations })) if allocations.is_empty() => {
                JointWrite::content_of_legs(&terms.legs)
            }
            Self::Request(Request::Settle(proposal)) | Self::Capture(proposal) => {
                Content::of_acceptance(proposal.terms.id())
            }
            Self::Issue(leg) => Content::new(EventKind::Issued, &[*leg]),
            Self::Redeem(leg) => Content { is_redemption: Some(true), ..Content::new(EventKind::Paid, &[*leg]) },
            Self::Describe(_) | Self::Reject(_) | Self::Withdraw(_) | Self::Expire(_) | Self::Merge(_) => return None,
        })
    }

    /// Returns the quantity of each asset that `party` must supply from any of its positions.
    ///
    /// # Errors
    /// If the party has nothing to propose, or another party must fund a leg first.
    pub fn required_funds(&self, party: &Party) -> Result<Vec<(AssetType, Quantity)>, AccountFault> {
        Ok(if let Self::Request(request) = self {
            required_funds(request.terms(), &request.legs_to_fund(party)?)?
        } else if let Self::Redeem(leg) = self {
            vec![(leg.asset, leg.quantity)]
        } else {
            Vec::new()
        })
    }

    /// Returns the specific outputs that the write consumes, in addition to its funds.
    #[must_use]
    pub fn inputs(&self) -> &[LiveOutput] {
        match self {
            Self::Request(Request::Settle(proposal)) | Self::Capture(proposal) | Self::Reject(proposal) => {
                &proposal.allocations
            }
            Self::Withdraw(outputs) | Self::Expire(outputs) | Self::Merge(outputs) => outputs,
            Self::Request(Request::Propose { .. }) | Self::Issue(_) | Self::Redeem(_) | Self::Describe(_) => &[],
        }
    }

    /// Adds the write to a transaction that already spends its [funds](Self::required_funds).
    ///
    /// A reference can label only a payment or terms. A redemption with a reference is therefore an atomic group, in
    /// which the issuer pays itself and then destroys that output. Every other write is one transaction.
    ///
    /// # Errors
    /// If the transaction would break a ledger rule.
    pub fn build(
        &self,
        mut transaction: TransactionBuilder,
        party: Party,
        reference: Option<&SettlementReference>,
    ) -> Result<Vec<Prepared>, AccountFault> {
        let builder = &mut transaction;
        match self {
            Self::Request(request) => request.add_to(&request.legs_to_fund(&party)?, builder),
            Self::Issue(leg) => builder.issue(leg.asset, leg.receiver, leg.quantity),
            Self::Redeem(leg) if reference.is_some() => builder.transfer(party, party, leg.asset, leg.quantity),
            Self::Redeem(leg) => builder.redeem(leg.asset, party, leg.quantity),
            Self::Capture(hold) => add_capture(builder, hold, party),
            Self::Describe(description) => builder.describe(description.clone()),
            Self::Reject(proposal) => builder.reject(&proposal.terms, &proposal.allocations, party),
            Self::Withdraw(allocations) => allocations.iter().fold(builder, TransactionBuilder::withdraw),
            Self::Expire(allocations) => allocations.iter().fold(builder, TransactionBuilder::expire),
            Self::Merge(positions) => builder.spend_all(positions),
        };
        if let Some(reference) = reference.filter(|_| self.content().is_some()) {
            transaction.reference(party, reference.clone());
        }
        let mut next = TransactionBuilder::with_observed_head(*transaction.context(), transaction.observed_head);
        let first = transaction.into_prepared()?;
        Ok(match (self, reference) {
            (Self::Redeem(leg), Some(_)) => {
                build_chained_atomic_group(first, next.redeem(leg.asset, party, leg.quantity))?
            }
            _ => vec![first],
        })
    }
}
