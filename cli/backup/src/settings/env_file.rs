//! Files of `NAME=VALUE` lines. Quotes and comments are read as a shell reads them, but nothing is expanded.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use service::settings::trim_padding;

/// The maximum size of a settings file, which is several times the size of a service account's key.
const FILE_BYTES_MAX: u64 = 64 * 1024;

pub(super) fn read(path: &Path) -> Result<String, String> {
    let (mut file, mut bytes) =
        (File::open(path).map_err(|fault| fault.to_string())?.take(FILE_BYTES_MAX + 1), Vec::new());
    file.read_to_end(&mut bytes).map_err(|fault| fault.to_string())?;
    if file.limit() == 0 {
        return Err("the file is larger than 64 KiB: specify a file of NAME=VALUE lines".to_owned());
    }
    // Read a regular file again with encoding detection, because it may be UTF-16. For a pipe, use the bytes already
    // read.
    let text = if path.is_file() { seams::files::read_text(path) } else { std::io::read_to_string(bytes.as_slice()) };
    text.map_err(|fault| fault.to_string())
}

pub(super) fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r')).map(trim_padding)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = parse_assignment(line).map_err(|reason| format!("line {number} {reason}"))?;
        if variables.insert(name.to_owned(), value).is_some_and(|earlier| !earlier.is_empty()) {
            return Err(format!("line {number} sets {name} a second time: remove one of the lines"));
        }
    }
    Ok(variables)
}

fn parse_assignment(line: &str) -> Result<(&str, String), &'static str> {
    let line = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(line);
    let (name, raw_value) = line
        .split_once('=')
        .filter(|(name, _)| is_variable_name(name.trim()))
        .ok_or("is not a variable: write it as NAME=VALUE, such as AWS_REGION=eu-west-1")?;
    let value = parse_value(raw_value)?;
    if value.contains('\'') || value.ends_with('\\') || value.contains(|it: char| it.is_control() && it != '\t') {
        return Err(
            "has a value with a single quote, a control character or a final backslash, which not every platform \
                    can pass on: use another value",
        );
    }
    Ok((name.trim(), value))
}

fn is_variable_name(text: &str) -> bool {
    text.starts_with(|it: char| it.is_ascii_uppercase())
        && text.chars().all(|it| it.is_ascii_uppercase() || it.is_ascii_digit() || it == '_')
}

fn parse_value(raw_value: &str) -> Result<String, &'static str> {
    let mut rest = raw_value.trim_start().chars();
    let Some(quote @ ('"' | '\'')) = rest.next() else {
        return parse_unquoted_value(without_comment(raw_value).trim());
    };
    let mut value = String::new();
    loop {
        match rest.next().ok_or("has no closing quote: write the whole value on one line")? {
            closing if closing == quote => break,
            '\\' if quote == '"' && rest.as_str().starts_with(['"', '\\', '$', '`']) => value.extend(rest.next()),
            '$' if quote == '"' => {
                refuse_expansion(rest.as_str())?;
                value.push('$');
            }
            literal => value.push(literal),
        }
    }
    if !["", ";"].contains(&without_comment(rest.as_str()).trim()) {
        return Err("continues after its closing quote: put the whole value between single quotes");
    }
    Ok(value)
}

/// As in a shell, a final semicolon ends the value, and a backslash escapes punctuation or a space. A backslash before
/// any other character is part of the value, because nobody writes it as an escape.
fn parse_unquoted_value(text: &str) -> Result<String, &'static str> {
    let (mut rest, mut value) = (text.chars(), String::new());
    while let Some(next) = rest.next() {
        match next {
            '\\' if rest.as_str().starts_with(|it: char| it == ' ' || it.is_ascii_punctuation()) => {
                value.extend(rest.next())
            }
            ';' if rest.as_str().is_empty() => value.truncate(value.trim_end().len()),
            '$' => {
                refuse_expansion(rest.as_str())?;
                value.push('$');
            }
            literal => value.push(literal),
        }
    }
    Ok(value)
}

fn without_comment(text: &str) -> &str {
    let mut before_marks = text.match_indices('#').map(|(position, _)| &text[..position]);
    before_marks.find(|before| before.ends_with([' ', '\t'])).unwrap_or(text)
}

/// Rejects shell expansion syntax: `${…}`, `$(…)` and `$NAME`. Any other dollar sign is treated as a literal character
/// of a password.
fn refuse_expansion(after_dollar: &str) -> Result<(), &'static str> {
    let word = after_dollar.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next().unwrap_or_default();
    if after_dollar.starts_with(['{', '(']) || is_variable_name(word) {
        return Err(
            "refers to a variable or a command, which is not expanded: write the value itself, between single quotes",
        );
    }
    Ok(())
}
