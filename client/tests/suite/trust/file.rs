//! Tests of the trust file under manual edits and concurrent access.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use client::trust::{Acceptance, Trust, TrustFault, TrustFile};
use tempfile::TempDir;

use super::scripted::ScriptedLedger;

async fn file_of(ledger: &ScriptedLedger) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trust.toml");
    TrustFile::create(&path, Trust::fetch(&ledger.client(), None).await.unwrap()).unwrap();
    (directory, path)
}

#[tokio::test(start_paused = true)]
async fn a_file_opens_however_it_was_saved_and_not_after_an_edit() {
    let mut ledger = ScriptedLedger::governed();
    ledger.replace_node();
    let (_directory, path) = file_of(&ledger).await;
    let (text, trust) = (fs::read_to_string(&path).unwrap(), TrustFile::open(&path).unwrap().trust().clone());
    let node = ledger.running[0].to_string();
    let utf16 = [0xFF, 0xFE].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
    let same =
        [text.replace('\n', "\r\n"), format!("\u{feff}# mine\n{text}"), text.replace(&node, &node.to_uppercase())];
    for bytes in same.map(String::into_bytes).into_iter().chain([utf16]) {
        fs::write(&path, bytes).unwrap();
        assert_eq!(TrustFile::open(&path).unwrap().trust(), &trust);
    }
    for (edited, named) in [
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
        assert!(fault.contains(named) && fault.contains("trust.toml") && !fault.contains('\u{1b}'), "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_never_overwritten_by_a_new_one() {
    let (_directory, path) = file_of(&ScriptedLedger::governed()).await;
    let (before, other) = (fs::read(&path).unwrap(), ScriptedLedger::new("other", 0));
    let refused = TrustFile::create(&path, Trust::fetch(&other.client(), None).await.unwrap()).unwrap_err();
    assert!(refused.to_string().contains("already exists"), "{refused}");
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn a_read_only_file_stays_as_it_is_and_its_holder_still_notices_a_rollback() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = file_of(&ledger).await;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
    let (before, earlier, mut file) = (fs::read(&path).unwrap(), ledger.clone(), TrustFile::open(&path).unwrap());
    ledger.transact(2);
    file.update(&ledger.client(), Acceptance::default()).await.unwrap();
    assert!(!file.is_saved());
    let refused = file.update(&earlier.client(), Acceptance::default()).await;
    assert!(matches!(refused, Err(TrustFault::Conflict(_))), "{refused:?}");
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn holders_of_one_file_notice_a_fork_between_their_nodes() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = file_of(&ledger).await;
    let [mut one, mut other] = [(); 2].map(|()| TrustFile::open(&path).unwrap());
    let mut fork = ledger.forked();
    ledger.transact(2);
    fork.transact(3);
    let (at_ledger, at_fork) = (ledger.client(), fork.client());
    let both =
        tokio::join!(one.update(&at_ledger, Acceptance::default()), other.update(&at_fork, Acceptance::default()));
    assert!(both.0.is_ok() != both.1.is_ok(), "{both:?}");
    let conflict = TrustFile::open(&path).unwrap().trust().conflict().cloned().unwrap();
    let kept = [conflict.known.head, conflict.found.head];
    assert!(kept.contains(&ledger.head().head) && kept.contains(&fork.head().head));
}

#[tokio::test(start_paused = true)]
async fn heads_that_many_threads_see_at_once_are_all_kept() {
    let mut ledger = ScriptedLedger::governed();
    let (_directory, path) = file_of(&ledger).await;
    (0..8).for_each(|_| ledger.transact(1));
    std::thread::scope(|threads| {
        for signed in ledger.heads.iter().rev().take(8) {
            threads.spawn(|| TrustFile::open(&path).unwrap().observe(signed).unwrap());
        }
    });
    let update = TrustFile::open(&path).unwrap().update(&ledger.client(), Acceptance::default()).await.unwrap();
    assert_eq!(update.compared, 8);
}
