//! Role-based access control for internal calls. It defines the TLS certificate roles that the caller and the server of
//! each call must have, as documented in docs/operating/security.md.
//!
//! The client services (`Ledger`, `Proofs`, HTTP, health) are open to all callers, because every change that they
//! accept is signed by the parties concerned. `api::visible` decides which data they return on a private ledger.

use std::fmt;

use proto::{Problem, ProblemKind};
use seams::Method;
use service::access::access_denied;
use tls::{Peer, Role};

use crate::peers;

/// The TLS certificate role that a peer must have to serve an outgoing call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpectedRole {
    /// The peer must present a node certificate.
    Node,
    /// The peer must present the certificate of the node with this id.
    SpecificNode(u64),
    /// The peer must present a validator or node certificate, because both can validate bundles.
    Validator,
}

impl ExpectedRole {
    /// Returns the certificate role that a peer must have to serve `method`.
    pub(crate) const fn for_method(method: Method) -> Self {
        match method {
            Method::RaftAppend
            | Method::RaftVote
            | Method::RaftSnapshotChunk
            | Method::RaftTransferLeader
            | Method::ReadIndex
            | Method::Forward
            | Method::ExchangeHead
            | Method::Status
            | Method::AnnounceValidator => Self::Node,
            Method::Validate => Self::Validator,
        }
    }

    /// Returns the id of the node that must serve the call, if a specific node is required.
    pub(crate) const fn node_id(self) -> Option<u64> {
        match self {
            Self::SpecificNode(node_id) => Some(node_id),
            Self::Node | Self::Validator => None,
        }
    }

    /// Whether a peer with this role may serve the call.
    pub(crate) fn accepts(self, peer_role: Option<Role>) -> bool {
        match self {
            Self::Node => peer_role.is_some_and(Role::is_node),
            Self::SpecificNode(node_id) => peer_role == Some(Role::Node(node_id)),
            Self::Validator => matches!(peer_role, Some(Role::Validator | Role::Node(_))),
        }
    }
}

impl fmt::Display for ExpectedRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => formatter.write_str("a node"),
            Self::SpecificNode(node_id) => Role::Node(*node_id).fmt(formatter),
            Self::Validator => formatter.write_str("a validator"),
        }
    }
}

/// Authorises an internal call by the peer's role. If the message names a sending node, the certificate must belong to
/// that node.
pub(crate) fn authorise(peer: Peer, method: Method, body: &[u8]) -> Result<(), Problem> {
    match (peer, method) {
        (Peer::WithoutTls, _) | (Peer::WithRole(Role::Validator), Method::AnnounceValidator) => Ok(()),
        (_, Method::AnnounceValidator) => Err(access_denied(peer, "announcing a validator", "a validator")),
        (Peer::WithRole(Role::Node(node_id)), _) => {
            match peers::claimed_senders(method, body).find(|sender| *sender != node_id) {
                Some(sender) => {
                    let message =
                        format!("the message is from node {sender}, but the certificate belongs to node {node_id}");
                    Err(Problem::new(ProblemKind::Forbidden, message))
                }
                None => Ok(()),
            }
        }
        (
            Peer::WithoutCertificate
            | Peer::WithoutRole
            | Peer::WithRole(Role::Validator | Role::Prover | Role::Operator | Role::Client | Role::Desk | Role::Auditor),
            _,
        ) => Err(access_denied(peer, &format!("{method:?}"), "a node")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNAUTHORISED_PEERS: [Peer; 4] =
        [Peer::WithoutCertificate, Peer::WithoutRole, Peer::WithRole(Role::Prover), Peer::WithRole(Role::Client)];

    #[test]
    fn each_internal_method_is_permitted_to_one_role() {
        for method in Method::ALL {
            let is_for_validators = *method == Method::AnnounceValidator;
            assert_eq!(
                authorise(Peer::WithRole(Role::Node(1)), *method, b"").is_ok(),
                !is_for_validators,
                "{method:?}"
            );
            assert_eq!(
                authorise(Peer::WithRole(Role::Validator), *method, b"").is_ok(),
                is_for_validators,
                "{method:?}"
            );
            assert!(authorise(Peer::WithRole(Role::Operator), *method, b"").is_err(), "{method:?}");
            for peer in UNAUTHORISED_PEERS {
                assert!(authorise(peer, *method, b"").is_err(), "{peer:?} {method:?}");
            }
            assert!(authorise(Peer::WithoutTls, *method, b"").is_ok());
        }
    }
}
