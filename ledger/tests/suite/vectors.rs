//! Checks the ledger's encoding, ids and signatures against test vectors that an independent implementation generated
//! from docs/reference/encoding.md.

use std::fmt::Debug;
use std::str::FromStr;

use ledger::check::{LedgerIdentity, check_submissions};
use ledger::identifier::canonical_bytes;
use ledger::signature::SigningKey;
use ledger::transaction::{ReceivedTransaction, SeenHead, output_id};
use ledger::{
    Allocation, AssetDescription, AssetType, Body, ClusterId, Command, Contract, Grant, Input, Intent, Leg, Limits,
    LogTime, Movements, Note, Origin, Position, Quantity, Reference, ReferenceTarget, Sequence, SupplyChange, Terms,
    TermsAction, TermsEntry, Transaction, Unlock,
};
use serde_json::Value;

const VECTORS: &str = include_str!("../../../docs/encoding-vectors.json");

fn load_vectors() -> Value {
    serde_json::from_str(VECTORS).unwrap()
}

fn expect_str(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn parse_string<T: FromStr<Err: Debug>>(value: &Value) -> T {
    expect_str(value).parse().unwrap()
}

fn parse_number<T: TryFrom<u64, Error: Debug>>(value: &Value) -> T {
    T::try_from(value.as_u64().unwrap()).unwrap()
}

fn expect_array(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn parse_list<T>(value: &Value, read: impl Fn(&Value) -> T) -> Vec<T> {
    expect_array(value).iter().map(read).collect()
}

fn parse_optional<T>(value: &Value, read: impl Fn(&Value) -> T) -> Option<T> {
    if value.is_null() { None } else { Some(read(value)) }
}

/// Splits a JSON enum of the form `{"variant": fields}` into the variant's name and its fields.
fn split_variant(value: &Value) -> (&str, &Value) {
    let (name, fields) = value.as_object().unwrap().iter().next().unwrap();
    (name.as_str(), fields)
}

fn key_from_seed(seed: &Value) -> SigningKey {
    SigningKey::from_seed(hex::decode(expect_str(seed)).unwrap().try_into().unwrap())
}

fn parse_quantity(value: &Value) -> Quantity {
    Quantity::new(parse_string(value))
}

fn parse_asset(value: &Value) -> AssetType {
    AssetType { issuer: parse_string(&value["issuer"]), symbol: parse_string(&value["symbol"]) }
}

fn parse_origin(value: &Value) -> Origin {
    Origin { transaction: parse_string(&value["transaction"]), index: parse_number(&value["index"]) }
}

fn parse_contract(value: &Value) -> Contract {
    let (name, fields) = split_variant(value);
    let asset = parse_asset(&fields["asset"]);
    match name {
        "position" => Contract::Position(Position {
            asset,
            owner: parse_string(&fields["owner"]),
            quantity: parse_quantity(&fields["quantity"]),
        }),
        "grant" => Contract::Grant(Grant { asset, owner: parse_string(&fields["owner"]) }),
        "allocation" => Contract::Allocation(Allocation {
            terms: parse_string(&fields["terms"]),
            leg: parse_number(&fields["leg"]),
            asset,
            quantity: parse_quantity(&fields["quantity"]),
            payer: parse_string(&fields["payer"]),
            return_to: parse_string(&fields["return_to"]),
            expires_at: LogTime::from_unix_millis(parse_string(&fields["expires_at"])),
        }),
        other => panic!("{other} is no contract"),
    }
}

fn parse_input(value: &Value) -> Input {
    let unlock = match expect_str(&value["unlock"]) {
        "owner" => Unlock::Owner,
        "settle" => Unlock::Settle,
        "withdraw" => Unlock::Withdraw,
        "reject" => Unlock::Reject,
        "expire" => Unlock::Expire,
        other => panic!("{other} is no unlock"),
    };
    Input { origin: parse_origin(&value["origin"]), contract: parse_contract(&value["contract"]), unlock }
}

fn parse_grant_reference(value: &Value) -> Reference {
    Reference { origin: parse_origin(&value["origin"]), contract: parse_contract(&value["contract"]) }
}

fn parse_supply_change(value: &Value) -> SupplyChange {
    SupplyChange { asset: parse_asset(&value["asset"]), quantity: parse_quantity(&value["quantity"]) }
}

fn parse_leg(value: &Value) -> Leg {
    Leg {
        payer: parse_string(&value["payer"]),
        receiver: parse_string(&value["receiver"]),
        asset: parse_asset(&value["asset"]),
        quantity: parse_quantity(&value["quantity"]),
    }
}

fn parse_terms(value: &Value) -> Terms {
    Terms { legs: parse_list(&value["legs"], parse_leg), nonce: parse_string(&value["nonce"]) }
}

fn parse_terms_entry(value: &Value) -> TermsEntry {
    let action = match expect_str(&value["action"]) {
        "propose" => TermsAction::Propose,
        "settle" => TermsAction::Settle,
        "reject" => TermsAction::Reject,
        other => panic!("{other} is no action"),
    };
    TermsEntry { action, terms: parse_terms(&value["terms"]) }
}

fn parse_command(value: &Value) -> Command {
    match split_variant(value) {
        ("transfer", fields) => Command::Transfer {
            asset: parse_asset(&fields["asset"]),
            from: parse_string(&fields["from"]),
            to: parse_string(&fields["to"]),
            quantity: parse_quantity(&fields["quantity"]),
        },
        ("settle", fields) => Command::Settle { terms: parse_terms(&fields["terms"]) },
        (other, _) => panic!("{other} is no command"),
    }
}

fn parse_intent(value: &Value) -> Intent {
    match split_variant(value) {
        ("movements", fields) => Intent::Movements(Movements {
            inputs: parse_list(&fields["inputs"], parse_input),
            references: parse_list(&fields["references"], parse_grant_reference),
            outputs: parse_list(&fields["outputs"], parse_contract),
            supply: parse_list(&fields["supply"], parse_supply_change),
            terms: parse_list(&fields["terms"], parse_terms_entry),
        }),
        ("command", fields) => Intent::Command(parse_command(fields)),
        (other, _) => panic!("{other} is no intent"),
    }
}

fn parse_reference_target(value: &Value) -> ReferenceTarget {
    match split_variant(value) {
        ("payment", index) => ReferenceTarget::Payment(parse_number(index)),
        ("terms", index) => ReferenceTarget::Terms(parse_number(index)),
        (other, _) => panic!("{other} is no target"),
    }
}

fn parse_note(value: &Value) -> Note {
    match split_variant(value) {
        ("reference", fields) => Note::Reference {
            party: parse_string(&fields["party"]),
            reference: parse_string(&fields["reference"]),
            target: parse_reference_target(&fields["target"]),
        },
        ("description", fields) => Note::Description(AssetDescription {
            asset: parse_asset(&fields["asset"]),
            name: parse_string(&fields["name"]),
            decimals: parse_number(&fields["decimals"]),
        }),
        (other, _) => panic!("{other} is no note"),
    }
}

fn parse_seen_head(value: &Value) -> SeenHead {
    SeenHead { size: Sequence::new(parse_string(&value["size"])), log_root: parse_string(&value["log_root"]) }
}

fn parse_body(vector: &Value) -> Body {
    let fields = &vector["fields"];
    Body {
        cluster: parse_string(&fields["cluster"]),
        group: parse_number(&fields["group"]),
        valid_until: LogTime::from_unix_millis(parse_string(&fields["valid_until"])),
        nonce: parse_string(&fields["nonce"]),
        seen_head: parse_optional(&fields["seen_head"], parse_seen_head),
        signers: parse_list(&fields["signers"], parse_string),
        notes: parse_list(&fields["notes"], parse_note),
        intent: parse_intent(&fields["intent"]),
        atomic: parse_optional(&fields["atomic"], parse_string),
    }
}

fn decode_transaction(vector: &Value) -> ReceivedTransaction {
    ReceivedTransaction::decode(&hex::decode(expect_str(&vector["transaction"])).unwrap()).unwrap()
}

/// Converts byte strings to a JSON array of hexadecimal strings, as in the vectors file.
fn hex_array<T: AsRef<[u8]>>(values: impl Iterator<Item = T>) -> Value {
    Value::Array(values.map(|bytes| Value::String(hex::encode(bytes))).collect())
}

#[test]
fn ledger_and_party_ids_match_the_test_vectors() {
    let file = load_vectors();
    assert_eq!(
        ClusterId::of_name(expect_str(&file["ledger"]["name"])).to_string(),
        expect_str(&file["ledger"]["id"])
    );
    for listed in expect_array(&file["parties"]) {
        let party = key_from_seed(&listed["seed"]).party();
        assert_eq!(party.to_string(), expect_str(&listed["party"]));
        assert_eq!(party.address(), expect_str(&listed["address"]));
    }
}

#[test]
fn encodings_and_signatures_match_the_test_vectors() {
    let file = load_vectors();
    for vector in expect_array(&file["vectors"]) {
        let (name, body) = (expect_str(&vector["name"]), parse_body(vector));
        assert_eq!(hex::encode(canonical_bytes(&body)), expect_str(&vector["body"]), "{name}");
        assert_eq!(body.id().to_string(), expect_str(&vector["id"]), "{name}");
        assert_eq!(hex::encode(body.signed_message()), expect_str(&vector["message"]), "{name}");
        let signatures = parse_list(&vector["seeds"], |seed| key_from_seed(seed).sign_transaction(&body));
        let actual = hex_array(signatures.iter().map(|signature| *signature.as_bytes()));
        assert_eq!(actual, vector["signatures"], "{name}");
        let transaction = Transaction { body, signatures };
        assert_eq!(hex::encode(transaction.encode()), expect_str(&vector["transaction"]), "{name}");
        assert_eq!(decode_transaction(vector), ReceivedTransaction::from(transaction), "{name}");
    }
}

#[test]
fn output_terms_and_note_ids_match_the_test_vectors() {
    let file = load_vectors();
    for vector in expect_array(&file["vectors"]) {
        let (name, body) = (expect_str(&vector["name"]), parse_body(vector));
        let (outputs, terms): (Vec<Contract>, Vec<&Terms>) = match &body.intent {
            Intent::Movements(movements) => {
                (movements.outputs.clone(), movements.terms.iter().map(|entry| &entry.terms).collect())
            }
            Intent::Command(Command::Settle { terms }) => (Vec::new(), vec![terms]),
            Intent::Command(Command::Transfer { .. }) => (Vec::new(), Vec::new()),
        };
        let outputs = outputs.iter().zip(0_u16..).map(|(output, index)| output_id(&body.id(), index, output));
        assert_eq!(hex_array(outputs.map(|id| *id.as_bytes())), vector["output_ids"], "{name}");
        assert_eq!(hex_array(terms.iter().map(|terms| *terms.id().as_bytes())), vector["terms_ids"], "{name}");
        assert_eq!(hex_array(body.notes.iter().map(|note| *note.id().as_bytes())), vector["note_ids"], "{name}");
    }
}

#[test]
fn the_nonce_of_a_proposal_is_derived_from_its_reference() {
    let file = load_vectors();
    let vector = expect_array(&file["vectors"])
        .iter()
        .find(|vector| expect_str(&vector["name"]).starts_with("proposal"))
        .unwrap();
    let proposed = parse_terms(&vector["fields"]["intent"]["movements"]["terms"][0]["terms"]);
    let note = &vector["fields"]["notes"][0]["reference"];
    let derived =
        Terms::referenced(proposed.legs.clone(), &parse_string(&note["party"]), &parse_string(&note["reference"]));
    assert_eq!(derived, proposed);
}

#[test]
fn every_vector_passes_stateless_validation() {
    let file = load_vectors();
    let identity = LedgerIdentity { cluster: parse_string(&file["ledger"]["id"]), group: 0 };
    let transactions = parse_list(&file["vectors"], decode_transaction);
    let group = |member: &ReceivedTransaction| member.transaction().body.atomic;
    let submissions: Vec<&[ReceivedTransaction]> =
        transactions.chunk_by(|one, next| group(one).is_some() && group(one) == group(next)).collect();
    assert!(submissions.iter().any(|members| members.len() > 1), "no vector is of an atomic group");
    let verdicts = check_submissions(&submissions, &identity, &Limits::V1).concat();
    assert_eq!(verdicts.len(), transactions.len());
    for (vector, verdict) in expect_array(&file["vectors"]).iter().zip(verdicts) {
        assert_eq!(verdict.err(), None, "{}", expect_str(&vector["name"]));
    }
}
