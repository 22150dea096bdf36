//! Tests of key files and of party files, which list the keys that sign for a party.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use client::party_file::{KeySource, PartyFile, PartyFileFault, read_key, write_policy_key};
use client::testkit::LocalLedger;
use client::{ChangeOutcome, Client, Consistency, Key, sign_policy_change};
use ledger::policy::{Policy, SignedPolicyChange};
use tempfile::{TempDir, tempdir};

fn key(seed: u8) -> Key {
    Key::from_seed([seed; 32])
}

/// Creates the party file `keys/alice.party`, which lists `new.key`, next to the founding key `alice.key`.
fn saved_party_file() -> (TempDir, PathBuf, PartyFile) {
    let (directory, mut file) = (tempdir().unwrap(), PartyFile::new(key(1).party()));
    let path = directory.path().join("keys/alice.party");
    fs::create_dir(path.parent().unwrap()).unwrap();
    key(1).save(&path.with_extension("key")).unwrap();
    write_policy_key(&path.with_file_name("new.key"), &key(2)).unwrap();
    file.keys.push(KeySource::File(path.with_file_name("new.key")));
    file.marker_secret = Some([0xab; 32]);
    file.save(&path).unwrap();
    (directory, path, file)
}

async fn rotate_to(client: &Client, new: Key) -> SignedPolicyChange {
    let status = client.policy(&key(1).party(), Consistency::Linearizable).await.unwrap();
    let mut change = status.set(Policy::single(new.party().into())).unwrap();
    for signer in [key(1), new] {
        sign_policy_change(&mut change, &signer).await.unwrap();
    }
    assert!(matches!(client.change_policy(&change).await, ChangeOutcome::Applied(_)));
    change
}

#[test]
fn a_party_file_has_owner_only_permissions_and_can_be_moved_with_its_keys() {
    let (directory, path, file) = saved_party_file();
    assert_eq!(PartyFile::load(&path).unwrap(), file);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 3);
    let path_of = |name| directory.path().join(name);
    fs::rename(path_of("keys"), path_of("moved")).unwrap();
    symlink("moved/alice.party", path_of("first.party")).unwrap();
    symlink("moved/alice.key", path_of("second.key")).unwrap();
    for name in ["moved/alice.party", "moved/alice.key", "first.party", "second.key"] {
        let keys = PartyFile::open(&path_of(name)).unwrap().open_keys().unwrap();
        assert_eq!(keys[0].public_key(), key(2).party().into(), "{name}");
    }
}

#[test]
fn a_party_file_with_a_bom_other_line_ends_or_utf16_is_read_and_updated() {
    let (_directory, path, mut file) = saved_party_file();
    let text = format!("\u{feff}{}", fs::read_to_string(&path).unwrap().replace("= 1\n", "= 1 # ours\n"))
        .replace('\n', "\r\n");
    let original = file.clone();
    file.keys.push("pkcs11:object=k?module-path=/m.so".parse().unwrap());
    for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.clone().into_bytes()] {
        fs::write(&path, bytes).unwrap();
        assert_eq!(PartyFile::load(&path).unwrap(), original);
        file.save(&path).unwrap();
        assert_eq!(PartyFile::load(&path).unwrap(), file);
        assert!(fs::read_to_string(&path).unwrap().contains("# ours\r\n"));
    }
    fs::write(&path, text.replace('\n', "")).unwrap();
    assert_eq!(PartyFile::open(&path).unwrap(), original);
    assert!(file.open_keys().is_err());
    assert_eq!(file.available_keys().unwrap().len(), 1);
}

#[test]
fn an_invalid_party_file_is_refused_without_quoting_secrets() {
    let (_directory, path, mut file) = saved_party_file();
    let (text, with_pin) = (fs::read_to_string(&path).unwrap(), "pkcs11:object=k?module-path=/m.so&pin-value=abab");
    file.keys.push(with_pin.parse().unwrap());
    assert!(!format!("{file:?} {} {}", file.keys[1], file.save(&path).unwrap_err()).contains("abab"));
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
    for (old, new, advice) in [
        ("format = 1", "format = 3\nfuture = 1", "upgrade"),
        ("format = 1", "", "format = 1"),
        ("keys =", "key =", "\"key\" is unknown"),
        ("party1", "party1q", "`party` is invalid"),
        ("\"abab", "abab", "line 7"),
        ("\"abab", "\"", "`marker_secret` is invalid"),
        ("format = 1", "format = 1\nchanges = [\"00\"]", "entry 1 of `changes`"),
        ("new.key", with_pin, "pin-source"),
    ] {
        fs::write(&path, text.replace(old, new)).unwrap();
        let message = PartyFile::open(&path.with_extension("key")).unwrap_err().to_string();
        assert!(message.contains(advice) && !message.contains("abab"), "{new}: {message}");
    }
}

#[test]
fn key_and_party_files_are_never_loaded_or_overwritten_for_the_wrong_party() {
    let (_directory, path, file) = saved_party_file();
    let (founding, policy_key) = (path.with_extension("key"), path.with_file_name("new.key"));
    let refusal = |path: &Path| Key::load(path).unwrap_err().to_string();
    assert!(refusal(&policy_key).contains("NAME.party") && refusal(&path).contains("account_from_file"));
    assert!(PartyFile::open(&policy_key).is_err() && write_policy_key(&policy_key, &key(3)).is_err());
    assert!(file.save(&founding).is_err() && PartyFile::new(key(3).party()).save(&path).is_err());
    assert_eq!(
        [&founding, &policy_key].map(|path| read_key(path).unwrap().party()),
        [1, 2].map(|seed| key(seed).party())
    );

    fs::remove_file(&founding).unwrap();
    assert_eq!(PartyFile::open(&founding).unwrap(), file);
    key(3).save(&founding).unwrap();
    assert!(PartyFile::open(&founding).unwrap_err().to_string().contains("another party"));
    fs::write(&path, key(3).party().address()).unwrap();
    assert_eq!(PartyFile::open(&founding).unwrap().party, key(3).party(), "a script's own file is ignored");
}

#[tokio::test(start_paused = true)]
async fn a_party_file_detects_another_ledger_and_a_rollback() {
    let ((_directory, path, mut file), ledger) = (saved_party_file(), LocalLedger::new("test"));
    let backup = ledger.backup();
    file.changes.push(rotate_to(&ledger.client(), key(2)).await);
    file.save(&path).unwrap();
    let file = PartyFile::load(&path).unwrap();
    file.signer(&ledger.client()).await.unwrap();
    assert!(matches!(
        file.signer(&LocalLedger::new("other").client()).await,
        Err(PartyFileFault::OtherLedger { .. })
    ));

    ledger.restore(&backup);
    assert!(matches!(file.signer(&ledger.client()).await, Err(PartyFileFault::RolledBack { .. })));
    rotate_to(&ledger.client(), key(3)).await;
    assert!(
        matches!(file.signer(&ledger.client()).await, Err(PartyFileFault::RolledBack { .. })),
        "same revision"
    );
}
