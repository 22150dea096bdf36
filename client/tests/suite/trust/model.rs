//! A property test of `Trust` under random changes, restores and forgeries. The model is a clone of the whole ledger as
//! of the last update.

use std::collections::BTreeSet;

use client::trust::{Acceptance, Continuity, Fingerprint, LedgerKeys, Trust, TrustFault};
use ledger::governance::{Quorum, SignedChange};
use ledger::{Head, SignedHead};
use proptest::prelude::*;

use super::scripted::{ScriptedLedger, client_of};
use super::{accepting, counts};

#[derive(Debug, Clone, Copy)]
enum Step {
    Transact(usize),
    ReplaceNode,
    ReplaceProver,
    ReplaceGovernors,
    VoidChanges,
    BackUp,
    /// Restores the backup with the given index. If the flag is set, the governors in office before the restore sign
    /// too.
    Restore(usize, bool),
    Update,
    /// Updates from a Byzantine node, first alone and then together with an honest node.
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
    /// The node returns the change list of an earlier time or an earlier incarnation.
    OldChanges,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use Forgery::*;
    let forgeries =
        [Withhold, Repeat, Reorder, NeverSubmitted, SignedByUnknownKeys, SignedByOne, NoGovernors, OldChanges];
    let step = prop_oneof![
        3 => (1..6_usize).prop_map(Step::Transact),
        2 => Just(Step::ReplaceNode),
        1 => Just(Step::ReplaceProver),
        2 => Just(Step::ReplaceGovernors),
        1 => Just(Step::VoidChanges),
        2 => Just(Step::BackUp),
        2 => (0..8_usize, any::<bool>()).prop_map(|(backup, is_signed)| Step::Restore(backup, is_signed)),
        4 => Just(Step::Update),
        4 => (prop::sample::select(forgeries.to_vec()), 0..16_usize).prop_map(|(lie, place)| Step::Forgery(lie, place)),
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

/// Predicts the result of an update from an honest node, for a client whose last update saw `last_seen`.
fn expected(seen: &ScriptedLedger, real: &ScriptedLedger) -> UpdateResult {
    let common = seen.changes.iter().zip(&real.changes).take_while(|(one, other)| one == other).count();
    let governors = &seen.settings.governors;
    let is_approval = |it: &SignedChange| {
        it.change.restored.is_some()
            && it.change.prepared_at > seen.changes.last().unwrap().change.prepared_at
            && it.signatures.keys().filter(|key| governors.keys.contains(key)).count() >= 2
    };
    let new = &real.changes[common..];
    let first = if common == seen.changes.len() { Some(0) } else { new.iter().position(is_approval) };
    let Some(first) = first else { return UpdateResult::Unapproved };
    let known = seen.head().head;
    let has_known_log = real.heads.iter().any(|it| (it.head.size, it.head.log_root) == (known.size, known.log_root));
    let recent = new[first..].iter().filter(|it| it.change.prepared_at >= known.log_time);
    match recent.filter_map(|it| Some(it.change.restored?.head.batch)).min() {
        _ if real.heads.contains(seen.head()) => UpdateResult::Continues,
        Some(kept) if kept < known.batch => UpdateResult::Restored(kept),
        // An approved restore to another branch loses nothing if that branch has every transaction that the member saw.
        Some(_) if has_known_log && real.head().head.epoch >= known.epoch => UpdateResult::Continues,
        Some(_) | None => UpdateResult::Conflict,
    }
}

struct ModelRun {
    real: ScriptedLedger,
    seen: ScriptedLedger,
    backups: Vec<ScriptedLedger>,
    trust: Trust,
    /// The kinds of update results and forgeries that this run has exercised.
    met: BTreeSet<String>,
}

impl ModelRun {
    async fn take(&mut self, step: Step) {
        match step {
            Step::Transact(count) => self.real.transact(count),
            Step::ReplaceNode => self.real.replace_node(),
            Step::ReplaceProver => self.real.replace_prover(),
            Step::ReplaceGovernors => self.real.replace_governors(),
            Step::VoidChanges => self.real.change(|_, _| {}),
            Step::BackUp => self.backups.push(self.real.clone()),
            Step::Restore(backup, is_signed) => {
                let present = self.real.settings.governors.clone();
                self.real.restore(&self.backups[backup % self.backups.len()], is_signed.then_some(&present));
            }
            Step::Update => self.update().await,
            Step::Forgery(lie, place) => self.hear(lie, place).await,
        }
    }

    async fn update(&mut self) {
        let (client, before) = (self.real.client(), self.trust.clone());
        let found = match self.trust.update(&client, Acceptance::default()).await.map(|update| update.continuity) {
            Ok(Continuity::Proved) => UpdateResult::Continues,
            Ok(Continuity::Restored(kept)) => UpdateResult::Restored(kept),
            Err(TrustFault::Unapproved { .. }) => UpdateResult::Unapproved,
            Err(TrustFault::Conflict(_)) => UpdateResult::Conflict,
            other => panic!("{other:?}"),
        };
        assert_eq!(found, expected(&self.seen, &self.real));
        self.met.insert(format!("{found:?}").chars().take_while(|sign| *sign != '(').collect());
        if found >= UpdateResult::Unapproved {
            assert_eq!((self.trust.keys(), self.trust.newest()), (before.keys(), before.newest()));
            let fingerprint = Fingerprint::of(&self.trust.cluster(), &self.real.settings);
            self.trust.update(&client, accepting(Some(fingerprint), true)).await.unwrap();
        }
        let left = std::mem::replace(&mut self.seen, self.real.clone());
        self.check(&left, found).await;
    }

    /// Asserts the invariants that must hold after every update.
    async fn check(&self, left: &ScriptedLedger, found: UpdateResult) {
        let (trust, real) = (&self.trust, &self.real);
        assert_eq!((trust.keys(), trust.newest().head), (&LedgerKeys::of(&real.settings), real.head().head));
        assert_eq!(&Trust::from_text(&trust.to_text().unwrap()).unwrap(), trust);
        let newcomer = Trust::fetch(&real.client(), None).await.unwrap();
        assert_eq!(newcomer.fingerprint(), trust.fingerprint());
        let newer = Head { batch: real.head().head.batch + 1, ..real.head().head };
        for signed in &real.heads {
            assert!(counts(&newcomer, signed), "{:?}", signed.head);
            // a head that one restore lost and another brought back may need a new receipt
            let was_lost = trust.past_conflicts().iter().any(|past| past.known.head == signed.head);
            assert!(counts(trust, signed) || was_lost || trust.past_conflicts().len() > 1, "{:?}", signed.head);
            let signers: BTreeSet<_> = signed.signatures.iter().map(|signature| signature.node).collect();
            let are_retired = signers.intersection(&trust.keys().nodes.keys).count() < 2;
            for head in [newer, Head { epoch: signed.head.epoch, ..newer }] {
                assert_eq!(counts(trust, &real.signed_by(head, &signers)), !are_retired, "{head:?}");
            }
        }
        if let UpdateResult::Restored(kept) = found {
            let is_lost = |signed: &&SignedHead| signed.head.batch > kept && !real.heads.contains(signed);
            assert!(left.heads.iter().filter(is_lost).all(|lost| !counts(trust, lost)));
        }
    }

    async fn hear(&mut self, lie: Forgery, place: usize) {
        let Some(liar) = self.liar(lie, place) else { return };
        let real_keys = LedgerKeys::of(&self.real.settings);
        // The update can succeed, because it does not read again the changes that it has already applied.
        let mut misled = self.trust.clone();
        if misled.update(&liar.client(), Acceptance::default()).await.is_ok() {
            assert_eq!((misled.keys(), misled.changes()), (&real_keys, self.real.changes.len()), "{lie:?}");
        } else {
            assert_eq!((misled.keys(), misled.newest()), (self.trust.keys(), self.trust.newest()), "{lie:?}");
            self.met.insert(format!("{lie:?}"));
        }
        if expected(&self.seen, &self.real) < UpdateResult::Unapproved {
            let mut beside = self.trust.clone();
            beside.update(&client_of(&[&liar, &self.real]), Acceptance::default()).await.unwrap();
            assert_eq!(beside.keys(), &real_keys, "{lie:?}");
        }
    }

    fn liar(&self, lie: Forgery, place: usize) -> Option<ScriptedLedger> {
        let mut liar = self.real.forked();
        let (count, thieves) = (liar.changes.len(), Quorum::new(1, [liar.new_key()]));
        let mut theft = liar.prepare(|_, change| change.after.governors = thieves.clone());
        match lie {
            Forgery::Withhold => drop(liar.changes.remove(place % count)),
            Forgery::Repeat => liar.changes.push(liar.changes[place % count].clone()),
            Forgery::Reorder => liar.changes.get_mut(place % count..place % count + 2)?.reverse(),
            Forgery::NeverSubmitted => liar.changes.push(theft),
            Forgery::SignedByUnknownKeys | Forgery::SignedByOne => {
                // Replace the last change, so that the epoch matches.
                let last = liar.changes.pop()?.change;
                (theft.change.epoch, theft.change.before) = (last.epoch, last.before.clone());
                theft.signatures.clear();
                liar.sign(&mut theft, &thieves);
                if matches!(lie, Forgery::SignedByOne) {
                    liar.sign(&mut theft, &Quorum::new(1, last.before.governors.keys));
                }
                liar.changes.push(theft);
            }
            Forgery::NoGovernors => (liar.settings.governors, liar.changes) = Default::default(),
            Forgery::OldChanges => {
                let old = &self.backups[place % self.backups.len()].changes;
                liar.changes = Some(old.clone()).filter(|old| *old != liar.changes)?;
            }
        }
        Some(liar)
    }
}

#[test]
fn a_trust_follows_exactly_what_its_governors_have_signed() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let met = std::cell::RefCell::new(BTreeSet::new());
    proptest!(ProptestConfig::with_cases(60), |(steps in steps())| {
        runtime.block_on(async {
            let real = ScriptedLedger::governed();
            let trust = Trust::fetch(&real.client(), None).await.unwrap();
            let mut run = ModelRun { seen: real.clone(), backups: vec![real.clone()], real, trust, met: BTreeSet::new() };
            for step in steps.into_iter().chain([Step::Update]) {
                run.take(step).await;
            }
            met.borrow_mut().extend(run.met);
        });
    });
    for kind in
        ["Continues", "Restored", "Unapproved", "Withhold", "Repeat", "Reorder", "NeverSubmitted", "SignedByOne"]
    {
        assert!(met.borrow().contains(kind), "no run had {kind}");
    }
}
