//! Tests that real-world party names are accepted, and that a name is never silently reassigned.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use client::testkit::LocalLedger;
use client::{Key, Signer};
use desk::{DeskOptions, KeyDirectory};
use desk_engine::{DeskFault, KeyService};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, options, pay, response_json, run_process, strings_at, with_desk, with_fields};

const NAME_TAKEN: u16 = proto::problem::codes::NAME_TAKEN;
const NO_KEY: u16 = proto::problem::codes::NO_SIGNING_KEY;

async fn find_party(desk: &TestDesk, name: &str) -> Value {
    let all = desk.get("parties").await;
    all.as_array().unwrap().iter().find(|party| party["name"] == name).cloned().unwrap_or_default()
}

fn field_contains(response: &Value, field: &str, expected: &str) -> bool {
    response[field].as_str().is_some_and(|text| text.contains(expected))
}

/// Populates `directory` by starting a desk, funding Alice and Bob, and stopping the desk. Returns Alice's address.
fn set_up_desk_directory(ledger: &LocalLedger, directory: &Path) -> String {
    run_process(async {
        find_party(&TestDesk::open_funded(ledger, directory).await, "alice").await["address"].as_str().unwrap().into()
    })
}

fn other_key() -> Key {
    Key::from_seed([9; 32])
}

#[test]
fn real_world_party_names_are_accepted() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let names = ["Société Générale", "0161", "529900T8BM49AURSDO55", "deutdeff", "Nord A/S", "a/../../b"];
    let parties = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        for name in names {
            assert_eq!(desk.post_ok("parties", json!({ "name": name })).await["name"], name);
            desk.settle(with_fields(&pay(name, "1.00 USD"), json!({ "counterparty": name.to_uppercase() }))).await;
        }
        assert_eq!(desk.post_ok("parties", json!({ "name": "DEUTDEFFXXX" })).await["name"], "deutdeff");
        let issue =
            json!({ "action": "issue", "reference": "I", "party": names[0], "deliver": "5 EUR@Société Générale" });
        assert_eq!(desk.settle(issue).await["legs"][0]["amount"], "5 EUR@Société Générale");
        let rows =
            "pay,F1,Société Générale,0161,2 EUR@Société Générale\npay,F2,0161,DEUTDEFFXXX,EUR@SOCIÉTÉ GÉNÉRALE 2\n";
        response_json(
            desk.send("POST", "files", &[], format!("action,reference,party,counterparty,deliver\n{rows}")).await,
        )
        .await;
        assert_eq!(desk.free_balances("DEUTDEFF").await, ["1.00 USD", "2 EUR@Société Générale"]);
        let short =
            desk.post("settlements", with_fields(&pay("Z", "1.00 USD"), json!({ "counterparty": "161" }))).await;
        assert!(field_contains(&short, "detail", "spreadsheet"), "{short}");
        desk.get("parties").await
    });
    assert_eq!(fs::read_dir(directory.path().join("keys")).unwrap().count(), names.len() + 2);
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        assert_eq!(desk.get("parties").await, parties);
        assert_eq!(desk.free_balances("nord%20a%2Fs").await, ["1.00 USD"]);
    });
}

#[test]
fn a_name_stays_bound_to_its_party_while_its_key_is_missing_or_replaced() {
    // Vary whether the address book has the name, and whether the key was replaced by another.
    for (has_entry, is_replaced) in [(true, false), (false, false), (true, true), (false, true)] {
        let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let (directory, address) = (directory.path(), set_up_desk_directory(&ledger, directory.path()));
        let (key, moved_key) = (directory.join("keys/alice.key"), directory.join("away"));
        fs::rename(&key, &moved_key).unwrap();
        if is_replaced {
            other_key().save(&key).unwrap();
        }
        if !has_entry {
            fs::write(directory.join("address-book.toml"), "[assets]\nUSD = \"alice\"\n").unwrap();
        }
        for new_journal in [false, true] {
            run_process(async {
                let desk = TestDesk::open_with_options(
                    &ledger,
                    DeskOptions { should_rebuild_journal: new_journal, ..options(directory, "first") },
                )
                .await
                .unwrap();
                let alice = find_party(&desk, "alice").await;
                assert!(
                    alice["address"] == address
                        && alice["has_key"] == false
                        && field_contains(&alice, "warning", "Restore the"),
                    "{alice}"
                );
                for (refused, code) in [
                    (desk.post("parties", json!({ "name": "Alice" })).await, NAME_TAKEN),
                    (desk.post("settlements", pay("P", "1.00 USD")).await, NO_KEY),
                ] {
                    assert!(refused["code"] == code && field_contains(&refused, "detail", &address), "{refused}");
                }
                let other = json!({ "name": "alice", "address": other_key().party().address() });
                assert_eq!(desk.post("parties", other).await["code"], NAME_TAKEN);
                // A file that names no party must not default to Bob, whose key is the only one left.
                response_json(
                    desk.send("POST", "files", &[], "reference,payee,amount,currency\nF,alice,1,BOND@bob\n").await,
                )
                .await;
                assert_eq!(desk.free_balances("bob").await, [if has_entry { "50 BOND" } else { "50 BOND@bob" }]);
            });
        }
        fs::rename(&moved_key, &key).unwrap();
        run_process(async {
            let desk = TestDesk::open(&ledger, directory, "first").await;
            assert_eq!(strings_at(&desk.get("parties").await, "/warning"), ["", ""]);
            desk.settle(pay("P", "1.00 USD")).await;
        });
    }
}

#[test]
fn a_missing_key_is_detected_in_a_directory_without_name_bindings() {
    for is_replaced in [false, true] {
        let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let (directory, address) = (directory.path(), set_up_desk_directory(&ledger, directory.path()));
        for file in ["first/names.txt", "address-book.toml", "keys/alice.key"] {
            fs::remove_file(directory.join(file)).unwrap();
        }
        if is_replaced {
            other_key().save(&directory.join("keys/alice.key")).unwrap();
        }
        run_process(async {
            let desk = TestDesk::open_with_options(
                &ledger,
                DeskOptions { should_rebuild_journal: true, ..options(directory, "first") },
            )
            .await
            .unwrap();
            assert_eq!(strings_at(&desk.get("parties").await, "/name"), ["bob"]);
            assert_eq!(desk.post("parties", json!({ "name": "alice" })).await["code"], NAME_TAKEN);
            assert!(field_contains(&desk.post("parties", json!({ "name": "carol" })).await, "detail", &address));
            let named = desk.post_ok("parties", json!({ "name": "alice", "address": address })).await;
            assert!(field_contains(&named, "warning", "Restore the"), "{named}");
            desk.post_ok("parties", json!({ "name": "carol" })).await;
        });
    }
}

#[test]
fn a_name_gets_no_new_key_if_the_key_directory_is_wrong_or_its_key_file_is_renamed() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (directory, address) = (directory.path(), set_up_desk_directory(&ledger, directory.path()));
    fs::remove_file(directory.join("address-book.toml")).unwrap();
    run_process(async {
        let keys = Arc::new(KeyDirectory(directory.join("wrong")));
        let desk =
            TestDesk::open_with_options(&ledger, DeskOptions { key_service: keys, ..options(directory, "first") })
                .await
                .unwrap();
        assert!(field_contains(&desk.post("parties", json!({ "name": "bob" })).await, "detail", "--keys"));
    });
    fs::rename(directory.join("keys/alice.key"), directory.join("keys/carol.key")).unwrap();
    for expected in ["carol", &address] {
        run_process(async {
            let desk = TestDesk::open(&ledger, directory, "first").await;
            assert_eq!(find_party(&desk, "carol").await["address"], address);
            let refused = desk.post("parties", json!({ "name": "alice" })).await;
            assert!(refused["code"] == NAME_TAKEN && field_contains(&refused, "detail", expected), "{refused}");
        });
    }
}

#[test]
fn an_unusable_key_or_one_that_contradicts_the_address_book_prevents_startup() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (directory, _) = (directory.path(), set_up_desk_directory(&ledger, directory.path()));
    let fault =
        || run_process(TestDesk::open_with_options(&ledger, options(directory, "first"))).err().unwrap().to_string();
    other_key().save(&directory.join("keys/\u{410}LICE.key")).unwrap();
    assert!(fault().contains("apart from letter case"), "{}", fault());
    fs::remove_file(directory.join("keys/\u{410}LICE.key")).unwrap();
    fs::write(directory.join("address-book.toml"), format!("[parties]\nalice = \"{}\"\n", other_key().party()))
        .unwrap();
    assert!(fault().contains("the key file with that name"), "{}", fault());
    fs::write(directory.join("keys/alice.key"), "").unwrap();
    assert!(fault().contains("alice.key"), "{}", fault());
}

#[test]
fn reassigning_a_name_or_symbol_in_the_address_book_gives_a_warning() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (directory, old) = (directory.path(), set_up_desk_directory(&ledger, directory.path()));
    let (book, new) = (directory.join("address-book.toml"), other_key().party().address());
    fs::remove_file(directory.join("keys/alice.key")).unwrap();
    other_key().save(&directory.join("keys/alice.key")).unwrap();
    fs::write(&book, fs::read_to_string(&book).unwrap().replace(&old, &new)).unwrap();
    run_process(async {
        let desk = TestDesk::open(&ledger, directory, "first").await;
        let alice = find_party(&desk, "alice").await;
        assert!(
            alice["address"] == new && alice["has_key"] == true && field_contains(&alice, "warning", &old),
            "{alice}"
        );
        assert!(field_contains(&desk.get("assets/USD").await, "warning", &old));

        desk.post_ok("parties", json!({ "name": "bank", "address": old })).await;
        let edited = fs::read_to_string(&book).unwrap().replace(&old, &new);
        fs::write(&book, format!("# by hand\n{edited}")).unwrap();
        desk.post_ok("parties", json!({ "name": "later", "address": old })).await;
        assert!(field_contains(&find_party(&desk, "bank").await, "warning", &format!("from {old} to {new}")));
        assert!(fs::read_to_string(&book).unwrap().starts_with("# by hand\n"));
    });
}

#[test]
fn desks_that_share_a_key_directory_create_only_one_key_per_name() {
    with_desk(async |desk, ledger, directory| {
        let second = TestDesk::open(ledger, directory, "second").await;
        for (name, again) in [("carol", "carol"), ("Crédit Agricole", "CRÉDIT AGRICOLE")] {
            let created = desk.post_ok("parties", json!({ "name": name })).await;
            let found = second.post_ok("parties", json!({ "name": again })).await;
            assert_eq!((&found["address"], &found["has_key"]), (&created["address"], &json!(true)));
        }
        assert_eq!(fs::read_dir(directory.join("keys")).unwrap().count(), 4);
    });
}

#[test]
fn a_standby_desk_serves_a_new_customer_and_knows_its_earlier_settlements_and_holds() {
    with_desk(async |desk, ledger, directory| {
        let standby = TestDesk::open(ledger, directory, "standby").await;
        let from_carol = |reference, amount| with_fields(&pay(reference, amount), json!({ "party": "carol" }));
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        desk.settle(json!({ "action": "issue", "reference": "I", "party": "carol", "deliver": "10 X@carol" })).await;
        let original = desk.settle(from_carol("paid", "1 X@carol")).await;
        desk.queue(with_fields(&from_carol("held", "1 X@carol"), json!({ "hold": true }))).await;

        assert_eq!(standby.settle(from_carol("paid", "1 X@carol")).await["transaction"], original["transaction"]);
        assert_eq!(standby.error_code(from_carol("paid", "2 X@carol")).await, 419);
        assert_eq!(standby.error_code(from_carol("held", "1 X@carol")).await, 419);
        standby.settle(from_carol("new", "3 X@carol")).await;
        assert_eq!(standby.free_balances("carol").await, ["6 X@carol"]);
    });
}

#[test]
fn every_route_finds_a_new_key_although_other_new_keys_are_unusable() {
    with_desk(async |desk, _, directory| {
        let keys = directory.join("keys");
        fs::write(keys.join("broken.key"), "not a key").unwrap();
        fs::write(keys.join("damaged.party"), "not a party file").unwrap();
        for (name, route) in [
            ("carol", "settlements?party=carol"),
            ("dave", "instructions?party=dave"),
            ("erin", "parties/erin/balances"),
        ] {
            Key::generate(&seams::OsEntropy).save(&keys.join(format!("{name}.key"))).unwrap();
            let response = desk.get(route).await;
            assert!(response["code"].is_null(), "{route}: {response}");
        }
        assert_eq!(strings_at(&desk.get("parties").await, "/name"), ["alice", "bob", "carol", "dave", "erin"]);
    });
}

/// A key store that takes 50 ms to list its keys, and counts how often it does.
#[derive(Debug)]
struct SlowKeyStore {
    directory: KeyDirectory,
    scan_count: AtomicUsize,
}

impl KeyService for SlowKeyStore {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        self.scan_count.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(50));
        self.directory.signers()
    }

    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        self.directory.create_key(name)
    }
}

#[test]
fn unknown_names_cause_a_bounded_number_of_key_scans() {
    with_desk(async |_, ledger, directory| {
        let keys = Arc::new(SlowKeyStore { directory: KeyDirectory(directory.join("keys")), scan_count: 0.into() });
        let options = DeskOptions { key_service: keys.clone(), ..options(directory, "second") };
        let desk = TestDesk::open_with_options(ledger, options).await.unwrap();
        desk.settle(pay("P", "1 USD")).await;
        assert_eq!(keys.scan_count.load(Ordering::Relaxed), 1, "a known party needs no scan");
        let unknown = (0..500).map(|number| with_fields(&pay("P", "1 USD"), json!({ "party": format!("n{number}") })));
        desk.post("settlements", unknown.collect()).await;
        let scan_count = keys.scan_count.load(Ordering::Relaxed);
        assert!((2..100).contains(&scan_count), "{scan_count} scans");
    });
}
