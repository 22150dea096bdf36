//! Tests governance change files, their human-readable text, and edits to the governed settings. No cluster is needed.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use ledger::entry::Configuration;
use ledger::governance::{GovernanceStatus, GovernedChange, GovernedSettings, Quorum, RestorePoint};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{ClusterId, Hash, Head, LogTime, Party};
use proto::wire;

use super::edit::SettingsEdit as Edit;
use super::file::ChangeFile;
use super::{nodes, risks, sign, status};

const DAY_MS: u64 = 86_400_000;

/// Returns a test key. Keys 1 to 3 belong to nodes, 11 to a validator, 21 to a prover, and 31 to 33 to governors.
fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

fn party(number: u8) -> Party {
    key(number).party()
}

fn quorum(required: u16, numbers: &[u8]) -> Quorum {
    Quorum::new(required, numbers.iter().copied().map(party))
}

fn governed_status(name: &str) -> GovernanceStatus {
    let mut settings = GovernedSettings::ungoverned(&Configuration::genesis(), [7; 16], [], None);
    settings.governors = quorum(2, &[31, 32, 33]);
    settings.voters = (1..=3).map(|node| (u64::from(node), party(node))).collect();
    (settings.validators, settings.provers) = (quorum(2, &[1, 2, 3, 11]), quorum(1, &[21]));
    (settings.keep_history_ms, settings.protocol) = (Some(30 * DAY_MS), Protocol::GOVERNORS);
    let head = Head {
        cluster: ClusterId::of_name(name),
        batch: 9,
        epoch: 12,
        ..borsh::BorshDeserialize::deserialize_reader(&mut std::io::repeat(0)).unwrap()
    };
    GovernanceStatus::new(head, settings, [7; 16], 1)
}

fn change_with_edits(edits: &[Edit]) -> Result<GovernedChange, String> {
    let mut change = GovernedChange::prepare(&governed_status("venue"), LogTime::from_unix_millis(1_800_000_000_000));
    edits.iter().try_for_each(|edit| edit.apply(&mut change)).map_err(|problem| problem.message)?;
    Ok(change)
}

fn admit_node_edit(node: u64, key: u8, replaces: Option<u64>) -> Edit {
    Edit::AdmitNode { node, address: None, key: Some(party(key)), replaced_node: replaces }
}

fn reference_retention_edit(days: u64, allow_repeats: bool) -> Edit {
    Edit::SetReferenceRetention { retention_ms: Some(days * DAY_MS), allow_repeats }
}

fn sample_file() -> ChangeFile {
    let mut signed =
        change_with_edits(&[admit_node_edit(4, 4, Some(2)), reference_retention_edit(400, true)]).unwrap().unsigned();
    signed.sign(&key(31));
    ChangeFile { ledger_name: "venue".to_owned(), signed_change: signed }
}

/// Any change to the wording of a governance change file needs a new format version, because governors may sign with
/// binaries of any release.
#[test]
fn the_version_1_file_format_is_unchanged() {
    let stored = include_str!("change-1.txt");
    assert_eq!(sample_file().text(), stored);
    assert_eq!(ChangeFile::parse(stored), Ok(sample_file()));
}

#[test]
fn a_change_file_still_parses_after_reformatting_by_email_clients_and_editors() {
    let text = sample_file().text();
    let (words, data) = text.split_once("-----SIGNED").unwrap();
    let forms = [
        text.replace('\n', "\r\n"),
        text.replace('\n', "\r"),
        text.replace('\n', " \n\n"),
        text.replace('\n', " "),
        text.replace(' ', "\n"),
        text.replace("  ", "\t").replace(' ', "\u{a0}"),
        text.lines().map(|line| format!("> > {line}\n")).collect(),
        format!(
            "{}-----SIGNED{}",
            words.replace(&party(4).to_string(), &party(4).to_string().to_uppercase()),
            data.to_uppercase()
        ),
    ];
    for form in forms {
        assert_eq!(ChangeFile::parse(&form), Ok(sample_file()), "{form}");
    }
    let path = tempfile::NamedTempFile::new().unwrap();
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [utf16, format!("\u{feff}{text}").into_bytes()] {
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(ChangeFile::read(path.path()).unwrap(), sample_file());
    }
}

#[test]
fn a_file_with_any_word_altered_or_left_out_is_refused() {
    let text = sample_file().text();
    let words: Vec<&str> = text.split_whitespace().collect();
    for (index, word) in words.iter().enumerate() {
        let other = format!("{}{}", if word.starts_with('1') { '2' } else { '1' }, &word[1..]);
        for replacement in [other.as_str(), "", &format!("{word} not")] {
            let altered = [&words[..index], &[replacement], &words[index + 1..]].concat().join("\n");
            assert!(ChangeFile::parse(&altered).is_err(), "{word} as {replacement}");
        }
    }
}

#[test]
fn an_invalid_change_file_is_refused_with_a_specific_reason() {
    let text = sample_file().text();
    let mut forged = sample_file();
    let signature = forged.signed_change.signatures[&party(31)];
    forged.signed_change.signatures.insert(party(32), signature);
    let mut impossible = sample_file();
    impossible.signed_change.change.after.governors.required = 4;
    let table = [
        (
            text.replace("400 days instead", "900 days instead"),
            "reads \"900 days instead of for ever\", but the signed data means \"400",
        ),
        (text.replace("WARNING", "\u{1b}[2J"), "\"<U+001B>[2J"),
        (text.replace("Ledger: venue", "Ledger: rehearsal"), "the ledger name does not match"),
        (format!("This only renames a node.\n{text}"), "line 1 is not part of the change"),
        (format!("{text}{text}"), "is not part of the change"),
        (text[..text.len() - 60].to_owned(), "truncated"),
        (text.replace("\n-----END", "00\n-----END"), "is corrupt"),
        (text.replace("CHANGE-1-", "CHANGE-3-"), "does not support the file's format version"),
        (forged.text(), "is invalid: the change was altered"),
        (impossible.text(), "4 of 3 governors"),
    ];
    for (text, expected) in table {
        let message = ChangeFile::parse(&text).unwrap_err();
        assert!(message.contains(expected) && !message.contains('\u{1b}'), "{expected}: {message}");
    }
    let secret = "ab".repeat(32);
    assert!(!ChangeFile::parse(&secret).unwrap_err().contains("abab"));
}

#[test]
fn a_change_file_is_printable_ascii_for_any_ledger_name_and_time() {
    let name = "Börse 100%\n\u{1b}[2J";
    let signed = GovernedChange::prepare(&governed_status(name), LogTime::from_unix_millis(u64::MAX)).unsigned();
    let file = ChangeFile { ledger_name: name.to_owned(), signed_change: signed };
    assert!(file.text().bytes().all(|byte| byte == b'\n' || (b' '..=b'~').contains(&byte)));
    assert_eq!(ChangeFile::parse(&file.text()), Ok(file));
}

#[test]
fn admitting_or_removing_a_node_updates_the_validator_keys() {
    let replace = admit_node_edit(4, 4, Some(2));
    let change = change_with_edits(std::slice::from_ref(&replace)).unwrap();
    assert_eq!(change.after.voters.keys().copied().collect::<Vec<_>>(), [1, 3, 4]);
    assert_eq!(change.after.validators, quorum(2, &[1, 3, 4, 11]));
    assert_eq!(change_with_edits(&[replace.clone(), replace.clone()]), Ok(change));
    assert_eq!(
        change_with_edits(&[replace, admit_node_edit(4, 5, Some(2))]).unwrap().after.validators,
        quorum(2, &[1, 3, 5, 11])
    );
    assert_eq!(change_with_edits(&[Edit::RemoveNode(3)]).unwrap().after.validators, quorum(2, &[1, 2, 11]));
}

#[test]
fn invalid_edits_are_refused() {
    let table = [
        (Edit::RemoveNode(7), "node 7 is not among the voters"),
        (Edit::RemoveValidators(vec![party(21)]), "is not a validator of this ledger"),
        (Edit::RemoveProvers(vec![party(11)]), "is not a prover of this ledger"),
        (Edit::ReplaceGovernor { old_key: party(34), new_key: party(35) }, "is not a governor of this ledger"),
        (Edit::ReplaceGovernor { old_key: party(31), new_key: party(32) }, "is already a governor"),
        (admit_node_edit(4, 2, Some(2)), "is the key of node 2"),
        (admit_node_edit(2, 4, None), "is a voter with another key"),
        (admit_node_edit(3, 3, Some(2)), "node 3 is a voter"),
        (admit_node_edit(0, 4, None), "ids start at 1"),
        (reference_retention_edit(400, false), "--allow-repeats"),
        (reference_retention_edit(29, true), "cannot be pruned before history"),
    ];
    for (edit, expected) in table {
        let message = change_with_edits(&[edit]).unwrap_err();
        assert!(message.contains(expected), "{expected}: {message}");
    }
}

#[test]
fn only_changes_that_weaken_the_ledger_cause_warnings() {
    let governors = |required, numbers: &[u8]| Edit::AppointGovernors(quorum(required, numbers));
    let table: [(Vec<Edit>, &[&str]); 14] = [
        (vec![admit_node_edit(4, 4, Some(2))], &[]),
        (vec![Edit::ReplaceGovernor { old_key: party(31), new_key: party(34) }], &[]),
        (vec![Edit::AddValidators(vec![party(12)]), Edit::SetHistoryRetention(None)], &[]),
        (vec![governors(1, &[31, 32, 33])], &["One stolen key of a governor", "Fewer governors"]),
        (vec![governors(2, &[31, 34, 35])], &["without any of the present ones"]),
        (vec![governors(2, &[31, 32])], &["If one governor's key is lost"]),
        (vec![Edit::AddValidators(vec![party(31)])], &["A running process has the governor's key"]),
        (vec![Edit::RequireCertificates(1)], &["One stolen key of a node", "Fewer validators"]),
        (
            vec![admit_node_edit(4, 4, Some(2)), admit_node_edit(5, 5, Some(3))],
            &["enough to certify a forged payment", "are a majority"],
        ),
        (
            vec![Edit::RemoveNode(2), Edit::AddValidators(vec![party(2)])],
            &["fewer than three", "removed node 2 still certifies"],
        ),
        (vec![Edit::RemoveProvers(vec![party(21)])], &["No prover is left"]),
        (vec![Edit::AddProvers(vec![Party::from_bytes([0; 32])])], &["Anybody or nobody can sign"]),
        (
            vec![Edit::SetHistoryRetention(Some(DAY_MS + DAY_MS / 2))],
            &["older than 1 day 12 hours is deleted"],
        ),
        (vec![reference_retention_edit(400, true)], &["after more than 400 days is PAID AGAIN"]),
    ];
    for (edits, expected) in table {
        let found = risks::warnings(&change_with_edits(&edits).unwrap());
        let is_expected =
            found.len() == expected.len() && found.iter().zip(expected).all(|(it, part)| it.contains(part));
        assert!(is_expected, "{edits:?}: {found:?}");
    }
    // Shortening history retention must also warn about repeated payments if references were retained beyond their own
    // period only as part of that history.
    let mut change = change_with_edits(&[Edit::SetHistoryRetention(Some(DAY_MS))]).unwrap();
    (change.before.keep_references_ms, change.after.keep_references_ms) = (Some(DAY_MS), Some(DAY_MS));
    assert!(risks::warnings(&change).concat().contains("PAID AGAIN"));
}

#[test]
fn only_governors_sign_except_after_a_restore() {
    let mut change = change_with_edits(&[Edit::ReplaceGovernor { old_key: party(31), new_key: party(34) }]).unwrap();
    assert!([31, 32, 34].iter().all(|number| sign::check_signer(&change, &party(*number)).is_ok()));
    assert!(sign::check_signer(&change, &party(1)).unwrap_err().message.contains("is not a governor"));
    change.restored = Some(RestorePoint::new(governed_status("venue").head, Hash::from_bytes([5; 32])));
    sign::check_signer(&change, &party(35)).unwrap();
    assert!(risks::warnings(&change).concat().contains("is undone, and can be PAID AGAIN"));
}

#[test]
fn a_node_counts_itself_and_each_running_validator_once() {
    let validator_status = |number: u8, state: &str| wire::ValidatorStatus {
        key: party(number).as_bytes().to_vec().into(),
        state: state.to_owned(),
        ..Default::default()
    };
    let silent = wire::ValidatorStatus { state: "unknown key".to_owned(), ..Default::default() };
    let running = [
        validator_status(11, "healthy"),
        validator_status(11, "healthy"),
        validator_status(12, "unknown key"),
        validator_status(13, "faulty: it lied"),
        silent,
    ];
    for (validators, expected) in [(&[1, 2, 3][..], 1), (&[1, 11], 2), (&[2, 11, 13], 1), (&[1, 11, 12], 3)] {
        assert_eq!(
            nodes::count_available_validators(Some(&party(1)), &running, &quorum(2, validators)),
            expected,
            "{validators:?}"
        );
    }
}

#[test]
fn the_status_lists_the_remaining_operator_steps() {
    let mut ledger = governed_status("venue");
    let members = BTreeMap::from([(1, true), (2, false), (7, true)]);
    let output = status::format_governance_status(&ledger, &members);
    let steps = ["seriatim admin promote 2", "seriatim admin join 3 HOST:PORT", "seriatim admin remove 7"];
    assert_eq!(output.json["member_steps"], serde_json::json!(steps));
    assert!(output.text.starts_with("stolen keys that it takes to move others' funds: 2\n"), "{}", output.text);
    assert_eq!(
        status::membership_commands(&ledger.settings, &[(1, true), (2, true), (7, true)].into()),
        [steps[2], steps[1]]
    );

    ledger.settings.validators.required = 1;
    ledger.incarnation = [8; 16];
    let output = status::format_governance_status(&ledger, &members);
    assert!(
        output.text.contains("funds: 1. To increase this, prepare `seriatim admin require-certificates 2`"),
        "{}",
        output.text
    );
    assert!(output.text.contains("approve-restore") && !output.text.contains("admin join"), "{}", output.text);
    assert_eq!(output.json["governance"]["restore_awaits_governors"], true);
}
