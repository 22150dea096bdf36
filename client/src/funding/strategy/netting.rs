//! One transaction for trades that settle together, among parties whose strategies all run in this process.
//!
//! ```text
//! trades ─► net changes ─► a loan of each strategy, for what its party pays net ─► each party checks and signs ─► outbox ─► ledger
//! ```
//! Funds are reserved in ascending order of party, as for [joint swaps](super::JointSwaps), so netting and joint swaps
//! cannot deadlock. The caller chooses the trades and decides which parties may see each other's trades.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ledger::{AssetType, Body, Contract, Party, Quantity, Rejection};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::{Instant, sleep};

use super::attempt::may_succeed_later;
use super::joint::{JointFault, owner_of_cause};
use super::outbox::PendingDelivery;
use super::request::{Settled, Settlement, Unsettled};
use super::reservation::{FundsReservation, RequiredFunds};
use super::swapper::{Swapper, result_of};
use crate::connection::rebuild::Rebuilds;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::netted::{NettedTrade, check_netting, marker_of};
use crate::transaction::outcome::lost_input;
use crate::transaction::prepared::SignedTransaction;
use crate::transaction::swap::check_terms;

/// The divisor applied to a transaction's input limit for all reservations together, which leaves room for the trades
/// within the size limit.
const INPUTS_DIVISOR: usize = 2;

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

/// Settles the trades atomically in one transaction. Every party that pays or has a reference needs a swapper, and its
/// swappers must cover each asset of which it is a net payer. Always pass a party's swappers in the same order. All
/// parties see all the trades, even on a private ledger. Dropping the future does not stop the transaction.
///
/// # Errors
/// If a party has insufficient funds for its net payment, a reference is already used, the transaction would be too
/// large, or no node responds.
#[compiled_once]
pub async fn settle_netted(mut swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Settled, NettingFault> {
    swappers.sort_by_key(Swapper::party);
    let netting = Arc::new(Netting::admit(swappers, trades)?);
    let ((reply, mut settlement), running) = (Settlement::pending(), Arc::clone(&netting));
    drop(seams::tasks::spawn(async move {
        match running.settle().await {
            Ok((settled, delivery)) => reply.respond(Ok(settled), delivery.map(Arc::new)),
            Err(JointFault { party, reason }) => {
                let references = running.trades.iter().flat_map(|trade| trade.references.clone());
                let keys = reason.keys_to_check(references, running.trades.iter().map(|trade| &trade.terms));
                let (code, reason) =
                    (reason.code(), reason.unless_repeated(&running.sending.sender.client, keys).await);
                reply.blame(party.filter(|_| reason.code() == code), reason);
            }
        }
    }));
    let (result, party) = std::future::poll_fn(|context| settlement.poll_with_cause(context)).await;
    result.map_err(|reason| NettingFault { trade: netting.trade_at_fault(&reason), party, reason })
}

struct Netting {
    /// Each swapper with the net funds that it must reserve, in ascending order of party.
    lenders: Vec<(Swapper, RequiredFunds)>,
    /// The swapper that stores and sends the transaction.
    sending: Swapper,
    trades: Vec<NettedTrade>,
    /// Whether all legs cancel out.
    moves_nothing: bool,
}

impl Netting {
    fn admit(swappers: Vec<Swapper>, trades: Vec<NettedTrade>) -> Result<Self, NettingFault> {
        let of_nobody = |reason| NettingFault { trade: None, party: None, reason };
        let sending = swappers.iter().find(|swapper| swapper.sender.outbox.is_some()).or(swappers.first());
        let sending = sending.filter(|_| !trades.is_empty()).cloned();
        let sending = sending.ok_or_else(|| of_nobody(Unsettled::Unsupported("net without trades or parties")))?;
        let (here, mut seen) = (swappers.iter().map(Swapper::party).collect::<BTreeSet<_>>(), BTreeSet::new());
        let mut debts = BTreeMap::<(Party, AssetType), Quantity>::new();
        for (place, NettedTrade { terms, .. }) in trades.iter().enumerate() {
            let of_trade = |reason: Unsettled| NettingFault { trade: Some(place), party: None, reason };
            let rejected = |rejection| of_trade(BuildFault::from(rejection).into());
            check_terms(terms, &sending.pacing.limits).map_err(rejected)?;
            if !seen.insert(terms.id()) {
                // duplicate terms would be paid twice but settle only once
                return Err(rejected(Rejection::DuplicateTerms { terms: terms.id() }));
            }
            for (number, leg) in (0..).zip(&terms.legs) {
                if !here.contains(&leg.payer) {
                    return Err(of_trade(Unsettled::Unfunded { leg: number, payer: leg.payer }));
                }
                let overflow = || of_trade(BuildFault::Overflow(leg.asset).into());
                let paid = debts.entry((leg.payer, leg.asset)).or_default();
                *paid = paid.checked_add(leg.quantity).ok_or_else(overflow)?;
                let received = debts.entry((leg.receiver, leg.asset)).or_default();
                *received = received.checked_sub(leg.quantity).ok_or_else(overflow)?;
            }
        }
        debts.retain(|_, debt| debt.is_positive());
        let moves_nothing = debts.is_empty();
        // a net debt outside every strategy's asset scope stays unfunded, and building the transaction then fails
        let with_needs = |swapper: Swapper| {
            let pays = |(party, asset): &(Party, AssetType)| {
                *party == swapper.party() && swapper.sender.owner.assets.contains(asset)
            };
            let own: Vec<(Party, AssetType)> = debts.keys().copied().filter(pays).collect();
            let needs = own.iter().filter_map(|key| Some((key.1, debts.remove(key)?))).collect();
            (swapper, needs)
        };
        Ok(Self { lenders: swappers.into_iter().map(with_needs).collect(), sending, trades, moves_nothing })
    }

    /// Tries again after a lost race or an expiry, and if the transaction's validity or head is outdated.
    async fn settle(&self) -> Result<(Settled, Option<PendingDelivery>), JointFault> {
        let (mut retries, mut rebuilds) = (0, Rebuilds::default());
        loop {
            let fault = match self.attempt(&mut rebuilds).await {
                Ok(None) => continue,
                Ok(Some((settled, delivery))) => {
                    self.sending.sender.metrics.lock().committed += 1;
                    return Ok((Settled { retries, ..settled }, delivery));
                }
                Err(fault) => fault,
            };
            let is_passing = may_succeed_later(&fault.reason)
                || matches!(&fault.reason, Unsettled::Rejected(rejection) if lost_input(rejection).is_some());
            if !is_passing || retries >= self.sending.pacing.retries_max {
                return Err(fault);
            }
            retries += 1;
            sleep(self.sending.sender.client.jittered_pause(retries)).await;
        }
    }

    /// Makes one attempt to settle, and waits for all reservations to end. Returns `None` if the transaction must be
    /// rebuilt.
    async fn attempt(&self, rebuilds: &mut Rebuilds) -> Result<Option<(Settled, Option<PendingDelivery>)>, JointFault> {
        let mut loans = Vec::with_capacity(self.lenders.len());
        let built = match self.borrow(&mut loans).await {
            Ok(()) => self.build_and_sign(&loans).await,
            Err(fault) => Err(fault),
        };
        let (signed, body) = match built {
            Ok(built) => built,
            Err(fault) => {
                for loan in loans {
                    loan.release().await;
                }
                return Err(fault);
            }
        };
        let signers: Vec<_> =
            self.lenders.iter().map(|(swapper, _)| Arc::clone(&swapper.sender.owner.signer)).collect();
        let (mut outcome, mut delivery) = self.sending.sender.send_as(&signers, signed, 1).await;
        if let Some(token) = outcome.awaited_signature().cloned() {
            for (loan, (swapper, _)) in std::mem::take(&mut loans).into_iter().zip(&self.lenders) {
                swapper.abandon(loan).await;
            }
            (outcome, delivery) = self.sending.sender.await_other_signer(&token, 1).await;
        }
        let party = outcome.rejection().and_then(|rejection| owner_of_cause(rejection, &loans));
        for (loan, (swapper, _)) in loans.into_iter().zip(&self.lenders) {
            loan.conclude(&swapper.sender, &body, outcome.clone()).await;
        }
        if rebuilds.should_rebuild(&self.sending.sender.client, &outcome) {
            return Ok(None);
        }
        result_of(outcome).map(|settled| Some((settled, delivery))).map_err(|reason| JointFault { party, reason })
    }

    /// Reserves funds from every strategy. A strategy that pays nothing gets an empty reservation, through which it
    /// learns of the positions that its party receives.
    async fn borrow(&self, loans: &mut Vec<FundsReservation>) -> Result<(), JointFault> {
        let paying = self.lenders.iter().filter(|(_, needs)| !needs.is_empty()).count();
        let (first, arrived) = (&self.trades[0].terms, Instant::now());
        for (swapper, needs) in &self.lenders {
            let loan = swapper.borrow(first, vec![needs.clone()], paying * INPUTS_DIVISOR, arrived).await;
            loans.push(loan.map_err(|reason| JointFault { party: Some(swapper.party()), reason })?);
        }
        Ok(())
    }

    /// Builds the transaction and collects the signatures. Change is not split as the reservations suggest; each
    /// strategy splits it with its next payment.
    async fn build_and_sign(&self, loans: &[FundsReservation]) -> Result<(SignedTransaction, Body), JointFault> {
        let (of_nobody, client) = (|reason| JointFault { party: None, reason }, &self.sending.sender.client);
        let mut transaction = client.begin().await.map_err(Unsettled::Refused).map_err(of_nobody)?;
        for trade in &self.trades {
            transaction.settle(&trade.terms, &[]);
            for (party, reference) in &trade.references {
                transaction.reference(*party, reference.clone());
            }
        }
        for FundsReservation { funds, .. } in loans {
            transaction.spend_all(&funds.claim);
            for grant in &funds.grants {
                transaction.under_grant(grant);
            }
        }
        if self.moves_nothing {
            let marker = marker_of(self.trades[0].terms.legs[0].payer);
            let held = client.all_holdings(&marker.owner).await.map_err(Unsettled::Refused).map_err(of_nobody)?;
            match held.iter().find(|output| output.contract == Contract::Grant(marker)) {
                Some(earlier) => transaction.revoke(earlier),
                None => transaction.grant(marker.asset, marker.owner),
            };
        }
        let mut prepared = transaction.into_prepared().map_err(|fault| of_nobody(fault.into()))?;
        for strategies in self.lenders.chunk_by(|(one, _), (next, _)| one.party() == next.party()) {
            let (swapper, _) = &strategies[0];
            let of_party = |reason| JointFault { party: Some(swapper.party()), reason };
            let refusal = |fault| Unsettled::Refused(Problem::new(ProblemKind::Forbidden, format!("{fault}")));
            check_netting(prepared.body(), &swapper.party(), &self.trades).map_err(refusal).map_err(of_party)?;
            prepared = swapper.sender.sign(prepared).await.map_err(of_party)?;
        }
        prepared.into_signed().map_err(|fault| of_nobody(fault.into()))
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
        trades.flat_map(|(place, trade)| trade.references.iter().map(move |_| place)).nth(usize::from(*note))
    }
}
