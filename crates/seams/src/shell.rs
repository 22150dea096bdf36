//! Quotes the arguments of printed commands, so that they can be pasted into a POSIX shell.

use std::path::Path;

/// One argument. It stays bare if no character has a meaning to the shell.
#[must_use]
pub fn word(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|it| it.is_alphanumeric() || "-_./:,+=@%".contains(it));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Several arguments, separated by spaces.
#[must_use]
pub fn words(arguments: &[String]) -> String {
    arguments.iter().map(|argument| word(argument)).collect::<Vec<_>>().join(" ")
}

/// A file name, which must not be read as an option either.
pub fn path(file: impl AsRef<Path>) -> String {
    let text = file.as_ref().to_string_lossy();
    word(&format!("{}{text}", if text.starts_with('-') { "./" } else { "" }))
}
