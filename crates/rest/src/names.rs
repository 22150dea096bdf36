//! Error messages and spelling suggestions for unknown parameter and field names.

use proto::Problem;

/// The maximum number of characters of an unknown name that an error message quotes.
const NAME_CHARACTERS_MAX: usize = 64;

/// Creates the error for an unknown parameter or field name, and suggests the closest known name.
pub(crate) fn unknown_name_problem(kind: &str, name: &str, known_names: &[impl AsRef<str>]) -> Problem {
    let name = truncate_name(name);
    let advice = format_name_suggestion(&name, known_names);
    Problem::bad_request(name, format!("unknown {kind}: {advice}"))
}

pub(crate) fn format_name_suggestion(name: &str, known_names: &[impl AsRef<str>]) -> String {
    let known_names: Vec<&str> = known_names.iter().map(AsRef::as_ref).collect();
    let supported_names =
        if known_names.is_empty() { "none".to_owned() } else { format!("`{}`", known_names.join("`, `")) };
    let name = normalize_name(&truncate_name(name));
    let distances =
        known_names.iter().map(|known_names| (strsim::osa_distance(&name, &normalize_name(known_names)), known_names));
    match distances.min().filter(|(distance, _)| *distance <= name.len().div_ceil(3)) {
        Some((_, nearest)) => format!("did you mean `{nearest}`? Supported: {supported_names}"),
        None => format!("supported: {supported_names}"),
    }
}

pub(crate) fn truncate_name(name: &str) -> String {
    name.chars().take(NAME_CHARACTERS_MAX).collect()
}

/// Lowercases a name and removes its punctuation, so that `dry_run`, `dryRun` and `dry-run` compare equal.
#[must_use]
pub fn normalize_name(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase()).collect()
}
