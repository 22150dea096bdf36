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

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn parsed<T: FromStr<Err: Debug>>(value: &Value) -> T {
    text(value).parse().unwrap()
}

fn number<T: TryFrom<u64, Error: Debug>>(value: &Value) -> T {
    T::try_from(value.as_u64().unwrap()).unwrap()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn list<T>(value: &Value, read: impl Fn(&Value) -> T) -> Vec<T> {
    items(value).iter().map(read).collect()
}

fn optional<T>(value: &Value, read: impl Fn(&Value) -> T) -> Option<T> {
    if value.is_null() { None } else { Some(read(value)) }
}

/// Splits a JSON enum of the form `{"variant": fields}` into the variant's name and its fields.
fn kind(value: &Value) -> (&str, &Value) {
    let (name, fields) = value.as_object().unwrap().iter().next().unwrap();
    (name.as_str(), fields)
}

fn key(seed: &Value) -> SigningKey {
    SigningKey::from_seed(hex::decode(text(seed)).unwrap().try_into().unwrap())
}

fn quantity(value: &Value) -> Quantity {
    Quantity::new(parsed(value))
}

fn asset(value: &Value) -> AssetType {
    AssetType { issuer: parsed(&value["issuer"]), symbol: parsed(&value["symbol"]) }
}

fn origin(value: &Value) -> Origin {
    Origin { transaction: parsed(&value["transaction"]), index: number(&value["index"]) }
}

fn contract(value: &Value) -> Contract {
    let (name, fields) = kind(value);
    let asset = asset(&fields["asset"]);
    match name {
        "position" => Contract::Position(Position {
            asset,
            owner: parsed(&fields["owner"]),
            quantity: quantity(&fields["quantity"]),
        }),
        "grant" => Contract::Grant(Grant { asset, owner: parsed(&fields["owner"]) }),
        "allocation" => Contract::Allocation(Allocation {
            terms: parsed(&fields["terms"]),
            leg: number(&fields["leg"]),
            asset,
            quantity: quantity(&fields["quantity"]),
            payer: parsed(&fields["payer"]),
            return_to: parsed(&fields["return_to"]),
            expires_at: LogTime::from_unix_millis(parsed(&fields["expires_at"])),
        }),
        other => panic!("{other} is no contract"),
    }
}

fn input(value: &Value) -> Input {
    let unlock = match text(&value["unlock"]) {
        "owner" => Unlock::Owner,
        "settle" => Unlock::Settle,
        "withdraw" => Unlock::Withdraw,
        "reject" => Unlock::Reject,
        "expire" => Unlock::Expire,
        other => panic!("{other} is no unlock"),
    };
    Input { origin: origin(&value["origin"]), contract: contract(&value["contract"]), unlock }
}

fn grant_reference(value: &Value) -> Reference {
    Reference { origin: origin(&value["origin"]), contract: contract(&value["contract"]) }
}

fn supply_change(value: &Value) -> SupplyChange {
    SupplyChange { asset: asset(&value["asset"]), quantity: quantity(&value["quantity"]) }
}

fn leg(value: &Value) -> Leg {
    Leg {
        payer: parsed(&value["payer"]),
        receiver: parsed(&value["receiver"]),
        asset: asset(&value["asset"]),
        quantity: quantity(&value["quantity"]),
    }
}

fn terms(value: &Value) -> Terms {
    Terms { legs: list(&value["legs"], leg), nonce: parsed(&value["nonce"]) }
}

fn terms_entry(value: &Value) -> TermsEntry {
    let action = match text(&value["action"]) {
        "propose" => TermsAction::Propose,
        "settle" => TermsAction::Settle,
        "reject" => TermsAction::Reject,
        other => panic!("{other} is no action"),
    };
    TermsEntry { action, terms: terms(&value["terms"]) }
}

fn command(value: &Value) -> Command {
    match kind(value) {
        ("transfer", fields) => Command::Transfer {
            asset: asset(&fields["asset"]),
            from: parsed(&fields["from"]),
            to: parsed(&fields["to"]),
            quantity: quantity(&fields["quantity"]),
        },
        ("settle", fields) => Command::Settle { terms: terms(&fields["terms"]) },
        (other, _) => panic!("{other} is no command"),
    }
}

fn intent(value: &Value) -> Intent {
    match kind(value) {
        ("movements", fields) => Intent::Movements(Movements {
            inputs: list(&fields["inputs"], input),
            references: list(&fields["references"], grant_reference),
            outputs: list(&fields["outputs"], contract),
            supply: list(&fields["supply"], supply_change),
            terms: list(&fields["terms"], terms_entry),
        }),
        ("command", fields) => Intent::Command(command(fields)),
        (other, _) => panic!("{other} is no intent"),
    }
}

fn target(value: &Value) -> ReferenceTarget {
    match kind(value) {
        ("payment", index) => ReferenceTarget::Payment(number(index)),
        ("terms", index) => ReferenceTarget::Terms(number(index)),
        (other, _) => panic!("{other} is no target"),
    }
}

fn note(value: &Value) -> Note {
    match kind(value) {
        ("reference", fields) => Note::Reference {
            party: parsed(&fields["party"]),
            reference: parsed(&fields["reference"]),
            target: target(&fields["target"]),
        },
        ("description", fields) => Note::Description(AssetDescription {
            asset: asset(&fields["asset"]),
            name: parsed(&fields["name"]),
            decimals: number(&fields["decimals"]),
        }),
        (other, _) => panic!("{other} is no note"),
    }
}

fn seen_head(value: &Value) -> SeenHead {
    SeenHead { size: Sequence::new(parsed(&value["size"])), log_root: parsed(&value["log_root"]) }
}

fn body_of(vector: &Value) -> Body {
    let fields = &vector["fields"];
    Body {
        cluster: parsed(&fields["cluster"]),
        group: number(&fields["group"]),
        valid_until: LogTime::from_unix_millis(parsed(&fields["valid_until"])),
        nonce: parsed(&fields["nonce"]),
        seen_head: optional(&fields["seen_head"], seen_head),
        signers: list(&fields["signers"], parsed),
        notes: list(&fields["notes"], note),
        intent: intent(&fields["intent"]),
        atomic: optional(&fields["atomic"], parsed),
    }
}

fn decode_transaction(vector: &Value) -> ReceivedTransaction {
    ReceivedTransaction::decode(&hex::decode(text(&vector["transaction"])).unwrap()).unwrap()
}

/// Converts byte strings to a JSON array of hexadecimal strings, as in the vectors file.
fn hex_array<T: AsRef<[u8]>>(values: impl Iterator<Item = T>) -> Value {
    Value::Array(values.map(|bytes| Value::String(hex::encode(bytes))).collect())
}

#[test]
fn the_ledger_and_the_parties_follow_from_name_and_seeds() {
    let file = load_vectors();
    assert_eq!(ClusterId::of_name(text(&file["ledger"]["name"])).to_string(), text(&file["ledger"]["id"]));
    for listed in items(&file["parties"]) {
        let party = key(&listed["seed"]).party();
        assert_eq!(party.to_string(), text(&listed["party"]));
        assert_eq!(party.address(), text(&listed["address"]));
    }
}

#[test]
fn bytes_and_signatures_follow_from_fields_and_seeds() {
    let file = load_vectors();
    for vector in items(&file["vectors"]) {
        let (name, body) = (text(&vector["name"]), body_of(vector));
        assert_eq!(hex::encode(canonical_bytes(&body)), text(&vector["body"]), "{name}");
        assert_eq!(body.id().to_string(), text(&vector["id"]), "{name}");
        assert_eq!(hex::encode(body.signed_message()), text(&vector["message"]), "{name}");
        let signatures = list(&vector["seeds"], |seed| key(seed).sign_transaction(&body));
        let actual = hex_array(signatures.iter().map(|signature| *signature.as_bytes()));
        assert_eq!(actual, vector["signatures"], "{name}");
        let transaction = Transaction { body, signatures };
        assert_eq!(hex::encode(transaction.encode()), text(&vector["transaction"]), "{name}");
        assert_eq!(decode_transaction(vector), ReceivedTransaction::from(transaction), "{name}");
    }
}

#[test]
fn the_identifiers_of_outputs_terms_and_notes_follow_from_fields() {
    let file = load_vectors();
    for vector in items(&file["vectors"]) {
        let (name, body) = (text(&vector["name"]), body_of(vector));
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
fn the_nonce_of_the_proposal_follows_from_its_reference() {
    let file = load_vectors();
    let vector = items(&file["vectors"]).iter().find(|vector| text(&vector["name"]).starts_with("proposal")).unwrap();
    let proposed = terms(&vector["fields"]["intent"]["movements"]["terms"][0]["terms"]);
    let note = &vector["fields"]["notes"][0]["reference"];
    let derived = Terms::referenced(proposed.legs.clone(), &parsed(&note["party"]), &parsed(&note["reference"]));
    assert_eq!(derived, proposed);
}

#[test]
fn every_vector_passes_stateless_validation() {
    let file = load_vectors();
    let identity = LedgerIdentity { cluster: parsed(&file["ledger"]["id"]), group: 0 };
    let transactions = list(&file["vectors"], decode_transaction);
    let group = |member: &ReceivedTransaction| member.transaction().body.atomic;
    let submissions: Vec<&[ReceivedTransaction]> =
        transactions.chunk_by(|one, next| group(one).is_some() && group(one) == group(next)).collect();
    assert!(submissions.iter().any(|members| members.len() > 1), "no vector is of an atomic group");
    let verdicts = check_submissions(&submissions, &identity, &Limits::V1).concat();
    assert_eq!(verdicts.len(), transactions.len());
    for (vector, verdict) in items(&file["vectors"]).iter().zip(verdicts) {
        assert_eq!(verdict.err(), None, "{}", text(&vector["name"]));
    }
}
