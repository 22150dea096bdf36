//! The `consistency` query parameter, which many routes share.

use ledger::Sequence;
use proto::Problem;
use proto::convert::Consistency;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

/// The consistency level of a read: `linearizable` (includes everything that any node has acknowledged), `local`, or
/// `at-least:SIZE`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Consistency, pattern = "^(linearizable|local|at-least:[0-9]+)$", example = "linearizable")]
pub(super) struct ConsistencyText(String);

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ConsistencyLevelQuery {
    pub(super) consistency: Option<ConsistencyText>,
}

/// Parses the `consistency` parameter, which defaults to `linearizable`.
pub(super) fn parse_consistency(text: Option<ConsistencyText>) -> Result<Consistency, Problem> {
    let level = match text.as_ref().map(|text| text.0.as_str()) {
        None | Some("linearizable") => Some(Consistency::Linearizable),
        Some("local") => Some(Consistency::Local),
        Some(other) => other
            .strip_prefix("at-least:")
            .and_then(|size| size.parse().ok())
            .map(|size| Consistency::AtLeast(Sequence::new(size))),
    };
    level.ok_or_else(|| Problem::bad_request("consistency", "must be local, linearizable or at-least:SIZE"))
}
