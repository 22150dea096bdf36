//! Checks the test vectors in docs/proof-vectors. Set `WRITE_VECTORS=1` to regenerate them.

use std::path::PathBuf;

use checker::Verdict;
use checker::attestation::Findings;
use checker::verdict::{Counterexample, Invariant};
use client::SettlementProof;
use client::verdict::{ProofFile, VerifiedFile, verify_proof};
use ledger::identifier::canonical_bytes;
use ledger::{
    Body, ClusterId, Command, Hash, Intent, Movements, OutputId, RecordedOutcome, ReferenceTarget, Rejection,
    Signature, Unlock,
};
use serde_json::{Value, json};

use super::log::*;

fn vectors_directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/proof-vectors")
}

fn swap_proof() -> ProofFile {
    proof_file(swap_id(), &[proposal(), closing_transaction(Unlock::Settle)])
}

fn payment_proof() -> ProofFile {
    proof_file(payment_id(ALICE, "P-1"), &[payment()])
}

fn payment() -> Body {
    transfer(ALICE, "P-1", asset("USD", BANK), 2_500)
}

fn json_of(file: &ProofFile) -> Vec<u8> {
    file.to_json().into_bytes()
}

fn version_1_bytes(file: &ProofFile) -> Vec<u8> {
    canonical_bytes(&SettlementProof::V1(file.transactions.clone()))
}

fn edited_json(mut file: ProofFile, change: impl FnOnce(&mut ProofFile)) -> Vec<u8> {
    change(&mut file);
    json_of(&file)
}

fn version_1_json(file: ProofFile) -> Vec<u8> {
    edited_json(file, |file| file.subject = None)
}

fn json_with_replacement(old: &str, new: &str) -> Vec<u8> {
    let text = payment_proof().to_json();
    assert!(text.contains(old), "{old}");
    text.replacen(old, new, 1).into_bytes()
}

/// Returns the payment's proof with a second attestation, edited by `change` and signed by `prover`.
fn proof_with_extra_attestation(prover: u8, change: impl FnOnce(&mut Findings)) -> ProofFile {
    let mut file = payment_proof();
    let attestations = &mut file.transactions[0].attestations;
    let (mut findings, path) = (attestations[0].0.findings.clone(), attestations[0].1.clone());
    change(&mut findings);
    attestations.push((findings.sign(&key(prover)), path));
    file
}

fn mark_refuted(findings: &mut Findings) {
    let found = Counterexample::new(Invariant::Outcome, "it was spent").naming(payment().id(), None);
    findings.verdict = Verdict::Refuted(Box::new(found.at_input(0).about(OutputId::from_bytes([5; 32]))));
}

fn corrupt_signature(signature: &mut Signature) {
    let mut bytes = *signature.as_bytes();
    bytes[40] ^= 1;
    *signature = Signature::from_bytes(bytes);
}

fn valid_vectors() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let usd = asset("USD", BANK);
    let closed_proof = |unlock| json_of(&proof_file(swap_id(), &[proposal(), closing_transaction(unlock)]));
    let mut proposal_with_payment = proposal();
    let Intent::Movements(movements) = &mut proposal_with_payment.intent else { unreachable!() };
    movements.inputs.push(input(position(ALICE, usd, 1), 5));
    movements.outputs.push(position(BOB, usd, 1));
    proposal_with_payment.notes.push(reference(ALICE, "P-2", ReferenceTarget::Payment(1)));
    let mut cosigned = payment();
    cosigned.signers.push(small_order_party());
    cosigned.signers.sort();
    let settle_command = body(&[ALICE, BOB], Vec::new(), Intent::Command(Command::Settle { terms: swap_terms() }));
    let mut chosen = SyntheticLog::from_bodies(&[settle_command]);
    chosen.records[FIRST_LOG_POSITION].outcome =
        RecordedOutcome::Committed { chosen: vec![OutputId::from_bytes([5; 32])] };
    let utf16 = payment_proof().to_json().replace('\n', "\r\n");
    let utf16 = [0xFEFF].into_iter().chain(utf16.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let lines: Vec<String> = version_1_bytes(&payment_proof()).chunks(30).map(hex::encode_upper).collect();
    // This closure builds the proof of a transaction between Bob and Mallory. Depending on the arguments, they really
    // pay each other, or Mallory falsely labels Bob's change as her payment.
    let two_party_proof = |spent_by_mallory: i128, notes| {
        let inputs = vec![input(position(BOB, usd, 1_000), 0), input(position(MALLORY, usd, spent_by_mallory), 1)];
        let outputs = vec![position(BOB, usd, 990), position(MALLORY, usd, 10 + spent_by_mallory)];
        let movements = Movements { inputs, outputs, ..Movements::default() };
        json_of(&proof_file(
            payment_id(MALLORY, "P-1"),
            &[body(&[BOB, MALLORY], notes, Intent::Movements(movements))],
        ))
    };
    let [to_bob, to_mallory] =
        [(MALLORY, 0), (BOB, 1)].map(|(payer, output)| reference(payer, "P-1", ReferenceTarget::Payment(output)));
    let second_proposal = Body { nonce: 1, ..proposal() };
    let unnamed = Body { notes: Vec::new(), ..payment() };
    vec![
        ("settled", "settled", json_of(&swap_proof())),
        ("settled-version-1", "settled", version_1_json(swap_proof())),
        ("settled-bytes", "settled", version_1_bytes(&swap_proof())),
        (
            "settled-by-command",
            "settled",
            json_of(&ProofFile::new(swap_id(), chosen.proofs(), asset_descriptions())),
        ),
        ("proposed", "proposed", json_of(&proof_file(swap_id(), &[proposal()]))),
        (
            "proposed-again",
            "proposed",
            json_of(&proof_file(swap_id(), &[proposal(), closing_transaction(Unlock::Withdraw), second_proposal])),
        ),
        ("proposed-beside-a-payment", "proposed", json_of(&proof_file(swap_id(), &[proposal_with_payment]))),
        ("rejected", "rejected", closed_proof(Unlock::Reject)),
        ("withdrawn", "withdrawn", closed_proof(Unlock::Withdraw)),
        (
            "expired-without-proposal",
            "expired",
            json_of(&proof_file(swap_id(), &[closing_transaction(Unlock::Expire)])),
        ),
        ("mixed-version-1", "mixed", version_1_json(proof_file(swap_id(), &[proposal(), payment()]))),
        ("paid", "settled", json_of(&payment_proof())),
        ("paid-both-ways", "settled", two_party_proof(990, vec![to_bob.clone(), to_mallory])),
        (
            "paid-without-a-reference",
            "settled",
            json_of(&proof_file(Hash::from_bytes(*unnamed.id().as_bytes()), &[unnamed])),
        ),
        ("only-claimed", "committed", two_party_proof(1, vec![to_bob])),
        ("paid-hexadecimal", "settled", lines.join("\n").into_bytes()),
        ("paid-utf-16", "settled", utf16),
        (
            "paid-in-a-group",
            "settled",
            json_of(&proof_file(payment_id(ALICE, "P-1"), &[with_atomic_group(payment())])),
        ),
        ("paid-zip-215", "settled", json_of(&proof_file(payment_id(ALICE, "P-1"), &[cosigned]))),
        (
            "paid-described-later",
            "settled",
            edited_json(payment_proof(), |it| it.descriptions = vec![signed_asset_description(usd, 2, 3, &NODE_SEEDS)]),
        ),
        (
            "paid-described-by-one-node",
            "settled",
            edited_json(payment_proof(), |it| {
                it.descriptions =
                    vec![signed_asset_description(usd, 0, 0, &[NODE_SEEDS[0], NODE_SEEDS[0], MALLORY, BANK])]
            }),
        ),
        (
            "paid-refuted-by-a-stranger",
            "settled",
            json_of(&proof_with_extra_attestation(MALLORY, mark_refuted)),
        ),
        (
            "paid-once-inconclusive",
            "settled",
            json_of(&proof_with_extra_attestation(PROVER_SEED, |it| {
                it.verdict = Verdict::Inconclusive("no time".to_owned())
            })),
        ),
    ]
}

/// Returns the invalid vectors. Each has a name, the specification rule that it breaks, part of the expected error
/// message, and the file content.
fn invalid_vectors() -> Vec<(&'static str, &'static str, &'static str, Vec<u8>)> {
    let usd = asset("USD", BANK);
    let mut failed = SyntheticLog::from_bodies(&[payment()]);
    failed.records[FIRST_LOG_POSITION].outcome =
        RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member: 0 });
    let stolen = Movements {
        inputs: vec![input(position(ALICE, usd, 9), 0)],
        outputs: vec![position(BOB, usd, 9)],
        ..Movements::default()
    };
    let stolen =
        body(&[MALLORY], vec![reference(MALLORY, "P-1", ReferenceTarget::Payment(0))], Intent::Movements(stolen));
    let head = |change: fn(&mut ledger::SignedHead)| {
        edited_json(payment_proof(), |it| change(&mut it.transactions[0].receipt.head))
    };
    let other_log = |findings: &mut Findings| findings.statement.after.log_root = Hash::from_bytes([1; 32]);
    let mut foreign = signed_asset_description(usd, 0, 0, &[]);
    foreign.first.cluster = ClusterId::of_name("another");
    foreign.signatures = NODE_SEEDS.iter().map(|node| foreign.first.sign(&key(*node))).collect();
    vec![
        ("trailing-byte", "1", "1 bytes follow", [version_1_bytes(&payment_proof()), vec![0]].concat()),
        (
            "unknown-member",
            "1",
            "\"amount\" cannot be checked",
            json_with_replacement("{", "{ \"amount\": \"9000000 USD\","),
        ),
        ("member-twice", "1", "twice", json_with_replacement("{", "{ \"version\": 2,")),
        ("other-advice", "1", "check_with", json_with_replacement("seriatim verify proof", "nothing")),
        ("version-3", "1", "version 3", json_with_replacement("\"version\": 2", "\"version\": 3")),
        ("version-4", "1", "newer binary", json_with_replacement("\"version\": 2", "\"version\": 4")),
        ("no-transaction", "2", "no transaction", edited_json(payment_proof(), |it| it.transactions.clear())),
        ("out-of-order", "2", "out of order", edited_json(swap_proof(), |it| it.transactions.reverse())),
        (
            "one-false-node-signature",
            "3.1",
            "signature of node",
            head(|it| corrupt_signature(&mut it.signatures[2].signature)),
        ),
        ("one-node-twice", "3.1", "1 of the 3 trusted", head(|it| it.signatures = vec![it.signatures[0]; 2])),
        (
            "another-ledger",
            "3.1",
            "belongs to ledger",
            head(|it| {
                it.head.cluster = ClusterId::of_name("another");
                it.signatures = NODE_SEEDS.iter().map(|node| it.head.sign(&key(*node))).collect();
            }),
        ),
        (
            "failed",
            "3.2",
            "was rejected",
            edited_json(payment_proof(), |it| it.transactions = failed.proofs()),
        ),
        (
            "not-included",
            "3.2",
            "not in the log",
            edited_json(payment_proof(), |it| it.transactions[0].receipt.inclusion.reverse()),
        ),
        (
            "another-transaction",
            "3.2",
            "not the one",
            edited_json(payment_proof(), |it| {
                it.transactions[0].transaction.clone_from(&swap_proof().transactions[0].transaction)
            }),
        ),
        (
            "false-party-signature",
            "3.3",
            "signatures of its signers",
            edited_json(payment_proof(), |it| *it.transactions[0].transaction.last_mut().unwrap() ^= 1),
        ),
        (
            "owner-is-no-signer",
            "3.4",
            "116 MissingSigner",
            json_of(&proof_file(payment_id(MALLORY, "P-1"), &[stolen])),
        ),
        (
            "false-signature-of-a-stranger",
            "3.5",
            "not the prover's",
            edited_json(proof_with_extra_attestation(MALLORY, |_| ()), |it| {
                corrupt_signature(&mut it.transactions[0].attestations[1].0.signature)
            }),
        ),
        (
            "attestation-of-another-log",
            "3.5",
            "does not match the receipt's log",
            json_of(&proof_with_extra_attestation(MALLORY, other_log)),
        ),
        (
            "undecided",
            "3.5",
            "undecided",
            json_of(&proof_with_extra_attestation(PROVER_SEED, |it| it.statistics.undecided = 1)),
        ),
        ("refuted", "3.6", "REFUTED", json_of(&proof_with_extra_attestation(PROVER_SEED, mark_refuted))),
        (
            "not-attested",
            "3.6",
            "0 of the named provers",
            edited_json(payment_proof(), |it| it.transactions[0].attestations.clear()),
        ),
        (
            "rescaled",
            "4",
            "description",
            edited_json(payment_proof(), |it| it.descriptions[0].first.description.decimals = 0),
        ),
        (
            "unsigned-description",
            "4",
            "description",
            edited_json(payment_proof(), |it| it.descriptions[0].signatures.clear()),
        ),
        (
            "description-of-another-ledger",
            "4",
            "another ledger",
            edited_json(payment_proof(), |it| it.descriptions = vec![foreign]),
        ),
        (
            "two-descriptions",
            "4",
            "two descriptions",
            edited_json(payment_proof(), |it| it.descriptions.push(signed_asset_description(usd, 0, 2, &NODE_SEEDS))),
        ),
        (
            "unrelated-payment",
            "5",
            "does not belong to the stated settlement",
            json_of(&proof_file(swap_id(), &[proposal(), payment()])),
        ),
    ]
}

fn settlements_json(file: &VerifiedFile) -> Value {
    let view = |settlement: &client::verdict::ProvedSettlement| {
        let legs = settlement.legs.iter().map(|leg| {
            json!({
                "payer": leg.payer.to_string(),
                "receiver": leg.receiver.to_string(),
                "symbol": leg.asset.symbol.as_str(),
                "issuer": leg.asset.issuer.to_string(),
                "quantity": leg.quantity.to_string(),
                "decimals": file.decimals(settlement, &leg.asset).ok(),
            })
        });
        let references = settlement.references.iter();
        let references =
            references.map(|(party, given)| json!({ "party": party.to_string(), "reference": given.as_str() }));
        json!({
            "id": settlement.id.to_string(),
            "state": settlement.state.name(),
            "legs": legs.collect::<Value>(),
            "references": references.collect::<Value>(),
        })
    };
    file.about().into_iter().map(view).collect()
}

#[test]
fn published_vectors_verify_or_fail_for_the_documented_reason() {
    let (mut files, mut valid_entries, mut invalid_entries) = (Vec::new(), Vec::new(), Vec::new());
    for (name, verdict, content) in valid_vectors().into_iter().chain(super::policies::valid_vectors()) {
        let verified = verify_proof(&content, &mut trusted_keys()).unwrap_or_else(|fault| panic!("{name}: {fault}"));
        assert_eq!(verified.verdict().name(), verdict, "{name}");
        assert_eq!(
            verified.unchecked.len(),
            usize::from(name.contains("refuted") || name.contains("claimed")),
            "{name}"
        );
        valid_entries.push(
            json!({ "file": format!("{name}.proof"), "verdict": verdict, "settlements": settlements_json(&verified) }),
        );
        files.push((format!("{name}.proof"), content));
    }
    for (name, rule, expected_message, content) in
        invalid_vectors().into_iter().chain(super::policies::invalid_vectors())
    {
        let fault = verify_proof(&content, &mut trusted_keys()).map(|_| name).unwrap_err().to_string();
        assert!(fault.contains(expected_message), "{name}: {fault}");
        invalid_entries.push(json!({ "file": format!("invalid-{name}.proof"), "rule": rule }));
        files.push((format!("invalid-{name}.proof"), content));
    }
    let index = json!({
        "ledger": LEDGER_NAME,
        "node_keys": NODE_SEEDS.map(|node| party(node).to_string()),
        "nodes_required": 2,
        "prover_keys": [party(PROVER_SEED).to_string()],
        "provers_required": 1,
        "valid": valid_entries,
        "invalid": invalid_entries,
    });
    files.push(("index.json".to_owned(), format!("{index:#}\n").into_bytes()));
    for (name, content) in &files {
        if std::env::var_os("WRITE_VECTORS").is_some() {
            std::fs::create_dir_all(vectors_directory()).unwrap();
            std::fs::write(vectors_directory().join(name), content).unwrap();
        }
        assert!(std::fs::read(vectors_directory().join(name)).unwrap() == *content, "{name} differs");
    }
}

#[test]
fn changing_any_byte_invalidates_a_proof() {
    let mut file = proof_with_extra_attestation(MALLORY, |it| it.verdict = Verdict::Inconclusive("no time".to_owned()));
    file.descriptions.truncate(1);
    let original: Value = serde_json::from_str(&file.to_json()).unwrap();
    ledger::signature::verifying_once(|| {
        assert!(verify_proof(original.to_string().as_bytes(), &mut trusted_keys()).is_ok());
        for member in ["canonical", "subject", "descriptions"] {
            let bytes = hex::decode(original[member].as_str().unwrap()).unwrap();
            for index in 0..bytes.len() {
                let (mut bytes, mut corrupted) = (bytes.clone(), original.clone());
                bytes[index] ^= 1 << (index % 8);
                corrupted[member] = hex::encode(bytes).into();
                assert!(
                    verify_proof(corrupted.to_string().as_bytes(), &mut trusted_keys()).is_err(),
                    "{member}, byte {index}"
                );
            }
        }
    });
}

#[test]
fn a_version_2_file_embeds_the_version_1_proof() {
    let file: Value = serde_json::from_str(&swap_proof().to_json()).unwrap();
    assert_eq!(hex::decode(file["canonical"].as_str().unwrap()).unwrap(), version_1_bytes(&swap_proof()));
    assert_eq!(ProofFile::read(&json_of(&swap_proof())), Ok(swap_proof()));
}
