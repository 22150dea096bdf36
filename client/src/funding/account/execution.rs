//! Executes an account's operation: reserves its inputs, then builds, signs and submits the transaction, and rebuilds
//! the transaction when that is safe.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, OutputId, Quantity, Terms};
use proto::{Problem, ProblemKind};
use seams::traces::Parent;
use tokio::time::{Instant, sleep, timeout};

use super::{Account, AccountFault, SubmitObserver, claimed_outputs};
use crate::connection::client::IdempotencyKeys;
use crate::connection::rebuild::RebuildCounter;
use crate::funding::wallet::Claim;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::{Outcome, SignedSubmission, spent_input};
use crate::transaction::prepared::Prepared;

/// The maximum time that an operation waits, after its outcome is known, for the wallet to reflect the transaction.
const WALLET_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// The inputs that an operation needs from the party's wallet. They are reserved again for each attempt.
#[derive(Clone, Copy)]
pub(super) enum RequiredInputs<'a> {
    /// Any positions that cover the given quantity of each asset. The `usize` is the number of other inputs in the
    /// transaction.
    Funds(&'a [(AssetType, Quantity)], usize),
    /// Specific outputs that the transaction must consume.
    Outputs(&'a [LiveOutput]),
}

impl RequiredInputs<'_> {
    pub(super) const NONE: Self = Self::Outputs(&[]);
}

/// A callback that builds a transaction or an atomic group from an empty transaction builder and the reserved inputs.
type BuildFn<'a> = dyn FnMut(&mut TransactionBuilder, &[LiveOutput]) -> Result<Vec<Prepared>, BuildFault> + Send + 'a;

impl Account {
    /// Executes an operation like [`Self::execute_operation`], using the account's settlement reference as an
    /// idempotency key.
    pub(super) async fn execute_idempotent_operation(
        &self,
        needs: RequiredInputs<'_>,
        terms: Option<&Terms>,
        build: &mut BuildFn<'_>,
    ) -> Result<Outcome, AccountFault> {
        self.check_for_duplicate(self.execute_operation(needs, build).await, terms).await
    }

    /// Checks whether a failed operation had already been executed. If so, replaces the failure with the rejection
    /// `NoteRepeated` (214) or `TermsSettled` (213).
    pub(super) async fn check_for_duplicate(
        &self,
        result: Result<Outcome, AccountFault>,
        terms: Option<&Terms>,
    ) -> Result<Outcome, AccountFault> {
        let keys = match &result {
            Ok(Outcome::Rejected { rejection, .. }) => {
                IdempotencyKeys::for_rejection(rejection, self.party_and_reference())
            }
            Err(
                AccountFault::Shortage(_)
                | AccountFault::Unfunded { .. }
                | AccountFault::Problem(Problem { kind: ProblemKind::StaleRead, .. }),
            ) => IdempotencyKeys::new(self.party_and_reference(), terms),
            Ok(_) | Err(_) => return result,
        };
        let repeat = self.client.find_duplicate_rejection(&keys).await?;
        repeat.map_or(result, |rejection| Ok(Outcome::Rejected { rejection, record: None }))
    }

    /// Reserves inputs, then builds, signs and submits a transaction. Retries if another transaction spent an input
    /// first, or if the transaction's expiry or head was outdated. At the client's deadline, returns the last
    /// rejection.
    pub(super) async fn execute_operation(
        &self,
        needs: RequiredInputs<'_>,
        build: &mut BuildFn<'_>,
    ) -> Result<Outcome, AccountFault> {
        let mut deadline = self.client.new_call_deadline();
        let (mut rounds, mut rebuilds) = (0_u32, RebuildCounter::default());
        loop {
            let claims = self.claim_inputs(needs, &mut deadline).await?;
            let inputs = claimed_outputs(&claims);
            let members = build(&mut self.client.begin().await?, &inputs)?;
            let submission = self.sign(members).await?;
            if let Some(SubmitObserver(observe)) = &self.submit_observer {
                observe(&submission.last_transaction_resolution_token());
            }
            let outcome = self.submit(submission, claims).await;
            let spent_input_id = outcome.rejection().and_then(spent_input);
            let lost_race = matches!(needs, RequiredInputs::Funds(..))
                && inputs.iter().any(|input| Some(input.id) == spent_input_id);
            let was_outdated = rebuilds.should_rebuild(&self.client, &outcome);
            // Pause with jitter if another transaction spent an input first, so that competing accounts do not all
            // retry at the same time.
            let pause = if lost_race { self.client.jittered_backoff(rounds) } else { Duration::ZERO };
            if !(lost_race || was_outdated) || Instant::now() + pause >= deadline {
                return Ok(outcome);
            }
            sleep(pause).await;
            rounds = rounds.saturating_add(1);
        }
    }

    async fn claim_inputs(
        &self,
        needs: RequiredInputs<'_>,
        deadline: &mut Instant,
    ) -> Result<Vec<Claim>, AccountFault> {
        match needs {
            RequiredInputs::Funds(funds, other_inputs) => {
                let inputs_max = self.client.cluster().await?.limits.inputs_max.saturating_sub(other_inputs);
                self.claim_funds(funds, inputs_max, deadline).await
            }
            RequiredInputs::Outputs(outputs) => {
                let ids: Vec<OutputId> = outputs.iter().map(|output| output.id).collect();
                Ok(vec![self.wallet.claim(&ids).ok_or(AccountFault::Claimed)?])
            }
        }
    }

    pub(super) async fn sign(&self, members: Vec<Prepared>) -> Result<SignedSubmission, AccountFault> {
        let mut signed = Vec::new();
        for mut member in members {
            if member.required_signers().contains(&self.party()) {
                member = self.client.sign_with(&*self.signer, member).await?;
            }
            member.check_size()?;
            signed.push(member);
        }
        // Check for missing signatures only after the signer has seen every transaction. A signer that records
        // transactions for offline signing needs the whole atomic group.
        let signed = signed.into_iter().map(Prepared::finish).collect::<Result<Vec<_>, _>>()?;
        Ok(SignedSubmission::from_transactions(&signed))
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
