//! Tests that real-world party names are accepted, and that a name is never silently reassigned.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use client::Key;
use client::testkit::LocalLedger;
use desk::{DeskOptions, KeyDirectory};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, answer, changed, options, pay, run_process, texts, with_desk};

const NAME_TAKEN: u16 = proto::problem::codes::NAME_TAKEN;
const NO_KEY: u16 = proto::problem::codes::NO_KEY;

async fn party(desk: &TestDesk, name: &str) -> Value {
    let all = desk.get("parties").await;
    all.as_array().unwrap().iter().find(|party| party["name"] == name).cloned().unwrap_or_default()
}

fn says(answer: &Value, field: &str, words: &str) -> bool {
    answer[field].as_str().is_some_and(|text| text.contains(words))
}

/// Runs a funded desk, and stops it. Returns Alice's address.
fn stopped_desk(ledger: &LocalLedger, folder: &Path) -> String {
    run_process(async {
        party(&TestDesk::funded(ledger, folder).await, "alice").await["address"].as_str().unwrap().into()
    })
}

fn other_key() -> Key {
    Key::from_seed([9; 32])
}

#[test]
fn parties_have_the_names_that_firms_use() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let names = ["Société Générale", "0161", "529900T8BM49AURSDO55", "deutdeff", "Nord A/S", "a/../../b"];
    let made = run_process(async {
        let desk = TestDesk::funded(&ledger, folder.path()).await;
        for name in names {
            assert_eq!(desk.post_ok("parties", json!({ "name": name })).await["name"], name);
            desk.settle(changed(&pay(name, "1.00 USD"), json!({ "counterparty": name.to_uppercase() }))).await;
        }
        assert_eq!(desk.post_ok("parties", json!({ "name": "DEUTDEFFXXX" })).await["name"], "deutdeff");
        let issue =
            json!({ "action": "issue", "reference": "I", "party": names[0], "deliver": "5 EUR@Société Générale" });
        assert_eq!(desk.settle(issue).await["legs"][0]["amount"], "5 EUR@Société Générale");
        let rows =
            "pay,F1,Société Générale,0161,2 EUR@Société Générale\npay,F2,0161,DEUTDEFFXXX,EUR@SOCIÉTÉ GÉNÉRALE 2\n";
        answer(desk.send("POST", "files", &[], format!("action,reference,party,counterparty,deliver\n{rows}")).await)
            .await;
        assert_eq!(desk.free("DEUTDEFF").await, ["1.00 USD", "2 EUR@Société Générale"]);
        let short = desk.post("settlements", changed(&pay("Z", "1.00 USD"), json!({ "counterparty": "161" }))).await;
        assert!(says(&short, "detail", "spreadsheet"), "{short}");
        desk.get("parties").await
    });
    assert_eq!(fs::read_dir(folder.path().join("keys")).unwrap().count(), names.len() + 2);
    run_process(async {
        let desk = TestDesk::open(&ledger, folder.path(), "first").await;
        assert_eq!(desk.get("parties").await, made);
        assert_eq!(desk.free("nord%20a%2Fs").await, ["1.00 USD"]);
    });
}

#[test]
fn a_name_keeps_its_party_while_its_key_is_missing_or_replaced() {
    // Vary whether the address book has the name, and whether the key was replaced by another.
    for (has_entry, is_replaced) in [(true, false), (false, false), (true, true), (false, true)] {
        let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let (folder, address) = (folder.path(), stopped_desk(&ledger, folder.path()));
        let (key, away) = (folder.join("keys/alice.key"), folder.join("away"));
        fs::rename(&key, &away).unwrap();
        if is_replaced {
            other_key().save(&key).unwrap();
        }
        if !has_entry {
            fs::write(folder.join("address-book.toml"), "[assets]\nUSD = \"alice\"\n").unwrap();
        }
        for new_journal in [false, true] {
            run_process(async {
                let desk =
                    TestDesk::with(&ledger, DeskOptions { new_journal, ..options(folder, "first") }).await.unwrap();
                let alice = party(&desk, "alice").await;
                assert!(
                    alice["address"] == address && alice["has_key"] == false && says(&alice, "warning", "Restore the"),
                    "{alice}"
                );
                for (refused, code) in [
                    (desk.post("parties", json!({ "name": "Alice" })).await, NAME_TAKEN),
                    (desk.post("settlements", pay("P", "1.00 USD")).await, NO_KEY),
                ] {
                    assert!(refused["code"] == code && says(&refused, "detail", &address), "{refused}");
                }
                let other = json!({ "name": "alice", "address": other_key().party().address() });
                assert_eq!(desk.post("parties", other).await["code"], NAME_TAKEN);
                // A file that names no party must not default to Bob, whose key is the only one left.
                answer(desk.send("POST", "files", &[], "reference,payee,amount,currency\nF,alice,1,BOND@bob\n").await)
                    .await;
                assert_eq!(desk.free("bob").await, [if has_entry { "50 BOND" } else { "50 BOND@bob" }]);
            });
        }
        fs::rename(&away, &key).unwrap();
        run_process(async {
            let desk = TestDesk::open(&ledger, folder, "first").await;
            assert_eq!(texts(&desk.get("parties").await, "/warning"), ["", ""]);
            desk.settle(pay("P", "1.00 USD")).await;
        });
    }
}

#[test]
fn a_folder_from_before_names_were_remembered_notices_a_missing_key() {
    for is_replaced in [false, true] {
        let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let (folder, address) = (folder.path(), stopped_desk(&ledger, folder.path()));
        for file in ["first/names.txt", "address-book.toml", "keys/alice.key"] {
            fs::remove_file(folder.join(file)).unwrap();
        }
        if is_replaced {
            other_key().save(&folder.join("keys/alice.key")).unwrap();
        }
        run_process(async {
            let desk =
                TestDesk::with(&ledger, DeskOptions { new_journal: true, ..options(folder, "first") }).await.unwrap();
            assert_eq!(texts(&desk.get("parties").await, "/name"), ["bob"]);
            assert_eq!(desk.post("parties", json!({ "name": "alice" })).await["code"], NAME_TAKEN);
            assert!(says(&desk.post("parties", json!({ "name": "carol" })).await, "detail", &address));
            let named = desk.post_ok("parties", json!({ "name": "alice", "address": address })).await;
            assert!(says(&named, "warning", "Restore the"), "{named}");
            desk.post_ok("parties", json!({ "name": "carol" })).await;
        });
    }
}

#[test]
fn a_wrong_folder_or_a_renamed_key_gives_no_name_a_new_key() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (folder, address) = (folder.path(), stopped_desk(&ledger, folder.path()));
    fs::remove_file(folder.join("address-book.toml")).unwrap();
    run_process(async {
        let keys = Arc::new(KeyDirectory(folder.join("wrong")));
        let desk = TestDesk::with(&ledger, DeskOptions { keys, ..options(folder, "first") }).await.unwrap();
        assert!(says(&desk.post("parties", json!({ "name": "bob" })).await, "detail", "--keys"));
    });
    fs::rename(folder.join("keys/alice.key"), folder.join("keys/carol.key")).unwrap();
    for words in ["carol", &address] {
        run_process(async {
            let desk = TestDesk::open(&ledger, folder, "first").await;
            assert_eq!(party(&desk, "carol").await["address"], address);
            let refused = desk.post("parties", json!({ "name": "alice" })).await;
            assert!(refused["code"] == NAME_TAKEN && says(&refused, "detail", words), "{refused}");
        });
    }
}

#[test]
fn a_key_that_cannot_be_used_or_contradicts_the_book_stops_the_start() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (folder, _) = (folder.path(), stopped_desk(&ledger, folder.path()));
    let fault = || run_process(TestDesk::with(&ledger, options(folder, "first"))).err().unwrap().to_string();
    other_key().save(&folder.join("keys/\u{410}LICE.key")).unwrap();
    assert!(fault().contains("apart from letter case"), "{}", fault());
    fs::remove_file(folder.join("keys/\u{410}LICE.key")).unwrap();
    fs::write(folder.join("address-book.toml"), format!("[parties]\nalice = \"{}\"\n", other_key().party())).unwrap();
    assert!(fault().contains("the key file with that name"), "{}", fault());
    fs::write(folder.join("keys/alice.key"), "").unwrap();
    assert!(fault().contains("alice.key"), "{}", fault());
}

#[test]
fn the_address_book_changes_names_and_symbols_but_not_silently() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (folder, old) = (folder.path(), stopped_desk(&ledger, folder.path()));
    let (book, new) = (folder.join("address-book.toml"), other_key().party().address());
    fs::remove_file(folder.join("keys/alice.key")).unwrap();
    other_key().save(&folder.join("keys/alice.key")).unwrap();
    fs::write(&book, fs::read_to_string(&book).unwrap().replace(&old, &new)).unwrap();
    run_process(async {
        let desk = TestDesk::open(&ledger, folder, "first").await;
        let alice = party(&desk, "alice").await;
        assert!(alice["address"] == new && alice["has_key"] == true && says(&alice, "warning", &old), "{alice}");
        assert!(says(&desk.get("assets/USD").await, "warning", &old));

        desk.post_ok("parties", json!({ "name": "bank", "address": old })).await;
        let edited = fs::read_to_string(&book).unwrap().replace(&old, &new);
        fs::write(&book, format!("# by hand\n{edited}")).unwrap();
        desk.post_ok("parties", json!({ "name": "later", "address": old })).await;
        assert!(says(&party(&desk, "bank").await, "warning", &format!("from {old} to {new}")));
        assert!(fs::read_to_string(&book).unwrap().starts_with("# by hand\n"));
    });
}

#[test]
fn two_desks_with_one_folder_of_keys_make_one_key_for_a_name() {
    with_desk(async |desk, ledger, folder| {
        let second = TestDesk::open(ledger, folder, "second").await;
        for (name, again) in [("carol", "carol"), ("Crédit Agricole", "CRÉDIT AGRICOLE")] {
            desk.post_ok("parties", json!({ "name": name })).await;
            let refused = second.post("parties", json!({ "name": again })).await;
            assert!(refused["code"] == NAME_TAKEN && says(&refused, "detail", "restart"), "{refused}");
        }
        assert_eq!(fs::read_dir(folder.join("keys")).unwrap().count(), 4);
    });
}
