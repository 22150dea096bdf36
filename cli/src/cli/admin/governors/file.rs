//! The change file that governors sign. It holds a readable description, followed by the canonical bytes of the signed
//! change in hexadecimal.
//!
//! The file is ASCII. The parser regenerates the description from the bytes and compares the two word by word. Only
//! line breaks, indentation and email quoting may differ.

use std::io::ErrorKind;
use std::path::Path;

use borsh::BorshDeserialize;
use json::governance::SignedChangeView;
use ledger::ClusterId;
use ledger::governance::{ChangeFault, Quorum, SignedChange};
use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind};
use seams::shell;
use serde_json::json;

use super::{description, risks};
use crate::cli::text::CommandOutput;

/// The first line of a change file, which includes the format version. Any change to the file's wording needs a new
/// version, because governors verify the wording with binaries that are rarely upgraded.
const BEGIN_MARKER: &str = "-----BEGIN-SERIATIM-CHANGE-1-----";
/// The first line of a version 2 change file. This version adds text about ledger privacy, and is used only for private
/// ledgers.
const PRIVATE_LEDGER_BEGIN_MARKER: &str = "-----BEGIN-SERIATIM-CHANGE-2-----";
const BEGIN_MARKER_PREFIX: &str = "-----BEGIN-SERIATIM-CHANGE-";
const DATA_MARKER: &str = "-----SIGNED-DATA-----";
const END_MARKER: &str = "-----END-SERIATIM-CHANGE-----";
/// The number of bytes per line of hexadecimal data. Email clients do not rewrap lines of 64 digits.
const BYTES_PER_HEX_LINE: usize = 32;
/// The maximum size of a change file, which is several times that of the largest change in UTF-16.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The number of words that an error message quotes when a change file's readable text does not match its signed data.
const ERROR_EXCERPT_WORDS_MAX: usize = 6;
const ERROR_EXCERPT_CHARACTERS_MAX: usize = 160;

/// A parsed file that holds a configuration change for governors to sign. Its readable text, structure and existing
/// signatures have been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChangeFile {
    /// The ledger's name. The signed change contains only the hash of the name.
    pub(super) ledger_name: String,
    pub(super) signed_change: SignedChange,
}

impl ChangeFile {
    pub(super) fn read(path: &Path) -> Result<Self, Problem> {
        Self::read_if_present(path)?.ok_or_else(|| file_error(path, "the file is empty or does not exist"))
    }

    pub(super) fn read_if_present(path: &Path) -> Result<Option<Self>, Problem> {
        match std::fs::metadata(path) {
            Err(fault) if fault.kind() == ErrorKind::NotFound => return Ok(None),
            Err(fault) => return Err(file_error(path, fault)),
            Ok(metadata) if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX => {
                return Err(file_error(path, NOT_A_CHANGE_FILE_MESSAGE));
            }
            Ok(metadata) if metadata.len() == 0 => return Ok(None),
            Ok(_) => {}
        }
        let text = seams::files::read_text(path).map_err(|fault| file_error(path, fault))?;
        Self::parse(&text).map(Some).map_err(|reason| file_error(path, reason))
    }

    pub(super) fn write(&self, path: &Path) -> Result<(), Problem> {
        seams::files::edit(path, 0o666, |_| Ok(self.text().into_bytes())).map_err(|fault| file_error(path, fault))
    }

    pub(super) fn text(&self) -> String {
        let data: Vec<String> =
            canonical_bytes(&self.signed_change).chunks(BYTES_PER_HEX_LINE).map(hex::encode).collect();
        let begin = if self.signed_change.change.after.is_private { PRIVATE_LEDGER_BEGIN_MARKER } else { BEGIN_MARKER };
        format!("{begin}\n{}\n\n{DATA_MARKER}\n{}\n{END_MARKER}\n", self.description(), data.join("\n"))
    }

    pub(super) fn description(&self) -> String {
        format!(
            "Ledger: {}\n{}",
            percent_encode(&self.ledger_name),
            description::describe_change(&self.signed_change)
        )
    }

    /// Parses and verifies a change file. If the text is not a change file, the error does not quote it, because it may
    /// be a private key.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let tokens = split_words(text);
        let Some(begin) = tokens.iter().position(|(_, word)| word.starts_with(BEGIN_MARKER_PREFIX)) else {
            return Err(NOT_A_CHANGE_FILE_MESSAGE.to_owned());
        };
        let begin_marker = tokens[begin].1;
        if ![BEGIN_MARKER, PRIVATE_LEDGER_BEGIN_MARKER].contains(&begin_marker) {
            return Err(
                "this binary does not support the file's format version: use the release that prepared the file"
                    .to_owned(),
            );
        }
        let marker_index = |marker: &str| tokens.iter().position(|(_, word)| *word == marker);
        let Some((data, end)) =
            marker_index(DATA_MARKER).zip(marker_index(END_MARKER)).filter(|(data, end)| begin < *data && data < end)
        else {
            return Err(format!("the file is truncated, or the line {DATA_MARKER} is missing: {CORRUPT_FILE_ADVICE}"));
        };
        if let Some((line, _)) = tokens[..begin].iter().chain(&tokens[end + 1..]).next() {
            return Err(format!(
                "line {line} is not part of the change, and signatures do not cover it: keep only the lines from \
                 {begin_marker} to {END_MARKER}"
            ));
        }
        let digits: String = tokens[data + 1..end].iter().map(|(_, word)| *word).collect();
        let signed = hex::decode(digits).ok().and_then(|bytes| SignedChange::try_from_slice(&bytes).ok());
        let signed = signed.ok_or_else(|| format!("the data after {DATA_MARKER} is corrupt: {CORRUPT_FILE_ADVICE}"))?;
        let actual = &tokens[begin + 1..data];
        let ledger = actual.get(1).and_then(|(_, name)| percent_decode(name));
        let ledger = ledger.filter(|name| ClusterId::of_name(name) == signed.change.cluster);
        let ledger =
            ledger.ok_or_else(|| format!("the ledger name does not match the signed data: {ALTERED_FILE_ADVICE}"))?;
        let file = Self { ledger_name: ledger, signed_change: signed };
        check_description(actual, &file.description(), tokens[data].0)?;
        file.check_signed_data().map_err(|fault| fault.to_string())?;
        Ok(file)
    }

    fn check_signed_data(&self) -> Result<(), ChangeFault> {
        self.signed_change.change.check_form()?;
        let has_invalid_signature =
            |key: &&ledger::Party| self.signed_change.signers_among(&Quorum::new(1, [**key])) == 0;
        self.signed_change
            .signatures
            .keys()
            .find(has_invalid_signature)
            .map_or(Ok(()), |key| Err(ChangeFault::FalseSignature(*key)))
    }

    pub(super) fn suggested_next_command(&self, path: &Path) -> String {
        match description::missing_signatures(&self.signed_change).as_slice() {
            [] => format!("seriatim admin submit {}", shell::quote_path(path)),
            _ => format!("seriatim admin sign {} --key-file GOVERNOR.key", shell::quote_path(path)),
        }
    }

    /// Builds the command output, which describes the change and names the next command to run.
    pub(super) fn to_command_output(&self, path: &Path) -> CommandOutput {
        let (next, missing) = (self.suggested_next_command(path), description::missing_signatures(&self.signed_change));
        let still_to_sign: Vec<_> = missing
            .iter()
            .map(
                |it| json!({ "count": it.required, "of": it.keys.iter().map(ToString::to_string).collect::<Vec<_>>() }),
            )
            .collect();
        let json = json!({
            "file": path.display().to_string(),
            "ledger": self.ledger_name,
            "fingerprint": description::fingerprint(&self.signed_change.change),
            "change": json::to_value(SignedChangeView::from(&self.signed_change)),
            "warnings": risks::warnings(&self.signed_change.change),
            "still_to_sign": still_to_sign,
            "next": next,
        });
        CommandOutput { text: format!("{}\n\nNext: {next}", self.description()), json }
    }
}

const NOT_A_CHANGE_FILE_MESSAGE: &str =
    "not a change file written by `seriatim admin … --prepare`. The file was not modified";
const CORRUPT_FILE_ADVICE: &str = "get the file again from whoever prepared it";
const ALTERED_FILE_ADVICE: &str = "the file was altered. Do not sign it, and find out who altered it";

pub(super) fn file_error(path: &Path, reason: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemKind::BadRequest, format!("{}: {reason}", path.display()))
}

/// Splits a text into words with their line numbers, ignoring the `>` prefixes of email quoting.
fn split_words(text: &str) -> Vec<(usize, &str)> {
    let lines = text.split('\n').flat_map(|line| line.trim_end_matches('\r').split('\r'));
    let unquoted_lines = lines.map(|line| line.trim_start_matches(|sign: char| sign == '>' || sign.is_whitespace()));
    (1..)
        .zip(unquoted_lines)
        .flat_map(|(number, line)| line.split_whitespace().map(move |word| (number, word)))
        .collect()
}

/// Checks that the file's words match the description derived from the signed data. Keys are compared
/// case-insensitively.
fn check_description(actual: &[(usize, &str)], expected_description: &str, last_line: usize) -> Result<(), String> {
    let expected: Vec<&str> = expected_description.split_whitespace().collect();
    let is_key = |word: &str| word.len() >= 32 && word.bytes().all(|digit| digit.is_ascii_hexdigit());
    let agree = |((_, actual), expected): &(&(usize, &str), &&str)| {
        actual == *expected || (is_key(expected) && actual.eq_ignore_ascii_case(expected))
    };
    let matching_words = actual.iter().zip(&expected).take_while(agree).count();
    if matching_words == actual.len() && matching_words == expected.len() {
        return Ok(());
    }
    let quote = |expected_description: Vec<&str>| match expected_description.join(" ") {
        nothing if nothing.is_empty() => "nothing".to_owned(),
        text => client::quoted_text(&text.chars().take(ERROR_EXCERPT_CHARACTERS_MAX).collect::<String>()),
    };
    Err(format!(
        "line {} reads {}, but the signed data means {}: {ALTERED_FILE_ADVICE}",
        actual.get(matching_words).map_or(last_line, |(line, _)| *line),
        quote(actual[matching_words..].iter().take(ERROR_EXCERPT_WORDS_MAX).map(|(_, word)| *word).collect()),
        quote(expected[matching_words..].iter().take(ERROR_EXCERPT_WORDS_MAX).copied().collect()),
    ))
}

/// Percent-encodes a name, so that it becomes a single ASCII word.
fn percent_encode(name: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.bytes()
        .map(|byte| if is_unreserved(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

fn percent_decode(word: &str) -> Option<String> {
    let mut pieces = word.split('%');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2)?;
        bytes.extend(hex::decode(digits).ok()?.iter().chain(rest.as_bytes()));
    }
    String::from_utf8(bytes).ok()
}
