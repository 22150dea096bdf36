//! Who has sent a request, and whether that peer may administer the process or read everything (docs/operating/security.md).

use proto::{Problem, ProblemKind};
use tls::{Peer, Role};
use tonic::Extensions;

use crate::connections::Caller;

/// The peer that sent a request. Only secured connections carry one, and all of them do. A caller in the same process may
/// name its peer itself.
#[must_use]
pub fn peer_of(extensions: &Extensions) -> Peer {
    let connected = extensions.get::<Caller>().map(|caller| caller.peer.peer());
    connected.or_else(|| extensions.get().copied()).unwrap_or(Peer::Plain)
}

/// Permits the administration of the cluster to operators, and to nodes, which forward calls that only the leader can serve.
///
/// # Errors
/// If the peer has another role.
pub fn permit_admin(peer: Peer) -> Result<(), Problem> {
    match peer {
        Peer::Plain | Peer::Known(Role::Operator | Role::Node(_)) => Ok(()),
        Peer::Unknown
        | Peer::WithoutRole
        | Peer::Known(Role::Validator | Role::Prover | Role::Client | Role::Desk | Role::Auditor) => {
            Err(refused(peer, "cluster administration", "an operator"))
        }
    }
}

/// Whether a peer sees all transactions of a private ledger. Operators do, because they take its backups. A validator sees only
/// the bundles that it is sent, which takes an admitted key.
#[must_use]
pub const fn reads_everything(peer: Peer) -> bool {
    match peer {
        Peer::Known(Role::Node(_) | Role::Operator | Role::Prover | Role::Auditor) => true,
        Peer::Plain | Peer::Unknown | Peer::WithoutRole | Peer::Known(Role::Validator | Role::Client | Role::Desk) => {
            false
        }
    }
}

/// Permits reading `what`, which shows every party's transactions, on a private ledger.
///
/// # Errors
/// If the peer does not read everything.
pub fn permit_reading_everything(peer: Peer, what: &str) -> Result<(), Problem> {
    match reads_everything(peer) {
        true => Ok(()),
        false => Err(refused(peer, &format!("{what} of a private ledger"), "an auditor, a prover or an operator")),
    }
}

/// The refusal of `action`, which is reserved for the role `permitted`.
#[must_use]
pub fn refused(peer: Peer, action: &str, permitted: &str) -> Problem {
    let (kind, found) = match peer {
        Peer::Plain | Peer::Unknown => (ProblemKind::Unauthenticated, "no certificate was presented".to_owned()),
        Peer::WithoutRole => (ProblemKind::Forbidden, "the certificate has no role".to_owned()),
        Peer::Known(role) => (ProblemKind::Forbidden, format!("the certificate belongs to {role}")),
    };
    Problem::new(kind, format!("{action} is restricted to {permitted}: {found}"))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const STRANGERS: [Peer; 4] =
        [Peer::Unknown, Peer::WithoutRole, Peer::Known(Role::Prover), Peer::Known(Role::Client)];

    #[test]
    fn administration_is_for_operators_and_nodes() {
        for peer in [Peer::Plain, Peer::Known(Role::Operator), Peer::Known(Role::Node(2))] {
            assert!(permit_admin(peer).is_ok());
        }
        for peer in STRANGERS.into_iter().chain([Peer::Known(Role::Validator), Peer::Known(Role::Auditor)]) {
            assert!(permit_admin(peer).is_err(), "{peer:?}");
        }
    }

    #[test]
    fn a_refusal_says_whether_a_certificate_is_missing_or_wrong() {
        assert_eq!(permit_admin(Peer::Unknown).unwrap_err().kind, ProblemKind::Unauthenticated);
        let refused = permit_admin(Peer::Known(Role::Validator)).unwrap_err();
        assert_eq!(refused.kind, ProblemKind::Forbidden);
        assert!(refused.message.contains("belongs to a validator"), "{refused}");
    }
}
