//! ASCII armour for the files that wallets exchange: hexadecimal digits between BEGIN and END lines, with a version and
//! a checksum. The format survives text editors, and email clients that quote and wrap lines.

use std::io;
use std::path::Path;

use ledger::identifier::tagged_hash;

pub(super) const OFFER_KIND: &str = "OFFER";
pub(super) const ACCEPTANCE_KIND: &str = "ACCEPTANCE";
pub(super) const REQUEST_KIND: &str = "REQUEST";

/// Advice for each kind of file, shown when the file is passed to the wrong command.
const USAGE_HINT_BY_FILE_KIND: [(&str, &str); 3] = [
    (OFFER_KIND, "an offer, which the other party must `countersign` first"),
    (ACCEPTANCE_KIND, "an acceptance: use it with `submit` or `outcome`"),
    (REQUEST_KIND, "a signing request: use it with `request sign` or `request submit`"),
];
const CHECKSUM_TAG: &[u8; 16] = b"seriatim swap...";
const CHECKSUM_BYTES: usize = 4;
/// The maximum size of an armoured file. It allows for the largest swap offer and acceptance, even when encoded as
/// UTF-16 and quoted in an email.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
const BYTES_PER_LINE: usize = 32;

/// Reads a file's text. The inner error means that the path is not a regular file or the file is too large.
pub(super) fn read(file: &Path) -> io::Result<Result<String, &'static str>> {
    let metadata = std::fs::metadata(file)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Ok(Err("the path is not a regular file, or the file is larger than 4 MiB"));
    }
    // Fall back to lossy decoding. The armoured block is ASCII, so the encoding of the surrounding email is irrelevant.
    let lossy = |_| std::fs::read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    seams::files::read_text(file).or_else(lossy).map(Ok)
}

/// Whether writing to this path would overwrite anything other than an empty regular file.
pub(super) fn would_overwrite(file: &Path) -> bool {
    file.symlink_metadata().is_ok_and(|metadata| !metadata.is_file() || metadata.len() > 0)
}

pub(super) fn encode(kind: &str, version: u8, content: &[u8]) -> String {
    let mut bytes = [&[version], content].concat();
    bytes.extend(checksum(&bytes));
    let lines: Vec<String> = bytes.chunks(BYTES_PER_LINE).map(hex::encode).collect();
    format!("-----BEGIN SERIATIM {kind}-----\n{}\n-----END SERIATIM {kind}-----\n", lines.join("\n"))
}

/// Decodes the version and the content between the BEGIN and END lines for `kind`. Surrounding text is ignored.
pub(super) fn decode(text: &str, kind: &str, version_max: u8) -> Result<(u8, Vec<u8>), String> {
    let is_decoration = |character: &char| character.is_whitespace() || ">=-–—\u{200b}\u{feff}".contains(*character);
    let text: String =
        text.chars().filter(|character| !is_decoration(character)).collect::<String>().to_ascii_uppercase();
    let begin = |kind: &str| format!("BEGINSERIATIM{kind}");
    let name = kind.to_ascii_lowercase();
    let block = match text.split(&begin(kind)).skip(1).collect::<Vec<_>>()[..] {
        [block] => block,
        [] => {
            return Err(match USAGE_HINT_BY_FILE_KIND.iter().find(|(other, _)| text.contains(&begin(other))) {
                Some((_, advice)) => format!("the file contains {advice}"),
                None => format!("the file has no line BEGIN SERIATIM {kind}"),
            });
        }
        _ => return Err(format!("the file contains more than one {name}: keep only one")),
    };
    let Some((digits, _)) = block.split_once(&format!("ENDSERIATIM{kind}")) else {
        return Err(format!("the file is truncated: the line END SERIATIM {kind} is missing"));
    };
    if let Some(invalid_character) = digits.chars().find(|character| !character.is_ascii_hexdigit()) {
        return Err(format!(
            "the {name} contains the character {invalid_character:?}, which is not a hexadecimal digit"
        ));
    }
    let bytes = hex::decode(digits).unwrap_or_default();
    match bytes.split_last_chunk().filter(|(content, sum)| checksum(content) == **sum) {
        Some(([version, content @ ..], _)) if (1..=version_max).contains(version) => Ok((*version, content.to_vec())),
        Some(([version, ..], _)) => Err(format!(
            "the file has format version {version}, but this binary supports versions up to {version_max}: upgrade it"
        )),
        Some(([], _)) | None => Err(format!("the {name} is incomplete or corrupt: its checksum does not match")),
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    tagged_hash(CHECKSUM_TAG, &[bytes]).first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn decoding_tolerates_email_formatting_and_reports_corruption() {
        let content: Vec<u8> = (0..100).collect();
        let text = encode(OFFER_KIND, 1, &content);
        let quoted: String = text.lines().map(|line| format!("> > {line}\r\n")).collect();
        for mangled in [
            format!("Grüße,\n{quoted}\n-- \nAlice"),
            text.replace('\n', " "),
            text.replace('\n', "=\n\u{a0}"),
            text.replace("-----", "—–"),
            text.to_uppercase(),
            text.to_lowercase(),
            encode(ACCEPTANCE_KIND, 1, &[7]) + &quoted,
        ] {
            assert_eq!(decode(&mangled, OFFER_KIND, 1).unwrap().1, content, "{mangled}");
        }
        for (mangled, reason) in [
            (String::new(), "no line BEGIN"),
            (text.repeat(2), "more than one offer"),
            (encode(ACCEPTANCE_KIND, 1, &content), "contains an acceptance"),
            (text.lines().take(3).collect(), "truncated"),
            (text.replacen("0a", "0b", 1), "checksum"),
            (text.replacen("0a", "0", 1), "checksum"),
            (text.replacen("0a", "Oa", 1), "the character 'O'"),
            (text.replacen("0a", "\u{1b}a", 1), "'\\u{1b}'"),
        ] {
            let error = decode(&mangled, OFFER_KIND, 1).unwrap_err();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }
}
