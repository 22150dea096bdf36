//! Tests that the ledger records whether an asset was used before its issuer published its description (name and
//! decimal places).

use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::transaction::SupplyChange;
use ledger::{AssetDescription, Body, Input, Intent, Movements, Note, Quantity, Transaction, Unlock};
use storage::{KvStore, Table, WriteOptions};

use crate::support::{TestReplica, all_holdings, asset, issue, key, restore_snapshot, transaction, with_expiry};

/// Runs a script of space-separated step names on a new replica, and returns the replica. Transactions joined by `+`
/// are submitted in one batch.
fn run_steps(steps: &str) -> TestReplica {
    let mut replica = TestReplica::new();
    replica.raise_protocol();
    for step in steps.split(' ') {
        match step {
            "prune" => prune(&mut replica),
            "upgrade" => simulate_upgrade(&mut replica),
            "redescribe" => {
                let again = [transaction_for_step(&replica, "describe")];
                assert!(!replica.submit(&again)[0].is_committed(), "{steps}");
            }
            _ => {
                let batch: Vec<_> = step.split('+').map(|name| transaction_for_step(&replica, name)).collect();
                let outcomes = replica.submit(&batch);
                assert!(outcomes.iter().all(|outcome| outcome.is_committed() != (step == "late")), "{steps}");
            }
        }
    }
    replica
}

fn transaction_for_step(replica: &TestReplica, name: &str) -> Transaction {
    let nonce = replica.now().unix_millis();
    let with_movements = |movements| transaction(nonce, Intent::Movements(movements), &[key(0)]);
    let plain = match name {
        "issue" | "both" => issue(nonce, 0, 5),
        "late" => return with_expiry(replica.now(), &issue(nonce, 0, 5), 0),
        "describe" | "other" => with_movements(Movements::default()),
        "redeem" => {
            let held = all_holdings(replica.state(), 0, 10)[0];
            with_movements(Movements {
                inputs: vec![Input { origin: held.origin, contract: held.contract, unlock: Unlock::Owner }],
                supply: vec![SupplyChange { asset: asset(), quantity: Quantity::new(-5) }],
                ..Movements::default()
            })
        }
        _ => panic!("{name}"),
    };
    let describe =
        |asset| vec![Note::Description(AssetDescription { asset, name: "dollar".parse().unwrap(), decimals: 2 })];
    let notes = match name {
        "describe" | "both" => describe(asset()),
        "other" => describe(ledger::AssetType { symbol: format!("O{nonce}").parse().unwrap(), ..asset() }),
        _ => Vec::new(),
    };
    let body = Body { notes, valid_until: replica.now().plus_millis(5_000), ..plain.body };
    Transaction { signatures: vec![key(0).sign_transaction(&body)], body }
}

/// Advances the ledger until all existing batches are pruned.
fn prune(replica: &mut TestReplica) {
    let last = replica.state().head().batch;
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    for _ in 0..40 {
        replica.submit(&[transaction_for_step(replica, "other")]);
    }
    assert!(!matches!(replica.state().batch(last), Ok(Some(_))));
    replica.state().flush().unwrap();
    replica.compact();
}

/// Simulates an upgrade from a release that did not index the first use of each asset, by deleting the index rows and
/// reopening the state.
fn simulate_upgrade(replica: &mut TestReplica) {
    replica.state().flush().unwrap();
    let rows = replica.rows(Table::Meta);
    let (_, kv) = replica.state.take().unwrap();
    kv.write(WriteOptions::default(), &|changes| {
        rows.iter().filter(|(key, _)| key.starts_with(b"use")).for_each(|(key, _)| changes.delete(Table::Meta, key));
    })
    .unwrap();
    kv.sync().unwrap();
    drop(kv);
    replica.crash_and_recover();
}

#[test]
fn the_ledger_permanently_records_whether_an_asset_was_used_before_its_description() {
    for (steps, expected) in [
        ("other", Some(false)),
        ("issue", Some(true)),
        ("describe issue", Some(false)),
        ("describe+issue", Some(false)),
        ("late describe issue", Some(false)),
        ("issue describe", Some(true)),
        ("issue+describe", Some(true)),
        ("both", Some(true)),
        ("issue redeem prune describe issue", Some(true)),
        ("describe issue prune redescribe issue", Some(false)),
        ("describe issue upgrade prune", Some(false)),
        ("issue redeem describe issue upgrade prune", Some(true)),
        ("issue redeem upgrade prune describe", Some(true)),
        ("issue prune upgrade describe", Some(true)),
        ("issue prune redeem describe issue upgrade", Some(true)),
        ("issue describe prune upgrade", Some(true)),
        ("describe issue prune upgrade", None),
        ("prune describe issue upgrade", Some(false)),
        ("prune upgrade describe issue", Some(false)),
    ] {
        let mut replica = run_steps(steps);
        let record = replica.state().asset_description_status(&asset()).unwrap();
        assert_eq!(record.was_used_before_description, expected, "{steps}");
        replica.crash_and_recover();
        assert_eq!(replica.state().asset_description_status(&asset()).unwrap(), record, "{steps}, after a crash");

        let (_directory, restored) = restore_snapshot(&*replica.state().snapshot().unwrap());
        assert_eq!(restored.asset_description_status(&asset()).unwrap(), record, "{steps}, from a snapshot");
    }
}
