//! Builds, signs and submits a transaction that several parties fund, for swaps, netted trades or a transfer.

use std::sync::Arc;

use ledger::{Body, LogTime, Party, Rejection, Terms};
use tokio::time::Instant;

use super::joint::JointFault;
use super::outbox::PendingResultDelivery;
use super::request::{Settled, Unsettled};
use super::reservation::{FundsReservation, RequiredFunds};
use super::swapper::{Swapper, outcome_to_result};
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::{Unresolved, spent_input};
use crate::transaction::prepared::SignedTransaction;
use crate::write::{NetDebts, rebuild_if_outdated};

/// The factor by which the input limit is reduced for a net settlement, to leave room for its legs within the
/// transaction size limit.
const INPUT_LIMIT_DIVISOR: usize = 2;

/// A transaction with the funds that each party has reserved for it.
pub(super) struct JointTransaction<'a> {
    pub(super) submitter: &'a Swapper,
    /// The strategies that take part, sorted by party id.
    pub(super) swappers: &'a [Swapper],
    /// Adds the terms and references to the transaction.
    pub(super) add_trades: &'a (dyn Fn(&mut TransactionBuilder) + Sync),
    /// Checks the transaction for a party, before that party signs.
    pub(super) check: &'a (dyn Fn(&Body, &Party) -> Result<(), Unsettled> + Sync),
    /// The time from which the transaction must not commit.
    pub(super) not_after: Option<LogTime>,
}

/// The strategies that fund a settlement in which each party pays only its net amounts.
pub(super) struct NetFunding {
    /// The strategies' handles, sorted by party id.
    pub(super) swappers: Vec<Swapper>,
    /// The funds that each strategy must reserve.
    needs: Vec<RequiredFunds>,
    /// The handle of the strategy that stores the transaction in its outbox and submits it.
    pub(super) submitter: Swapper,
}

pub(super) enum SendResult {
    Committed(Settled, Option<PendingResultDelivery>),
    /// A policy change has invalidated a party's signatures. The outcome stays unknown, because the transaction can be
    /// signed again until it expires.
    InvalidatedByPolicyChange(Unresolved),
}

impl JointTransaction<'_> {
    /// Submits the transaction, and returns once every reservation has been closed. `reservations` has one entry for
    /// each strategy. A committed transaction stays in the outbox until all `waiters` have dropped its result.
    pub(super) async fn send(
        self,
        reservations: Vec<FundsReservation>,
        waiters: usize,
    ) -> Result<SendResult, JointFault> {
        let signers: Vec<_> = self.swappers.iter().map(|it| Arc::clone(&it.sender.owner.signer)).collect();
        let send = || async {
            let (signed, body) = self.build_and_sign(&reservations).await?;
            let (outcome, delivery) = self.submitter.sender.send_with_signers(&signers, signed, waiters).await;
            Ok((outcome, (body, delivery)))
        };
        let (outcome, (body, delivery)) = match rebuild_if_outdated(&self.submitter.sender.client, send).await {
            Ok(sent) => sent,
            Err(fault) => {
                for reservation in reservations {
                    reservation.release().await;
                }
                return Err(fault);
            }
        };
        if let Some(token) = outcome.resolution_token_if_unauthorised() {
            for (reservation, swapper) in reservations.into_iter().zip(self.swappers) {
                swapper.abandon_reservation(reservation).await;
            }
            return Ok(SendResult::InvalidatedByPolicyChange(token.clone()));
        }
        let party = outcome.rejection().and_then(|rejection| party_at_fault(rejection, &reservations));
        for (reservation, swapper) in reservations.into_iter().zip(self.swappers) {
            reservation.finish_with_outcome(&swapper.sender, &body, outcome.clone()).await;
        }
        outcome_to_result(outcome)
            .map(|settled| SendResult::Committed(settled, delivery))
            .map_err(|reason| JointFault { party, reason })
    }

    /// Sends the transaction like [`Self::send`]. If a policy change invalidates its signatures, waits until it has
    /// been signed again or has expired.
    pub(super) async fn send_until_final(
        self,
        reservations: Vec<FundsReservation>,
    ) -> Result<(Settled, Option<PendingResultDelivery>), JointFault> {
        let sender = &self.submitter.sender;
        match self.send(reservations, 1).await? {
            SendResult::Committed(settled, delivery) => Ok((settled, delivery)),
            SendResult::InvalidatedByPolicyChange(token) => {
                let (outcome, delivery) = sender.await_counterparty_submission(&token, 1).await;
                Ok((outcome_to_result(outcome).map_err(unattributed)?, delivery))
            }
        }
    }

    async fn build_and_sign(&self, reservations: &[FundsReservation]) -> Result<(SignedTransaction, Body), JointFault> {
        let mut transaction =
            self.submitter.sender.client.begin().await.map_err(Unsettled::Refused).map_err(unattributed)?;
        transaction.renew(transaction.context().with_expiry_limit(self.not_after));
        (self.add_trades)(&mut transaction);
        for (reservation, swapper) in reservations.iter().zip(self.swappers) {
            reservation.add_to(&mut transaction);
            reservation.funding_draft.add_splits_to(&mut transaction, swapper.party());
        }
        let mut prepared = transaction.into_prepared().map_err(unattributed)?;
        for strategies in self.swappers.chunk_by(|one, next| one.party() == next.party()) {
            let swapper = &strategies[0];
            let party_fault = |reason| JointFault { party: Some(swapper.party()), reason };
            (self.check)(prepared.body(), &swapper.party()).map_err(party_fault)?;
            prepared = swapper.sender.sign(prepared).await.map_err(party_fault)?;
        }
        prepared.into_signed().map_err(unattributed)
    }
}

impl NetFunding {
    /// Assigns each debt to the debtor's strategy for that asset. A debt without a strategy stays unfunded, so that
    /// building the transaction fails. Returns `None` if there are no strategies.
    pub(super) fn new(mut swappers: Vec<Swapper>, mut debts: NetDebts) -> Option<Self> {
        swappers.sort_by_key(Swapper::party);
        let submitter = swappers.iter().find(|swapper| swapper.sender.outbox.is_some()).or(swappers.first())?.clone();
        let take_debts = |swapper: &Swapper| {
            let own_debts = debts.extract_if(.., |(party, asset), _| {
                *party == swapper.party() && swapper.sender.owner.assets.contains(asset)
            });
            own_debts.map(|((_, asset), debt)| (asset, debt)).collect()
        };
        Some(Self { needs: swappers.iter().map(take_debts).collect(), swappers, submitter })
    }

    /// Reserves funds from every strategy, in ascending order of party. A strategy that pays nothing gets an empty
    /// reservation, through which it learns of the positions that its party receives.
    pub(super) async fn reserve(&self, terms: &Terms) -> Result<Vec<FundsReservation>, JointFault> {
        let shares = self.needs.iter().filter(|needs| !needs.is_empty()).count() * INPUT_LIMIT_DIVISOR;
        let (mut reservations, arrived_at) = (Vec::<FundsReservation>::new(), Instant::now());
        for (swapper, needs) in self.swappers.iter().zip(&self.needs) {
            match swapper.reserve_funds(terms, vec![needs.clone()], shares, arrived_at).await {
                Ok(reservation) => reservations.push(reservation),
                Err(reason) => {
                    for reservation in reservations {
                        reservation.release().await;
                    }
                    return Err(JointFault { party: Some(swapper.party()), reason });
                }
            }
        }
        Ok(reservations)
    }
}

/// Reports a failure that no single party caused.
pub(super) fn unattributed(reason: impl Into<Unsettled>) -> JointFault {
    JointFault { party: None, reason: reason.into() }
}

/// Returns the party whose spent position or revoked grant caused the rejection, if any.
fn party_at_fault(rejection: &Rejection, reservations: &[FundsReservation]) -> Option<Party> {
    let spent = if let Rejection::ReferenceSpent { output, .. } | Rejection::ReferenceUnknown { output, .. } = rejection
    {
        *output
    } else {
        spent_input(rejection)?
    };
    let mut funds = reservations.iter().flat_map(|reservation| {
        reservation.funding_draft.claimed_positions.iter().chain(&reservation.funding_draft.grants)
    });
    funds.find(|output| output.id == spent).map(|output| output.contract.holder())
}
