//! The refusals of a private ledger that a pass can mend, and how a client recognises them.

use ledger::Party;

use crate::{Problem, ProblemKind};

/// The kind in [`Problem::resource`].
const RESOURCE: &str = "pass";
const RESUME: &str = "resume-at-";
const BLOCKED_RESOURCE: &str = "blocked-party";

/// What a node says about a caller's passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassRefusal {
    /// The ledger is private, and the call has no pass.
    Needed,
    /// A pass is expired, false, or for another ledger.
    Invalid,
    /// A stream has ended with its pass, or because the ledger became private. It has sent everything before this batch.
    StreamEnded(u64),
}

impl PassRefusal {
    /// The refusal that a problem reports, if it reports one.
    #[must_use]
    pub fn of(problem: &Problem) -> Option<Self> {
        let (_, name) = problem.resource.as_ref().filter(|(kind, _)| kind == RESOURCE)?;
        match name.as_str() {
            "needed" => Some(Self::Needed),
            "invalid" => Some(Self::Invalid),
            other => other.strip_prefix(RESUME)?.parse().ok().map(Self::StreamEnded),
        }
    }

    /// A problem that reports this refusal.
    #[must_use]
    pub fn problem(self, message: impl Into<String>) -> Problem {
        let name = match self {
            Self::Needed => "needed".to_owned(),
            Self::Invalid => "invalid".to_owned(),
            Self::StreamEnded(batch) => format!("{RESUME}{batch}"),
        };
        Problem { resource: Some((RESOURCE.to_owned(), name)), ..Problem::new(ProblemKind::Unauthenticated, message) }
    }
}

/// The refusal of a party that a restore hold blocks.
#[must_use]
pub fn party_is_blocked(party: &Party) -> Problem {
    let why = format!(
        "{} is blocked, because a restore undid a change of its keys. Ask an operator to run `seriatim admin reapply`. A \
         recovery must first wait for its delay again",
        party.address()
    );
    Problem {
        resource: Some((BLOCKED_RESOURCE.to_owned(), party.to_string())),
        ..Problem::new(ProblemKind::Forbidden, why)
    }
}

/// The party that a problem from [`party_is_blocked`] names.
#[must_use]
pub fn blocked_party(problem: &Problem) -> Option<Party> {
    problem.resource.as_ref().filter(|(kind, _)| kind == BLOCKED_RESOURCE)?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_survives_grpc() {
        for refusal in [PassRefusal::Needed, PassRefusal::Invalid, PassRefusal::StreamEnded(17)] {
            assert_eq!(PassRefusal::of(&Problem::from(tonic::Status::from(refusal.problem("why")))), Some(refusal));
        }
        assert_eq!(PassRefusal::of(&Problem::new(ProblemKind::Unauthenticated, "no certificate")), None);
    }
}
