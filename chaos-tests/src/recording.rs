//! Records submissions between the client library and the nodes. The SDK's contention strategies build their own
//! transactions, which would otherwise be missing from the recorded history.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use client::testkit::{Interceptor, NodeCall, ResponseFuture};
use client::{BatchStream, LedgerApi};
use futures::{FutureExt, StreamExt};
use proto::convert::{Answer, SubmissionResult};
use proto::{Problem, wire};
use tokio::sync::mpsc;

/// The capacity of the channel that forwards streamed submissions to the node.
const FORWARD_QUEUE_CAPACITY: usize = 1;

/// Records submissions and the nodes' responses to them.
pub(crate) trait SubmissionJournal: Debug + Send + Sync + 'static {
    /// Records a submission, which may be a retry of an earlier one.
    fn record_sent(&self, members: &[Bytes]);

    /// Records a submission and returns `true`. Returns `false` if the run has ended, in which case the submission must
    /// not be sent.
    fn try_record_sent(&self, members: &[Bytes]) -> bool {
        self.record_sent(members);
        true
    }

    /// Records a node's response to a submission.
    fn record_response(&self, responses: &[Answer]);
}

/// Wraps a node's API to record all submissions and responses in a journal.
#[derive(Debug)]
pub(crate) struct RecordingNode {
    pub(crate) node: Arc<dyn LedgerApi>,
    pub(crate) journal: Arc<dyn SubmissionJournal>,
}

fn try_record_request(journal: &Arc<dyn SubmissionJournal>, request: &wire::SubmitRequest) -> bool {
    request.submissions.iter().all(|submission| journal.try_record_sent(&submission.transactions))
}

fn record_response(journal: &Arc<dyn SubmissionJournal>, response: &Result<wire::SubmitResponse, Problem>) {
    for result in response.iter().flat_map(|response| &response.results) {
        // a refusal of the whole submission is not recorded, because an earlier attempt may have been accepted
        if let Ok(SubmissionResult { answers: Ok(responses), .. }) = SubmissionResult::try_from(result) {
            journal.record_response(&responses);
        }
    }
}

impl Interceptor for RecordingNode {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        call(&*self.node)
    }

    fn submit(&self, request: wire::SubmitRequest) -> ResponseFuture<wire::SubmitResponse> {
        if !try_record_request(&self.journal, &request) {
            return std::future::pending().boxed();
        }
        let (journal, response) = (Arc::clone(&self.journal), self.node.submit(request));
        response.inspect(move |response| record_response(&journal, response)).boxed()
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        let (journal, opened) = (Arc::clone(&self.journal), self.node.submit_batches());
        async move {
            let BatchStream { outgoing: upstream, incoming } = opened.await?;
            let (outgoing, mut requests) = mpsc::channel(FORWARD_QUEUE_CAPACITY);
            let writer = Arc::clone(&journal);
            drop(tokio::spawn(async move {
                while let Some(request) = requests.recv().await {
                    if try_record_request(&writer, &request) && upstream.send(request).await.is_err() {
                        break;
                    }
                }
            }));
            let incoming = incoming.inspect(move |response| record_response(&journal, response)).boxed();
            Ok(BatchStream { outgoing, incoming })
        }
        .boxed()
    }
}
