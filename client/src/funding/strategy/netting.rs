//! Settles several trades by their net amounts in one transaction, among parties whose strategies all run in this
//! process.
//!
//! ```text
//! trades ─► net changes ─► funds reserved from each strategy, for what its party pays net ─► each party checks and signs ─► outbox ─► ledger
//! ```
//! Funds are reserved in ascending order of party, as for [joint swaps](super::JointSwaps), so netting and joint swaps
//! cannot deadlock. The caller chooses the trades and decides which parties may see each other's trades.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ledger::{AssetType, Contract, Party, Quantity, Rejection};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::{Instant, sleep};

use super::attempt::may_succeed_later;
use super::joint::JointFault;
use super::joint_transaction::{JointTransaction, SendResult, unattributed};
use super::outbox::PendingResultDelivery;
use super::request::{Settled, Settlement, Unsettled};
use super::reservation::{FundsReservation, RequiredFunds};
use super::swapper::{Swapper, outcome_to_result};
use crate::transaction::build_fault::BuildFault;
use crate::transaction::netted::{NettedTrade, check_netting, netting_placeholder_grant};
use crate::transaction::outcome::spent_input;
use crate::transaction::swap::check_terms;

/// The factor by which the input limit is reduced for a netting transaction, to leave room for its trades within the
/// transaction size limit.
const INPUT_LIMIT_DIVISOR: usize = 2;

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
pub async fn settle_netted(mut swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Settled, NettingFault> {
    swappers.sort_by_key(Swapper::party);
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
                    (reason.code(), reason.check_for_duplicate(&running.submitting_swapper.sender.client, keys).await);
                reply.fail_with_party_at_fault(party.filter(|_| reason.code() == code), reason);
            }
        }
    }));
    let (result, party) = std::future::poll_fn(|context| settlement.poll_result_and_party_at_fault(context)).await;
    result.map_err(|reason| NettingFault { trade: netting.trade_at_fault(&reason), party, reason })
}

struct NettedSettlement {
    /// Each strategy's [`Swapper`] handle and the net funds that it must reserve, sorted by party id.
    participants: Vec<(Swapper, RequiredFunds)>,
    /// The handle of the strategy that stores the transaction in its outbox and submits it.
    submitting_swapper: Swapper,
    trades: Vec<NettedTrade>,
    /// Whether the trades offset each other exactly, so that no party has a net amount to pay.
    nets_to_zero: bool,
}

impl NettedSettlement {
    fn try_new(swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Self, NettingFault> {
        let unattributed_fault = |reason| NettingFault { trade: None, party: None, reason };
        let submitting_swapper = swappers.iter().find(|swapper| swapper.sender.outbox.is_some()).or(swappers.first());
        let submitting_swapper = submitting_swapper.filter(|_| !trades.is_empty()).cloned();
        let submitting_swapper = submitting_swapper
            .ok_or_else(|| unattributed_fault(Unsettled::Unsupported("net without trades or parties")))?;
        let (local_parties, mut seen) = (swappers.iter().map(Swapper::party).collect::<BTreeSet<_>>(), BTreeSet::new());
        let mut debts = BTreeMap::<(Party, AssetType), Quantity>::new();
        for (index, NettedTrade { terms, .. }) in trades.iter().enumerate() {
            let trade_fault = |reason: Unsettled| NettingFault { trade: Some(index), party: None, reason };
            let rejection_fault = |rejection| trade_fault(BuildFault::from(rejection).into());
            check_terms(terms, &submitting_swapper.limits.ledger_limits).map_err(rejection_fault)?;
            if !seen.insert(terms.id()) {
                // Reject duplicate terms, because they would be paid twice but settle only once.
                return Err(rejection_fault(Rejection::DuplicateTerms { terms: terms.id() }));
            }
            for (number, leg) in (0..).zip(&terms.legs) {
                if !local_parties.contains(&leg.payer) {
                    return Err(trade_fault(Unsettled::Unfunded { leg: number, payer: leg.payer }));
                }
                let overflow = || trade_fault(BuildFault::Overflow(leg.asset).into());
                let paid = debts.entry((leg.payer, leg.asset)).or_default();
                *paid = paid.checked_add(leg.quantity).ok_or_else(overflow)?;
                let receiver_debt = debts.entry((leg.receiver, leg.asset)).or_default();
                *receiver_debt = receiver_debt.checked_sub(leg.quantity).ok_or_else(overflow)?;
            }
        }
        debts.retain(|_, debt| debt.is_positive());
        let nets_to_zero = debts.is_empty();
        // Assign each net debt to the debtor's strategy for that asset. If the debtor has no strategy for the asset,
        // the debt stays unfunded, and building the transaction fails.
        let with_required_funds = |swapper: Swapper| {
            let pays = |(party, asset): &(Party, AssetType)| {
                *party == swapper.party() && swapper.sender.owner.assets.contains(asset)
            };
            let own_debts: Vec<(Party, AssetType)> = debts.keys().copied().filter(pays).collect();
            let needs = own_debts.iter().filter_map(|key| Some((key.1, debts.remove(key)?))).collect();
            (swapper, needs)
        };
        Ok(Self {
            participants: swappers.into_iter().map(with_required_funds).collect(),
            submitting_swapper,
            trades,
            nets_to_zero,
        })
    }

    /// Settles the netted trades. Retries if another transaction spent an input first, if the transaction expired, or
    /// if its expiry time or observed head was outdated.
    async fn settle(&self) -> Result<(Settled, Option<PendingResultDelivery>), JointFault> {
        let mut retries = 0;
        loop {
            let fault = match self.try_settle().await {
                Ok((settled, delivery)) => {
                    self.submitting_swapper.sender.metrics.lock().committed += 1;
                    return Ok((Settled { retries, ..settled }, delivery));
                }
                Err(fault) => fault,
            };
            let is_transient = may_succeed_later(&fault.reason)
                || matches!(&fault.reason, Unsettled::Rejected(rejection) if spent_input(rejection).is_some());
            if !is_transient || retries >= self.submitting_swapper.limits.retries_max {
                return Err(fault);
            }
            retries += 1;
            sleep(self.submitting_swapper.sender.client.jittered_backoff(retries)).await;
        }
    }

    /// Makes one attempt to settle the trades, and waits until every party's funds reservation has been closed.
    async fn try_settle(&self) -> Result<(Settled, Option<PendingResultDelivery>), JointFault> {
        let sender = &self.submitting_swapper.sender;
        let marker = netting_placeholder_grant(self.trades[0].terms.legs[0].payer);
        let mut holdings = Vec::new();
        if self.nets_to_zero {
            holdings =
                sender.client.all_holdings(&marker.owner).await.map_err(Unsettled::Refused).map_err(unattributed)?;
        }
        let transaction = JointTransaction {
            submitter: &self.submitting_swapper,
            swappers: &Vec::from_iter(self.participants.iter().map(|(swapper, _)| swapper.clone())),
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
        };
        match transaction.send(self.reserve_funds().await?, 1).await? {
            SendResult::Committed(settled, delivery) => Ok((settled, delivery)),
            SendResult::InvalidatedByPolicyChange(token) => {
                let (outcome, delivery) = sender.await_counterparty_submission(&token, 1).await;
                Ok((outcome_to_result(outcome).map_err(unattributed)?, delivery))
            }
        }
    }

    /// Reserves funds from every strategy. A strategy that pays nothing gets an empty reservation, through which it
    /// learns of the positions that its party receives. Each strategy splits its change in its next payment, because
    /// netting permits no other outputs.
    async fn reserve_funds(&self) -> Result<Vec<FundsReservation>, JointFault> {
        let payer_count = self.participants.iter().filter(|(_, needs)| !needs.is_empty()).count();
        let (first, arrived_at) = (&self.trades[0].terms, Instant::now());
        let mut reservations = Vec::<FundsReservation>::new();
        for (swapper, needs) in &self.participants {
            match swapper.reserve_funds(first, vec![needs.clone()], payer_count * INPUT_LIMIT_DIVISOR, arrived_at).await
            {
                Ok(mut reservation) => {
                    reservation.funding_draft.split_outputs.clear();
                    reservations.push(reservation);
                }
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
