//! A property test of `Trust` under random changes, restores and forgeries. The model is a clone of the whole ledger as
//! of the last update.

use std::collections::BTreeSet;

use client::trust::{Acceptance, Continuity, Fingerprint, LedgerKeys, Trust, TrustFault};
use ledger::governance::{Quorum, SignedChange};
use ledger::{Head, SignedHead};
use proptest::prelude::*;

use super::scripted::{ScriptedLedger, connect_to_nodes};
use super::{accept_keys_or_history, is_trusted_head};

#[derive(Debug, Clone, Copy)]
enum Step {
    AddTransactions(usize),
    ReplaceNode,
    ReplaceProver,
    ReplaceGovernors,
    ApplyEmptyChange,
    BackUp,
    /// Restores the backup with the given index. If the flag is set, the current governors sign the restore in addition
    /// to the backup's governors.
    Restore(usize, bool),
    UpdateTrust,
    /// Updates the client's trusted keys from a Byzantine node, first alone and then together with an honest node.
    Forgery(Forgery, usize),
}

#[derive(Debug, Clone, Copy)]
enum Forgery {
    Withhold,
    Repeat,
    Reorder,
    NeverSubmitted,
    SignedByUnknownKeys,
    SignedByOne,
    NoGovernors,
    /// The Byzantine node returns an outdated list of governance changes, taken from a backup.
    OldChanges,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use Forgery::*;
    let forgeries =
        [Withhold, Repeat, Reorder, NeverSubmitted, SignedByUnknownKeys, SignedByOne, NoGovernors, OldChanges];
    let step = prop_oneof![
        3 => (1..6_usize).prop_map(Step::AddTransactions),
        2 => Just(Step::ReplaceNode),
        1 => Just(Step::ReplaceProver),
        2 => Just(Step::ReplaceGovernors),
        1 => Just(Step::ApplyEmptyChange),
        2 => Just(Step::BackUp),
        2 => (0..8_usize, any::<bool>()).prop_map(|(backup, is_signed)| Step::Restore(backup, is_signed)),
        4 => Just(Step::UpdateTrust),
        4 => (prop::sample::select(forgeries.to_vec()), 0..16_usize).prop_map(|(forgery, index)| Step::Forgery(forgery, index)),
    ];
    prop::collection::vec(step, 8..24)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UpdateResult {
    Continues,
    Restored(u64),
    Unapproved,
    Conflict,
}

/// Predicts the result of updating from an honest node. The first argument is the ledger as of the client's previous
/// update.
fn expected_result(last_seen: &ScriptedLedger, ledger: &ScriptedLedger) -> UpdateResult {
    let common = last_seen.changes.iter().zip(&ledger.changes).take_while(|(one, other)| one == other).count();
    let governors = &last_seen.settings.governors;
    let is_approval = |it: &SignedChange| {
        it.change.restored.is_some()
            && it.change.prepared_at > last_seen.changes.last().unwrap().change.prepared_at
            && it.signatures.keys().filter(|key| governors.keys.contains(key)).count() >= 2
    };
    let new = &ledger.changes[common..];
    let first = if common == last_seen.changes.len() { Some(0) } else { new.iter().position(is_approval) };
    let Some(first) = first else { return UpdateResult::Unapproved };
    let known = last_seen.head().head;
    let has_known_log = ledger.heads.iter().any(|it| (it.head.size, it.head.log_root) == (known.size, known.log_root));
    let recent = new[first..].iter().filter(|it| it.change.prepared_at >= known.log_time);
    match recent.filter_map(|it| Some(it.change.restored?.head.batch)).min() {
        _ if ledger.heads.contains(last_seen.head()) => UpdateResult::Continues,
        Some(restored_batch) if restored_batch < known.batch => UpdateResult::Restored(restored_batch),
        // An approved restore to another branch of the history loses nothing if that branch contains every transaction
        // that the client has seen.
        Some(_) if has_known_log && ledger.head().head.epoch >= known.epoch => UpdateResult::Continues,
        Some(_) | None => UpdateResult::Conflict,
    }
}

struct ModelRun {
    ledger: ScriptedLedger,
    ledger_at_last_update: ScriptedLedger,
    backups: Vec<ScriptedLedger>,
    trust: Trust,
    /// The kinds of update results and forgeries that this run has exercised.
    covered_cases: BTreeSet<String>,
}

impl ModelRun {
    async fn apply_step(&mut self, step: Step) {
        match step {
            Step::AddTransactions(count) => self.ledger.add_transactions(count),
            Step::ReplaceNode => self.ledger.replace_node(),
            Step::ReplaceProver => self.ledger.replace_prover(),
            Step::ReplaceGovernors => self.ledger.replace_governors(),
            Step::ApplyEmptyChange => self.ledger.apply_change(|_, _| {}),
            Step::BackUp => self.backups.push(self.ledger.clone()),
            Step::Restore(backup, is_signed) => {
                let current_governors = self.ledger.settings.governors.clone();
                self.ledger
                    .restore(&self.backups[backup % self.backups.len()], is_signed.then_some(&current_governors));
            }
            Step::UpdateTrust => self.update_trust().await,
            Step::Forgery(forgery, index) => self.update_from_byzantine_node(forgery, index).await,
        }
    }

    async fn update_trust(&mut self) {
        let (client, before) = (self.ledger.client(), self.trust.clone());
        let found = match self.trust.update(&client, Acceptance::default()).await.map(|update| update.continuity) {
            Ok(Continuity::Proved) => UpdateResult::Continues,
            Ok(Continuity::Restored(restored_batch)) => UpdateResult::Restored(restored_batch),
            Err(TrustFault::Unapproved { .. }) => UpdateResult::Unapproved,
            Err(TrustFault::Conflict(_)) => UpdateResult::Conflict,
            other => panic!("{other:?}"),
        };
        assert_eq!(found, expected_result(&self.ledger_at_last_update, &self.ledger));
        self.covered_cases.insert(format!("{found:?}").chars().take_while(|sign| *sign != '(').collect());
        if found >= UpdateResult::Unapproved {
            assert_eq!((self.trust.keys(), self.trust.newest()), (before.keys(), before.newest()));
            let fingerprint = Fingerprint::of(&self.trust.cluster(), &self.ledger.settings);
            self.trust.update(&client, accept_keys_or_history(Some(fingerprint), true)).await.unwrap();
        }
        let previous = std::mem::replace(&mut self.ledger_at_last_update, self.ledger.clone());
        self.assert_invariants(&previous, found).await;
    }

    /// Asserts the invariants that must hold after every update.
    async fn assert_invariants(&self, previous: &ScriptedLedger, found: UpdateResult) {
        let (trust, ledger) = (&self.trust, &self.ledger);
        assert_eq!((trust.keys(), trust.newest().head), (&LedgerKeys::of(&ledger.settings), ledger.head().head));
        assert_eq!(&Trust::from_text(&trust.to_text().unwrap()).unwrap(), trust);
        let newcomer = Trust::fetch(&ledger.client(), None).await.unwrap();
        assert_eq!(newcomer.fingerprint(), trust.fingerprint());
        let newer = Head { batch: ledger.head().head.batch + 1, ..ledger.head().head };
        for signed in &ledger.heads {
            assert!(is_trusted_head(&newcomer, signed), "{:?}", signed.head);
            // Allow a head to be untrusted if one restore discarded it and a later restore brought it back. The client
            // may then need a new receipt.
            let was_lost = trust.past_conflicts().iter().any(|past| past.known.head == signed.head);
            assert!(
                is_trusted_head(trust, signed) || was_lost || trust.past_conflicts().len() > 1,
                "{:?}",
                signed.head
            );
            let signers: BTreeSet<_> = signed.signatures.iter().map(|signature| signature.node).collect();
            let are_retired = signers.intersection(&trust.keys().nodes.keys).count() < 2;
            for head in [newer, Head { epoch: signed.head.epoch, ..newer }] {
                assert_eq!(is_trusted_head(trust, &ledger.sign_head(head, &signers)), !are_retired, "{head:?}");
            }
        }
        if let UpdateResult::Restored(restored_batch) = found {
            let is_lost = |signed: &&SignedHead| signed.head.batch > restored_batch && !ledger.heads.contains(signed);
            assert!(previous.heads.iter().filter(is_lost).all(|lost| !is_trusted_head(trust, lost)));
        }
    }

    async fn update_from_byzantine_node(&mut self, forgery: Forgery, index: usize) {
        let Some(byzantine_node) = self.byzantine_node(forgery, index) else { return };
        let real_keys = LedgerKeys::of(&self.ledger.settings);
        // An update from the Byzantine node can succeed, because the client does not reread the changes that it has
        // already applied.
        let mut misled = self.trust.clone();
        if misled.update(&byzantine_node.client(), Acceptance::default()).await.is_ok() {
            assert_eq!((misled.keys(), misled.changes()), (&real_keys, self.ledger.changes.len()), "{forgery:?}");
        } else {
            assert_eq!((misled.keys(), misled.newest()), (self.trust.keys(), self.trust.newest()), "{forgery:?}");
            self.covered_cases.insert(format!("{forgery:?}"));
        }
        if expected_result(&self.ledger_at_last_update, &self.ledger) < UpdateResult::Unapproved {
            let mut cross_checked = self.trust.clone();
            cross_checked
                .update(&connect_to_nodes(&[&byzantine_node, &self.ledger]), Acceptance::default())
                .await
                .unwrap();
            assert_eq!(cross_checked.keys(), &real_keys, "{forgery:?}");
        }
    }

    fn byzantine_node(&self, forgery: Forgery, index: usize) -> Option<ScriptedLedger> {
        let mut byzantine_node = self.ledger.forked();
        let (count, attackers) = (byzantine_node.changes.len(), Quorum::new(1, [byzantine_node.new_key()]));
        let mut takeover = byzantine_node.prepare_change(|_, change| change.after.governors = attackers.clone());
        match forgery {
            Forgery::Withhold => drop(byzantine_node.changes.remove(index % count)),
            Forgery::Repeat => byzantine_node.changes.push(byzantine_node.changes[index % count].clone()),
            Forgery::Reorder => byzantine_node.changes.get_mut(index % count..index % count + 2)?.reverse(),
            Forgery::NeverSubmitted => byzantine_node.changes.push(takeover),
            Forgery::SignedByUnknownKeys | Forgery::SignedByOne => {
                // Replace the last change, so that the epoch matches.
                let last = byzantine_node.changes.pop()?.change;
                (takeover.change.epoch, takeover.change.before) = (last.epoch, last.before.clone());
                takeover.signatures.clear();
                byzantine_node.sign(&mut takeover, &attackers);
                if matches!(forgery, Forgery::SignedByOne) {
                    byzantine_node.sign(&mut takeover, &Quorum::new(1, last.before.governors.keys));
                }
                byzantine_node.changes.push(takeover);
            }
            Forgery::NoGovernors => (byzantine_node.settings.governors, byzantine_node.changes) = Default::default(),
            Forgery::OldChanges => {
                let old = &self.backups[index % self.backups.len()].changes;
                byzantine_node.changes = Some(old.clone()).filter(|old| *old != byzantine_node.changes)?;
            }
        }
        Some(byzantine_node)
    }
}

#[test]
fn trust_follows_only_changes_that_governors_have_signed() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let covered_cases = std::cell::RefCell::new(BTreeSet::new());
    proptest!(ProptestConfig::with_cases(60), |(steps in steps())| {
        runtime.block_on(async {
            let ledger = ScriptedLedger::governed();
            let trust = Trust::fetch(&ledger.client(), None).await.unwrap();
            let mut run = ModelRun { ledger_at_last_update: ledger.clone(), backups: vec![ledger.clone()], ledger, trust, covered_cases: BTreeSet::new() };
            for step in steps.into_iter().chain([Step::UpdateTrust]) {
                run.apply_step(step).await;
            }
            covered_cases.borrow_mut().extend(run.covered_cases);
        });
    });
    for kind in
        ["Continues", "Restored", "Unapproved", "Withhold", "Repeat", "Reorder", "NeverSubmitted", "SignedByOne"]
    {
        assert!(covered_cases.borrow().contains(kind), "no run had {kind}");
    }
}
