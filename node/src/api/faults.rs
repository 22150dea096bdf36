//! Converts the errors of the node's components to `Problem` responses.

use std::time::Duration;

use proto::{Problem, ProblemKind};
use sequencer::{InitializeFault, MemberFault, ReadFault};
use state::StateFault;

use crate::gateway::{AdmissionRefusal, ConfigureFault};
use crate::replica::FreshnessFault;

/// Approximate duration of an election.
const ELECTION_DURATION: Duration = Duration::from_secs(1);

pub(super) fn no_leader_problem(reason: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::NoLeader, reason).after(ELECTION_DURATION)
}

pub(super) fn from_admission_refusal(refusal: AdmissionRefusal) -> Problem {
    match refusal {
        AdmissionRefusal::Overloaded { retry_after, .. } => {
            Problem { message: refusal.to_string(), ..Problem::overloaded(retry_after) }
        }
        AdmissionRefusal::Malformed(reason) => Problem::bad_request("transactions", reason),
        AdmissionRefusal::OutdatedValidators(_) => Problem::new(ProblemKind::NoValidators, refusal.to_string()),
        AdmissionRefusal::Stopping => Problem::new(ProblemKind::ShuttingDown, refusal.to_string()),
    }
}

pub(super) fn from_state_fault(fault: StateFault) -> Problem {
    match fault {
        StateFault::LogSizeOutOfRange => Problem::bad_request("size", "the log has no such size"),
        StateFault::Pruned { earliest_batch } => Problem::position_unavailable(earliest_batch),
        StateFault::Storage(_)
        | StateFault::UnreadableRow(_)
        | StateFault::UnreadableEntry { .. }
        | StateFault::LookupFailed(_)
        | StateFault::UnspentSetMismatch { .. }
        | StateFault::PoliciesCorrupt(_)
        | StateFault::UnsupportedProtocol { .. }
        | StateFault::ReplayMismatch { .. }
        | StateFault::ImportRefused(_)
        | StateFault::RetryAfterDiskRead
        | StateFault::SnapshotFromOtherLedger => Problem::new(ProblemKind::StorageFailed, fault.to_string()),
    }
}

pub(super) fn from_freshness_fault(fault: FreshnessFault) -> Problem {
    let kind = match &fault {
        FreshnessFault::Read(ReadFault::NotLeader { .. } | ReadFault::NoMajority(_)) => {
            return no_leader_problem(fault.to_string());
        }
        FreshnessFault::Read(ReadFault::Stopped(_)) => ProblemKind::ShuttingDown,
        FreshnessFault::ReplicaLagging { .. } | FreshnessFault::Read(ReadFault::Call(_) | ReadFault::Timeout) => {
            ProblemKind::StaleRead
        }
    };
    Problem::new(kind, fault.to_string())
}

pub(super) fn from_member_fault(fault: &MemberFault) -> Problem {
    let message = fault.to_string();
    match fault {
        MemberFault::NotLeader { .. } => no_leader_problem(message),
        MemberFault::InProgress => Problem::new(ProblemKind::MembershipUnsafe, message).after(ELECTION_DURATION),
        MemberFault::Refused(_) => Problem::new(ProblemKind::MembershipUnsafe, message),
        MemberFault::OutcomeUnknown(_) => Problem::new(ProblemKind::OutcomeUnknown, message),
    }
}

pub(super) fn from_initialize_fault(fault: &InitializeFault) -> Problem {
    let message = fault.to_string();
    match fault {
        InitializeFault::AlreadyInitialized => Problem::new(ProblemKind::AlreadyInitialized, message),
        InitializeFault::NotAMember => Problem::bad_request("members", message),
        InitializeFault::Stopped(_) => Problem::new(ProblemKind::ShuttingDown, message),
    }
}

pub(super) fn from_configure_fault(fault: &ConfigureFault) -> Problem {
    let kind = match fault {
        ConfigureFault::NoEffect => ProblemKind::MembershipUnsafe,
        ConfigureFault::Unconfirmed => ProblemKind::OutcomeUnknown,
    };
    Problem::new(kind, fault.to_string())
}
