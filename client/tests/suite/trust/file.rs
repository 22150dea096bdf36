//! Tests of the trust file under manual edits and concurrent access.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use client::trust::{Acceptance, Trust, TrustFault, TrustFile};
use tempfile::TempDir;

use super::scripted::ScriptedLedger;

async fn create_trust_file(ledger: &ScriptedLedger) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trust.toml");
    TrustFile::create(&path, Trust::fetch(&ledger.client(), None).await.unwrap()).unwrap();
    (directory, path)
}

#[tokio::test(start_paused = true)]
async fn a_file_opens_after_re_encoding_but_not_after_an_edit() {
    let mut ledger = ScriptedLedger::governed();
    ledger.replace_node();
    let (_directory, path) = create_trust_file(&ledger).await;
    let (text, trust) = (fs::read_to_string(&path).unwrap(), TrustFile::open(&path).unwrap().trust().clone());
    let node = ledger.running_nodes[0].to_string();
    let utf16 = [0xFF, 0xFE].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
    let equivalent_texts =
        [text.replace('\n', "\r\n"), format!("\u{feff}# mine\n{text}"), text.replace(&node, &node.to_uppercase())];
    for bytes in equivalent_texts.map(String::into_bytes).into_iter().chain([utf16]) {
        fs::write(&path, bytes).unwrap();
        assert_eq!(TrustFile::open(&path).unwrap().trust(), &trust);
    }
    for (edited, expected_message) in [
        (text.replace(&node, &ledger.new_key().to_string()), "its fingerprint is inconsistent"),
        (text.replacen("required = 2", "required = 1", 1), "its fingerprint is inconsistent"),
        (text.replace("last_epoch = ", "last_epoch = 9"), "its checksum is inconsistent"),
        (text.replace("batch = \"", "batch = \"9"), "its batch is inconsistent"),
        (text.replace("\"venue\"", "\"other\""), "belongs to a different ledger"),
        (text.replace("format = 1", "format = 2"), "use a newer binary"),
        (format!("extra = 1\n{text}"), "unknown field"),
        (text[..text.find("[[retired]]").unwrap()].to_owned(), "edited or corrupted"),
        (text[..text.len() / 2].to_owned(), "edited or corrupted"),
        ("\u{1b}[2J".to_owned(), "not a trust file"),
        (String::new(), "not a trust file"),
    ] {
        fs::write(&path, edited).unwrap();
        let fault = TrustFile::open(&path).unwrap_err().to_string();
        assert!(
            fault.contains(expected_message) && fault.contains("trust.toml") && !fault.contains('\u{1b}'),
            "{fault}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_never_overwritten_by_a_new_one() {
    let (_directory, path) = create_trust_file(&ScriptedLedger::governed()).await;
    let (before, other) = (fs::read(&path).unwrap(), ScriptedLedger::new("other", 0));
    let refused = TrustFile::create(&path, Trust::fetch(&other.client(), None).await.unwrap()).unwrap_err();
    assert!(refused.to_string().contains("already exists"), "{refused}");
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn a_read_only_trust_file_is_not_modified_and_a_rollback_is_still_detected() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = create_trust_file(&ledger).await;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
    let (before, earlier, mut file) = (fs::read(&path).unwrap(), ledger.clone(), TrustFile::open(&path).unwrap());
    ledger.add_transactions(2);
    file.update(&ledger.client(), Acceptance::default()).await.unwrap();
    assert!(!file.is_saved());
    let refused = file.update(&earlier.client(), Acceptance::default()).await;
    assert!(matches!(refused, Err(TrustFault::Conflict(_))), "{refused:?}");
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn clients_that_share_a_trust_file_detect_a_fork_between_their_nodes() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = create_trust_file(&ledger).await;
    let [mut one, mut other] = [(); 2].map(|()| TrustFile::open(&path).unwrap());
    let mut fork = ledger.forked();
    ledger.add_transactions(2);
    fork.add_transactions(3);
    let (ledger_client, fork_client) = (ledger.client(), fork.client());
    let both = tokio::join!(
        one.update(&ledger_client, Acceptance::default()),
        other.update(&fork_client, Acceptance::default())
    );
    assert!(both.0.is_ok() != both.1.is_ok(), "{both:?}");
    let conflict = TrustFile::open(&path).unwrap().trust().conflict().cloned().unwrap();
    let recorded_heads = [conflict.known.head, conflict.found.head];
    assert!(recorded_heads.contains(&ledger.head().head) && recorded_heads.contains(&fork.head().head));
}

#[tokio::test(start_paused = true)]
async fn heads_observed_by_concurrent_threads_are_all_recorded() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = create_trust_file(&ledger).await;
    (0..8).for_each(|_| ledger.add_transactions(1));
    std::thread::scope(|threads| {
        for signed in ledger.heads.iter().rev().take(8) {
            threads.spawn(|| TrustFile::open(&path).unwrap().observe(signed).unwrap());
        }
    });
    let update = TrustFile::open(&path).unwrap().update(&ledger.client(), Acceptance::default()).await.unwrap();
    assert_eq!(update.compared, 8);
}
