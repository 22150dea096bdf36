//! Tests that a format 1 instruction database, with every kind of hold, gives the same responses as the desk that wrote
//! it.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, run_process, strings_at, with_fields};

const FORMAT_1_DATABASE: &[u8] = include_bytes!("../cases/instructions-format-1/instructions.sqlite");
const EXPECTED_RESPONSES: &str = include_str!("../cases/instructions-format-1/responses.json");
/// Pairs of old and new wording in an instruction's `reason` field. The desk renders this field on each read, whereas
/// stored history entries retain their old wording.
const REWORDED_REASONS: [(&str, &str); 5] = [
    ("a file of", "a file from"),
    ("has to approve", "must approve"),
    ("has kept it", "submitted it"),
    ("it is still to settle", "the instruction should still settle"),
    ("all such", "release all"),
];

#[test]
fn instructions_of_format_1_open_with_their_holds_and_settings() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let directory = directory.path();
    fs::create_dir(directory.join("keys")).unwrap();
    for (file, byte) in [("keys/alice.key", "01"), ("keys/bob.key", "02")] {
        fs::write(directory.join(file), byte.repeat(32)).unwrap();
        fs::set_permissions(directory.join(file), fs::Permissions::from_mode(0o600)).unwrap();
    }
    run_process(async { drop(TestDesk::open_funded(&ledger, directory).await) });
    fs::write(directory.join("first/instructions.sqlite"), FORMAT_1_DATABASE).unwrap();
    run_process(async {
        let desk = TestDesk::open(&ledger, directory, "first").await;
        let expected: Value = serde_json::from_str(EXPECTED_RESPONSES).unwrap();
        let assert_same = |now: Value, before: &Value| {
            before.as_object().unwrap().iter().for_each(|(field, value)| assert_eq!(&now[field], value, "{now}"));
        };
        assert_same(desk.get("settings").await, &expected["settings"]);
        for before in expected["instructions"].as_array().unwrap() {
            let path = format!("instructions/{}", before["reference"].as_str().unwrap());
            while desk.get(&path).await["local_only"] == true {}
            let reason = before["reason"].as_str().unwrap().to_owned();
            let reason = REWORDED_REASONS.iter().fold(reason, |text, (old, new)| text.replace(old, new));
            // Do not compare the `reason` of the instruction held after a backup, because that text has been rewritten.
            let reason = if before["reference"] == "BACKUP" { Value::Null } else { json!(reason) };
            assert_same(desk.get(&path).await, &with_fields(before, json!({ "reason": reason })));
        }

        assert_eq!(desk.post_ok("day/release", json!(null)).await["released"], 2);
        let held = desk.get("instructions?state=on_hold").await;
        assert_eq!(strings_at(&held["instructions"], "/reference"), ["SUSPENDED", "BY-FILE", "AT-INTAKE", "BY-ADMIN"]);
        let member = desk.with_new_token(json!({ "name": "other", "rights": ["settle"], "parties": ["alice"] })).await;
        assert_eq!(member.change_instruction("BY-ADMIN/release").await["status"], 403);
        let second = TestDesk::open(&ledger, directory, "second").await;
        for reference in ["BY-ADMIN", "BY-FILE", "AT-INTAKE", "CANCELLED", "UNAPPROVED"] {
            assert_eq!(second.error_code(pay(reference, "1 USD")).await, 419, "{reference}");
        }
    });
}
