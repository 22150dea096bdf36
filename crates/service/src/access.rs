//! Identifies the peer that sent a request, and checks whether it may administer the process or read all data
//! (docs/operating/security.md).

use proto::{Problem, ProblemKind};
use tls::{Peer, Role};
use tonic::Extensions;

use crate::connections::Caller;

/// Returns the authenticated identity of the peer that sent a request, or `Peer::WithoutTls` for a plaintext
/// connection. An in-process caller may put its own `Peer` in the extensions.
#[must_use]
pub fn request_peer(extensions: &Extensions) -> Peer {
    let connection_peer = extensions.get::<Caller>().map(|caller| caller.tls_identity.peer());
    connection_peer.or_else(|| extensions.get().copied()).unwrap_or(Peer::WithoutTls)
}

/// The paths that need no certificate on a server that requires one: health probes and metrics.
const OPEN_PATHS: [&str; 6] = [
    "/health/live",
    "/health/startup",
    "/health/ready",
    "/health/conditions",
    "/metrics",
    "/grpc.health.v1.Health/Check",
];

/// Checks that a server admits the sender of a request. Every HTTP and gRPC server calls this before it routes a request.
///
/// # Errors
/// If the server requires a certificate for `path`, and the caller has presented none.
pub(crate) fn check_admitted(extensions: &Extensions, path: &str) -> Result<(), Problem> {
    let connection = extensions.get::<Caller>().map(|caller| &caller.tls_identity);
    let is_stranger =
        connection.is_some_and(|it| it.is_certificate_required() && it.peer() == Peer::WithoutCertificate);
    if is_stranger && !OPEN_PATHS.contains(&path) {
        let message = "this ledger admits only members, and no client certificate was presented. Ask its operator for a \
            certificate, and connect with it (--tls-certificate and --tls-key)";
        return Err(Problem::new(ProblemKind::Unauthenticated, message));
    }
    Ok(())
}

/// Checks that `peer` may administer the cluster. Operators may, and so may nodes, because they forward admin calls to
/// the leader. Without TLS, every peer may.
///
/// # Errors
/// Fails if a TLS peer is neither an operator nor a node.
pub fn require_admin(peer: Peer) -> Result<(), Problem> {
    match peer {
        Peer::WithoutTls | Peer::WithRole(Role::Operator | Role::Node(_)) => Ok(()),
        Peer::WithoutCertificate
        | Peer::WithoutRole
        | Peer::WithRole(Role::Validator | Role::Prover | Role::Client | Role::Desk | Role::Auditor) => {
            Err(access_denied(peer, "cluster administration", "an operator"))
        }
    }
}

/// Returns whether a peer may read all transactions of a private ledger. Operators have this access because they take
/// backups. Validators do not: they see only the bundles sent to them, and only if their key is configured.
#[must_use]
pub const fn has_full_read_access(peer: Peer) -> bool {
    match peer {
        Peer::WithRole(Role::Node(_) | Role::Operator | Role::Prover | Role::Auditor) => true,
        Peer::WithoutTls
        | Peer::WithoutCertificate
        | Peer::WithoutRole
        | Peer::WithRole(Role::Validator | Role::Client | Role::Desk) => false,
    }
}

/// Checks that `peer` has full read access to a private ledger. Call this before serving a `resource` that reveals
/// every party's transactions.
///
/// # Errors
/// If the peer's role does not grant full read access.
pub fn require_full_read_access(peer: Peer, resource: &str) -> Result<(), Problem> {
    match has_full_read_access(peer) {
        true => Ok(()),
        false => Err(access_denied(
            peer,
            &format!("{resource} of a private ledger"),
            "an auditor, a prover or an operator",
        )),
    }
}

/// Creates the error that denies `action` to `peer`, because the action is restricted to `permitted_roles`.
#[must_use]
pub fn access_denied(peer: Peer, action: &str, permitted_roles: &str) -> Problem {
    let (kind, cause) = match peer {
        Peer::WithoutTls | Peer::WithoutCertificate => {
            (ProblemKind::Unauthenticated, "no certificate was presented".to_owned())
        }
        Peer::WithoutRole => (ProblemKind::Forbidden, "the certificate has no role".to_owned()),
        Peer::WithRole(role) => (ProblemKind::Forbidden, format!("the certificate belongs to {role}")),
    };
    Problem::new(kind, format!("{action} is restricted to {permitted_roles}: {cause}"))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const UNPRIVILEGED_PEERS: [Peer; 4] =
        [Peer::WithoutCertificate, Peer::WithoutRole, Peer::WithRole(Role::Prover), Peer::WithRole(Role::Client)];

    #[test]
    fn administration_is_for_operators_and_nodes() {
        for peer in [Peer::WithoutTls, Peer::WithRole(Role::Operator), Peer::WithRole(Role::Node(2))] {
            assert!(require_admin(peer).is_ok());
        }
        for peer in
            UNPRIVILEGED_PEERS.into_iter().chain([Peer::WithRole(Role::Validator), Peer::WithRole(Role::Auditor)])
        {
            assert!(require_admin(peer).is_err(), "{peer:?}");
        }
    }

    #[test]
    fn a_refusal_says_whether_a_certificate_is_missing_or_wrong() {
        assert_eq!(require_admin(Peer::WithoutCertificate).unwrap_err().kind, ProblemKind::Unauthenticated);
        let refused = require_admin(Peer::WithRole(Role::Validator)).unwrap_err();
        assert_eq!(refused.kind, ProblemKind::Forbidden);
        assert!(refused.message.contains("belongs to a validator"), "{refused}");
    }
}
