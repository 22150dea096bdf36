//! Tests signing policies: which keys can sign for a party at each log position, and which policy changes the ledger
//! accepts.

use std::time::Duration;

use ledger::apply::{
    AdmittedBundle, BatchContext, DecodedBundle, MemberResult, PolicyRefusal, PolicyTable, apply_bundle_with_policies,
};
use ledger::bundle::BundleBuilder;
use ledger::check::check_submissions;
use ledger::history::KeptHistory;
use ledger::identifier::canonical_bytes;
use ledger::parallel::{Parallel, Serial};
use ledger::policy::{
    Authorization, AuthorizationFault, ChangeRefusal, P256Key, Policy, PolicyAction, PolicyChange, PolicyFault,
    PolicyId, PublicKey, Quorum, ReadCredential, SignedPolicyChange, authorization_message,
};
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, AtomicGroupId, Body, Contract, Grant, Intent, Limits, LogTime, Movements, Party, Sequence, Signature,
    Transaction, UnsignedPass,
};

use crate::support::{InMemoryLedgerState, ShuffledExecutor, identity, key, party};
use SubmitResult::{Committed, Duplicate, Invalid, Refused};

const HOUR_MS: u64 = 3_600_000;
const FAR_FUTURE: LogTime = LogTime::from_unix_millis(10_000 * HOUR_MS);

#[derive(Debug, Clone, PartialEq, Eq)]
enum SubmitResult {
    Committed,
    Duplicate,
    /// Stateless validation rejected the transaction with this error code.
    Invalid(u16),
    Refused(PolicyRefusal),
    Skipped,
}

#[derive(Default)]
struct Ledger {
    state: InMemoryLedgerState,
    policies: PolicyTable,
    now: LogTime,
    protocol: Option<Protocol>,
}

impl Ledger {
    /// Creates a ledger on which Alice has set `policy`. `keys` lists the names of the policy's keys, separated by
    /// spaces.
    fn with_policy(policy: Policy, keys: &str) -> Self {
        let mut ledger = Self::default();
        assert_eq!(ledger.change_policy(PolicyAction::Set(policy), &format!("alice {keys}")), Committed);
        ledger
    }

    fn policy_id(&self) -> Option<PolicyId> {
        self.policies.states_by_party.get(&party("alice")).map(|state| state.id)
    }

    fn size(&self) -> u64 {
        self.state.outcomes.len().try_into().unwrap()
    }

    fn change_policy(&mut self, action: PolicyAction, keys: &str) -> SubmitResult {
        self.submit(policy_change_transaction(self.policy_id(), action, keys, self.size()))
    }

    fn spend(&mut self, keys: &str) -> SubmitResult {
        self.submit(signed_transaction(&body(self.size(), &["alice"]), self.policy_id(), keys))
    }

    fn submit(&mut self, transaction: ReceivedTransaction) -> SubmitResult {
        match check_submissions(&[std::slice::from_ref(&transaction)], &identity(), &Limits::V1).concat().remove(0) {
            Ok(_) => self.apply(&[vec![transaction]]).remove(0),
            Err(rejection) => Invalid(rejection.code()),
        }
    }

    /// Applies one certified bundle, serially and on several threads.
    fn apply(&mut self, submissions: &[Vec<ReceivedTransaction>]) -> Vec<SubmitResult> {
        let mut bundle = BundleBuilder::new();
        for members in submissions {
            bundle.push(Sequence::default(), &Vec::from_iter(members.iter().map(canonical_bytes)));
        }
        let (all, bundle) = (Vec::from_iter((0..).take(bundle.transactions())), bundle.finish());
        let admitted = AdmittedBundle::recorded(&bundle, &all, &Limits::V1).unwrap();
        let context = BatchContext {
            next: Sequence::new(self.size()),
            log_time: self.now,
            limits: &Limits::V1,
            validity_ms_max: FAR_FUTURE.unix_millis(),
            history: &KeptHistory::default(),
            protocol: self.protocol.unwrap_or(Protocol::POLICIES),
        };
        let run = |threads: &dyn Parallel| {
            let decoded = DecodedBundle::decode(&admitted, threads, context.protocol);
            apply_bundle_with_policies(&self.state, &self.policies, threads, &context, &decoded).unwrap()
        };
        assert_eq!(run(&Serial), run(&ShuffledExecutor));
        let (effects, policies) = run(&Serial);
        assert!(effects.records.iter().all(|record| record.outcome.is_committed()));
        if !effects.records.is_empty() {
            self.policies.apply_batch(self.now, &policies.records);
        }
        self.state.outcomes.extend(effects.records.into_iter().map(|it| (it.transaction, (it.sequence, it.outcome))));
        let submit_result = |(member, result)| match (result, policies.refusals_by_transaction_index.get(&member)) {
            (MemberResult::Sequenced(_), _) => Committed,
            (MemberResult::Duplicate { .. }, _) => Duplicate,
            (_, Some(refusal)) => Refused(refusal.clone()),
            (_, None) => SubmitResult::Skipped,
        };
        effects.results.into_iter().enumerate().map(submit_result).collect()
    }
}

/// Signs `message` with the named test key. The key `hsm` uses P-256, and all others use Ed25519.
fn sign(name: &str, message: &[u8; 48]) -> (PublicKey, Signature) {
    if name == "hsm" {
        let key = P256Key::from_seed([0xff; 32]);
        return (key.public_key(), key.sign(message));
    }
    (party(name).into(), key(name).sign(message))
}

fn public_key(name: &str) -> PublicKey {
    sign(name, &[0; 48]).0
}

fn quorum(threshold: u8, keys: &str) -> Quorum {
    Quorum::new(threshold, keys.split_whitespace().map(public_key))
}

fn single_key_policy(name: &str) -> Policy {
    Policy::single(public_key(name))
}

/// Returns a transaction body that creates a grant, and so needs no input.
fn body(nonce: u64, signers: &[&str]) -> Body {
    let mut signers = Vec::from_iter(signers.iter().map(|name| party(name)));
    signers.sort();
    let grant = Grant { asset: AssetType { issuer: signers[0], symbol: "USD".parse().unwrap() }, owner: signers[0] };
    let intent = Intent::Movements(Movements { outputs: vec![Contract::Grant(grant)], ..Movements::default() });
    let (cluster, notes) = (identity().cluster, Vec::new());
    Body { cluster, group: 0, valid_until: FAR_FUTURE, nonce, seen_head: None, signers, notes, intent, atomic: None }
}

/// Signs `body`. If `policy` is set, the named `keys` sign for Alice under it. All other signatures use founding keys.
fn signed_transaction(body: &Body, policy: Option<PolicyId>, keys: &str) -> ReceivedTransaction {
    let authorize = |signer: &Party| match policy.filter(|_| *signer == party("alice")) {
        Some(id) => {
            let message = authorization_message(&body.id(), body.atomic.as_ref(), signer, &id);
            Authorization::Policy { id, signatures: keys.split_whitespace().map(|name| sign(name, &message)).collect() }
        }
        None if *signer == party("alice") => Authorization::FoundingKey(key("alice").sign_transaction(body)),
        None => Authorization::FoundingKey(key(&counterparty_name()).sign_transaction(body)),
    };
    ReceivedTransaction::encode_authorized(body.clone(), body.signers.iter().map(authorize).collect()).0
}

/// Returns the name of a test party whose id sorts before Alice's, so that it comes first in a list of signers.
fn counterparty_name() -> String {
    (0..1_000).map(|number| format!("bob{number}")).find(|name| party(name) < party("alice")).unwrap()
}

fn policy_change_transaction(
    previous: Option<PolicyId>,
    action: PolicyAction,
    keys: &str,
    nonce: u64,
) -> ReceivedTransaction {
    let mut signed = SignedPolicyChange::from(PolicyChange::new(identity().cluster, party("alice"), previous, action));
    signed.signatures = keys.split_whitespace().map(|name| sign(name, &signed.change.message())).collect();
    ReceivedTransaction::encode_policy_change(signed, 0, FAR_FUTURE, nonce).0
}

fn unauthorized(fault: AuthorizationFault) -> SubmitResult {
    Refused(PolicyRefusal::UnauthorisedSigner { party: party("alice"), fault })
}

fn change_refused(refusal: ChangeRefusal) -> SubmitResult {
    Refused(PolicyRefusal::InvalidPolicyChange(refusal))
}

#[test]
fn a_rotation_applies_from_the_next_position_of_its_own_bundle() {
    let (mut bundle, mut expected, mut old) = (Vec::new(), Vec::new(), (None, "alice".to_owned()));
    for round in 0..12 {
        let name = format!("key{round}");
        let new = (Some(PolicyId::of(&party("alice"), old.0, &single_key_policy(&name))), name);
        let [before, after] = [0, 1].map(|step| body(2 * round + step, &["alice"]));
        let steps = [
            (signed_transaction(&after, new.0, &new.1), unauthorized(AuthorizationFault::UnknownPolicy)),
            (signed_transaction(&before, old.0, &old.1), Committed),
            (
                policy_change_transaction(
                    old.0,
                    PolicyAction::Set(single_key_policy(&new.1)),
                    &format!("{} {}", old.1, new.1),
                    0,
                ),
                Committed,
            ),
            (signed_transaction(&after, old.0, &old.1), unauthorized(AuthorizationFault::RetiredKeys)),
            (signed_transaction(&after, new.0, &new.1), Committed),
        ];
        for (transaction, submit_result) in steps {
            bundle.push(vec![transaction]);
            expected.push(submit_result);
        }
        old = new;
    }
    let mut ledger = Ledger::default();
    assert_eq!(ledger.apply(&bundle), expected);
    assert_eq!((ledger.size(), ledger.policy_id()), (36, old.0));
    assert_eq!(ledger.apply(&bundle[1..3]), [Duplicate, Duplicate]);
    assert_eq!(
        ledger.submit(signed_transaction(&body(99, &["alice"]), None, "")),
        unauthorized(AuthorizationFault::RetiredKeys)
    );
}

#[test]
fn a_transaction_signed_by_a_quorum_commits_once_despite_earlier_unauthorised_attempts() {
    let mut ledger = Ledger::with_policy(Policy::new(quorum(2, "a b hsm"), quorum(1, "admin")), "a b hsm admin");
    let swap = body(1, &["alice", &counterparty_name()]);
    for (keys, expected) in [
        ("", Invalid(107)),
        ("a", unauthorized(AuthorizationFault::TooFewSignatures(1))),
        ("a admin", unauthorized(AuthorizationFault::NotASpendKey(public_key("admin")))),
        ("a b mallory", unauthorized(AuthorizationFault::NotASpendKey(public_key("mallory")))),
        ("a hsm", Committed),
        ("a b", Duplicate),
    ] {
        assert_eq!(ledger.submit(signed_transaction(&swap, ledger.policy_id(), keys)), expected, "{keys}");
    }
    let mut repeated = canonical_bytes(&signed_transaction(&swap, ledger.policy_id(), "a b"));
    let last_key = repeated.len() - 97;
    repeated.copy_within(last_key.., last_key - 97);
    assert!(ReceivedTransaction::decode(&repeated).is_err());
}

#[test]
fn a_group_with_an_unauthorized_member_is_not_sequenced() {
    let mut ledger = Ledger::with_policy(single_key_policy("a"), "a");
    let bodies = [body(1, &[&counterparty_name()]), body(2, &["alice"])];
    let atomic = Some(AtomicGroupId::of(&[bodies[0].id(), bodies[1].id()]));
    let group =
        |policy| Vec::from(bodies.clone().map(|body| signed_transaction(&Body { atomic, ..body }, policy, "a")));
    assert_eq!(
        ledger.apply(&[group(None), group(ledger.policy_id())]),
        [
            Refused(PolicyRefusal::UnauthorisedGroupMember(1)),
            unauthorized(AuthorizationFault::RetiredKeys),
            Committed,
            Committed
        ]
    );
}

#[test]
fn a_change_needs_the_admin_quorum_and_cannot_lock_the_party_out() {
    let policy = |admins| Policy::new(quorum(1, "spender"), quorum(admins, "a b c"));
    let mut ledger = Ledger::with_policy(policy(2), "spender a b c");
    let (first, short) =
        (ledger.policy_id(), |role, missing| change_refused(ChangeRefusal::ShortQuorum { role, missing }));
    for (new, keys, expected) in [
        (single_key_policy("spender"), "spender", short("admin", 2)),
        (single_key_policy("d"), "a d", short("admin", 1)),
        (
            single_key_policy("d"),
            "a b d alice",
            change_refused(ChangeRefusal::ForeignKey(public_key("alice"))),
        ),
        (
            policy(2).with_readers([public_key("d")]),
            "a b",
            change_refused(ChangeRefusal::UnprovedKey(public_key("d"))),
        ),
        (policy(3), "a b", short("new admin", 1)),
        (policy(4), "a b c", Invalid(100)),
        (policy(0), "a b c", Invalid(100)),
        (policy(2).with_readers([PublicKey::Ed25519([0; 32])]), "a b", Invalid(100)),
        (policy(2).with_recovery(quorum(1, "a"), Duration::ZERO), "a b", Invalid(100)),
        (policy(2), "b c", Committed),
    ] {
        assert_eq!(ledger.change_policy(PolicyAction::Set(new), keys), expected, "{keys}");
    }
    assert_eq!(
        ledger.submit(policy_change_transaction(first, PolicyAction::Set(policy(2)), "b c", 99)),
        change_refused(ChangeRefusal::OtherPolicy)
    );
    // The ledger also refuses an invalid policy when it applies the bundle, because a faulty validator may certify one.
    let fault = PolicyFault::Threshold { role: "admin", threshold: 0, keys: 3 };
    assert_eq!(
        ledger.apply(&[vec![policy_change_transaction(ledger.policy_id(), PolicyAction::Set(policy(0)), "a b", 0)]]),
        [change_refused(fault.into())]
    );
    ledger.now = FAR_FUTURE;
    assert_eq!(ledger.change_policy(PolicyAction::Set(policy(2)), "a b"), change_refused(ChangeRefusal::Expired));
}

#[test]
fn a_recovery_completes_only_after_its_delay_and_without_a_veto() {
    let mut ledger = Ledger::with_policy(
        single_key_policy("a").with_recovery(quorum(1, "r"), Duration::from_millis(2 * HOUR_MS)),
        "a r",
    );
    let start = |attempt| PolicyAction::StartRecovery { attempt, policy: single_key_policy("new") };
    let (complete, veto) = (|attempt| PolicyAction::CompleteRecovery { attempt }, PolicyAction::Veto { attempt: 1 });
    let early = |remaining_ms| change_refused(ChangeRefusal::TooEarly { remaining_ms });
    let short = |role| change_refused(ChangeRefusal::ShortQuorum { role, missing: 1 });
    for (action, keys, expected) in [
        (start(1), "a new", short("recovery")),
        (start(1), "r new", Committed),
        (complete(1), "", early(2 * HOUR_MS)),
        (veto.clone(), "r", short("admin")),
        (veto.clone(), "a", Committed),
        (complete(1), "", change_refused(ChangeRefusal::NotPending)),
        (start(1), "r new", change_refused(ChangeRefusal::OtherAttempt)),
        (start(2), "r new", Committed),
        (veto, "a", change_refused(ChangeRefusal::NotPending)),
    ] {
        assert_eq!(ledger.change_policy(action.clone(), keys), expected, "{action:?}");
    }
    ledger.now = ledger.now.plus_millis(1_000 * HOUR_MS);
    assert_eq!(ledger.spend("a"), Committed);
    assert_eq!(ledger.change_policy(complete(2), ""), early(HOUR_MS), "a leap counts as one hour");
    ledger.now = ledger.now.plus_millis(HOUR_MS - 1);
    assert_eq!(ledger.change_policy(complete(2), ""), early(1));
    ledger.now = ledger.now.plus_millis(1);
    assert_eq!(ledger.change_policy(complete(2), ""), Committed);
    assert_eq!(ledger.spend("a"), unauthorized(AuthorizationFault::NotASpendKey(public_key("a"))));
    assert_eq!(ledger.spend("new"), Committed);
}

#[test]
fn a_policy_change_is_skipped_until_the_protocol_supports_policies() {
    let mut ledger = Ledger { protocol: Some(Protocol::PRUNING_WAITS), ..Ledger::default() };
    assert_eq!(ledger.change_policy(PolicyAction::Set(single_key_policy("a")), "alice a"), SubmitResult::Skipped);
    assert_eq!(ledger.spend(""), Committed);
}

#[test]
fn changing_any_signed_byte_invalidates_the_transaction() {
    let id = PolicyId::of(&party("alice"), None, &single_key_policy("a"));
    let change = policy_change_transaction(Some(id), PolicyAction::Set(single_key_policy("hsm")), "a hsm", 0);
    // `valid_until` and the nonce of a policy change are unsigned, because the relaying client chooses them.
    for (original, unsigned) in
        [(signed_transaction(&body(1, &["alice", &counterparty_name()]), Some(id), "a hsm"), 0..0), (change, 34..50)]
    {
        let bytes = canonical_bytes(&original);
        assert_eq!(ReceivedTransaction::decode(&bytes).unwrap(), original);
        for position in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[position] ^= 1;
            let Ok(received) = ReceivedTransaction::decode(&changed) else { continue };
            assert_eq!(canonical_bytes(&received), changed);
            let is_valid = check_submissions(&[&[received]], &identity(), &Limits::V1)[0][0].is_ok();
            assert_eq!(is_valid, unsigned.contains(&position), "byte {position}");
        }
    }
}

#[test]
fn a_transaction_without_policies_must_use_encoding_format_1() {
    let (body, signature) = (body(1, &["alice"]), key("alice").sign_transaction(&body(1, &["alice"])));
    let plain = Transaction { body: body.clone(), signatures: vec![signature] };
    assert_eq!(canonical_bytes(&signed_transaction(&body, None, "")), plain.encode());
    let extended = canonical_bytes(&(body, 0_u32, 2_u8, vec![Authorization::FoundingKey(signature)]));
    assert!(ReceivedTransaction::decode(&extended).is_err());
}

#[test]
fn a_read_credential_is_valid_only_under_the_policy_that_it_names() {
    let policy =
        single_key_policy("a").with_readers([public_key("hsm")]).with_recovery(quorum(1, "r"), Duration::from_secs(1));
    let mut ledger = Ledger::with_policy(policy.clone(), "a hsm r");
    let (content, id) = (
        UnsignedPass::new(identity().cluster, [1; 16], party("alice"), FAR_FUTURE),
        ledger.policy_id().unwrap(),
    );
    let [spender, reader, recovery] = ["a", "hsm", "r"].map(|name| {
        let (key, signature) = sign(name, &ReadCredential::message(&content, &id));
        ReadCredential::new(content, id, key, signature)
    });
    let all = [content.sign(&key("alice")).to_string().parse().unwrap(), spender, reader, recovery];
    assert!(all.iter().all(|it| it.signature_to_verify().is_valid() && it.to_string().parse() == Ok(*it)));
    assert_eq!(all.map(|it| it.to_string().len()), [304, 450, 452, 450]);
    assert_eq!(all.map(|it| it.is_signer_authorized(None)), [true, false, false, false]);
    let current = |ledger: &Ledger| {
        all.map(|it| it.is_signer_authorized(Some(&ledger.policies.states_by_party[&party("alice")])))
    };
    assert_eq!(current(&ledger), [false, true, true, false]);
    assert_eq!(ledger.change_policy(PolicyAction::Set(policy), "a"), Committed);
    assert_eq!(current(&ledger), [false; 4]);
}

#[test]
fn public_key_parsing_ignores_case_and_whitespace_and_accepts_addresses() {
    for key in ["a", "hsm"].map(public_key) {
        assert_eq!(format!(" {}\r\n", key.to_string().to_uppercase()).parse(), Ok(key));
        assert!(format!("{key}00").parse::<PublicKey>().is_err());
    }
    assert_eq!(party("a").address().parse(), Ok(public_key("a")));
    assert!(format!("p256:02{}", "ff".repeat(32)).parse::<PublicKey>().is_err());
}

/// Pins the encodings of signing policies, because changing them would invalidate stored logs and signed policy
/// changes.
#[test]
fn the_encodings_never_change() {
    let policy = Policy::new(quorum(2, "a b hsm"), quorum(1, "c")).with_readers([public_key("d")]);
    let policy = policy.with_recovery(quorum(1, "r"), Duration::from_secs(60));
    let id = PolicyId::of(&party("alice"), None, &policy);
    let actions = [
        PolicyAction::Set(policy.clone()),
        PolicyAction::StartRecovery { attempt: 1, policy },
        PolicyAction::Veto { attempt: 2 },
        PolicyAction::CompleteRecovery { attempt: 3 },
    ];
    let changes = actions.map(|action| policy_change_transaction(Some(id), action, "a b", 7)).map(|it| (it.id(), it));
    let payment = signed_transaction(&body(1, &["alice", &counterparty_name()]), Some(id), "a b");
    let credential =
        ReadCredential::message(&UnsignedPass::new(identity().cluster, [1; 16], party("alice"), FAR_FUTURE), &id);
    assert_eq!(
        blake3::hash(&canonical_bytes(&(changes, payment, credential))).to_string(),
        "c761c84ddd5ad067c9ebae4473555ae25f906e34a045c970cfb49da4775596a3"
    );
}
