//! Settles several trades by their net amounts in one transaction, among parties whose strategies all run in this
//! process.
//!
//! ```text
//! trades ─► net changes ─► funds reserved from each strategy, for what its party pays net ─► each party checks and signs ─► outbox ─► ledger
//! ```
//! Funds are reserved in ascending order of party, as for [joint swaps](super::JointSwaps), so netting and joint swaps
//! cannot deadlock. The caller chooses the trades and decides which parties may see each other's trades.

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::{Contract, Party, Rejection};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::sleep;

use super::attempt::may_succeed_later;
use super::joint::JointFault;
use super::joint_transaction::{JointTransaction, NetFunding, unattributed};
use super::outbox::PendingResultDelivery;
use super::request::{Settled, Settlement, Unsettled};
use super::swapper::Swapper;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::netted::{NettedTrade, check_netting, netting_placeholder_grant};
use crate::transaction::outcome::spent_input;
use crate::transaction::swap::check_terms;
use crate::write::net_debts;

/// The reason why a netted settlement failed. No trade has settled, except possibly after [`Unsettled::Unknown`] or
/// [`Unsettled::Stopped`].
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
#[non_exhaustive]
pub struct NettingFault {
    /// The index of the trade whose terms or reference caused the failure, if a single trade did.
    pub trade: Option<usize>,
    /// The party whose funds, grant or key caused the failure, if a single party did.
    pub party: Option<Party>,
    /// The reason why the trades did not settle.
    pub reason: Unsettled,
}

/// Settles the trades atomically in one transaction, transferring only their net amounts. Dropping the future does not
/// cancel the transaction.
///
/// Every party that pays or has a reference needs a [`Swapper`] handle, and its handles must cover each asset of which
/// it is a net payer. Always pass a party's handles in the same order. All parties see all the trades, even on a
/// private ledger.
///
/// # Errors
/// If a party has insufficient funds for its net payment, a reference is already used, the transaction would be too
/// large, or no node responds.
#[compiled_once]
pub async fn settle_netted(swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Settled, NettingFault> {
    let netting = Arc::new(NettedSettlement::try_new(swappers, trades)?);
    let ((reply, mut settlement), running) = (Settlement::channel(), Arc::clone(&netting));
    drop(seams::tasks::spawn(async move {
        match running.settle().await {
            Ok((settled, delivery)) => reply.respond(Ok(settled), delivery.map(Arc::new)),
            Err(JointFault { party, reason }) => {
                let references = running.trades.iter().flat_map(|trade| trade.references.clone());
                let keys =
                    reason.idempotency_keys_to_check(references, running.trades.iter().map(|trade| &trade.terms));
                let (code, reason) =
                    (reason.code(), reason.check_for_duplicate(&running.funding.submitter.sender.client, keys).await);
                reply.fail_with_party_at_fault(party.filter(|_| reason.code() == code), reason);
            }
        }
    }));
    let (result, party) = std::future::poll_fn(|context| settlement.poll_result_and_party_at_fault(context)).await;
    result.map_err(|reason| NettingFault { trade: netting.trade_at_fault(&reason), party, reason })
}

struct NettedSettlement {
    funding: NetFunding,
    trades: Vec<NettedTrade>,
    /// Whether the trades offset each other exactly, so that no party has a net amount to pay.
    nets_to_zero: bool,
}

impl NettedSettlement {
    fn try_new(swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Self, NettingFault> {
        let unsupported = || {
            let reason = Unsettled::Unsupported("net without trades or parties");
            NettingFault { trade: None, party: None, reason }
        };
        let limits = swappers.first().filter(|_| !trades.is_empty()).ok_or_else(unsupported)?.limits.ledger_limits;
        let (local_parties, mut seen) = (swappers.iter().map(Swapper::party).collect::<BTreeSet<_>>(), BTreeSet::new());
        for (index, NettedTrade { terms, .. }) in trades.iter().enumerate() {
            let trade_fault = |reason: Unsettled| NettingFault { trade: Some(index), party: None, reason };
            let rejection_fault = |rejection| trade_fault(BuildFault::from(rejection).into());
            check_terms(terms, &limits).map_err(rejection_fault)?;
            if !seen.insert(terms.id()) {
                // Reject duplicate terms, because they would be paid twice but settle only once.
                return Err(rejection_fault(Rejection::DuplicateTerms { terms: terms.id() }));
            }
            if let Some((leg, unfunded)) = (0..).zip(&terms.legs).find(|(_, leg)| !local_parties.contains(&leg.payer)) {
                return Err(trade_fault(Unsettled::Unfunded { leg, payer: unfunded.payer }));
            }
        }
        let mut last_read_trade = None;
        let legs = trades.iter().enumerate().flat_map(|(index, trade)| {
            last_read_trade = Some(index);
            &trade.terms.legs
        });
        let debts = net_debts(legs, None);
        let debts =
            debts.map_err(|fault| NettingFault { trade: last_read_trade, party: None, reason: fault.into() })?;
        let nets_to_zero = debts.is_empty();
        Ok(Self { funding: NetFunding::new(swappers, debts).ok_or_else(unsupported)?, trades, nets_to_zero })
    }

    /// Settles the netted trades. Retries if another transaction spent an input first, if the transaction expired, or
    /// if its expiry time or observed head was outdated.
    async fn settle(&self) -> Result<(Settled, Option<PendingResultDelivery>), JointFault> {
        let mut retries = 0;
        loop {
            let fault = match self.try_settle().await {
                Ok((settled, delivery)) => {
                    self.funding.submitter.sender.metrics.lock().committed += 1;
                    return Ok((Settled { retries, ..settled }, delivery));
                }
                Err(fault) => fault,
            };
            let is_transient = may_succeed_later(&fault.reason)
                || matches!(&fault.reason, Unsettled::Rejected(rejection) if spent_input(rejection).is_some());
            if !is_transient || retries >= self.funding.submitter.limits.retries_max {
                return Err(fault);
            }
            retries += 1;
            sleep(self.funding.submitter.sender.client.jittered_backoff(retries)).await;
        }
    }

    /// Makes one attempt to settle the trades, and waits until every party's funds reservation has been closed.
    async fn try_settle(&self) -> Result<(Settled, Option<PendingResultDelivery>), JointFault> {
        let sender = &self.funding.submitter.sender;
        let marker = netting_placeholder_grant(self.trades[0].terms.legs[0].payer);
        let mut holdings = Vec::new();
        if self.nets_to_zero {
            holdings =
                sender.client.all_holdings(&marker.owner).await.map_err(Unsettled::Refused).map_err(unattributed)?;
        }
        let transaction = JointTransaction {
            submitter: &self.funding.submitter,
            swappers: &self.funding.swappers,
            add_trades: &|transaction| {
                self.trades
                    .iter()
                    .for_each(|trade| transaction.settle_with_references(&trade.terms, &trade.references));
                if let Some(earlier) = holdings.iter().find(|output| output.contract == Contract::Grant(marker)) {
                    transaction.revoke(earlier);
                } else if self.nets_to_zero {
                    transaction.grant(marker.asset, marker.owner);
                }
            },
            check: &|body, party| {
                check_netting(body, party, &self.trades)
                    .map_err(|fault| Unsettled::Refused(Problem::new(ProblemKind::Forbidden, fault.to_string())))
            },
            not_after: None,
        };
        let mut reservations = self.funding.reserve(&self.trades[0].terms).await?;
        // Each strategy splits its change in its next payment, because netting permits no other outputs.
        reservations.iter_mut().for_each(|reservation| reservation.funding_draft.split_outputs.clear());
        transaction.send_until_final(reservations).await
    }

    /// Returns the index of the trade whose terms have already settled, or whose reference is used or invalid.
    fn trade_at_fault(&self, reason: &Unsettled) -> Option<usize> {
        let rejection = if let Unsettled::Build(BuildFault::Rejected(error)) = reason {
            &error.0
        } else if let Unsettled::Rejected(rejection) = reason {
            rejection
        } else {
            return None;
        };
        if let Rejection::TermsSettled { terms, .. } = rejection {
            return self.trades.iter().position(|trade| trade.terms.id() == *terms);
        }
        let (Rejection::NoteRepeated { note, .. } | Rejection::NoteInvalid { note }) = rejection else { return None };
        let trades = self.trades.iter().enumerate();
        trades.flat_map(|(index, trade)| trade.references.iter().map(move |_| index)).nth(usize::from(*note))
    }
}
