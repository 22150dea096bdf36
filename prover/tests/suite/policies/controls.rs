//! Tests issuer controls in the ledger, the checker and the solver together. Every batch is also proved.

use checker::{Chunk, Invariant, Verdict};
use ledger::controls::{Control, ControlledIssuer, Powers};
use ledger::entry::ConfigurationChange;
use ledger::policy::{ChangeRefusal, Policy, PolicyAction, PolicyState, RecoveryClock};
use ledger::protocol::Protocol;
use ledger::rejection::Part;
use ledger::transaction::{ReceivedTransaction, SupplyChange};
use ledger::view::LiveOutput;
use ledger::{
    AssetType, AtomicGroupId, Body, Command, Contract, Input, Intent, Movements, Note, Party, Position, Quantity,
    RecordedOutcome, Reference, ReferenceTarget, Rejection, Sequence, Unlock,
};
use prover::export::batch_files;

use super::harness::{
    ProvedLedger, authorization, is_refuted_with, party, public_key, quorum, restore, set_single_key_policy,
    signed_change,
};
use crate::exported::{assert_other_solvers_agree, solve_with_linked_z3};

const ISSUER_KEY: usize = 10;
const CONTROLLER_KEY: usize = 11;
const COMMITTED: u16 = 0;
const RESTRICTED: u16 = 116;

/// A ledger on which the parties 0 to 2 are allowed, and hold ten positions of one coin each.
struct Venue {
    ledger: ProvedLedger,
    issuer: ControlledIssuer,
    coin: AssetType,
}

fn controlled_issuer() -> ControlledIssuer {
    ControlledIssuer::new(&public_key(ISSUER_KEY), Powers::default().with_allow_list().with_force())
}

fn input(output: &LiveOutput) -> Input {
    Input { origin: output.origin, contract: output.contract, unlock: Unlock::Owner }
}

impl Venue {
    fn new() -> Self {
        let (mut ledger, issuer) = (ProvedLedger::new(), controlled_issuer());
        ledger.configure(ConfigurationChange::RaiseProtocol(Protocol::CONTROLS));
        for (party, key) in [(issuer.party(), ISSUER_KEY), (issuer.controller(), CONTROLLER_KEY)] {
            let change = signed_change(party, None, set_single_key_policy(key), &[ISSUER_KEY, key]);
            ledger.commit(&[ledger.transaction_for_change(change)]);
        }
        let mut venue =
            Self { ledger, issuer, coin: AssetType { issuer: issuer.party(), symbol: "COIN".parse().unwrap() } };
        let allowed = [0, 1, 2].map(|holder| venue.set(Control::Allowed(party(holder))));
        assert_eq!(
            venue.submit(allowed.into_iter().chain((0..30).map(|it| venue.issue(it % 3))).collect()),
            [COMMITTED; 33]
        );
        venue
    }

    fn body(&self, signers: &[Party], movements: Movements) -> Body {
        Body { intent: Intent::Movements(movements), ..self.ledger.body(signers.to_vec()) }
    }

    fn sign(&self, body: Body) -> ReceivedTransaction {
        let authorize = |signer: &Party| {
            let key = if *signer == self.issuer.party() { ISSUER_KEY } else { CONTROLLER_KEY };
            authorization(&body, *signer, self.ledger.policies.states_by_party.get(signer).map(|it| it.id), &[key])
        };
        let authorizations = body.signers.iter().map(authorize).collect();
        ReceivedTransaction::encode_authorized(body, authorizations).0
    }

    /// Submits atomic groups as one batch, and returns each transaction's code.
    fn submit_groups(&mut self, groups: Vec<Vec<Body>>) -> Vec<u16> {
        let sign = |bodies: Vec<Body>| {
            let atomic = (bodies.len() > 1).then(|| AtomicGroupId::of(&Vec::from_iter(bodies.iter().map(Body::id))));
            bodies.into_iter().map(|body| self.sign(Body { atomic, ..body })).collect()
        };
        let submissions: Vec<_> = groups.into_iter().map(sign).collect();
        let entries = self.ledger.submit(&submissions).into_iter().flat_map(|chunk| chunk.entries);
        entries
            .map(|entry| if let RecordedOutcome::Rejected(reason) = entry.outcome { reason.code() } else { COMMITTED })
            .collect()
    }

    fn submit(&mut self, bodies: Vec<Body>) -> Vec<u16> {
        self.submit_groups(bodies.into_iter().map(|body| vec![body]).collect())
    }

    fn coin_of(&self, holder: usize) -> Contract {
        Contract::Position(Position { asset: self.coin, owner: party(holder), quantity: Quantity::new(1) })
    }

    fn unspent(&self, contract: Contract) -> Vec<Input> {
        self.ledger.ledger.state.unspent_outputs.values().filter(|it| it.contract == contract).map(input).collect()
    }

    fn set(&self, control: Control) -> Body {
        self.body(
            &[self.issuer.controller()],
            Movements { outputs: vec![self.issuer.flag(control).grant()], ..Movements::default() },
        )
    }

    /// Revokes the grant that `set` creates.
    fn undo(&self, set: &Body) -> Body {
        let Intent::Movements(Movements { outputs, .. }) = &set.intent else { unreachable!() };
        let grant = Input {
            origin: ledger::Origin { transaction: set.id(), index: 0 },
            contract: outputs[0],
            unlock: Unlock::Owner,
        };
        self.body(&set.signers, Movements { inputs: vec![grant], ..Movements::default() })
    }

    fn issue(&self, to: usize) -> Body {
        let supply = vec![SupplyChange { asset: self.coin, quantity: Quantity::new(1) }];
        self.body(
            &[self.issuer.party()],
            Movements { outputs: vec![self.coin_of(to)], supply, ..Movements::default() },
        )
    }

    fn pay(&self, from: usize, to: usize, position: usize) -> Body {
        let inputs = vec![self.unspent(self.coin_of(from))[position]];
        self.body(&[party(from)], Movements { inputs, outputs: vec![self.coin_of(to)], ..Movements::default() })
    }

    fn command(&self, from: usize, to: usize) -> Body {
        let transfer =
            Command::Transfer { asset: self.coin, from: party(from), to: party(to), quantity: Quantity::new(1) };
        Body { intent: Intent::Command(transfer), ..self.ledger.body(vec![party(from)]) }
    }

    fn force(&self, signers: &[Party]) -> Body {
        let note = Note::Reference {
            party: self.issuer.party(),
            reference: "order".parse().unwrap(),
            target: ReferenceTarget::Payment(0),
        };
        Body { notes: vec![note], signers: self.ledger.body(signers.to_vec()).signers, ..self.pay(0, 1, 0) }
    }

    fn forge(&self, bodies: Vec<Body>) -> Vec<Chunk> {
        self.ledger.force_commit(&Vec::from_iter(bodies.into_iter().map(|body| self.sign(body))))
    }
}

#[test]
fn a_first_policy_needs_the_founding_key_every_new_key_and_protocol_13() {
    let (mut ledger, issuer) = (ProvedLedger::new(), controlled_issuer().party());
    let change = |keys: &[usize]| {
        signed_change(
            issuer,
            None,
            PolicyAction::Set(Policy::new(quorum(2, &[20, 21, 100]), quorum(2, &[20, 21, 100]))),
            keys,
        )
    };
    let refusal =
        |keys| PolicyState::after(None, &change(keys), Sequence::default(), RecoveryClock::default()).unwrap_err();
    assert_eq!(refusal(&[12, 20, 21, 100]), ChangeRefusal::ForeignKey(public_key(12)));
    assert_eq!(refusal(&[ISSUER_KEY, 20, 21]), ChangeRefusal::UnprovedKey(public_key(100)));
    assert!(matches!(refusal(&[20, 21, 100]), ChangeRefusal::ShortQuorum { .. }));
    let valid = [ledger.transaction_for_change(change(&[ISSUER_KEY, 20, 21, 100]))];
    ledger.configure(ConfigurationChange::RaiseProtocol(Protocol::new(12).unwrap()));
    assert!(is_refuted_with(&ledger.verdicts(&ledger.force_commit(&valid))[0], "not active"));
    ledger.submit(&[valid.to_vec(), vec![ledger.spend(0, None, &[])]]);
    assert!(ledger.policies.states_by_party.is_empty());
    ledger.configure(ConfigurationChange::RaiseProtocol(Protocol::CONTROLS));
    let unfounded = ledger.force_commit(&[ledger.transaction_for_change(change(&[20, 21, 100]))]);
    assert!(ledger.verdicts(&unfounded).iter().all(|verdict| !verdict.is_proved()));
    ledger.commit(&valid);
}

#[test]
fn a_control_applies_from_its_position_in_any_chunk_and_not_from_a_failed_group() {
    for chunk_size in [1, 3, 200] {
        let mut venue = Venue::new();
        venue.ledger.chunk_size = chunk_size;
        for control in [Control::Frozen(party(0)), Control::Frozen(party(1)), Control::Paused(venue.coin.symbol)] {
            let set = venue.set(control);
            let batch = vec![
                venue.pay(0, 1, 0),
                set.clone(),
                venue.pay(0, 1, 1),
                venue.command(1, 0),
                venue.undo(&set),
                venue.pay(0, 1, 1),
            ];
            assert_eq!(venue.submit(batch), [COMMITTED, COMMITTED, RESTRICTED, RESTRICTED, COMMITTED, COMMITTED]);
        }
        let failed_group = vec![venue.set(Control::Frozen(party(2))), venue.pay(2, 0, 0)];
        assert_eq!(venue.submit_groups(vec![failed_group, vec![venue.pay(2, 0, 0)]])[1..], [RESTRICTED, COMMITTED]);
        let allow = venue.set(Control::Allowed(party(3)));
        let batch = vec![venue.issue(3), allow.clone(), venue.issue(3), venue.undo(&allow), venue.command(3, 0)];
        assert_eq!(venue.submit(batch), [RESTRICTED, COMMITTED, COMMITTED, COMMITTED, RESTRICTED]);
    }
}

#[test]
fn lifting_one_freeze_leaves_a_later_one_in_force_also_after_a_checkpoint() {
    let mut venue = Venue::new();
    let [first, second] = [(); 2].map(|()| venue.set(Control::Frozen(party(0))));
    assert_eq!(venue.submit(vec![first.clone(), second.clone(), venue.undo(&first)]), [COMMITTED; 3]);
    venue.ledger.replay = restore(&venue.ledger.replay.snapshot().unwrap()).unwrap();
    assert_eq!(
        venue.submit(vec![venue.pay(0, 1, 0), venue.undo(&second), venue.pay(0, 1, 0)]),
        [RESTRICTED, COMMITTED, COMMITTED]
    );
}

#[test]
fn a_flag_does_not_let_its_owner_create_the_controllers_assets() {
    let mut venue = Venue::new();
    let flag = venue.issuer.flag(Control::Allowed(party(0)));
    let references =
        venue.unspent(flag.grant()).iter().map(|it| Reference { origin: it.origin, contract: it.contract }).collect();
    let outputs = [(0, -1), (1, 1)].map(|(owner, units)| {
        Contract::Position(Position { asset: flag.asset, owner: party(owner), quantity: Quantity::new(units) })
    });
    let borrowing = venue.body(&[party(0)], Movements { references, outputs: outputs.into(), ..Movements::default() });
    assert_eq!(venue.submit(vec![borrowing]), [RESTRICTED]);
}

#[test]
fn a_force_needs_both_signers_and_a_reference() {
    let mut venue = Venue::new();
    let both = [venue.issuer.party(), venue.issuer.controller()];
    assert_eq!(venue.submit(vec![venue.set(Control::Frozen(party(0)))]), [COMMITTED]);
    for invalid in [venue.force(&both[..1]), venue.force(&both[1..]), Body { notes: Vec::new(), ..venue.force(&both) }]
    {
        assert!(
            matches!(&venue.ledger.verdicts(&venue.forge(vec![invalid.clone()]))[0], Verdict::Refuted(it) if it.invariant == Invariant::Admission)
        );
        assert_eq!(venue.submit(vec![invalid, venue.issue(1)]), [COMMITTED], "only the issuance is sequenced");
    }
    assert_eq!(venue.submit(vec![venue.force(&both)]), [COMMITTED]);
    assert_eq!(venue.unspent(venue.coin_of(0)).len(), 9);
}

#[test]
fn the_checker_and_the_solver_each_refute_an_ignored_freeze_and_a_false_rejection() {
    let mut venue = Venue::new();
    let rejection = Rejection::MissingSigner { party: venue.issuer.controller(), part: Part::Output, index: 0 };
    let false_rejection =
        venue.ledger.force_outcome(&[venue.sign(venue.issue(0))], &RecordedOutcome::Rejected(rejection));
    let assert_refuted = |venue: &Venue, chunks: Vec<Chunk>| {
        for verdict in venue.ledger.verdicts(&chunks) {
            assert!(matches!(&verdict, Verdict::Refuted(found) if found.invariant == Invariant::Outcome), "{verdict}");
        }
    };
    assert_refuted(&venue, false_rejection);
    for chunk_size in [1, 200] {
        venue.ledger.chunk_size = chunk_size;
        assert_eq!(
            venue.ledger.verdicts(&venue.forge(vec![venue.pay(0, 1, 0), venue.set(Control::Frozen(party(0)))])),
            [Verdict::Proved, Verdict::Proved]
        );
        assert_refuted(&venue, venue.forge(vec![venue.set(Control::Frozen(party(0))), venue.pay(0, 1, 0)]));
        assert_refuted(&venue, venue.forge(vec![venue.set(Control::Paused(venue.coin.symbol)), venue.issue(0)]));
        assert_refuted(&venue, venue.forge(vec![venue.issue(3)]));
    }
    venue.submit(vec![venue.set(Control::Frozen(party(0)))]);
    let mut chunks = venue.forge(vec![venue.pay(0, 1, 0)]);
    assert_refuted(&venue, chunks.clone());
    chunks[0]
        .grant_counts
        .iter_mut()
        .filter(|(flag, _)| flag.symbol.as_str() == "FROZEN")
        .for_each(|(_, count)| *count = 0);
    assert!(is_refuted_with(&venue.ledger.verdicts(&chunks)[0], "is claimed to have 0 grants"));
}

#[test]
#[ignore = "needs second-solver"]
fn other_solvers_find_an_ignored_freeze_in_an_exported_batch() {
    let venue = Venue::new();
    let (freeze, payment) = (venue.set(Control::Frozen(party(0))), venue.pay(0, 1, 0));
    let export = |bodies| batch_files(&Vec::from_iter(&venue.forge(bodies)), &|_, _| ()).unwrap().proof;
    let files = [export(vec![payment.clone(), freeze.clone()]), export(vec![freeze, payment])];
    assert_eq!(files.each_ref().map(solve_with_linked_z3), ["unsat", "sat"]);
    assert_other_solvers_agree(&files, &["unsat", "sat"]);
}
