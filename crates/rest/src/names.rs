//! Error messages and spelling suggestions for unknown parameter and field names.

use proto::Problem;

/// The maximum number of characters of an unknown name that an error message quotes.
const NAME_CHARACTERS_MAX: usize = 64;

/// Creates the error for an unknown parameter or field name, and suggests the closest known name.
pub(crate) fn unknown_name(kind: &str, name: &str, known: &[impl AsRef<str>]) -> Problem {
    let name = truncate_name(name);
    let advice = suggest_name(&name, known);
    Problem::bad_request(name, format!("unknown {kind}: {advice}"))
}

pub(crate) fn suggest_name(name: &str, known: &[impl AsRef<str>]) -> String {
    let known: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let supported = if known.is_empty() { "none".to_owned() } else { format!("`{}`", known.join("`, `")) };
    let name = normalize_name(&truncate_name(name));
    let distances = known.iter().map(|known| (strsim::osa_distance(&name, &normalize_name(known)), known));
    match distances.min().filter(|(distance, _)| *distance <= name.len().div_ceil(3)) {
        Some((_, nearest)) => format!("did you mean `{nearest}`? Supported: {supported}"),
        None => format!("supported: {supported}"),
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
