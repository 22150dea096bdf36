//! Executes an account's write: reserves its inputs, submits it, and retries if another transaction spent an input.

use std::time::Duration;

use ledger::{Body, OutputId, SettlementReference};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::traces::Parent;
use tokio::time::{Instant, sleep, timeout};

use super::{Account, AccountFault, SubmitObserver};
use crate::connection::client::IdempotencyKeys;
use crate::funding::wallet::Claim;
use crate::transaction::outcome::{Outcome, SignedSubmission, spent_input};
use crate::write::{self, FirstStep, Write, WriteSteps, at_most_once, rebuild_if_outdated};

/// The maximum time that an operation waits, after its outcome is known, for the wallet to reflect the transaction.
const WALLET_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of an attempt that did not commit and never will: a rejection, or a fault before submission.
type Failure = Result<Outcome, AccountFault>;

struct Execution<'a> {
    account: &'a Account,
    write: Write,
    reference: Option<&'a SettlementReference>,
    deadline: Instant,
    allocation_replacements_left: u32,
    /// The last attempt's transaction, or the first of its atomic group.
    body: Option<Body>,
}

impl Execution<'_> {
    /// Reserves inputs, then builds, signs and submits the write. Also returns the deadline, which restarts while the
    /// wait for funds makes progress.
    async fn send(&self) -> Result<(Outcome, (Body, Instant)), AccountFault> {
        let Self { account, ref write, mut deadline, .. } = *self;
        let inputs_max = account.client.cluster().await?.limits.inputs_max.saturating_sub(write.inputs().len());
        let mut claims =
            account.claim_funds(&write.required_funds(&account.party())?, inputs_max, &mut deadline).await?;
        let mut transaction = account.client.begin().await?;
        transaction.spend_all(claims.iter().flat_map(Claim::outputs));
        if let Write::Withdraw(own) | Write::Expire(own) | Write::Merge(own) = write {
            let ids: Vec<OutputId> = own.iter().map(|output| output.id).collect();
            claims.push(account.wallet.claim(&ids).ok_or(AccountFault::Claimed)?);
        }
        let members = write.build(transaction, account.party(), self.reference)?;
        let (signed, body) = write::sign(&account.client, &*account.signer, members).await?;
        let submission = SignedSubmission::from_transactions(&signed);
        if let Some(SubmitObserver(observe)) = &account.submit_observer {
            observe(&submission.last_transaction_resolution_token());
        }
        Ok((account.submit(submission, claims).await, (body, deadline)))
    }
}

impl WriteSteps for Execution<'_> {
    type Output = Outcome;
    type Error = Failure;

    async fn attempt(&mut self) -> Result<Outcome, Failure> {
        let (outcome, (body, deadline)) =
            rebuild_if_outdated(&self.account.client, || self.send()).await.map_err(Err)?;
        (self.body, self.deadline) = (Some(body), deadline);
        let spent_id = outcome.rejection().and_then(spent_input);
        let named_inputs = self.write.inputs().iter().map(|output| output.id);
        self.account
            .wallet
            .forget(&Vec::from_iter(named_inputs.filter(|id| outcome.is_committed() || Some(*id) == spent_id)));
        if outcome.rejection().is_some() { Err(Ok(outcome)) } else { Ok(outcome) }
    }

    /// Reports any earlier use of the reference or terms as `NoteRepeated` (214) or `TermsSettled` (213).
    async fn find_original(&self, failure: Option<&Failure>) -> Result<Option<Outcome>, Failure> {
        let reference = self.reference.map(|reference| (self.account.party(), reference.clone()));
        let terms = if let Write::Request(request) = &self.write { Some(request.terms()) } else { None };
        let keys = match failure {
            Some(Ok(Outcome::Rejected { rejection, .. })) => IdempotencyKeys::for_rejection(rejection, reference),
            Some(Err(
                AccountFault::Shortage(_)
                | AccountFault::Unfunded { .. }
                | AccountFault::Problem(Problem { kind: ProblemKind::StaleRead, .. }),
            )) => IdempotencyKeys::new(reference, terms),
            Some(_) | None => return Ok(None),
        };
        let repeat = self.account.client.find_duplicate_rejection(&keys).await.map_err(|fault| Err(fault.into()))?;
        Ok(repeat.map(|rejection| Outcome::Rejected { rejection, record: None }))
    }

    async fn prepare_retry(&mut self, failure: Failure, retries: u32) -> Result<(), Failure> {
        let Ok(Outcome::Rejected { rejection, .. }) = &failure else { return Err(failure) };
        let client = &self.account.client;
        if spent_input(rejection).is_some_and(|id| self.write.inputs().iter().all(|named| named.id != id)) {
            // Another transaction spent the funds first. The jitter keeps competing accounts from retrying together.
            let pause = client.jittered_backoff(retries);
            if Instant::now() + pause < self.deadline {
                sleep(pause).await;
                return Ok(());
            }
        } else if let Write::Request(request) = &mut self.write
            && request.replace_spent_allocations(client, rejection, &mut self.allocation_replacements_left).await
        {
            return Ok(());
        }
        Err(failure)
    }
}

impl Account {
    /// Executes any write. Also returns the last transaction that was built for it.
    #[compiled_once]
    pub(super) async fn execute_with_body(&self, mut write: Write) -> Result<(Outcome, Option<Body>), AccountFault> {
        let mut execution = Execution {
            account: self,
            allocation_replacements_left: if let Write::Request(request) = &mut write {
                request.select_allocations(&self.party(), &self.client)
            } else {
                0
            },
            reference: self.reference.as_ref().filter(|_| write.content().is_some()),
            write,
            deadline: self.client.new_call_deadline(),
            body: None,
        };
        let outcome = at_most_once(&mut execution, FirstStep::Attempt).await.or_else(|failure| failure)?;
        Ok((outcome, execution.body))
    }

    /// Submits in a separate task, so that the inputs stay reserved until the outcome is known, even if the caller
    /// stops waiting.
    pub(super) async fn submit(&self, submission: SignedSubmission, claims: Vec<Claim>) -> Outcome {
        let (Self { client, wallet, signer, funds_wait_queues: queues, .. }, sent) = (self.clone(), submission.clone());
        let task = seams::tasks::spawn(Parent::current().carry(async move {
            let outcome = Outcome::from_group(client.submit_until(&sent, client.new_call_deadline()).await);
            let outcome = client.reauthorize_group(sent, &[signer], outcome).await;
            client.observe_log_time(&outcome);
            if let Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } = &outcome {
                // Wait for the wallet to reflect the transaction, but only briefly, because the outcome is already
                // final.
                let wallet_sync = wallet.wait_until_size(&client, record.sequence.plus(1));
                let _synced = timeout(WALLET_SYNC_TIMEOUT, wallet_sync).await;
            }
            claims.into_iter().for_each(|claim| claim.conclude(&outcome));
            queues.claims_released.notify_waiters();
            outcome
        }));
        task.await.unwrap_or_else(|stopped| {
            Outcome::unknown(
                submission.last_transaction_resolution_token(),
                Problem::new(ProblemKind::Cancelled, stopped.to_string()),
            )
        })
    }
}
