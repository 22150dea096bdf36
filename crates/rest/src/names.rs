//! What is said about a name that a route does not know.

use proto::Problem;

/// How much of a name is repeated to its sender.
const NAME_CHARACTERS_MAX: usize = 64;

/// The problem with an unknown `kind` of name, such as a parameter. It suggests the nearest known one.
pub(crate) fn unknown_name(kind: &str, name: &str, known: &[impl AsRef<str>]) -> Problem {
    let name = shortened(name);
    let advice = advice(&name, known);
    Problem::bad_request(name, format!("unknown {kind}: {advice}"))
}

pub(crate) fn advice(name: &str, known: &[impl AsRef<str>]) -> String {
    let known: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let all = if known.is_empty() { "none".to_owned() } else { format!("`{}`", known.join("`, `")) };
    let name = folded(&shortened(name));
    let distances = known.iter().map(|known| (strsim::osa_distance(&name, &folded(known)), known));
    match distances.min().filter(|(distance, _)| *distance <= name.len().div_ceil(3)) {
        Some((_, nearest)) => format!("did you mean `{nearest}`? Supported: {all}"),
        None => format!("supported: {all}"),
    }
}

pub(crate) fn shortened(name: &str) -> String {
    name.chars().take(NAME_CHARACTERS_MAX).collect()
}

/// The same for `dry_run`, `dryRun` and `dry-run`.
#[must_use]
pub fn folded(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase()).collect()
}
