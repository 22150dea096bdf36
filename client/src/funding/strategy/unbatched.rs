//! Funds the writes that need a transaction of their own: a transfer with several payers, and a redemption. After a
//! failure, the caller must look up the reference to detect a duplicate.

use std::sync::Arc;

use ledger::{Leg, LogTime, Rejection, SettlementReference};
use seams::compiled_once;
use tokio::time::sleep;

use super::attempt::{RESOLVE_ATTEMPTS_MAX, RESOLVE_PAUSE};
use super::joint::JointFault;
use super::joint_transaction::{JointTransaction, NetFunding, unattributed};
use super::request::{Request, Settled, Settlement, Unsettled};
use super::swapper::{Swapper, outcome_to_result};
use crate::transaction::outcome::{Outcome, SignedSubmission, spent_input};
use crate::write::{self, JointWrite, Write};

/// Submits a request like [`super::Strategy::settle_as`], but it can commit only before `not_after`.
pub fn settle_before(
    swapper: &Swapper,
    request: Request,
    reference: SettlementReference,
    not_after: LogTime,
) -> Settlement {
    swapper.settle_with_deadline(request, Some(reference), Some(not_after), None)
}

/// Funds, signs and submits a write of several parties. `swappers` must cover each of its signers, and each asset of
/// which a signer is a net payer. Dropping the future does not cancel the transaction.
///
/// # Errors
/// If a party has insufficient funds, the ledger rejects the transaction, or no node responds.
#[compiled_once]
pub async fn settle_jointly(
    swappers: Vec<Swapper>,
    write: JointWrite,
    not_after: Option<LogTime>,
) -> Result<Settled, JointFault> {
    let funding = NetFunding::new(swappers, write.net_debts().map_err(unattributed)?)
        .ok_or_else(|| unattributed(Unsettled::Unsupported("settle without parties")))?;
    let (reply, mut settlement) = Settlement::channel();
    drop(seams::tasks::spawn(async move {
        let attempt = || async {
            let transaction = JointTransaction {
                submitter: &funding.submitter,
                swappers: &funding.swappers,
                add_trades: &|transaction| write.add_to(transaction),
                check: &|_, _| Ok(()),
                not_after,
            };
            transaction.send_until_final(funding.reserve(&write.terms).await?).await
        };
        match retry_lost_races(&funding.submitter, not_after, attempt).await {
            Ok((settled, delivery)) => reply.respond(Ok(settled), delivery.map(Arc::new)),
            Err(JointFault { party, reason }) => reply.fail_with_party_at_fault(party, reason),
        }
    }));
    let (result, party) = std::future::poll_fn(|context| settlement.poll_result_and_party_at_fault(context)).await;
    result.map_err(|reason| JointFault { party, reason })
}

/// Destroys the issuer's own funds under its reference. The atomic group is not stored in the strategy's outbox. Do not
/// drop the future before it completes.
///
/// # Errors
/// If the issuer has insufficient funds, the ledger rejects the group, or no node responds.
#[compiled_once]
pub async fn redeem(
    swapper: &Swapper,
    leg: Leg,
    reference: &SettlementReference,
    not_after: Option<LogTime>,
) -> Result<Settled, Unsettled> {
    let (client, signers) = (&swapper.sender.client, std::slice::from_ref(&swapper.sender.owner.signer));
    let send = || async {
        let reservation = swapper.reserve_for_payment(leg).await?;
        let mut transaction = client.begin().await.map_err(Unsettled::Refused)?;
        transaction.renew(transaction.context().with_expiry_limit(not_after));
        reservation.add_to(&mut transaction);
        let members = Write::Redeem(leg).build(transaction, swapper.party(), Some(reference))?;
        let (signed, body) = write::sign(client, &*signers[0], members).await?;
        let mut outcome = Outcome::from_group(swapper.sender.submitter.enqueue(&signed).await.await);
        outcome = client.reauthorize_group(SignedSubmission::from_transactions(&signed), signers, outcome).await;
        let mut pauses = (0..RESOLVE_ATTEMPTS_MAX).map(|_| RESOLVE_PAUSE);
        outcome = write::resolve_while(client, signers, outcome, || pauses.next()).await;
        reservation.finish_with_atomic_group_outcome(swapper, &body, outcome.clone()).await;
        Ok::<_, Unsettled>((outcome, body.id()))
    };
    let attempt = || async {
        let result = write::rebuild_if_outdated(client, send)
            .await
            .and_then(|(outcome, transaction)| Ok(Settled { transaction, ..outcome_to_result(outcome)? }));
        result.map_err(|reason| JointFault { party: Some(swapper.party()), reason })
    };
    retry_lost_races(swapper, not_after, attempt).await.map_err(|fault| fault.reason)
}

/// Repeats `attempt` while another transaction spends a party's funds first, or the transaction expires before
/// `not_after`.
async fn retry_lost_races<T, F: Future<Output = Result<T, JointFault>>>(
    swapper: &Swapper,
    not_after: Option<LogTime>,
    attempt: impl Fn() -> F,
) -> Result<T, JointFault> {
    let mut retries = 0;
    loop {
        let fault = match attempt().await {
            Ok(output) => return Ok(output),
            Err(fault) => fault,
        };
        let is_transient = matches!(&fault.reason, Unsettled::Rejected(rejection) if {
            let is_early_expiry =
                matches!(rejection, Rejection::Expired { log_time } if not_after.is_none_or(|limit| *log_time < limit));
            // Resolving an atomic group reports only its last transaction, so a retry is needed to learn the cause.
            is_early_expiry
                || matches!(rejection, Rejection::GroupMemberRejected { .. })
                || (fault.party.is_some() && spent_input(rejection).is_some())
        });
        if !is_transient || retries >= swapper.limits.retries_max {
            return Err(fault);
        }
        retries += 1;
        sleep(swapper.sender.client.jittered_backoff(retries)).await;
    }
}
