//! Compares the heads that nodes sign with the proved heads, and reports any node whose head differs.

use std::sync::Arc;
use std::time::Duration;

use client::Consistency;
use futures::future::join_all;
use tokio::time::sleep;

use super::NodeClient;
use super::metrics::ProverState;

/// The pause between two rounds of head comparisons.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls every node for its latest head and compares it with the proved head. Never returns.
pub(crate) async fn compare_heads_periodically(nodes: Vec<NodeClient>, shared: Arc<ProverState>) {
    loop {
        // Query all nodes concurrently, so that an unresponsive node does not delay the others.
        join_all(nodes.iter().map(|node| compare_node_head(node, &shared))).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn compare_node_head(node: &NodeClient, shared: &ProverState) {
    let head_response = node.client.head(Consistency::Local).await;
    shared.record_reachability(&node.address, head_response.is_ok());
    let head = match head_response {
        Ok(signed) => signed.head,
        Err(problem) => return tracing::debug!(%problem, node = node.address, "a node did not return its head"),
    };
    shared.update_metrics(|metrics| metrics.newest_batch = metrics.newest_batch.max(head.batch));
    let Some(proved) = shared.proved_head(head.batch).filter(|proved| *proved != head) else { return };
    let description = format!(
        "it signed head {} for batch {}, but the evidence yields head {}",
        head.hash(),
        head.batch,
        proved.hash()
    );
    if shared.mark_faulty(&node.address, description.clone()) {
        tracing::error!(
            node = node.address,
            what = description,
            "ALARM: a node signed a head that differs from the proved one"
        );
    }
}
