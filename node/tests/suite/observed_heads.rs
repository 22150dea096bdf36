//! Tests that nodes return a head with every outcome, so that a client can include the head in its next transaction
//! without another request.

use futures::{StreamExt, stream};
use ledger::transaction::SeenHead;
use proto::convert::{self, Decision, SubmissionResult};
use proto::wire;

use crate::support::{TestCluster, build_signed_issuance, key, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_returns_a_head_that_covers_the_outcome() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    for (node, is_pipelined) in (1..=3).flat_map(|node| [(node, false), (node, true)]) {
        let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
        let submission = wire::Submission { tag: 1, transactions: vec![transaction.bytes().clone()] };
        let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
        let mut stub = cluster.ledger_stub(node).await;
        let response = if is_pipelined {
            let mut responses = with_timeout(stub.submit_batches(stream::iter([request]))).await.unwrap().into_inner();
            with_timeout(responses.next()).await.unwrap().unwrap()
        } else {
            with_timeout(stub.submit(request)).await.unwrap().into_inner()
        };
        let decision = SubmissionResult::try_from(&response.results[0]).unwrap().answers.unwrap().remove(0).decision;
        let Decision::Sequenced { record, .. } = decision else { panic!("{decision:?}") };
        let head: SeenHead = convert::decode_canonical("seen_head", &response.seen_head).unwrap();
        assert_eq!(head.size, record.sequence.plus(1));
        assert_eq!(head.log_root, cluster.node(node).replica().state().head().log_root);
    }
}
