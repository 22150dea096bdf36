//! Creates and recognises the errors that a private ledger returns when a caller needs a valid read credential.

use ledger::Party;

use crate::{Problem, ProblemKind};

/// The tag in an error's [`Problem::resource`] field that identifies the error as a refusal of read credentials.
const CREDENTIAL_RESOURCE_KIND: &str = "pass";
const RESUME_BATCH_RESOURCE_PREFIX: &str = "resume-at-";
const BLOCKED_PARTY_RESOURCE_KIND: &str = "blocked-party";

/// The reason why a node refused a caller's read credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialRefusal {
    /// The ledger is private, and the call has no read credential.
    Missing,
    /// A read credential has expired, is forged, or is for another ledger.
    Invalid,
    /// A stream was closed because its read credential is no longer valid, or because the ledger became private.
    /// Contains the batch at which to resume; all earlier batches have been delivered.
    StreamClosedBeforeBatch(u64),
}

impl CredentialRefusal {
    /// Extracts the credential refusal from an error, or returns `None` for any other error.
    #[must_use]
    pub fn from_problem(problem: &Problem) -> Option<Self> {
        let (_, name) = problem.resource.as_ref().filter(|(kind, _)| kind == CREDENTIAL_RESOURCE_KIND)?;
        match name.as_str() {
            "needed" => Some(Self::Missing),
            "invalid" => Some(Self::Invalid),
            other => other.strip_prefix(RESUME_BATCH_RESOURCE_PREFIX)?.parse().ok().map(Self::StreamClosedBeforeBatch),
        }
    }

    /// Creates an error that reports this refusal.
    #[must_use]
    pub fn into_problem(self, message: impl Into<String>) -> Problem {
        let name = match self {
            Self::Missing => "needed".to_owned(),
            Self::Invalid => "invalid".to_owned(),
            Self::StreamClosedBeforeBatch(batch) => format!("{RESUME_BATCH_RESOURCE_PREFIX}{batch}"),
        };
        Problem {
            resource: Some((CREDENTIAL_RESOURCE_KIND.to_owned(), name)),
            ..Problem::new(ProblemKind::Unauthenticated, message)
        }
    }
}

/// Creates the error that reports a blocked party. A party is blocked if restoring the ledger from a backup undid a
/// change of its keys, or if it is an issuer with controls.
#[must_use]
pub fn blocked_party_problem(party: &Party) -> Problem {
    let address = party.address();
    let message = match ledger::controls::ControlledIssuer::of(party) {
        Some(_) => format!(
            "the issuer {address} and its assets are blocked, because a restore may have undone a freeze. Its \
             controller must check its lists. An operator must then reapply any lost change of its keys with `seriatim \
             admin reapply`, and run `seriatim admin resume --unblock {address}`"
        ),
        None => format!(
            "{address} is blocked, because a restore undid a change of its keys. Ask an operator to run `seriatim \
             admin reapply`. A recovery must first wait for its delay again"
        ),
    };
    Problem {
        resource: Some((BLOCKED_PARTY_RESOURCE_KIND.to_owned(), party.to_string())),
        ..Problem::new(ProblemKind::Forbidden, message)
    }
}

/// Extracts the party from an error that [`blocked_party_problem`] created.
#[must_use]
pub fn blocked_party_from_problem(problem: &Problem) -> Option<Party> {
    problem.resource.as_ref().filter(|(kind, _)| kind == BLOCKED_PARTY_RESOURCE_KIND)?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_round_trips_through_grpc() {
        for refusal in
            [CredentialRefusal::Missing, CredentialRefusal::Invalid, CredentialRefusal::StreamClosedBeforeBatch(17)]
        {
            assert_eq!(
                CredentialRefusal::from_problem(&Problem::from(tonic::Status::from(refusal.into_problem("why")))),
                Some(refusal)
            );
        }
        assert_eq!(
            CredentialRefusal::from_problem(&Problem::new(ProblemKind::Unauthenticated, "no certificate")),
            None
        );
    }
}
