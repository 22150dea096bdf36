//! Tells the nodes which revocation list each validator uses, because `seriatim doctor` cannot reach the validators.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use proto::wire;
use seams::sync::Mutex;
use service::connections::Caller;
use tls::{Identity, Peer, Role};
use tokio::time::Instant;
use tonic::codegen::http::Request;
use tonic::metadata::MetadataMap;

/// The header of a validator's announcement that has the id of its list. Older nodes ignore it.
const HEADER: &str = "seriatim-revocation-list";
/// How long a report counts. A validator announces itself every two seconds.
const REPORT_LIFETIME: Duration = Duration::from_secs(6);
/// The maximum number of reports that a node keeps.
const REPORTS_MAX: usize = 256;

/// A validator's address, and the id of its list if it has one.
type Report = (IpAddr, Option<String>);

/// The lists that validators have recently reported. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ValidatorLists(Arc<Mutex<BTreeMap<Report, Instant>>>);

impl ValidatorLists {
    pub(super) fn add_header(identity: Option<&Identity>, metadata: &mut MetadataMap) {
        let status = identity.and_then(Identity::revocation_status);
        if let Some(id) = status.and_then(|status| status.lists.id().parse().ok()) {
            metadata.insert(HEADER, id);
        }
    }

    /// Records the list of a request's sender, if that is a validator.
    pub(crate) fn record<B>(&self, request: &Request<B>) {
        let caller = request.extensions().get::<Caller>();
        let Some(validator) = caller.filter(|it| it.tls_identity.peer() == Peer::WithRole(Role::Validator)) else {
            return;
        };
        let list = request.headers().get(HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
        let mut reports = self.0.lock();
        reports.retain(|_, received_at| received_at.elapsed() < REPORT_LIFETIME);
        if reports.len() < REPORTS_MAX {
            reports.insert((validator.address, list), Instant::now());
        }
    }

    pub(crate) fn to_wire(&self) -> Vec<wire::ValidatorRevocationList> {
        let reports = self.0.lock();
        let recent = reports.iter().filter(|(_, received_at)| received_at.elapsed() < REPORT_LIFETIME);
        recent
            .map(|((address, list), _)| wire::ValidatorRevocationList {
                address: address.to_string(),
                list: list.clone(),
            })
            .collect()
    }
}
