//! Tests against SoftHSM2, with tokens in temporary directories.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, KeyType, ObjectClass};
use cryptoki::session::{Session, UserType};
use futures::future::join_all;
use ledger::policy::{P256Key, PublicKey};
use ledger::signature::SigningKey;
use pkcs11::Algorithm::{Ed25519, P256};
use pkcs11::{Fault, TokenSigningKey, Uri};

const MODULE_PATH: &str = "/usr/lib/softhsm/libsofthsm2.so";
const PIN: &str = "correct pin";

/// A SoftHSM2 test directory with two tokens, `bank` and `spare`.
struct Hsm(PathBuf);

impl Hsm {
    /// Reruns the current test in a child process, because SoftHSM2 is configured through the environment. Returns the
    /// fixture in the child, and `None` in the parent.
    fn in_child_process() -> Option<Self> {
        if let Some(directory) = env::var_os("TEST_HSM") {
            return Some(Self(directory.into()));
        }
        let directory = tempfile::tempdir().unwrap();
        let (tokens, configuration) = (directory.path().join("tokens"), directory.path().join("softhsm2.conf"));
        fs::create_dir(&tokens).unwrap();
        fs::write(&configuration, format!("directories.tokendir = {}\n", tokens.display())).unwrap();
        let run = |program: &Path, arguments: &[&str]| {
            let mut command = Command::new(program);
            command.args(arguments).env("SOFTHSM2_CONF", &configuration).env("TEST_HSM", directory.path());
            let output = command
                .env("TEST_PIN", PIN)
                .env("XDG_STATE_HOME", directory.path())
                .output()
                .expect("softhsm2 is installed");
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            assert!(output.status.success(), "{}: {text}", output.status);
            text
        };
        for label in ["bank", "spare"] {
            run(
                Path::new("softhsm2-util"),
                &["--init-token", "--free", "--label", label, "--pin", PIN, "--so-pin", "0000"],
            );
        }
        Self(directory.path().to_owned()).store_pin(PIN);
        assert!(
            run(&env::current_exe().unwrap(), &["--include-ignored", "--exact", thread::current().name().unwrap()])
                .contains("1 passed")
        );
        None
    }

    fn store_pin(&self, pin: &str) {
        fs::write(self.0.join("pin"), format!("\u{feff}{pin}\r\n")).unwrap();
        fs::set_permissions(self.0.join("pin"), fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn uri(&self, path: &str) -> Uri {
        format!("pkcs11:{path}?module-path={MODULE_PATH}&pin-source=file:{}/pin", self.0.display()).parse().unwrap()
    }

    /// Opens the Ed25519 key `ed` and the P-256 key `ec` on the `bank` token, generating them if they do not exist.
    fn open_or_generate_keys(&self) -> [TokenSigningKey; 2] {
        [("token=bank;object=ed", Ed25519), ("token=bank;object=ec", P256)]
            .map(|(path, algorithm)| TokenSigningKey::open_or_generate(&self.uri(path), algorithm).unwrap())
    }
}

fn load_library() -> Pkcs11 {
    Pkcs11::new(MODULE_PATH).unwrap()
}

/// Opens a session on the `bank` token. The session shares its login state with the keys under test.
fn open_session() -> Session {
    let library = load_library();
    let mut slots = library.get_slots_with_token().unwrap().into_iter();
    library
        .open_rw_session(slots.find(|slot| library.get_token_info(*slot).unwrap().label() == "bank").unwrap())
        .unwrap()
}

/// Asserts that `keys` produce valid signatures concurrently. Signs often enough for the token to produce both high-S
/// and low-S ECDSA signatures.
async fn assert_signing(keys: &[TokenSigningKey]) {
    let sign = async |(byte, key): (u8, &TokenSigningKey)| {
        assert!(key.public_key().verifies(&[byte; 48], &key.sign([byte; 48]).await.unwrap()));
    };
    join_all((0..48).zip(keys.iter().cycle()).map(sign)).await;
}

#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_generates_keys_once_and_signs_with_both_algorithms() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let keys = hsm.open_or_generate_keys();
    let public = keys.each_ref().map(TokenSigningKey::public_key);
    assert!(matches!(public, [PublicKey::Ed25519(_), PublicKey::P256(_)]));
    assert_eq!(hsm.open_or_generate_keys().map(|key| key.public_key()), public);
    assert_signing(&hsm.open_or_generate_keys()).await;
    assert_eq!(open_session().find_objects(&[Attribute::NeverExtractable(true)]).unwrap().len(), 2);

    open_session().logout().unwrap();
    let uri = format!("pkcs11:token=bank;object=ec;type=private?module-path={MODULE_PATH}&pin-source=env:TEST_PIN");
    assert_eq!(TokenSigningKey::open(&uri.parse().unwrap()).unwrap().public_key(), public[1]);
}

#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_keys_survive_the_loss_of_their_login_and_sessions() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let keys = hsm.open_or_generate_keys();
    assert_signing(&keys).await;
    open_session().logout().unwrap();
    assert_signing(&keys).await;
    load_library().finalize().unwrap();
    assert_signing(&keys).await;
    load_library().finalize().unwrap();
    load_library().initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)).unwrap();
    assert_signing(&keys).await;
}

#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_keys_work_again_when_their_token_returns() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let (keys, tokens, removed) = (hsm.open_or_generate_keys(), hsm.0.join("tokens"), hsm.0.join("removed"));
    fs::rename(&tokens, &removed).unwrap();
    fs::create_dir(&tokens).unwrap();
    assert_eq!(keys[0].sign([0; 48]).await, Err(Fault::TokenNotFound(Vec::new())));
    fs::rename(&removed, &tokens).unwrap();
    for _ in 0..100 {
        if keys[0].sign([0; 48]).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    assert_signing(&keys).await;
}

#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_receives_a_wrong_pin_only_once() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let keys = hsm.open_or_generate_keys();
    open_session().logout().unwrap();
    hsm.store_pin("wrong pin");
    let results = join_all(keys.iter().cycle().take(16).map(|key| key.sign([0; 48]))).await;
    let record = fs::read_dir(hsm.0.join("seriatim/rejected-pins")).unwrap().next().unwrap().unwrap().path();
    let rejected_earlier = Fault::PinPreviouslyRejected(Some(record));
    let count = |fault| results.iter().filter(|result| result.as_ref().err() == Some(&fault)).count();
    assert_eq!((count(Fault::WrongPin), count(rejected_earlier.clone())), (1, 15), "{results:?}");

    // Check that the wrong PIN is not sent again: clear the token's failed-login flag with a successful login, and
    // verify that the flag stays clear.
    let session = open_session();
    let has_failures =
        || load_library().get_token_info(session.get_session_info().unwrap().slot_id()).unwrap().user_pin_count_low();
    assert!(has_failures());
    session.login(UserType::User, Some(&PIN.into())).unwrap();
    session.logout().unwrap();
    assert_eq!(TokenSigningKey::open(&hsm.uri("object=other;token=bank")).unwrap_err(), rejected_earlier.clone());
    assert_eq!(keys[0].sign([0; 48]).await, Err(rejected_earlier.clone()));
    assert!(!has_failures());

    hsm.store_pin(PIN);
    assert_signing(&keys).await;
    assert!(!format!("{keys:?}").contains(PIN));
}

#[test]
#[ignore = "needs softhsm2"]
fn softhsm_uris_must_select_one_suitable_key() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let _logged_in = hsm.open_or_generate_keys();
    let secp256k1 = Attribute::EcParams(vec![0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x0a]);
    let (session, label) = (open_session(), Attribute::Label(b"k1".to_vec()));
    session.generate_key_pair(&Mechanism::EccKeyPairGen, &[secp256k1, label.clone()], &[label]).unwrap();
    let (curve, label) = (b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07".to_vec(), Attribute::Label(b"always".to_vec()));
    session
        .generate_key_pair(
            &Mechanism::EccKeyPairGen,
            &[Attribute::EcParams(curve)],
            &[label, Attribute::AlwaysAuthenticate(true)],
        )
        .unwrap();
    let other_user = format!("pkcs11:token=bank;object=ed?module-path={MODULE_PATH}&pin-source=env:TEST_HSM");
    assert!(TokenSigningKey::open(&other_user.parse().unwrap()).unwrap_err().to_string().contains("different PIN"));
    for (path, algorithm, expected) in [
        ("token=bank;object=always", None, "for every signature"),
        ("object=ed", None, "2 tokens match"),
        ("token=bank", None, "4 private keys match"),
        ("token=spare;object=ed", None, "no private key"),
        ("token=bank;object=k1", None, "neither"),
        ("token=bank;object=ed", Some(P256), "another algorithm"),
        ("token=bank;object=ed;id=%01", Some(Ed25519), "already has this label"),
        ("token=spare", Some(Ed25519), "object=LABEL"),
        ("token=bank;serial=0;object=ed", None, "\"spare\""),
    ] {
        let uri = hsm.uri(path);
        let opened =
            algorithm.map_or_else(|| TokenSigningKey::open(&uri), |kind| TokenSigningKey::open_or_generate(&uri, kind));
        assert!(opened.as_ref().is_err_and(|fault| fault.to_string().contains(expected)), "{path}: {opened:?}");
    }
}

/// Checks that public keys stored as raw curve points can be read. The test stores them itself, because SoftHSM2
/// generates DER-wrapped points. The points belong to other private keys, so signature verification must fail.
#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_raw_points_are_read_and_signatures_are_verified() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let _logged_in = hsm.open_or_generate_keys();
    let (session, ed) = (open_session(), *SigningKey::from_seed([1; 32]).party().as_bytes());
    let PublicKey::P256(ec) = P256Key::from_seed([1; 32]).public_key() else { unreachable!() };
    for (label, kind, point, public) in [
        ("ed", KeyType::EC_EDWARDS, ed.to_vec(), PublicKey::Ed25519(ed)),
        ("ec", KeyType::EC, ec.to_vec(), PublicKey::P256(ec)),
    ] {
        let mut template = vec![Attribute::Class(ObjectClass::PUBLIC_KEY), Attribute::Label(label.into())];
        session.destroy_object(session.find_objects(&template).unwrap()[0]).unwrap();
        template.extend([Attribute::KeyType(kind), Attribute::EcParams(vec![0]), Attribute::EcPoint(point)]);
        session.create_object(&template).unwrap();
        let key = TokenSigningKey::open(&hsm.uri(&format!("token=bank;object={label}"))).unwrap();
        assert_eq!((key.public_key(), key.sign([0; 48]).await), (public, Err(Fault::InvalidSignature)));
    }
}

#[tokio::test]
#[ignore = "needs softhsm2"]
async fn softhsm_is_logged_in_only_from_the_first_signature_until_the_last_key_is_dropped() {
    let Some(hsm) = Hsm::in_child_process() else { return };
    let public = hsm.open_or_generate_keys()[0].public_key();
    let is_logged_in =
        || !open_session().find_objects(&[Attribute::Class(ObjectClass::PRIVATE_KEY)]).unwrap().is_empty();
    let key = TokenSigningKey::open_with_deferred_login(&hsm.uri("token=bank;object=ed")).unwrap();
    assert_eq!((key.public_key(), is_logged_in()), (public, false));
    key.sign([0; 48]).await.unwrap();
    assert!(is_logged_in());
    drop(key);
    assert!(!is_logged_in());
}
