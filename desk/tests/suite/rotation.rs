//! Tests of a desk whose parties rotate their signing keys.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::party_file::{KeySource, PartyFile, write_policy_key};
use client::testkit::{LocalLedger, Mishap};
use client::verdict::{FixedKeys, ProofVerdict, ReceiptFile, verify_proof};
use client::{AddressBook, ChangeOutcome, Consistency, Key, KeySigner, PolicyStatus, sign_policy_change};
use desk::{Desk, DeskOptions, KeyDirectory};
use desk_engine::{DeskLocations, back_up};
use ledger::Party;
use ledger::policy::{Policy, Quorum, SignedPolicyChange};
use proto::{Problem, ProblemKind};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, options, pay, propose, run_process, strings_at, swap, with_desk, with_fields};
use crate::web_ui_review::fetch_screen;

pub(crate) async fn policy_status(ledger: &LocalLedger, party: Party) -> PolicyStatus {
    ledger.client().policy(&party, Consistency::Linearizable).await.unwrap()
}

pub(crate) async fn sign_and_apply_policy_change(
    ledger: &LocalLedger,
    mut change: SignedPolicyChange,
    keys: &[&dyn KeySigner],
) -> SignedPolicyChange {
    for key in keys {
        sign_policy_change(&mut change, *key).await.unwrap();
    }
    let outcome = ledger.client().change_policy(&change).await;
    assert!(matches!(outcome, ChangeOutcome::Applied(_)), "{outcome:?}");
    change
}

/// Rotates Alice's key to a new key in `key_file`. Returns her updated party file, which the desk does not have yet.
async fn rotate_key_on_ledger_only(ledger: &LocalLedger, directory: &Path, key_file: &str) -> PartyFile {
    let (founding, new) =
        (directory.join("keys/alice.key"), Key::from_seed(*blake3::hash(key_file.as_bytes()).as_bytes()));
    let mut file = PartyFile::open(&founding).unwrap();
    file.marker_secret = Some(ledger.client().derive_stop_marker_secret(&Key::load(&founding).unwrap()).await.unwrap());
    write_policy_key(&directory.join(key_file), &new).unwrap();
    let change = policy_status(ledger, file.party).await.set(Policy::single(new.public_key())).unwrap();
    let old = file.keys[0].open().unwrap();
    file.changes.push(sign_and_apply_policy_change(ledger, change, &[&*old, &new]).await);
    file.keys = vec![KeySource::File(directory.join(key_file))];
    file
}

fn install_party_file(directory: &Path, file: &PartyFile) {
    file.save(&directory.join("keys/alice.party")).unwrap();
}

/// Rotates Alice's key and installs her new party file. The rotation runs on another thread while the desk's thread is
/// blocked, so the desk sees both changes together.
fn rotate_key(ledger: &LocalLedger, directory: &Path, key_file: &str) -> PartyFile {
    let rotation = || run_process(rotate_key_on_ledger_only(ledger, directory, key_file));
    let file = std::thread::scope(|scope| scope.spawn(rotation).join().unwrap());
    install_party_file(directory, &file);
    file
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn party_warnings(desk: &TestDesk) -> String {
    strings_at(&desk.get("parties").await, "/warning").concat()
}

fn payment_from_bob(reference: &str, amount: &str) -> Value {
    with_fields(&pay(reference, amount), json!({ "party": "bob", "counterparty": "alice" }))
}

#[test]
fn every_kind_of_settlement_works_right_after_a_rotation() {
    with_desk(async |desk, ledger, directory| {
        let issue = json!({ "action": "issue", "reference": "I", "party": "alice", "deliver": "1 USD" });
        let withdrawal = json!({ "action": "withdraw", "reference": "W", "party": "alice" });
        let all =
            [swap("S"), pay("P", "1 USD"), issue, swap("S2"), propose("W"), withdrawal, propose("T"), accept("T")];
        for (number, instruction) in all.into_iter().enumerate() {
            rotate_key(ledger, directory, &format!("keys/alice-{number}.key"));
            desk.settle(instruction).await;
        }
        rotate_key(ledger, directory, "keys/netting.key");
        desk.queue(json!([pay("there", "9999 USD"), payment_from_bob("back", "9999 USD")])).await;
        assert_eq!(desk.wait_for_state("there", "settled").await["settlement"]["netted"], true);
        rotate_key(ledger, directory, "keys/file.key");
        crate::files::line_reports(&desk, "", "action,reference,party,counterparty,deliver\npay,F,alice,bob,10 USD\n")
            .await;
        assert_eq!(desk.free_balances("alice").await, ["15 BOND", "688.50 USD"]);
        let statement = desk.get("parties/alice/statement").await.to_string();
        assert!(statement.contains("688.50"), "{statement}");
        let second = TestDesk::open(ledger, directory, "second").await;
        assert_eq!(strings_at(&second.get("parties").await, "/name"), ["alice", "bob"], "a policy key is not a party");
    });
}

#[test]
fn queued_instructions_wait_for_a_rotated_key_to_be_installed_while_other_parties_settle() {
    with_desk(async |desk, ledger, directory| {
        desk.queue(pay("Q", "1 BOND")).await;
        let file = rotate_key_on_ledger_only(ledger, directory, "keys/new.key").await;
        desk.settle(payment_from_bob("funds", "1 BOND")).await;
        let waiting = desk.wait_for_state("Q", "on_hold").await;
        assert!(waiting["reason"].as_str().unwrap().contains("Copy its current party file"), "{waiting}");
        assert_eq!(desk.error_code(pay("P", "1 USD")).await, 418);
        wait_until(async || fetch_screen(&desk, "/metrics", None).await.1.contains("seriatim_desk_blocked_parties 1"))
            .await;
        install_party_file(directory, &file);
        desk.wait_for_state("Q", "settled").await;
    });
}

#[test]
fn a_blocked_party_settles_as_soon_as_its_party_file_is_installed() {
    with_desk(async |desk, ledger, directory| {
        let file = rotate_key_on_ledger_only(ledger, directory, "keys/new.key").await;
        wait_until(async || party_warnings(&desk).await.contains("Copy its current party file")).await;
        install_party_file(directory, &file);
        desk.settle(pay("P", "1 USD")).await;
    });
}

#[test]
fn a_fresh_desk_needs_the_marker_secret_and_then_honours_holds_and_cancellations() {
    with_desk(async |desk, ledger, directory| {
        desk.queue(["H", "C"].map(|it| with_fields(&pay(it, "1 USD"), json!({ "hold": true }))).into()).await;
        desk.change_instruction("C/cancel").await;
        let mut file = rotate_key(ledger, directory, "keys/new.key");
        let secret = file.marker_secret.take();
        install_party_file(directory, &file);
        fs::remove_file(directory.join("keys/alice.key")).unwrap();
        let fresh = TestDesk::open(ledger, directory, "fresh").await;
        let refused = fresh.post("settlements", pay("H", "1 USD")).await;
        assert!(refused["code"] == 418 && refused.to_string().contains("new-marker-secret"), "{refused}");
        fresh.settle(payment_from_bob("other", "1 BOND")).await;
        // The first desk can still pay, because it has its own copy of the marker secret, which it needs to find holds
        // and cancellations on the ledger.
        desk.settle(pay("P", "1 USD")).await;

        file.marker_secret = secret;
        install_party_file(directory, &file);
        wait_until(async || fresh.error_code(pay("Q", "1 USD")).await.is_null()).await;
        for stopped in ["H", "C"] {
            assert_eq!(fresh.error_code(pay(stopped, "1 USD")).await, 419);
        }
        file.marker_secret = Some([7; 32]);
        install_party_file(directory, &file);
        wait_until(async || party_warnings(&desk).await.contains("a different marker secret")).await;
        assert_eq!(desk.error_code(pay("R", "1 USD")).await, 418);
    });
}

#[test]
fn a_transaction_in_the_outbox_settles_once_after_a_rotation_and_a_restart() {
    for (instruction, expected_balance) in [(pay("CRASH", "1 USD"), "999.00 USD"), (swap("CRASH"), "899.50 USD")] {
        let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let options = || {
            let mut options = options(directory.path(), "serial");
            options.strategies.default_strategy = "serial".parse().unwrap();
            options
        };
        drop(run_process(TestDesk::open_funded(&ledger, directory.path())));
        run_process(async {
            let desk = TestDesk::open_with_options(&ledger, options()).await.unwrap();
            let outbox = directory.path().join("serial/outbox");
            let has_transaction =
                |file: &Path| fs::read(file).is_ok_and(|bytes| bytes.windows(5).any(|it| it == b"CRASH"));
            desk.node.plan(vec![Mishap::Hang; 100]);
            tokio::select! {
                response = desk.settle(instruction.clone()) => panic!("{response}"),
                () = wait_until(async || fs::read_dir(&outbox).unwrap().any(|file| has_transaction(&file.unwrap().path()))) => {}
            }
        });
        rotate_key(&ledger, directory.path(), "keys/new.key");
        run_process(async {
            let desk = TestDesk::open_with_options(&ledger, options()).await.unwrap();
            assert_eq!(desk.free_balances("alice").await.last().unwrap(), expected_balance);
            desk.settle(instruction).await;
            assert_eq!(desk.free_balances("alice").await.last().unwrap(), expected_balance);
        });
    }
}

#[test]
fn archived_proofs_and_receipts_verify_after_later_rotations_and_pruning() {
    with_desk(async |desk, ledger, directory| {
        rotate_key(ledger, directory, "keys/first.key");
        desk.settle(pay("P", "1 USD")).await;
        desk.settle(propose("T")).await;
        rotate_key(ledger, directory, "keys/second.key");
        desk.settle(accept("T")).await;
        desk.desk.archive_proofs_before_shutdown().await;
        ledger.prune_history();
        let keys = || FixedKeys::new(ledger.trusted());
        for reference in ["P", "T"] {
            let proof = desk.get(&format!("settlements/{reference}/proof")).await.to_string();
            assert_eq!(verify_proof(proof.as_bytes(), &mut keys()).unwrap().verdict(), ProofVerdict::Settled);
            let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
            let verify =
                |it: &Value| ReceiptFile::read(it.to_string().as_bytes())?.verify(&mut keys(), &AddressBook::default());
            assert_eq!(verify(&receipt).unwrap().verdict(), ProofVerdict::Settled);
            assert!(verify(&with_fields(&receipt, json!({ "policies": null }))).is_err(), "{reference}");
        }
    });
}

#[test]
fn a_pending_key_recovery_is_reported_until_vetoed_and_every_policy_change_is_saved() {
    with_desk(async |desk, ledger, directory| {
        let (alice, rescuer) = (Key::load(&directory.join("keys/alice.key")).unwrap(), Key::from_seed([8; 32]));
        let party = alice.party();
        let policy = Policy::single(party.into())
            .with_recovery(Quorum::new(1, [rescuer.public_key()]), Duration::from_secs(3_600));
        sign_and_apply_policy_change(
            ledger,
            policy_status(ledger, party).await.set(policy).unwrap(),
            &[&alice, &rescuer],
        )
        .await;
        let start = policy_status(ledger, party).await.start_recovery(Policy::single(rescuer.public_key())).unwrap();
        sign_and_apply_policy_change(ledger, start, &[&rescuer]).await;
        // The desk can still pay while the recovery is pending, because the signing policy lets the founding key spend.
        desk.settle(pay("P", "1 USD")).await;
        wait_until(async || party_warnings(&desk).await.contains("policy veto")).await;
        for (path, text) in [
            ("/", "recovery of alice"),
            ("/metrics", "desk_pending_recoveries 1"),
            ("/health/conditions", "unless it is vetoed"),
        ] {
            let page = fetch_screen(&desk, path, None).await.1;
            assert!(page.contains(text), "{page}");
        }
        let bob =
            desk.with_new_token(json!({ "name": "b", "rights": ["see"], "parties": ["bob"], "confined": true })).await;
        assert!(!fetch_screen(&bob, "/", None).await.1.contains("recovery of"));
        sign_and_apply_policy_change(ledger, policy_status(ledger, party).await.veto().unwrap(), &[&alice]).await;
        wait_until(async || party_warnings(&desk).await.is_empty()).await;
        let copy = directory.join(format!("first/policies/{}.party", party.address()));
        wait_until(async || {
            PartyFile::load(&copy).is_ok_and(|copy| copy.changes.len() == 3 && copy.marker_secret.is_none())
        })
        .await;
    });
}

#[test]
fn a_stored_policy_change_can_be_reapplied_after_a_ledger_restore() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    let (backup, copy) = run_process(async {
        TestDesk::open_funded(&ledger, root).await;
        let (backup, file) = (ledger.backup(), rotate_key(&ledger, root, "keys/new.key"));
        let copy = root.join(format!("first/policies/{}.party", file.party.address()));
        wait_until(async || copy.exists()).await;
        (backup, copy)
    });
    ledger.restore(&backup);
    run_process(async {
        let desk = TestDesk::open_with_options(
            &ledger,
            DeskOptions { should_rebuild_journal: true, ..options(root, "first") },
        )
        .await
        .unwrap();
        wait_until(async || party_warnings(&desk).await.contains("directory `policies`")).await;
        assert_eq!(desk.error_code(pay("P", "1 USD")).await, 418);
        sign_and_apply_policy_change(&ledger, PartyFile::load(&copy).unwrap().changes.remove(0), &[]).await;
        wait_until(async || party_warnings(&desk).await.is_empty()).await;
        desk.settle(pay("P", "1 USD")).await;
    });
}

#[test]
fn party_files_and_their_keys_are_checked_at_startup_and_included_in_backups() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    let open = |lost| {
        run_process(async { Desk::open_unless_state_is_lost(ledger.client(), options(root, "first"), lost).map(drop) })
    };
    drop(run_process(TestDesk::open_funded(&ledger, root)));
    open(None).unwrap();
    rotate_key(&ledger, root, "outside.key");
    open(None).unwrap();
    for (file, is_needed) in [("keys/alice.party", true), ("outside.key", true), ("keys/alice.key", false)] {
        fs::rename(root.join(file), root.join("away")).unwrap();
        assert_eq!(
            open(None).err().map(|fault| fault.to_string().contains("alice.party")),
            is_needed.then_some(true),
            "{file}"
        );
        fs::rename(root.join("away"), root.join(file)).unwrap();
    }
    let locations = DeskLocations { key_directory: Some(root.join("keys")), ..DeskLocations::default() };
    assert_eq!(back_up(&root.join("first"), locations, &root.join("backup"), &|_, _| {}).unwrap().keys, 3);
    fs::remove_file(root.join("outside.key")).unwrap();
    open(Some("keys")).unwrap();
    fs::rename(root.join("backup"), root.join("restored")).unwrap();
    run_process(async {
        let options = DeskOptions {
            key_service: Arc::new(KeyDirectory(root.join("restored/keys"))),
            ..options(root, "restored")
        };
        TestDesk::open_with_options(&ledger, options).await.unwrap().settle(pay("P", "1 USD")).await;
    });
}

#[test]
fn a_party_without_read_access_does_not_stall_others_and_catches_up_later() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    let issue = |reference, party, amount| json!({ "action": "issue", "reference": reference, "party": party, "deliver": amount });
    ledger.set_incarnation([1; 16]);
    drop(run_process(TestDesk::open_funded(&ledger, root)));
    run_process(async { TestDesk::open(&ledger, root, "other").await.settle(issue("MISSED", "alice", "1 USD")).await });
    let alice = Key::load(&root.join("keys/alice.key")).unwrap().party();
    ledger.require_read_credentials(&[alice]);
    run_process(async {
        let desk = TestDesk::open(&ledger, root, "first").await;
        let settled = desk.settle(issue("B", "bob", "1 BOND")).await;
        wait_until(async || party_warnings(&desk).await.contains("is blocked")).await;
        assert_eq!(desk.error_code(pay("P", "1 USD")).await, 418);
        assert!(!desk.get("settlements").await.to_string().contains("MISSED"));

        let (client, id) = (ledger.client(), settled["transaction"].as_str().unwrap().parse().unwrap());
        for file in ["keys/alice.key", "keys/bob.key"] {
            client.read_for(Arc::new(Key::load(&root.join(file)).unwrap()));
        }
        client.transaction(&id, Consistency::Local, false).await.unwrap();
        assert!(client.all_holdings(&alice).await.unwrap_err().message.contains("is blocked"));

        ledger.require_read_credentials(&[]);
        wait_until(async || party_warnings(&desk).await.is_empty()).await;
        assert!(desk.get("settlements").await.to_string().contains("MISSED"));
        desk.settle(pay("P", "1 USD")).await;
    });
}

#[test]
fn a_desk_starts_although_a_private_ledger_withholds_an_outcome() {
    for has_settled in [false, true] {
        let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let root = directory.path();
        ledger.set_incarnation([1; 16]);
        let node = run_process(async {
            TestDesk::open_funded(&ledger, root).await;
            let mut options = options(root, "serial");
            options.strategies.default_strategy = "serial".parse().unwrap();
            let desk = TestDesk::open_with_options(&ledger, options).await.unwrap();
            desk.node.hold_submissions();
            let issue = with_fields(&pay("CRASH", "1 USD"), json!({ "action": "issue", "counterparty": "alice" }));
            tokio::select! {
                response = desk.settle(issue) => panic!("{response}"),
                () = desk.node.wait_until_held(1) => Arc::clone(&desk.node),
            }
        });
        run_process(async {
            if has_settled {
                node.release_submissions();
            }
            let file = rotate_key_on_ledger_only(&ledger, root, "keys/new.key").await;
            ledger.require_read_credentials(&[]);
            ledger.clock().advance(Duration::from_secs(600));
            // Refuse all submissions, so that the desk cannot learn the outcome by resubmitting the transaction.
            node.plan(vec![Mishap::Refuse(Problem::new(ProblemKind::Forbidden, "retired keys")); 10_000]);
            node.release_submissions();
            let desk = TestDesk::open_with_node(&ledger, node, options(root, "serial")).await.unwrap();
            desk.node.forget_plans();
            let unknown = desk.get("settlements/CRASH").await.to_string();
            // The test ledger shows all events to any valid credential, so the journal may already have the outcome.
            assert!(unknown.contains("Forbidden") || (has_settled && unknown.contains("\"settled\"")), "{unknown}");
            install_party_file(root, &file);
            wait_until(async || desk.error_code(pay("P", "10 USD")).await.is_null()).await;
            let issue = with_fields(&pay("CRASH", "1 USD"), json!({ "action": "issue", "counterparty": "alice" }));
            desk.settle(issue).await;
            assert_eq!(desk.free_balances("alice").await, ["991.00 USD"], "settled before: {has_settled}");
        });
    }
}

#[test]
fn a_desk_starts_after_both_signers_of_a_stored_swap_have_rotated_on_a_private_ledger() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    ledger.set_incarnation([1; 16]);
    drop(run_process(TestDesk::open_funded(&ledger, root)));
    run_process(async {
        let mut options = options(root, "serial");
        options.strategies.default_strategy = "serial".parse().unwrap();
        let desk = TestDesk::open_with_options(&ledger, options).await.unwrap();
        desk.node.hold_submissions();
        tokio::select! {
            response = desk.settle(swap("CRASH")) => panic!("{response}"),
            () = desk.node.wait_until_held(1) => {}
        }
    });
    run_process(async {
        for file in ["keys/alice.key", "keys/bob.key"] {
            let (old, new) = (Key::load(&root.join(file)).unwrap(), Key::from_seed([9; 32]));
            let change = policy_status(&ledger, old.party()).await.set(Policy::single(new.public_key())).unwrap();
            sign_and_apply_policy_change(&ledger, change, &[&old, &new]).await;
        }
        ledger.require_read_credentials(&[]);
        ledger.clock().advance(Duration::from_secs(600));
        let unknown = TestDesk::open(&ledger, root, "serial").await.get("settlements/CRASH").await.to_string();
        assert!(unknown.contains("Forbidden"), "{unknown}");
    });
}

#[test]
fn an_unrelated_party_file_is_ignored_but_a_corrupt_one_is_reported() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    let open = || {
        run_process(async { Desk::open_unless_state_is_lost(ledger.client(), options(root, "first"), None).map(drop) })
    };
    drop(run_process(TestDesk::open_funded(&ledger, root)));
    let party = rotate_key(&ledger, root, "keys/new.key").party.to_string();
    let unrelated = [json!({ "party": party }).to_string(), party, String::new()];
    for text in &unrelated {
        fs::write(root.join("keys/bob.party"), text).unwrap();
        open().unwrap();
    }
    for text in unrelated.iter().map(String::as_str).chain(["party = 1"]) {
        fs::write(root.join("keys/alice.party"), text).unwrap();
        assert!(open().unwrap_err().to_string().contains("alice.party"), "{text}");
    }
}

#[test]
fn a_policy_rollback_is_reported_until_the_lost_change_is_discarded() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let root = directory.path();
    let (backup, mut file) = run_process(async {
        TestDesk::open_funded(&ledger, root).await;
        let (backup, file) = (ledger.backup(), rotate_key(&ledger, root, "keys/new.key"));
        wait_until(async || root.join(format!("first/policies/{}.party", file.party.address())).exists()).await;
        (backup, file)
    });
    ledger.restore(&backup);
    run_process(async {
        // Set a different policy on the restored ledger, which lets both the desk's new key and the previously revoked
        // key spend.
        let (old, new) = (Key::load(&root.join("keys/alice.key")).unwrap(), file.keys[0].open().unwrap());
        let mut policy = Policy::single(old.public_key());
        policy.spend = Quorum::new(1, [old.public_key(), new.public_key()]);
        sign_and_apply_policy_change(
            &ledger,
            policy_status(&ledger, file.party).await.set(policy).unwrap(),
            &[&old, &*new],
        )
        .await;
        let desk = TestDesk::open_with_options(
            &ledger,
            DeskOptions { should_rebuild_journal: true, ..options(root, "first") },
        )
        .await
        .unwrap();
        assert_eq!(desk.error_code(pay("P", "1 USD")).await, 418);
        wait_until(async || party_warnings(&desk).await.contains("discard-lost-changes")).await;
        file.changes.clear();
        install_party_file(root, &file);
        wait_until(async || desk.error_code(pay("P", "1 USD")).await.is_null()).await;
        assert!(party_warnings(&desk).await.contains("discard-lost-changes"));
        fs::rename(root.join("first/policies"), root.join("reviewed")).unwrap();
        wait_until(async || party_warnings(&desk).await.is_empty()).await;
    });
}
