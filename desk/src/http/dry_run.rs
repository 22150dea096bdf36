//! Parses the `dry_run` parameter. A request that might be intended as a dry run is never executed: it is either
//! treated as a dry run or refused.

use axum::http::Uri;
use proto::Problem;
use rest::normalize_name;

const DRY_RUN_PARAMETER: &str = "dry_run";

/// Whether the query asks for a dry run.
pub(super) fn asks_for_dry_run(uri: &Uri) -> Result<bool, Problem> {
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(uri.query().unwrap_or_default())
        .map_err(|fault| Problem::bad_request("query", fault.to_string()))?;
    is_dry_run(pairs.iter().find(|(name, _)| name == DRY_RUN_PARAMETER).map(|(_, value)| value.as_str()))
}

/// Parses the value of the `dry_run` parameter.
pub(super) fn is_dry_run(value: Option<&str>) -> Result<bool, Problem> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        // Treat `dry_run` without a value as true, because the caller does not intend to settle.
        Some("" | "true" | "1" | "yes" | "on") => Ok(true),
        Some("false" | "0") | None => Ok(false),
        Some(_) => Err(Problem::bad_request(DRY_RUN_PARAMETER, "must be `true` or `false`")),
    }
}

/// Returns an error if a JSON body has `dry_run` as a field, since it must be a query parameter.
pub(super) fn misplaced_dry_run_error(json: &[u8]) -> Option<Problem> {
    json.windows(3).find(|letters| letters.eq_ignore_ascii_case(b"dry"))?;
    let fields: std::collections::BTreeMap<String, serde::de::IgnoredAny> = rest::parse_json_body(json).ok()?;
    let field = fields.into_keys().find(|name| {
        name.len() <= 2 * DRY_RUN_PARAMETER.len() && normalize_name(name) == normalize_name(DRY_RUN_PARAMETER)
    })?;
    Some(Problem::bad_request(
        field,
        "unknown field: use the query parameter, as in POST /v1/settlements?dry_run=true",
    ))
}
