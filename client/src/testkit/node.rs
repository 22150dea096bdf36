//! A node of a [`super::LocalLedger`], with fault injection for tests.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use ledger::controls::Restriction;
use ledger::description::{FirstDescription, SignedDescription};
use ledger::identifier::canonical_bytes;
use ledger::policy::{ReadCredential, SignedPolicyStatement};
use ledger::transaction::SeenHead;
use ledger::{Head, LogTime, Party, Receipt, Sequence, SignedHead, TermsId};
use proto::addressee::Addressee;
use proto::convert::{self, BatchEvents, Consistency, Holdings, Proposals, SubmissionResult, TransactionStatus};
use proto::privacy::{CredentialRefusal, blocked_party_problem};
use proto::{Problem, ProblemKind, wire};
use seams::Clock;
use seams::sync::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;

use super::LocalLedgerInner;
use super::state::LocalLedgerState;
use crate::connection::api::{BatchStream, ChangeStream, EventStream, LedgerApi, UpdateStream};
use crate::transaction::outputs::sum_outputs;

/// The maximum number of messages that a submission stream buffers in each direction.
const PIPELINE_MESSAGES_MAX: usize = 4;
/// The maximum number of outputs in a page of holdings.
const OUTPUTS_PER_PAGE_MAX: usize = 1_000;
/// The maximum number of proposals in a page. The limit is small so that tests exercise pagination.
const PROPOSALS_PER_PAGE_MAX: usize = 3;
/// The maximum number of policy changes in a page. The limit is small so that tests exercise pagination.
const POLICY_CHANGES_PER_PAGE_MAX: usize = 3;

/// A fault to inject into one submission. See [`LocalNode::plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mishap {
    /// The submission is executed, but the connection is lost before the response arrives.
    LoseAnswer,
    /// The connection is lost before the submission is executed.
    LoseRequest,
    /// The submission is not executed, and the node never responds.
    Hang,
    /// The node refuses the submission.
    Refuse(Problem),
}

/// An in-process node of a [`super::LocalLedger`]. Tests can inject faults into each node independently.
#[derive(Debug)]
pub struct LocalNode {
    inner: Arc<LocalLedgerInner>,
    executor: Arc<SubmissionExecutor>,
    /// Whether the node is running. Streams end when it stops.
    is_running: watch::Sender<bool>,
    /// The ledger and incarnation that the client expects. Calls are refused if the node serves a different one.
    expected_ledger: Option<Addressee>,
}

impl LocalNode {
    pub(super) fn new(inner: Arc<LocalLedgerInner>) -> Self {
        let submissions = SubmissionExecutor {
            inner: Arc::clone(&inner),
            planned_faults: Mutex::default(),
            held_submissions: watch::Sender::new(None),
            pipeline_message_count: AtomicUsize::new(0),
        };
        Self { inner, executor: Arc::new(submissions), is_running: watch::Sender::new(true), expected_ledger: None }
    }

    /// Schedules faults for the next submissions, one fault per submission.
    pub fn plan(&self, planned_faults: impl IntoIterator<Item = Mishap>) {
        self.executor.planned_faults.lock().extend(planned_faults);
    }

    /// Cancels the scheduled faults that have not been injected yet.
    pub fn forget_plans(&self) {
        self.executor.planned_faults.lock().clear();
    }

    /// Returns the number of scheduled faults that have not been injected yet.
    #[must_use]
    #[doc(hidden)]
    pub fn planned_fault_count(&self) -> usize {
        self.executor.planned_faults.lock().len()
    }

    /// Delays all submissions until [`Self::release_submissions`]. Reads are still served.
    pub fn hold_submissions(&self) {
        self.executor.held_submissions.send_modify(|held| *held = Some(held.take().unwrap_or_default()));
    }

    /// Waits until at least `count` submissions are delayed by [`Self::hold_submissions`]. Submissions that are queued
    /// behind a delayed submission on the same stream do not count.
    pub async fn wait_until_held(&self, count: usize) {
        let mut held_submissions = self.executor.held_submissions.subscribe();
        // Ignore the result: the wait cannot fail, because the node owns the sender.
        drop(
            held_submissions.wait_for(|held_submissions| held_submissions.as_ref().map_or(0, Vec::len) >= count).await,
        );
    }

    /// Executes the submissions that [`Self::hold_submissions`] delayed, in their order of arrival. They are executed
    /// even if their clients have given up or the node has stopped.
    pub fn release_submissions(&self) {
        for HeldSubmission { submission, result_sender: result } in
            self.executor.held_submissions.send_replace(None).into_iter().flatten()
        {
            drop(result.send(self.executor.sequence_submission(&submission)));
        }
    }

    /// Returns the number of messages that the node has received on submission streams. One message can carry many
    /// submissions.
    #[must_use]
    #[doc(hidden)]
    pub fn pipeline_message_count(&self) -> usize {
        self.executor.pipeline_message_count.load(Ordering::Relaxed)
    }

    /// Stops the node: calls fail as unreachable, and streams break.
    pub fn stop(&self) {
        self.is_running.send_replace(false);
    }

    /// Restarts the node after [`Self::stop`], so that it serves calls again.
    pub fn start(&self) {
        self.is_running.send_replace(true);
    }

    /// Responds to a call by running `handler` on the ledger, or fails if the node is unavailable.
    fn respond<T: Send + 'static>(
        &self,
        handler: impl FnOnce(&LocalLedgerInner) -> Result<T, Problem>,
    ) -> BoxFuture<'static, Result<T, Problem>> {
        let result = self.ensure_available().and_then(|()| handler(&self.inner));
        async move { result }.boxed()
    }

    fn ensure_available(&self) -> Result<(), Problem> {
        if !*self.is_running.borrow() {
            return Err(Problem::new(ProblemKind::Unreachable, "the node is down"));
        }
        let served_ledger = Addressee::new(self.inner.identity.cluster, self.inner.state().incarnation);
        self.expected_ledger.map_or(Ok(()), |expected| served_ledger.admit(&self.inner.name, &expected))
    }

    /// Completes when the node is stopped or dropped, or the ledger is restored.
    fn wait_for_disconnect(&self) -> impl Future<Output = ()> + Send + use<> {
        let (mut running, mut restored) = (self.is_running.subscribe(), self.inner.restore_signal.subscribe());
        async move {
            tokio::select! {
                _stopped = running.wait_for(|is_running| !*is_running) => {}
                _restored = restored.changed() => {}
            }
        }
    }
}

/// Executes a node's submissions, and injects the planned faults.
#[derive(Debug)]
struct SubmissionExecutor {
    inner: Arc<LocalLedgerInner>,
    planned_faults: Mutex<VecDeque<Mishap>>,
    /// The submissions that are held back, or `None` while submissions are executed immediately.
    held_submissions: watch::Sender<Option<Vec<HeldSubmission>>>,
    pipeline_message_count: AtomicUsize,
}

#[derive(Debug)]
struct HeldSubmission {
    submission: wire::Submission,
    result_sender: oneshot::Sender<Result<Vec<convert::Answer>, Problem>>,
}

fn connection_reset_error() -> Problem {
    Problem::new(ProblemKind::OutcomeUnknown, "connection reset")
}

impl SubmissionExecutor {
    /// Waits for the cost model's delay, if there is one, and then executes all submissions in the request.
    async fn execute(&self, request: wire::SubmitRequest) -> Result<wire::SubmitResponse, Problem> {
        let outcomes_due_at =
            request.submissions.iter().map(|submission| self.inner.outcomes_due_at(&submission.transactions)).max();
        if self.inner.outcome_delay_clock.is_some() {
            sleep_until(outcomes_due_at.unwrap_or_else(Instant::now)).await;
        }
        self.execute_now(request).await
    }

    /// Serves a submission stream until it closes or fails. Without a cost model, requests are executed sequentially.
    /// With a cost model, each submission is executed independently after its simulated delay.
    async fn serve_pipeline(
        &self,
        requests: &mut mpsc::Receiver<wire::SubmitRequest>,
        results: &mpsc::Sender<Result<wire::SubmitResponse, Problem>>,
    ) {
        let mut requests_in_flight = FuturesUnordered::new();
        let mut is_open = true;
        let count = |_: &wire::SubmitRequest| {
            self.pipeline_message_count.fetch_add(1, Ordering::Relaxed);
        };
        while is_open || !requests_in_flight.is_empty() {
            let response = tokio::select! {
                request = requests.recv(), if is_open => match request.inspect(count) {
                    None => {
                        is_open = false;
                        continue;
                    }
                    Some(request) if self.inner.outcome_delay_clock.is_none() => self.execute_now(request).await,
                    Some(request) => {
                        for submission in request.submissions {
                            let single_request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: request.timeout_ms };
                            requests_in_flight.push(self.execute(single_request));
                        }
                        continue;
                    }
                },
                Some(response) = requests_in_flight.next() => response,
            };
            let has_failed = response.is_err();
            if results.send(response).await.is_err() || has_failed {
                return;
            }
        }
    }

    async fn execute_now(&self, request: wire::SubmitRequest) -> Result<wire::SubmitResponse, Problem> {
        let mut results = Vec::new();
        for submission in request.submissions {
            let fault = self.planned_faults.lock().pop_front();
            let decisions = match fault {
                None => self.sequence_when_released(&submission).await,
                Some(Mishap::Refuse(problem)) => Err(problem),
                Some(Mishap::LoseAnswer) => {
                    let _lost = self.sequence_when_released(&submission).await;
                    return Err(connection_reset_error());
                }
                Some(Mishap::LoseRequest) => return Err(connection_reset_error()),
                Some(Mishap::Hang) => pending().await,
            };
            results.push((&SubmissionResult { tag: submission.tag, answers: decisions }).into());
        }
        let Head { size, log_root, .. } = self.inner.state().head();
        Ok(wire::SubmitResponse { results, seen_head: canonical_bytes(&SeenHead { size, log_root }).into() })
    }

    async fn sequence_when_released(&self, submission: &wire::Submission) -> Result<Vec<convert::Answer>, Problem> {
        let (result, released) = oneshot::channel();
        let is_held = self.held_submissions.send_if_modified(|held| {
            let Some(held) = held else { return false };
            held.push(HeldSubmission { submission: submission.clone(), result_sender: result });
            true
        });
        if is_held {
            released.await.map_err(|_dropped| connection_reset_error())?
        } else {
            self.sequence_submission(submission)
        }
    }

    fn sequence_submission(&self, submission: &wire::Submission) -> Result<Vec<convert::Answer>, Problem> {
        let members = convert::submission_transactions(submission, ledger::Limits::V1.group_members_max)?;
        let now = LogTime::from_unix_millis(self.inner.clock.unix_millis());
        let mut state = self.inner.state();
        let decisions = state.submit(members, now);
        // publish under the state lock, so that concurrent submissions cannot decrease the batch number
        self.inner.applied_batch.send_replace(state.head().batch);
        Ok(decisions)
    }
}

impl LocalLedgerInner {
    /// Checks that the state satisfies the requested consistency. There are no replicas, so a read is stale only if it
    /// requires a log size that has not been reached.
    fn check_consistency(&self, wire: Option<&wire::Consistency>) -> Result<(), Problem> {
        match Consistency::of(wire)? {
            Consistency::AtLeast(size) if size > self.state().head().size => {
                Err(Problem::new(ProblemKind::StaleRead, format!("fewer than {size} transactions")))
            }
            Consistency::AtLeast(_) | Consistency::Local | Consistency::Linearizable => Ok(()),
        }
    }

    fn sign_head(&self, head: Head) -> SignedHead {
        SignedHead { head, signatures: vec![head.sign(&self.node_key)] }
    }
}

impl LedgerApi for LocalNode {
    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        let (inner, submissions) = (Arc::clone(&self.inner), Arc::clone(&self.executor));
        Some(Arc::new(Self {
            inner,
            executor: submissions,
            is_running: self.is_running.clone(),
            expected_ledger: Some(ledger),
        }))
    }

    fn submit(&self, request: wire::SubmitRequest) -> BoxFuture<'static, Result<wire::SubmitResponse, Problem>> {
        let availability = self.ensure_available();
        let submissions = Arc::clone(&self.executor);
        async move {
            availability?;
            submissions.execute(request).await
        }
        .boxed()
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        let availability = self.ensure_available();
        let submissions = Arc::clone(&self.executor);
        let disconnect_signal = self.wait_for_disconnect();
        async move {
            availability?;
            let (outgoing, mut requests) = mpsc::channel(PIPELINE_MESSAGES_MAX);
            let (results, incoming) = mpsc::channel(PIPELINE_MESSAGES_MAX);
            seams::tasks::spawn(async move {
                // A disconnect cancels `serve_pipeline` and drops the submissions in flight, as stopping a real node
                // does.
                tokio::select! {
                    biased;
                    () = disconnect_signal => drop(results.send(Err(connection_reset_error())).await),
                    () = submissions.serve_pipeline(&mut requests, &results) => {}
                }
            });
            Ok(BatchStream { outgoing, incoming: ReceiverStream::new(incoming).boxed() })
        }
        .boxed()
    }

    fn get_transaction(
        &self,
        request: wire::GetTransactionRequest,
    ) -> BoxFuture<'static, Result<wire::TransactionStatus, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            check_credentials(inner, &request.passes)?;
            transaction_status(inner, &request.transaction, request.with_body)
        })
    }

    fn get_receipt(
        &self,
        request: wire::GetReceiptRequest,
    ) -> BoxFuture<'static, Result<wire::GetReceiptResponse, Problem>> {
        self.respond(|inner| {
            let transaction: ledger::TransactionId = convert::identifier("transaction", &request.transaction)?;
            let state = inner.state();
            let head = inner.sign_head(state.head());
            let found = state.outcome_record(&transaction).and_then(|(record, _)| {
                let inclusion = state.inclusion_proof(record.sequence)?;
                Some(Receipt { record, inclusion, head })
            });
            let receipt = found.ok_or_else(|| Problem::not_found("transaction", transaction.to_string()))?;
            Ok(wire::GetReceiptResponse { receipt: canonical_bytes(&receipt).into() })
        })
    }

    fn get_head(&self, request: wire::GetHeadRequest) -> BoxFuture<'static, Result<wire::GetHeadResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            Ok(wire::GetHeadResponse { signed_head: canonical_bytes(&inner.sign_head(inner.state().head())).into() })
        })
    }

    fn get_consistency(
        &self,
        request: wire::GetConsistencyRequest,
    ) -> BoxFuture<'static, Result<wire::GetConsistencyResponse, Problem>> {
        self.respond(|inner| {
            let state = inner.state();
            let (old_size, new_size) = (request.old_size, request.new_size);
            if (1..state.provable_log_size_min.get()).contains(&old_size) {
                return Err(Problem::position_unavailable(state.first_retained_batch()));
            }
            let invalid_size_error = || Problem::bad_request("new_size", "beyond the log, or before old_size");
            let proof = state.consistency_proof(old_size, new_size).ok_or_else(invalid_size_error)?;
            let root = |size| state.root_at(size).map(|root| Bytes::copy_from_slice(root.as_bytes()));
            Ok(wire::GetConsistencyResponse {
                proof: proof.iter().map(|hash| Bytes::copy_from_slice(hash.as_bytes())).collect(),
                old_root: root(old_size).ok_or_else(invalid_size_error)?,
                new_root: root(new_size).ok_or_else(invalid_size_error)?,
            })
        })
    }

    fn list_holdings(
        &self,
        request: wire::ListHoldingsRequest,
    ) -> BoxFuture<'static, Result<wire::ListHoldingsResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            check_credentials(inner, &request.passes)?;
            let owner = convert::identifier("owner", &request.owner)?;
            let after = match request.after.as_ref() {
                [] => None,
                bytes => Some(convert::identifier("after", bytes)?),
            };
            let limit = page_size(request.limit, OUTPUTS_PER_PAGE_MAX);
            let state = inner.state();
            let (outputs, has_more) = state.holdings_page(&owner, after, limit);
            let last_output = outputs.last().filter(|_| has_more);
            let next = last_output.map(|output| Bytes::copy_from_slice(output.id.as_bytes()));
            Ok((&Holdings { outputs, head: state.head(), next }).into())
        })
    }

    fn list_proposals(
        &self,
        request: wire::ListProposalsRequest,
    ) -> BoxFuture<'static, Result<wire::ListProposalsResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            if !request.terms.is_empty() {
                return proposals_for_terms(inner, &request.terms);
            }
            let state = inner.state();
            let party = convert::identifier("party", &request.party)?;
            let after = match request.after.as_ref() {
                [] => None,
                bytes => Some(convert::identifier("after", bytes)?),
            };
            let limit = page_size(request.limit, PROPOSALS_PER_PAGE_MAX);
            let (proposals, has_more) = state.open_proposals_page(after, limit, |terms| terms.names(&party));
            let next = proposals.last().filter(|_| has_more).map(|last| last.terms.id());
            Ok((&Proposals { proposals, head: state.head(), next, settled_by: None, refund: None }).into())
        })
    }

    fn watch_updates(&self, request: wire::WatchUpdatesRequest) -> BoxFuture<'static, Result<UpdateStream, Problem>> {
        let wire::WatchUpdatesRequest { from_batch, parties, with_records, with_progress, .. } = request;
        let render = move |state: &LocalLedgerState, parties: &[Party], batch, is_newest| {
            let update = state.batch_update(batch, parties, with_records)?;
            let is_empty = update.created.is_empty() && update.consumed.is_empty() && update.proposals.is_empty();
            (parties.is_empty() || !is_empty || (with_progress && is_newest)).then(|| (&update).into())
        };
        ready(watch_batches(self, from_batch, &parties, render)).boxed()
    }

    fn watch_events(&self, request: wire::WatchEventsRequest) -> BoxFuture<'static, Result<EventStream, Problem>> {
        let render = move |state: &LocalLedgerState, parties: &[Party], batch, is_newest| {
            let events = state.batch_events(batch, parties, request.with_unattributed)?;
            (!events.events.is_empty() || is_newest).then(|| (&events).into())
        };
        let credential_check = check_credentials(&self.inner, &request.passes);
        ready(credential_check.and_then(|()| watch_batches(self, request.from_batch, &request.parties, render))).boxed()
    }

    fn watch_changes(&self, request: wire::WatchEventsRequest) -> BoxFuture<'static, Result<ChangeStream, Problem>> {
        let render = move |state: &LocalLedgerState, parties: &[Party], batch, is_newest| {
            let changes = state.batch_changes(batch, parties, request.with_unattributed)?;
            (!changes.events.is_empty() || is_newest).then(|| (&changes).into())
        };
        let credential_check = check_credentials(&self.inner, &request.passes);
        ready(credential_check.and_then(|()| watch_batches(self, request.from_batch, &request.parties, render))).boxed()
    }

    fn get_balances(&self, request: wire::GetBalancesRequest) -> BoxFuture<'static, Result<wire::Balances, Problem>> {
        self.respond(|inner| {
            check_credentials(inner, &request.passes)?;
            let (owner, state) = (convert::identifier("owner", &request.owner)?, inner.state());
            let asset = request.asset.as_ref().map(|asset| convert::asset(Some(asset))).transpose()?;
            let assets = sum_outputs(
                &state.holdings_page(&owner, None, usize::MAX).0,
                asset,
                LogTime::from_unix_millis(request.now_ms),
            );
            Ok((&convert::Balances { head: state.head(), balances_by_asset: assets }).into())
        })
    }

    fn list_holders(
        &self,
        request: wire::ListHoldersRequest,
    ) -> BoxFuture<'static, Result<wire::ListHoldersResponse, Problem>> {
        self.respond(|inner| {
            check_credentials(inner, &request.passes)?;
            let (asset, state) = (convert::asset(request.asset.as_ref())?, inner.state());
            convert::issuer_of_listed_asset(&asset)?;
            Ok((&state.all_holders(&asset, request.batch)?).into())
        })
    }

    fn get_holder(
        &self,
        request: wire::GetHolderRequest,
    ) -> BoxFuture<'static, Result<wire::GetHolderResponse, Problem>> {
        self.respond(|inner| {
            check_credentials(inner, &request.passes)?;
            let (asset, state) = (convert::asset(request.asset.as_ref())?, inner.state());
            let holder = convert::identifier("holder", &request.holder)?;
            let mut outputs = state.holdings_page(&holder, None, usize::MAX).0;
            outputs.retain(|output| request.limit > 0 && output.contract.asset() == asset);
            let restriction = Restriction::of(&asset, &holder, |flag| state.holders.grant_count(flag) > 0);
            let holdings = convert::Holdings { outputs, head: state.head(), next: None };
            Ok((&convert::HolderStatus { holdings, restriction }).into())
        })
    }

    fn find_position(
        &self,
        request: wire::FindPositionRequest,
    ) -> BoxFuture<'static, Result<wire::LogPosition, Problem>> {
        self.respond(|inner| inner.state().find_log_position(request).map(Into::into))
    }

    fn get_references(
        &self,
        request: wire::GetReferencesRequest,
    ) -> BoxFuture<'static, Result<wire::ReferenceStatuses, Problem>> {
        self.respond(|inner| {
            let status = |named| {
                convert::reference(named).map(|(party, it)| (&inner.state().reference_status(&party, &it)).into())
            };
            let transaction = |id: &Bytes| {
                check_credentials(inner, &request.passes)?;
                transaction_status(inner, id, false)
            };
            Ok(wire::ReferenceStatuses {
                statuses: request.references.iter().map(status).collect::<Result<_, _>>()?,
                transactions: request.transactions.iter().map(transaction).collect::<Result<_, _>>()?,
                terms: request.terms.iter().map(|id| proposals_for_terms(inner, id)).collect::<Result<_, _>>()?,
            })
        })
    }

    fn find_reference(
        &self,
        request: wire::FindReferenceRequest,
    ) -> BoxFuture<'static, Result<wire::FindReferenceResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            let party = convert::identifier("party", &request.party)?;
            let reference = convert::parse_field("reference", &request.reference)?;
            let found = inner.state().reference_status(&party, &reference).found;
            let found = found.map(|(event, head)| (&BatchEvents { head, events: vec![event] }).into());
            Ok(wire::FindReferenceResponse { found })
        })
    }

    fn get_reference(
        &self,
        request: wire::FindReferenceRequest,
    ) -> BoxFuture<'static, Result<wire::ReferenceStatus, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            let state = inner.state();
            let status = if !request.terms.is_empty() {
                state.proposal_reference_status(convert::identifier("terms", &request.terms)?)
            } else if request.party.is_empty() && request.reference.is_empty() {
                state.absent_reference_status()
            } else {
                let party = convert::identifier("party", &request.party)?;
                state.reference_status(&party, &convert::parse_field("reference", &request.reference)?)
            };
            Ok((&status).into())
        })
    }

    fn get_asset(&self, request: wire::GetAssetRequest) -> BoxFuture<'static, Result<wire::GetAssetResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            Ok(inner.state().asset_status(&convert::asset(request.asset.as_ref())?).description.into())
        })
    }

    fn get_asset_status(
        &self,
        request: wire::GetAssetRequest,
    ) -> BoxFuture<'static, Result<wire::AssetStatus, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            Ok(inner.state().asset_status(&convert::asset(request.asset.as_ref())?).into())
        })
    }

    fn get_signed_description(
        &self,
        request: wire::GetAssetRequest,
    ) -> BoxFuture<'static, Result<wire::GetSignedDescriptionResponse, Problem>> {
        self.respond(|inner| {
            let status = inner.state().asset_status(&convert::asset(request.asset.as_ref())?);
            let signed = status.described_at.zip(status.description).map(|(log_position, found)| {
                let first_description =
                    FirstDescription::new(inner.identity.cluster, inner.identity.group, log_position, found);
                let signatures = vec![first_description.sign(&inner.node_key)];
                canonical_bytes(&SignedDescription::new(first_description, signatures))
            });
            Ok(wire::GetSignedDescriptionResponse { description: signed.unwrap_or_default().into() })
        })
    }

    fn get_policies(
        &self,
        request: wire::GetPoliciesRequest,
    ) -> BoxFuture<'static, Result<wire::GetPoliciesResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            let (parties, state) = (convert::parties("parties", &request.parties)?, inner.state());
            let encoded = |party| {
                state.policies.states_by_party.get(party).map(|it| canonical_bytes(&**it)).unwrap_or_default().into()
            };
            Ok(wire::GetPoliciesResponse {
                states: parties.iter().map(encoded).collect(),
                head: canonical_bytes(&state.head()).into(),
                recovery_clock_ms: state.policies.recovery_clock.elapsed_ms,
            })
        })
    }

    fn list_policy_changes(
        &self,
        request: wire::ListPolicyChangesRequest,
    ) -> BoxFuture<'static, Result<wire::ListPolicyChangesResponse, Problem>> {
        self.respond(|inner| {
            inner.check_consistency(request.consistency.as_ref())?;
            let (party, state) = (convert::identifier("party", &request.party)?, inner.state());
            let mut newer_records =
                state.policy_records(party).filter(|record| record.state.revision > request.after_revision);
            let records = newer_records
                .by_ref()
                .take(POLICY_CHANGES_PER_PAGE_MAX)
                .map(|record| canonical_bytes(record).into())
                .collect();
            Ok(wire::ListPolicyChangesResponse { records, more: newer_records.next().is_some() })
        })
    }

    fn get_policy_statement(
        &self,
        request: wire::GetPolicyStatementRequest,
    ) -> BoxFuture<'static, Result<wire::GetPolicyStatementResponse, Problem>> {
        self.respond(|inner| {
            let (party, sequence) = (convert::identifier("party", &request.party)?, Sequence::new(request.sequence));
            if sequence >= inner.state().head().size {
                return Err(Problem::bad_request("sequence", "beyond the log"));
            }
            let signed = inner.state().policy_statement(party, sequence).map(|statement| {
                let signatures = vec![statement.sign(&inner.node_key)];
                canonical_bytes(&SignedPolicyStatement::new(statement, signatures))
            });
            Ok(wire::GetPolicyStatementResponse { statement: signed.unwrap_or_default().into() })
        })
    }

    fn get_cluster(&self, _request: wire::GetClusterRequest) -> BoxFuture<'static, Result<wire::ClusterInfo, Problem>> {
        self.respond(|inner| {
            let key = inner.node_key.party();
            let member = convert::Member {
                node: 1,
                address: "in-process:0".to_owned(),
                voter: true,
                key: Some(key),
                http_address: None,
            };
            let limits = ledger::Limits { validity_ms_max: inner.state().validity_ms_max, ..ledger::Limits::V1 };
            Ok(wire::ClusterInfo {
                is_private: false,
                cluster: Bytes::copy_from_slice(inner.identity.cluster.as_bytes()),
                cluster_name: inner.name.clone(),
                group: u32::from(inner.identity.group),
                protocol_version: u32::from(ledger::protocol::Protocol::NEWEST.number()),
                node: 1,
                leader: 1,
                members: vec![(&member).into()],
                limits: Some(convert::limits_to_wire(&limits)),
                log_time_ms: inner.clock.unix_millis(),
                incarnation: inner.state().incarnation.iter().flatten().copied().collect(),
                ..wire::ClusterInfo::default()
            })
        })
    }
}

fn check_credentials(inner: &LocalLedgerInner, credentials: &[Bytes]) -> Result<(), Problem> {
    let Some(blocked) = inner.blocked_readers.borrow().clone() else { return Ok(()) };
    if credentials.is_empty() {
        return Err(CredentialRefusal::Missing.into_problem("the ledger is private"));
    }
    for bytes in credentials {
        let credential = ReadCredential::decode(bytes)
            .map_err(|fault| CredentialRefusal::Invalid.into_problem(fault.to_string()))?;
        let party = credential.content.party;
        if blocked.contains(&party) {
            return Err(blocked_party_problem(&party));
        }
        if !credential.is_signer_authorized(inner.state().policies.states_by_party.get(&party).map(|state| &**state)) {
            return Err(CredentialRefusal::Invalid.into_problem("the read credential is revoked"));
        }
    }
    Ok(())
}

/// Returns the page size for a requested `limit`, capped at `size_max`. A limit of 0 selects the maximum.
fn page_size(limit: u32, size_max: usize) -> usize {
    usize::try_from(limit).ok().filter(|limit| (1..size_max).contains(limit)).unwrap_or(size_max)
}

/// Streams one message per batch, starting at `from_batch`, until the node stops. `render` receives the state, the
/// parties, the batch number and whether the batch is the newest, and returns `None` to skip the batch.
fn watch_batches<T: Send + 'static>(
    node: &LocalNode,
    from_batch: u64,
    parties: &[Bytes],
    render: impl Fn(&LocalLedgerState, &[Party], u64, bool) -> Option<T> + Send + Sync + 'static,
) -> Result<BoxStream<'static, Result<T, Problem>>, Problem> {
    let disconnect_signal = node.wait_for_disconnect();
    node.ensure_available()?;
    let parties = convert::parties("parties", parties)?;
    let state = node.inner.state();
    let next = if from_batch == 0 { state.head().batch.saturating_add(1) } else { from_batch };
    if next < state.first_retained_batch() {
        return Err(Problem::position_unavailable(state.first_retained_batch()));
    }
    if next > state.head().batch.saturating_add(1) {
        let message = format!("the ledger ends before batch {next}: it was restored, or is a different ledger");
        return Err(Problem { message, ..Problem::position_unavailable(state.first_retained_batch()) });
    }
    drop(state);
    let batches = stream::unfold((next, node.inner.applied_batch.subscribe()), |(next, mut applied)| async move {
        let newest = *applied.wait_for(|batch| *batch >= next).await.ok()?;
        Some(((next, next == newest), (next.saturating_add(1), applied)))
    });
    let inner = Arc::clone(&node.inner);
    let messages = batches.filter_map(move |(batch, is_newest)| {
        let state = inner.state();
        if batch < state.first_retained_batch() {
            return ready(Some(Err(Problem::position_unavailable(state.first_retained_batch()))));
        }
        ready(render(&state, &parties, batch, is_newest).map(Ok))
    });
    let until_error = stream::try_unfold(messages.boxed(), |mut messages| async move {
        Ok(messages.next().await.transpose()?.map(|message| (message, messages)))
    });
    Ok(until_error.take_until(disconnect_signal).boxed())
}

fn transaction_status(
    inner: &LocalLedgerInner,
    id: &[u8],
    with_body: bool,
) -> Result<wire::TransactionStatus, Problem> {
    let transaction = convert::identifier("transaction", id)?;
    let state = inner.state();
    let sequenced = state.outcome_record(&transaction);
    let body = state.encoded_transaction(&transaction).filter(|_| with_body && sequenced.is_some());
    Ok(
        (&TransactionStatus { sequenced, body, head: state.head(), forgotten_until: state.pruning_cutoff_time() })
            .into(),
    )
}

fn proposals_for_terms(inner: &LocalLedgerInner, id: &[u8]) -> Result<wire::ListProposalsResponse, Problem> {
    let id: TermsId = convert::identifier("terms", id)?;
    let state = inner.state();
    let (proposals, _) = state.open_proposals_page(None, 1, |terms| terms.id() == id);
    let settled_by = state.settling_transactions_by_terms.get(&id).copied();
    let refund = state.refunds_by_terms.get(&id).copied();
    Ok((&Proposals { proposals, head: state.head(), next: None, settled_by, refund }).into())
}
