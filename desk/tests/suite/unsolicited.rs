//! Tests that a party that signs externally can spend its funds however fragmented they are.

use client::Key;
use client::testkit::LocalLedger;
use ledger::{AssetType, Party, Quantity};
use serde_json::json;

use crate::fixture::{pay, propose, with_desk, with_fields};
use crate::signing::sign_prepared;

/// Issues a test asset to party `to` and returns the asset type. Each list in `lists` becomes one transaction, which
/// creates one position per quantity.
async fn issue_positions(ledger: &LocalLedger, to: Party, lists: &[Vec<i128>]) -> AssetType {
    let (client, issuer) = (ledger.client(), Key::from_seed([9; 32]));
    let asset = AssetType { issuer: issuer.party(), symbol: "DUST".parse().unwrap() };
    for sizes in lists {
        let mut transaction = client.begin().await.unwrap();
        for units in sizes {
            transaction.issue(asset, to, Quantity::new(*units));
        }
        let signed = transaction.prepare().unwrap().sign(&issuer).unwrap().finish().unwrap();
        assert!(client.submit(&signed).await.is_committed());
    }
    asset
}

#[test]
fn an_external_signer_with_fragmented_funds_gets_merge_transactions_to_sign() {
    let tenth = i128::MAX / 10;
    let cases = [
        (pay("P", ""), vec![vec![1; 300]], 300, 0),
        (pay("P", ""), vec![vec![1; 1_100]; 2], 2_200, 2),
        (propose("P"), vec![vec![1; 1_100]], 1_100, 1),
        (propose("P"), vec![vec![6 * tenth]; 2], 7 * tenth, 1),
    ];
    with_desk(async |desk, ledger, _| {
        for (seed, (instruction, received, units, merge_count)) in (20..).zip(cases) {
            let key = Key::from_seed([seed; 32]);
            let asset = issue_positions(ledger, key.party(), &received).await;
            let changes = json!({ "party": key.party().address(), "deliver": format!("{units} {asset}") });
            let prepared = desk.post_ok("prepare", with_fields(&instruction, changes)).await;
            let merges = prepared["merges"].as_array().cloned().unwrap_or_default();
            assert_eq!(merges.len(), merge_count, "{units}");
            for merge in &merges {
                assert!(merge["words"][0].as_str().unwrap().contains("All funds stay with"), "{}", merge["words"]);
                assert_eq!(desk.post_ok("submit", sign_prepared(merge, &key)).await["settlements"], json!([]));
            }
            let submitted = desk.post_ok("submit", sign_prepared(&prepared, &key)).await;
            assert_eq!(submitted["settlements"][0]["legs"][0]["minor_units"], units.to_string());
        }
    });
}
