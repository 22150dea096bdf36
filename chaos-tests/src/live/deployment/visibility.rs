//! Checks that the endpoints form one cluster: a write through any of them is visible at all others.

use anyhow::{Context as _, ensure};
use client::{Access, Consistency};

use super::connect;
use crate::check::Property;
use crate::live::clients::ClientContext;

/// Writes one transaction through each endpoint, and reads it linearizably from the others. Records violations in the
/// context. Fails if an endpoint does not serve, in which case the caller can retry.
pub(super) async fn check(context: &ClientContext, access: &Access) -> anyhow::Result<()> {
    // Use a separate client for each endpoint, because a single client refuses endpoints whose cluster incarnations
    // differ.
    let mut nodes = Vec::new();
    for address in &access.addresses {
        let node = connect(&access.only(address))?;
        node.position(Consistency::Linearizable).await.with_context(|| format!("{address} does not serve reads"))?;
        nodes.push((address, node));
    }
    for (writer, write_client) in &nodes {
        let transaction = context.market.issue();
        let (id, valid_until) = (transaction.id(), transaction.body.valid_until);
        let record =
            context.submit(write_client, transaction).await.with_context(|| format!("{writer} does not commit"))?;
        for (reader, read_client) in nodes.iter().filter(|(reader, _)| reader != writer) {
            let status = read_client.transaction(&id, Consistency::Linearizable, false).await;
            let status = status.with_context(|| format!("{reader} does not serve reads"))?;
            ensure!(
                status.sequenced.is_some() || valid_until > status.forgotten_until,
                "{reader} may have pruned {id} already"
            );
            if status.sequenced.is_none_or(|(found, _)| found != record) {
                let message = format!(
                    "{writer} acknowledged {id} at log position {}, but {reader} does not have it there. They may be separate clusters",
                    record.sequence
                );
                context.record_violation(Property::EqualReplicas, message);
            }
        }
    }
    Ok(())
}
