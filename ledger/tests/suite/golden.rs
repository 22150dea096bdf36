//! Pins the canonical encoding and the identifiers to fixed bytes. A difference here changes the protocol: existing
//! logs, signatures and auditors' copies become invalid.

use std::fmt::Debug;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, Certificate, ValidatorSet, VerdictBitmap};
use ledger::digest::UnspentDigest;
use ledger::entry::{CertifiedBundle, Configuration, ConfigurationChange, LogEntry, LogPayload};
use ledger::identifier::{BundleDigest, canonical_bytes};
use ledger::protocol::Protocol;
use ledger::rejection::{Counted, Part};
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{
    Allocation, AssetDescription, AssetType, AtomicGroupId, Body, ClusterId, Command, Contract, Grant, Hash, Head,
    Input, Intent, Leg, Limits, LogTime, Movements, Note, Origin, OutcomeRecord, OutputId, Party, Position, Quantity,
    Receipt, RecordedOutcome, Reference, ReferenceTarget, Rejection, Sequence, Signature, SignedHead, SupplyChange,
    Terms, TermsAction, TermsEntry, Transaction, TransactionId, Unlock,
};

use crate::support::key;

/// The golden file: one `name hex` line for each expected value of [`encodings`], and then of [`identifiers`].
const GOLDEN: &str = include_str!("golden.txt");

fn party(number: u8) -> Party {
    Party::from_bytes([number; 32])
}

fn usd() -> AssetType {
    AssetType { issuer: party(1), symbol: "USD".parse().unwrap() }
}

fn position() -> Contract {
    Contract::Position(Position { asset: usd(), owner: party(2), quantity: Quantity::new(-2) })
}

fn allocation() -> Contract {
    Contract::Allocation(Allocation {
        terms: terms().id(),
        leg: 1,
        asset: usd(),
        quantity: Quantity::new(258),
        payer: party(2),
        return_to: party(3),
        expires_at: LogTime::from_unix_millis(77),
    })
}

fn grant() -> Contract {
    Contract::Grant(Grant { asset: usd(), owner: party(2) })
}

fn terms() -> Terms {
    let leg = |payer, receiver| Leg {
        payer: party(payer),
        receiver: party(receiver),
        asset: usd(),
        quantity: Quantity::new(5),
    };
    Terms { legs: vec![leg(2, 3), leg(3, 2)], nonce: 9 }
}

fn origin() -> Origin {
    Origin { transaction: TransactionId::from_bytes([4; 32]), index: 515 }
}

fn movements() -> Movements {
    Movements {
        inputs: vec![
            Input { origin: origin(), contract: position(), unlock: Unlock::Owner },
            Input { origin: origin(), contract: allocation(), unlock: Unlock::Expire },
        ],
        references: vec![Reference { origin: origin(), contract: grant() }],
        outputs: vec![position(), grant(), allocation()],
        supply: vec![SupplyChange { asset: usd(), quantity: Quantity::new(i128::MIN) }],
        terms: vec![TermsEntry { action: TermsAction::Reject, terms: terms() }],
    }
}

fn body(intent: Intent) -> Body {
    Body {
        cluster: ClusterId::of_name("golden"),
        group: 3,
        valid_until: LogTime::from_unix_millis(1_000),
        nonce: 7,
        notes: Vec::new(),
        atomic: None,
        seen_head: None,
        signers: vec![party(1), party(2)],
        intent,
    }
}

fn group_member() -> Body {
    let seen_head = Some(SeenHead { size: Sequence::new(12), log_root: Hash::from_bytes([6; 32]) });
    let plain = Body { seen_head, ..body(Intent::Command(Command::Settle { terms: terms() })) };
    Body { atomic: Some(AtomicGroupId::of(&[plain.id()])), ..plain }
}

fn transfer() -> Body {
    let command = Command::Transfer { asset: usd(), from: party(2), to: party(3), quantity: Quantity::new(5) };
    body(Intent::Command(command))
}

fn transaction() -> Transaction {
    Transaction { body: body(Intent::Movements(movements())), signatures: vec![Signature::from_bytes([8; 64]); 2] }
}

fn bundle() -> Vec<u8> {
    let mut builder = BundleBuilder::new();
    builder.push(Sequence::new(5), &[vec![1_u8, 2, 3]]);
    builder.push(Sequence::new(6), &[vec![4_u8], vec![]]);
    builder.finish()
}

fn certificate() -> Certificate {
    let verdicts = VerdictBitmap::of(&[true, false, true, true, false, false, false, true, true, false, true]);
    Attested { bundle: BundleDigest::of(&bundle()), verdicts, epoch: 2 }.certify(&key("golden validator"))
}

fn head() -> Head {
    let mut unspent = UnspentDigest::default();
    unspent.insert(&OutputId::from_bytes([0x81; 32]));
    Head {
        cluster: ClusterId::of_name("golden"),
        group: 3,
        batch: 4,
        size: Sequence::new(1),
        log_root: outcome_record().leaf(),
        unspent,
        log_time: LogTime::from_unix_millis(1_000),
        epoch: 2,
    }
}

fn outcome_record() -> OutcomeRecord {
    OutcomeRecord {
        sequence: Sequence::default(),
        transaction: transaction().id(),
        stamp: Sequence::new(0),
        log_time: LogTime::from_unix_millis(1_000),
        outcome: RecordedOutcome::Committed { chosen: vec![OutputId::from_bytes([5; 32])] },
    }
}

pub(crate) fn receipt() -> Receipt {
    let head = head();
    let signatures = vec![head.sign(&key("golden node"))];
    Receipt { record: outcome_record(), inclusion: vec![], head: SignedHead { head, signatures } }
}

pub(crate) fn entries() -> Vec<LogEntry> {
    let log_time = LogTime::from_unix_millis(1_000);
    let payloads = [
        LogPayload::Bundle(CertifiedBundle { bundle: bundle(), certificates: vec![certificate()] }),
        LogPayload::Configure(ConfigurationChange::AddValidators(vec![party(1), party(2)])),
        LogPayload::Configure(ConfigurationChange::RemoveValidators(vec![party(1)])),
        LogPayload::Configure(ConfigurationChange::RequireCertificates(2)),
        LogPayload::Configure(ConfigurationChange::RegisterNode { node: 3, key: party(4) }),
        LogPayload::Configure(ConfigurationChange::KeepHistory(Some(86_400_000))),
        LogPayload::Configure(ConfigurationChange::RaiseProtocol(Protocol::new(2).unwrap())),
    ];
    payloads.into_iter().map(|payload| LogEntry { log_time, payload }).collect()
}

pub(crate) fn transactions() -> Vec<Transaction> {
    let command = |body| Transaction { body, signatures: vec![] };
    vec![transaction(), command(group_member()), command(transfer())]
}

pub(crate) fn bundles() -> Vec<Vec<u8>> {
    vec![bundle(), BundleBuilder::new().finish()]
}

pub(crate) fn certificates() -> Vec<Certificate> {
    vec![certificate()]
}

/// Returns a sample of every `Rejection` variant.
pub(crate) fn rejections() -> Vec<Rejection> {
    let (asset, output, winner) = (usd(), OutputId::from_bytes([5; 32]), TransactionId::from_bytes([6; 32]));
    let (log_time, terms, party) = (LogTime::from_unix_millis(9), terms().id(), party(2));
    let (input, reference, part, index) = (1, 2, Part::Supply, 3);
    let (one, two) = (Quantity::new(1), Quantity::new(2));
    vec![
        Rejection::Malformed {},
        Rejection::TooLarge { bytes: 2, bytes_max: 1 },
        Rejection::WrongCluster {},
        Rejection::WrongGroup { group: 1 },
        Rejection::TooMany { counted: Counted::GroupMembers, count: 2, count_max: 1 },
        Rejection::Empty {},
        Rejection::SignersUnsorted { signer: 1 },
        Rejection::SignatureCount { signatures: 1, signers: 2 },
        Rejection::DuplicateInput { output },
        Rejection::QuantityOutOfRange { part: Part::Output, index },
        Rejection::TermsMalformed { terms },
        Rejection::DuplicateTerms { terms },
        Rejection::WrongUnlock { input },
        Rejection::WrongReference { reference },
        Rejection::AllocationMismatch { part: Part::Input, index },
        Rejection::TermsUnused { terms },
        Rejection::MissingSigner { party, part, index },
        Rejection::LegFundedTwice { terms, leg: 1 },
        Rejection::LegUnfunded { terms, leg: 1 },
        Rejection::Underpaid { party, asset, due: two, paid: one },
        Rejection::Overflow { asset },
        Rejection::NotConserved { asset, inflow: one, outflow: two },
        Rejection::GrantMissing { output: 1 },
        Rejection::SupplyMalformed { index },
        Rejection::CommandMalformed {},
        Rejection::GroupIncomplete {},
        Rejection::SignatureInvalid { signer: 1 },
        Rejection::NoteInvalid { note: 1 },
        Rejection::Expired { log_time },
        Rejection::ValidityTooLong { latest: log_time },
        Rejection::HeadUnknown { size: Sequence::new(1) },
        Rejection::NotYetExpired { input, expires_at: log_time },
        Rejection::AllocationExpired { input, expires_at: log_time },
        Rejection::InputUnknown { input, output },
        Rejection::InputSpent { input, output, winner },
        Rejection::ReferenceUnknown { reference, output },
        Rejection::ReferenceSpent { reference, output, winner },
        Rejection::GroupMemberRejected { member: 1, code: 206 },
        Rejection::InsufficientFunds { party, asset, available: one },
        Rejection::TooFragmented { party, asset },
        Rejection::GroupMemberSequenced { member: 2 },
        Rejection::TermsSettled { terms, winner },
        Rejection::NoteRepeated { note: 1, winner },
    ]
}

/// Formats `value` as a line of the golden file, and asserts that its encoding round-trips.
fn golden_line<T: BorshSerialize + BorshDeserialize + PartialEq + Debug>(name: &str, value: &T) -> String {
    let bytes = canonical_bytes(value);
    assert_eq!(&T::try_from_slice(&bytes).unwrap(), value, "{name}");
    format!("{name} {}", hex::encode(bytes))
}

fn encodings() -> Vec<String> {
    let mut lines = vec![
        golden_line("quantity", &Quantity::new(-2)),
        golden_line("log-time", &LogTime::from_unix_millis(258)),
        golden_line("sequence", &Sequence::new(258)),
        golden_line("symbol", &usd().symbol),
        golden_line("asset", &usd()),
        golden_line("position", &position()),
        golden_line("grant", &grant()),
        golden_line("allocation", &allocation()),
        golden_line("terms", &terms()),
        golden_line("origin", &origin()),
        golden_line("supply-change", &movements().supply[0]),
        golden_line("terms-entry", &movements().terms[0]),
        golden_line("reference", &movements().references[0]),
    ];
    for unlock in [Unlock::Owner, Unlock::Settle, Unlock::Withdraw, Unlock::Reject, Unlock::Expire] {
        lines.push(golden_line("unlock", &unlock));
    }
    for action in [TermsAction::Propose, TermsAction::Settle, TermsAction::Reject] {
        lines.push(golden_line("terms-action", &action));
    }
    for counted in [
        Counted::Signers,
        Counted::Inputs,
        Counted::References,
        Counted::Outputs,
        Counted::SupplyChanges,
        Counted::Terms,
        Counted::Legs,
        Counted::GroupMembers,
    ] {
        lines.push(golden_line("counted", &counted));
    }
    for part in [Part::Input, Part::Output, Part::Supply, Part::Terms, Part::Command] {
        lines.push(golden_line("part", &part));
    }
    lines.extend(transactions().iter().map(|transaction| golden_line("transaction", transaction)));
    lines.extend(rejections().iter().map(|reason| golden_line("rejection", reason)));
    lines.push(golden_line("outcome-committed", &outcome_record().outcome));
    lines.push(golden_line(
        "outcome-rejected",
        &RecordedOutcome::Rejected(Rejection::GroupMemberRejected { member: 1, code: 206 }),
    ));
    lines.push(golden_line("record", &outcome_record()));
    lines.push(golden_line("certificate", &certificate()));
    lines.push(golden_line(
        "validator-set",
        &ValidatorSet { epoch: 1, required: 2, keys: [party(2), party(1)].into() },
    ));
    lines.push(golden_line("head", &head()));
    lines.push(golden_line("receipt", &receipt()));
    lines.extend(entries().iter().map(|entry| format!("log-entry {}", hex::encode(entry.encode()))));
    lines.push(format!("bundle {}", hex::encode(bundle())));
    lines.push(golden_line("body-with-notes", &body_with_notes()));
    lines
}

fn identifiers() -> Vec<String> {
    vec![
        format!("id-cluster {}", ClusterId::of_name("golden")),
        format!("id-terms {}", terms().id()),
        format!("id-output {}", origin().output_id(&position())),
        format!("id-transaction {}", transaction().id()),
        format!("id-command {}", transfer().id()),
        format!("id-member {}", group_member().id()),
        format!("id-group {}", group_member().atomic.unwrap()),
        format!("id-bundle {}", BundleDigest::of(&bundle())),
        format!("leaf {}", outcome_record().leaf()),
        format!("head-hash {}", head().hash()),
        format!("key {}", key("golden node").party()),
        format!("signature {}", hex::encode(key("golden node").sign_transaction(&transaction().body).as_bytes())),
        format!("id-with-notes {}", body_with_notes().id()),
        format!("id-reference {}", body_with_notes().notes[0].id()),
        format!("id-description {}", body_with_notes().notes[2].id()),
    ]
}

fn body_with_notes() -> Body {
    let reference = |target| Note::Reference { party: party(1), reference: "T-1".parse().unwrap(), target };
    let description =
        Note::Description(AssetDescription { asset: usd(), name: "dollar".parse().unwrap(), decimals: 2 });
    Body {
        notes: vec![reference(ReferenceTarget::Payment(1)), reference(ReferenceTarget::Terms(2)), description],
        ..transfer()
    }
}

#[test]
fn a_body_without_notes_has_only_the_version_1_encoding() {
    let (plain, with_notes) = (canonical_bytes(&transfer()), canonical_bytes(&body_with_notes()));
    let at = plain.iter().zip(&with_notes).position(|(one, other)| one != other).unwrap();
    let notes_end = with_notes.len() - (plain.len() - at);
    assert_eq!(with_notes[notes_end..], plain[at..]);
    for inserted in [vec![2, 0, 0, 0, 0], with_notes[at..notes_end].repeat(2)] {
        assert!(Body::try_from_slice(&[&plain[..at], &inserted, &plain[at..]].concat()).is_err());
    }
}

#[test]
fn encodings_and_identifiers_are_fixed() {
    let found = [encodings(), identifiers()].concat();
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suite/golden.txt");
        std::fs::write(path, found.join("\n") + "\n").unwrap();
    }
    let pinned: Vec<&str> = GOLDEN.lines().collect();
    for (found, pinned) in found.iter().zip(&pinned) {
        assert_eq!(found, pinned);
    }
    assert_eq!(found.len(), pinned.len());
}

#[test]
fn the_encoding_of_a_position_matches_the_documentation() {
    // The expected bytes are the variant tag 0, the issuer, the symbol's length and text, the owner, and the quantity
    // in 16-byte two's complement. All integers are little-endian.
    let expected = format!("00{}03555344{}fe{}", "01".repeat(32), "02".repeat(32), "ff".repeat(15));
    assert_eq!(hex::encode(canonical_bytes(&position())), expected);
}

#[test]
fn every_rejection_encoding_starts_with_its_error_code() {
    for reason in rejections() {
        assert!(canonical_bytes(&reason).starts_with(&reason.code().to_le_bytes()), "{reason:?}");
    }
    let codes: Vec<u16> = rejections().iter().map(Rejection::code).collect();
    assert_eq!(codes, ledger::rejection::CATALOGUE.iter().map(|entry| entry.code).collect::<Vec<_>>());
}

#[test]
fn changing_signatures_never_changes_an_identifier() {
    let signed = transaction();
    let forged = Transaction { signatures: vec![Signature::from_bytes([9; 64])], ..signed.clone() };
    assert_eq!(signed.id(), forged.id());
    let received = |transaction: &Transaction| ReceivedTransaction::decode(&transaction.encode()).unwrap();
    assert_eq!(received(&signed).id(), received(&forged).id());
    assert_eq!(received(&signed).id(), signed.id());
    assert_ne!(received(&signed), received(&forged));
}

#[test]
fn the_transaction_id_depends_on_every_body_field_except_the_atomic_group() {
    let plain = body(Intent::Movements(movements()));
    let changed = [
        Body { cluster: ClusterId::of_name("other"), ..plain.clone() },
        Body { group: 4, ..plain.clone() },
        Body { valid_until: LogTime::from_unix_millis(1_001), ..plain.clone() },
        Body { nonce: 8, ..plain.clone() },
        Body { seen_head: group_member().seen_head, ..plain.clone() },
        Body { signers: vec![party(1)], ..plain.clone() },
        transfer(),
    ];
    for (position, other) in changed.iter().enumerate() {
        assert_ne!(other.id(), plain.id(), "{position}");
    }
    let grouped = Body { atomic: Some(AtomicGroupId::of(&[plain.id()])), ..plain.clone() };
    assert_eq!(grouped.id(), plain.id());
    let unsigned = Transaction { body: grouped.clone(), signatures: Vec::new() };
    assert_eq!(ReceivedTransaction::decode(&unsigned.encode()).unwrap().id(), plain.id());
    assert_ne!(grouped.signed_message(), plain.signed_message(), "a signature for the group is invalid outside it");
}

#[test]
fn an_output_id_depends_on_creator_index_and_content() {
    let name = origin().output_id(&position());
    assert_ne!(name, origin().output_id(&grant()));
    assert_ne!(name, Origin { index: 516, ..origin() }.output_id(&position()));
    assert_ne!(name, Origin { transaction: transfer().id(), ..origin() }.output_id(&position()));
}

#[test]
fn a_verdict_bitmap_of_any_length_round_trips() {
    for length in 0..40_usize {
        let verdicts: Vec<bool> = (0..length).map(|index| index % 3 == 0 || index % 7 == 2).collect();
        let bitmap = VerdictBitmap::of(&verdicts);
        let read: Vec<bool> = (0..length).map(|index| bitmap.passed(index).unwrap()).collect();
        assert_eq!(read, verdicts);
        assert_eq!((bitmap.len(), bitmap.is_empty(), bitmap.passed(length)), (length, length == 0, None));
        assert_eq!(bitmap.none_passed(), !verdicts.contains(&true));
        assert_eq!(VerdictBitmap::try_from_slice(&canonical_bytes(&bitmap)).unwrap(), bitmap);
    }
}

#[test]
fn a_verdict_bitmap_of_the_wrong_length_or_with_bits_beyond_its_end_does_not_decode() {
    let encoded = |transactions: u32, bits: &[u8]| canonical_bytes(&(transactions, bits.to_vec()));
    assert!(VerdictBitmap::try_from_slice(&encoded(9, &[0xff, 0x01])).is_ok());
    for (transactions, bits) in [(9, vec![0xff]), (9, vec![0xff, 0x01, 0]), (9, vec![0xff, 0x02]), (0, vec![0])] {
        assert!(VerdictBitmap::try_from_slice(&encoded(transactions, &bits)).is_err(), "{transactions} {bits:?}");
    }
}

#[test]
fn a_validator_set_with_unsorted_or_duplicate_keys_does_not_decode() {
    let set = |keys: Vec<Party>| ValidatorSet::try_from_slice(&canonical_bytes(&(1_u64, 1_u16, keys)));
    assert!(set(vec![party(1), party(2)]).is_ok());
    assert!(set(vec![party(2), party(1)]).is_err());
    assert!(set(vec![party(1), party(1)]).is_err());
}

#[test]
fn only_effective_and_allowed_changes_alter_the_configuration() {
    let change = |configuration: &Configuration, change| configuration.after(&change);
    let one = change(&Configuration::genesis(), ConfigurationChange::RegisterNode { node: 1, key: party(1) }).unwrap();
    assert_eq!(one.validators.epoch, 1);
    assert_eq!(change(&one, ConfigurationChange::RegisterNode { node: 1, key: party(1) }), None);
    assert_eq!(change(&one, ConfigurationChange::RegisterNode { node: 1, key: party(2) }), None);
    assert_eq!(change(&one, ConfigurationChange::RequireCertificates(2)), None);
    assert_eq!(change(&one, ConfigurationChange::RequireCertificates(0)), None);
    assert_eq!(change(&one, ConfigurationChange::RemoveValidators(vec![party(1)])), None);
    let two = change(&one, ConfigurationChange::AddValidators(vec![party(2)])).unwrap();
    assert_eq!(change(&two, ConfigurationChange::RequireCertificates(2)).unwrap().validators.required, 2);
    // Registering a node again does not restore its removed validator key.
    let removed = change(&two, ConfigurationChange::RemoveValidators(vec![party(1)])).unwrap();
    assert_eq!(change(&removed, ConfigurationChange::RegisterNode { node: 1, key: party(1) }), None);
}

#[test]
fn the_protocol_is_raised_by_one_in_an_entry_that_older_binaries_refuse() {
    let raise = |version: Protocol| ConfigurationChange::RaiseProtocol(version);
    let genesis = Configuration::genesis();
    let second = Protocol::FIRST.next().unwrap();
    let raised = genesis.after(&raise(second)).unwrap();
    assert_eq!((raised.protocol, raised.validators.epoch), (second, 1));
    assert_eq!(raised.after(&raise(second)), None, "it is in force already");
    assert_eq!(genesis.after(&raise(second.next().unwrap())), None, "one version after the other");
    assert_eq!(raised.after(&raise(Protocol::FIRST)), None, "there is no way back");

    let log_time = LogTime::from_unix_millis(1_000);
    let entry = LogEntry { log_time, payload: LogPayload::Configure(raise(second)) };
    assert_eq!(LogEntry::decode(&entry.encode(), second).unwrap(), entry);
    let refused = LogEntry::decode(&entry.encode(), Protocol::FIRST).unwrap_err().to_string();
    assert_eq!(refused, "the log entry has version 2, but this binary supports up to version 1");
    // An entry with a wrong version byte does not decode, whether the version is too low or too high.
    for mut bytes in [entry.encode(), entries()[0].encode()] {
        bytes[0] ^= 3;
        assert!(LogEntry::decode(&bytes, Protocol::NEWEST).is_err());
    }
}

#[test]
fn a_bundles_layout_matches_its_submissions() {
    let bytes = bundle();
    let layout = BundleLayout::read(&bytes, &Limits::V1).unwrap();
    let members: Vec<&[u8]> = layout.members().iter().map(|range| &bytes[range.clone()]).collect();
    assert_eq!(members, [&[1_u8, 2, 3][..], &[4], &[]]);
    let submissions: Vec<_> = layout.submissions().iter().map(|one| (one.stamp.get(), one.members.clone())).collect();
    assert_eq!(submissions, [(5, 0..1), (6, 1..3)]);
}

#[test]
fn a_receipt_verifies_for_its_ledger_and_nodes_only() {
    let (receipt, cluster) = (receipt(), ClusterId::of_name("golden"));
    let node = key("golden node").party();
    assert_eq!(receipt.verify(&cluster, &[node], 1), Ok(()));
    assert_eq!(receipt.verify(&cluster, &[party(1), node, node], 1), Ok(()));
    assert!(receipt.verify(&cluster, &[node, node], 2).is_err());
    assert!(receipt.verify(&ClusterId::of_name("other"), &[node], 1).is_err());
    assert!(receipt.verify(&cluster, &[party(1)], 0).is_err());
    let mut other = receipt.clone();
    other.record.stamp = Sequence::new(1);
    assert!(other.verify(&cluster, &[node], 1).is_err());
    let mut unsigned = receipt;
    unsigned.head.head.epoch = 3;
    assert!(unsigned.verify(&cluster, &[node], 1).is_err());
}

#[test]
fn cached_terms_ids_match_the_body_and_do_not_affect_equality() {
    let expected_ids = [vec![terms().id()], vec![terms().id()], vec![]];
    for (transaction, expected) in transactions().into_iter().zip(expected_ids) {
        let (received, bytes) = ReceivedTransaction::encode(transaction);
        assert_eq!(received.terms_ids(), expected);
        assert_eq!(received, ReceivedTransaction::decode(&bytes).unwrap());
    }
}
