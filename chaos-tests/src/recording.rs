//! Records the submissions of strategies at the seam between the client library and the nodes. Strategies create their
//! transactions themselves, so the journal would otherwise not know them.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use client::{BatchStream, EventStream, LedgerApi, UpdateStream};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use proto::convert::{Answer, SubmissionResult};
use proto::{Problem, wire};
use tokio::sync::mpsc;

/// Number of messages that wait between the strategies' pipeline and the node's.
const MESSAGES_WAITING: usize = 1;

/// Where submissions and their answers are recorded.
pub(crate) trait SubmissionJournal: Debug + Send + Sync + 'static {
    /// Records a submission, perhaps not for the first time.
    fn sent(&self, members: &[Bytes]);

    /// As [`Self::sent`], but returns false if the run has ended. The submission must then not be sent.
    fn admit(&self, members: &[Bytes]) -> bool {
        self.sent(members);
        true
    }

    /// Records a node's answer to one.
    fn answered(&self, answers: &[Answer]);
}

/// A node whose submissions and answers are recorded in the journal.
#[derive(Debug)]
pub(crate) struct RecordingNode {
    pub(crate) node: Arc<dyn LedgerApi>,
    pub(crate) journal: Arc<dyn SubmissionJournal>,
}

type ApiFuture<T> = BoxFuture<'static, Result<T, Problem>>;

fn admit(journal: &Arc<dyn SubmissionJournal>, request: &wire::SubmitRequest) -> bool {
    request.submissions.iter().all(|submission| journal.admit(&submission.transactions))
}

fn answered(journal: &Arc<dyn SubmissionJournal>, response: &Result<wire::SubmitResponse, Problem>) {
    for result in response.iter().flat_map(|response| &response.results) {
        // after a refusal of the whole submission, an earlier attempt may still have been accepted
        if let Ok(SubmissionResult { answers: Ok(answers), .. }) = SubmissionResult::try_from(result) {
            journal.answered(&answers);
        }
    }
}

macro_rules! forward {
    ($($name:ident($request:ident) -> $response:ty;)+) => {
        $(fn $name(&self, request: wire::$request) -> ApiFuture<$response> {
            self.node.$name(request)
        })+
    };
}

impl LedgerApi for RecordingNode {
    fn submit(&self, request: wire::SubmitRequest) -> ApiFuture<wire::SubmitResponse> {
        if !admit(&self.journal, &request) {
            return std::future::pending().boxed();
        }
        let (journal, response) = (Arc::clone(&self.journal), self.node.submit(request));
        response.inspect(move |response| answered(&journal, response)).boxed()
    }

    fn submit_batches(&self) -> ApiFuture<BatchStream> {
        let (journal, opened) = (Arc::clone(&self.journal), self.node.submit_batches());
        async move {
            let BatchStream { outgoing: onwards, incoming } = opened.await?;
            let (outgoing, mut requests) = mpsc::channel(MESSAGES_WAITING);
            let writer = Arc::clone(&journal);
            drop(tokio::spawn(async move {
                while let Some(request) = requests.recv().await {
                    if admit(&writer, &request) && onwards.send(request).await.is_err() {
                        break;
                    }
                }
            }));
            let incoming = incoming.inspect(move |response| answered(&journal, response)).boxed();
            Ok(BatchStream { outgoing, incoming })
        }
        .boxed()
    }

    forward! {
        get_transaction(GetTransactionRequest) -> wire::TransactionStatus;
        get_receipt(GetReceiptRequest) -> wire::GetReceiptResponse;
        get_head(GetHeadRequest) -> wire::GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> wire::GetConsistencyResponse;
        list_holdings(ListHoldingsRequest) -> wire::ListHoldingsResponse;
        list_proposals(ListProposalsRequest) -> wire::ListProposalsResponse;
        get_cluster(GetClusterRequest) -> wire::ClusterInfo;
        find_reference(FindReferenceRequest) -> wire::FindReferenceResponse;
        get_reference(FindReferenceRequest) -> wire::ReferenceStatus;
        get_asset(GetAssetRequest) -> wire::GetAssetResponse;
        get_asset_status(GetAssetRequest) -> wire::AssetStatus;
        get_balances(GetBalancesRequest) -> wire::Balances;
        find_position(FindPositionRequest) -> wire::LogPosition;
        get_references(GetReferencesRequest) -> wire::ReferenceStatuses;
        watch_changes(WatchEventsRequest) -> client::ChangeStream;
        get_policies(GetPoliciesRequest) -> wire::GetPoliciesResponse;
        list_policy_changes(ListPolicyChangesRequest) -> wire::ListPolicyChangesResponse;
        get_policy_statement(GetPolicyStatementRequest) -> wire::GetPolicyStatementResponse;
        watch_updates(WatchUpdatesRequest) -> UpdateStream;
        watch_events(WatchEventsRequest) -> EventStream;
    }
}
