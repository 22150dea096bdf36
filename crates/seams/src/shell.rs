//! Quotes the arguments of printed commands, so that they can be pasted into a POSIX shell.

use std::path::Path;

/// Quotes one argument for a POSIX shell. An argument without special characters is left unquoted.
#[must_use]
pub fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|it| it.is_alphanumeric() || "-_./:,+=@%".contains(it));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Quotes each argument for a POSIX shell, and joins the arguments with spaces.
#[must_use]
pub fn quote_all(arguments: &[String]) -> String {
    arguments.iter().map(|argument| quote(argument)).collect::<Vec<_>>().join(" ")
}

/// Quotes a path for a POSIX shell. A leading `-` is prefixed with `./`, so that the path is not read as an option.
pub fn quote_path(file: impl AsRef<Path>) -> String {
    let text = file.as_ref().to_string_lossy();
    quote(&format!("{}{text}", if text.starts_with('-') { "./" } else { "" }))
}
