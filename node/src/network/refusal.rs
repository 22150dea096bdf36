//! Converts [`CallError`]s to gRPC statuses and back.

use std::time::Duration;

use seams::CallError;
use seams::saturating;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Code, ConnectError, Status};

const REFUSAL_CODE_METADATA_KEY: &str = "seriatim-refused";
const RETRY_AFTER_METADATA_KEY: &str = "seriatim-retry-ms";
/// The [`CallError::Refused`] code for a method that the server does not support.
pub(super) const UNSUPPORTED_METHOD_CODE: u16 = 1_000;
const MESSAGE_TOO_LARGE_CODE: u16 = 1_001;

/// The status that the server returns for an error.
pub(super) fn to_status(error: CallError) -> Status {
    match error {
        CallError::Refused { code, message, retry_after } => {
            let mut status = Status::failed_precondition(message);
            let metadata = status.metadata_mut();
            metadata.insert(REFUSAL_CODE_METADATA_KEY, MetadataValue::from(code));
            if let Some(pause) = retry_after {
                metadata.insert(RETRY_AFTER_METADATA_KEY, MetadataValue::from(saturating::millis(pause)));
            }
            status
        }
        CallError::Unreachable(reason) | CallError::Lost(reason) => Status::unknown(reason),
        CallError::Timeout => Status::deadline_exceeded("no response in time"),
    }
}

/// Converts a gRPC status to a [`CallError`]. The error leaves open whether the server ran the call, unless the status
/// proves that it did not.
pub(super) fn from_status(status: &Status) -> CallError {
    if let Some(code) = metadata_number(status.metadata(), REFUSAL_CODE_METADATA_KEY) {
        let retry_after = metadata_number(status.metadata(), RETRY_AFTER_METADATA_KEY).map(Duration::from_millis);
        let code = saturating::to_u16(code);
        return CallError::Refused { code, message: status.message().to_owned(), retry_after };
    }
    if was_never_sent(status) {
        return CallError::Unreachable(super::channels::root_cause(status));
    }
    let refused = |code| CallError::Refused { code, message: status.message().to_owned(), retry_after: None };
    match status.code() {
        Code::DeadlineExceeded => CallError::Timeout,
        Code::Unimplemented => refused(UNSUPPORTED_METHOD_CODE),
        // tonic returns `OutOfRange` when a message exceeds its size limit.
        Code::OutOfRange => refused(MESSAGE_TOO_LARGE_CODE),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated => CallError::Lost(format!("{:?}: {}", status.code(), status.message())),
    }
}

/// Whether the call was never sent, because its connection could not be made.
fn was_never_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

fn metadata_number(metadata: &MetadataMap, key: &str) -> Option<u64> {
    let value: &MetadataValue<Ascii> = metadata.get(key)?;
    value.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_round_trips_through_a_grpc_status() {
        let refusals = [
            CallError::Refused { code: 3, message: "busy".to_owned(), retry_after: Some(Duration::from_millis(20)) },
            CallError::Refused { code: u16::MAX, message: String::new(), retry_after: None },
        ];
        for refusal in refusals {
            assert_eq!(from_status(&to_status(refusal.clone())), refusal);
        }
    }

    #[test]
    fn a_call_that_was_not_clearly_refused_may_have_run() {
        for error in [CallError::Lost("reset".to_owned()), CallError::Timeout, CallError::Unreachable("x".to_owned())] {
            assert!(from_status(&to_status(error)).may_have_run());
        }
        for status in [Status::unavailable("reset"), Status::internal("bug"), Status::cancelled("gone")] {
            assert!(from_status(&status).may_have_run());
        }
        assert!(!from_status(&Status::unimplemented("another service")).may_have_run());
    }
}
