//! Converts errors to and from gRPC statuses with `google.rpc` details (`ErrorInfo`, `RetryInfo`, `ResourceInfo` and
//! `BadRequest`).

use std::collections::HashMap;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use super::{Problem, ProblemKind, Violation};

/// The domain of the `ErrorInfo` in Seriatim's statuses.
pub const ERROR_DOMAIN: &str = "seriatim";

const CODE_METADATA_KEY: &str = "code";
/// The metadata key for the error's name as spelt in JSON, such as `NoLeader`. The `reason` field of
/// `google.rpc.ErrorInfo` must use upper snake case instead.
const NAME_METADATA_KEY: &str = "name";
const EARLIEST_BATCH_METADATA_KEY: &str = "earliest_batch";

impl From<&Problem> for Status {
    fn from(problem: &Problem) -> Self {
        let entry = problem.kind.entry();
        let mut metadata = HashMap::from([
            (CODE_METADATA_KEY.to_owned(), entry.code.to_string()),
            (NAME_METADATA_KEY.to_owned(), entry.name.to_owned()),
        ]);
        if let Some(batch) = problem.earliest_batch {
            metadata.insert(EARLIEST_BATCH_METADATA_KEY.to_owned(), batch.to_string());
        }
        let mut details = ErrorDetails::with_error_info(upper_snake_case(entry.name), ERROR_DOMAIN, metadata);
        if let Some(pause) = problem.retry_after {
            details.set_retry_info(Some(pause));
        }
        if !problem.violations.is_empty() {
            let violation = |violation: &Violation| FieldViolation::new(&violation.field, &violation.description);
            details.set_bad_request(problem.violations.iter().map(violation).collect::<Vec<_>>());
        }
        if let Some((kind, name)) = &problem.resource {
            details.set_resource_info(kind, name, "", &problem.message);
        }
        Status::with_error_details(entry.grpc, problem.message.clone(), details)
    }
}

/// Converts an error name such as `NoLeader` to `NO_LEADER`.
fn upper_snake_case(name: &str) -> String {
    let convert_letter = |(index, letter): (usize, char)| {
        let starts_word = letter.is_ascii_uppercase() && index > 0;
        starts_word.then_some('_').into_iter().chain([letter.to_ascii_uppercase()])
    };
    name.chars().enumerate().flat_map(convert_letter).collect()
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        Self::from(&problem)
    }
}

impl From<&Status> for Problem {
    fn from(status: &Status) -> Self {
        let details = status.get_error_details();
        let seriatim_info = details.error_info().filter(|info| info.domain == ERROR_DOMAIN);
        let number =
            |key: &str| seriatim_info.and_then(|info| info.metadata.get(key)).and_then(|text| text.parse().ok());
        let reported_kind =
            number(CODE_METADATA_KEY).and_then(|code: u64| ProblemKind::from_code(u32::try_from(code).ok()?));
        let violations = details.bad_request().map(|request| request.field_violations.as_slice()).unwrap_or_default();
        Self {
            kind: reported_kind.unwrap_or_else(|| kind_from_grpc_code(status.code())),
            message: status.message().to_owned(),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            earliest_batch: number(EARLIEST_BATCH_METADATA_KEY),
            violations: violations
                .iter()
                .map(|violation| Violation {
                    field: violation.field.clone(),
                    description: violation.description.clone(),
                })
                .collect(),
            resource: details.resource_info().map(|info| (info.resource_type.clone(), info.resource_name.clone())),
        }
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        Self::from(&status)
    }
}

/// Maps a status from a library or proxy, rather than from a Seriatim node, to an error kind. If the status does not
/// show whether the request was executed, the outcome is unknown.
fn kind_from_grpc_code(code: Code) -> ProblemKind {
    match code {
        Code::DeadlineExceeded => ProblemKind::Timeout,
        Code::Cancelled => ProblemKind::OutcomeUnknown,
        Code::InvalidArgument => ProblemKind::BadRequest,
        Code::NotFound => ProblemKind::NotFound,
        Code::Unimplemented => ProblemKind::Unsupported,
        Code::Unauthenticated => ProblemKind::Unauthenticated,
        Code::PermissionDenied => ProblemKind::Forbidden,
        Code::OutOfRange => ProblemKind::MessageTooLarge,
        Code::Ok
        | Code::Unknown
        | Code::Unavailable
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::DataLoss => ProblemKind::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::CATALOGUE;
    use super::*;

    #[test]
    fn every_problem_kind_round_trips_through_a_grpc_status() {
        for entry in CATALOGUE {
            let problem = Problem::new(entry.kind, "what happened");
            let status = Status::from(&problem);
            assert_eq!(status.code(), entry.grpc);
            let info = status.get_details_error_info().expect("every status has an ErrorInfo");
            assert!(info.reason.chars().all(|letter| letter.is_ascii_uppercase() || letter == '_'), "{}", info.reason);
            assert_eq!(info.reason.replace('_', "").to_lowercase(), entry.name.to_lowercase());
            assert_eq!(info.metadata.get(NAME_METADATA_KEY).map(String::as_str), Some(entry.name));
            assert_eq!(Problem::from(&status), problem);
        }
    }

    #[test]
    fn problem_details_round_trip_through_a_grpc_status() {
        let problems = [
            Problem::overloaded(Duration::from_millis(40)),
            Problem::position_unavailable(17),
            Problem::bad_request("owner", "expected 32 bytes, found 3"),
            Problem::not_found("transaction", "abc"),
        ];
        for problem in problems {
            assert_eq!(Problem::from(Status::from(&problem)), problem);
        }
    }

    #[test]
    fn an_unavailable_status_without_details_leaves_the_outcome_unknown() {
        let problem = Problem::from(Status::unavailable("connection reset"));
        assert_eq!(problem.kind, ProblemKind::OutcomeUnknown);
        assert_eq!(problem.message, "connection reset");
    }
}
