//! A client endpoint that forwards a firm's requests to a node of the cluster that is currently running.

use std::sync::Arc;

use client::LedgerApi;
use client::testkit::{DEFAULT_SUPPORTED_METHODS, Interceptor, NodeCall, ResponseFuture};
use futures::future::{FutureExt, ready};
use proto::addressee::Addressee;
use seams::Address;

use super::venue::SettlementVenue;
use crate::sim::access::SimNodeApi;

#[derive(Clone)]
pub(super) struct CurrentClusterEndpoint {
    venue: SettlementVenue,
    client_address: Address,
    /// The index of this endpoint in the firm's endpoint list.
    index: usize,
    expected_ledger: Option<Addressee>,
}

impl std::fmt::Debug for CurrentClusterEndpoint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Endpoint({} of {})", self.index, self.client_address)
    }
}

impl CurrentClusterEndpoint {
    pub(super) fn new(venue: &SettlementVenue, client_address: &Address, index: usize) -> Self {
        Self { venue: venue.clone(), client_address: client_address.clone(), index, expected_ledger: None }
    }
}

impl Interceptor for CurrentClusterEndpoint {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        let connection = self.venue.with_current_incarnation(|incarnation| {
            self.expected_ledger
                .iter()
                .try_for_each(|expected_ledger| incarnation.ledger.admit("simulated", expected_ledger))?;
            let node = incarnation.cluster.nodes().into_iter().cycle().nth(self.index).unwrap_or(1);
            Ok(SimNodeApi::new(&incarnation.network, &incarnation.cluster, &self.client_address, node)
                .without_certificate())
        });
        match connection {
            Ok(node) => call(&node),
            // A refusal must take virtual time too. Otherwise a client that retries immediately would keep the clock
            // from advancing.
            Err(refusal) => {
                tokio::time::sleep(tokio::time::Duration::from_millis(2)).then(|()| ready(Err(refusal))).boxed()
            }
        }
    }

    fn supports(method: &str) -> bool {
        DEFAULT_SUPPORTED_METHODS.contains(&method) || matches!(method, "get_signed_description" | "get_proof_status")
    }

    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        Some(Self { expected_ledger: Some(ledger), ..self.clone() }.into_node())
    }
}
