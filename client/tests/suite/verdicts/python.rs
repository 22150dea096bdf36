//! Differential tests of [`verify_proof`] against docs/verify_proof.py, which was written from
//! docs/reference/encoding.md alone.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use client::settle;
use client::testkit::LocalLedger;
use client::verdict::{FixedKeys, InvalidFile, ProofFile, VerifiedFile, verify_proof};
use client::{
    Account, ChangeOutcome, Client, Consistency, InvalidProof, Key, KeySigner, PolicySigner, Problem, SettlementProof,
    TrustedNodes, sign_policy_change,
};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{P256Key, Policy};
use ledger::signature::{message, transaction_message, verifying_once};
use ledger::transaction::ReceivedTransaction;
use ledger::{ClusterId, Party, SettlementReference, Signature, TransactionId, Unlock};
use serde_json::{Value, json};

use super::log::*;
use crate::support::{ClientFixture, quantity, symbol};

/// The Python verifier's checks, identified by their error messages. If any check is skipped, Python accepts a file
/// that Rust refuses.
const PYTHON_CHECKS: [&str; 28] = [
    "bytes follow the end",
    "a member is there twice",
    "another check_with",
    "the members do not match a known version",
    "a policy statement is false",
    "the keys do not satisfy a stated policy",
    "transactions are out of order",
    "the head is of another ledger",
    "a head is false",
    "too few trusted nodes signed",
    "the record is not in the log",
    "the record is of another transaction",
    "a party's signature is false",
    "the transaction is for another ledger",
    "a payer is not among the signers, or they are unsorted",
    "an attestation is false",
    "a foreign attestation",
    "batches do not fit",
    "evidence does not fit",
    "proved, yet undecided",
    "other transactions are attested",
    "another log is attested",
    "a trusted prover refutes it",
    "too few trusted provers proved it",
    "a description is false",
    "a description is of another ledger",
    "an asset is described twice",
    "a transaction is not about the subject",
];

#[tokio::test]
#[ignore = "long; needs curl, python3-venv"]
async fn the_python_verifier_agrees_on_valid_and_corrupt_files() {
    let (fresh_trust, fresh) = collect_sdk_proofs().await;
    verifying_once(|| {
        let mut verifiers = Verifiers::start(TrustedKeys::for_vectors());
        compare_vectors(&mut verifiers);
        compare_points_of_small_order(&mut verifiers);
        for name in ["paid", "paid-hexadecimal", "settled-bytes"] {
            mutate_each_byte(&mut verifiers, name, &read_vector(&format!("{name}.proof")));
        }
        for name in
            ["paid", "settled", "proposed", "paid-in-a-group", "paid-under-a-policy", "expired-without-proposal"]
        {
            mutate_each_encoded_byte(&mut verifiers, name, &read_vector(&format!("{name}.proof")));
        }
        mutate_signed_statements(&mut verifiers);
        mutate_transaction_bodies(&mut verifiers);
        compare_released_proofs(&mut verifiers);

        verifiers.trusted_keys = fresh_trust;
        for (verdict, file) in &fresh {
            assert_eq!(verifiers.compare("a fresh proof", file.as_bytes()).as_deref(), Some(*verdict));
        }
        mutate_each_encoded_byte(&mut verifiers, "a fresh swap", fresh[2].1.as_bytes());
        mutate_each_encoded_byte(&mut verifiers, "a forced transfer", fresh[4].1.as_bytes());
        println!("{} files, of which both accept {}", verifiers.compared_file_count, verifiers.accepted_file_count);
        assert_eq!(verifiers.unexercised_checks, BTreeSet::new(), "a verifier without these checks would pass");
    });
}

fn compare_vectors(verifiers: &mut Verifiers) {
    let index: Value = serde_json::from_slice(&read_vector("index.json")).unwrap();
    for entry in ["valid", "invalid"].iter().flat_map(|list| index[list].as_array().unwrap()) {
        let name = entry["file"].as_str().unwrap();
        assert_eq!(verifiers.compare(name, &read_vector(name)).as_deref(), entry["verdict"].as_str(), "{name}");
    }
    // Also compare the verifiers on invalid JSON values that a single-byte mutation cannot produce.
    let paid = String::from_utf8(read_vector("paid.proof")).unwrap();
    for (old, new) in [("\"version\": 2", "\"version\": 2.0"), ("\"seriatim verify proof\"", "null")] {
        assert_eq!(verifiers.compare(new, paid.replace(old, new).as_bytes()), None);
    }
    verifiers.trusted_keys.ledger = "another";
    assert_eq!(verifiers.compare("a true file of another ledger", paid.as_bytes()), None);
    verifiers.trusted_keys.ledger = LEDGER_NAME;
}

/// Compares the verifiers where Ed25519 libraries deviate from ZIP-215: every encoding of a small-order point as the
/// key and as `R`, with `S` equal to zero or the group order.
fn compare_points_of_small_order(verifiers: &mut Verifiers) {
    let bytes = |digits: &str| -> [u8; 32] { hex::decode(digits).unwrap().try_into().unwrap() };
    let points = [
        "0000000000000000000000000000000000000000000000000000000000000000",
        "0100000000000000000000000000000000000000000000000000000000000000",
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
        "ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
    ];
    let points = points.map(|y| [0, 0x80].map(|sign| flip_bit(&bytes(y), 31, sign))).concat();
    let order = bytes("edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010");
    let mut file = ProofFile::read(&read_vector("paid.proof")).unwrap();
    for (key, r) in points.iter().flat_map(|key| points.iter().map(move |r| (key, r))) {
        for (s, verdict) in [([0; 32], Some("settled")), (order, None)] {
            let third = &mut file.transactions[0].receipt.head.signatures[2];
            third.node = Party::from_bytes(key.as_slice().try_into().unwrap());
            third.signature = Signature::from_bytes([r.as_slice(), &s].concat().try_into().unwrap());
            let name = format!("{third:?}");
            assert_eq!(verifiers.compare(&name, file.to_json().as_bytes()).as_deref(), verdict, "{name}");
        }
    }
}

/// Yields three single-bit mutations of each byte, with the byte's index. Flipping a low bit turns an enum tag into a
/// neighbouring tag.
fn bit_flip_mutations(bytes: &[u8]) -> impl Iterator<Item = (usize, Vec<u8>)> {
    (0..bytes.len()).flat_map(move |index| [1, 2, 0x80].map(|bit| (index, flip_bit(bytes, index, bit))))
}

fn flip_bit(bytes: &[u8], index: usize, bit: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[index] ^= bit;
    bytes
}

/// Compares the verifiers on a mutation of each byte of the raw file. Some mutations leave the file valid, such as a
/// change in the case of a hexadecimal digit.
fn mutate_each_byte(verifiers: &mut Verifiers, name: &str, file: &[u8]) {
    for index in 0..file.len() {
        verifiers.compare(&format!("{name}, byte {index}"), &flip_bit(file, index, 1 << (index % 8)));
    }
}

/// Compares the verifiers on a mutation of each byte of the hex-encoded JSON fields.
fn mutate_each_encoded_byte(verifiers: &mut Verifiers, name: &str, file: &[u8]) {
    let (members, text): (Value, _) = (serde_json::from_slice(file).unwrap(), str::from_utf8(file).unwrap());
    for member in ["canonical", "subject", "descriptions", "policies"] {
        let Some(digits) = members[member].as_str() else { continue };
        let start = text.find(&format!("\"{digits}\"")).unwrap() + 1;
        for (index, byte) in hex::decode(digits).unwrap().into_iter().enumerate() {
            let (mut file, changed) = (file.to_vec(), hex::encode([byte ^ (1 << (index % 8))]));
            file[start + 2 * index..][..2].copy_from_slice(changed.as_bytes());
            verifiers.compare(&format!("{name}, byte {index} of {member}"), &file);
        }
    }
}

/// Mutates heads, asset descriptions and attestations and signs them again, as Byzantine nodes and provers could. An
/// invalid signature would otherwise mask the checks that follow it.
fn mutate_signed_statements(verifiers: &mut Verifiers) {
    let text = String::from_utf8(read_vector("paid-refuted-by-a-stranger.proof")).unwrap();
    let file = ProofFile::read(text.as_bytes()).unwrap();
    let proof = &file.transactions[0];
    let findings = |number: usize| canonical_bytes(&proof.attestations[number].0.findings);
    let mut longer = proof.attestations[0].0.findings.clone();
    longer.statement.evidence.push(longer.predecessor);
    let parts = [
        (
            "head",
            canonical_bytes(&proof.receipt.head.head),
            b"seriatim head...",
            b"seriatim sign hd",
            &NODE_SEEDS[..],
        ),
        (
            "description",
            canonical_bytes(&file.descriptions[0].first),
            b"seriatim first..",
            b"seriatim sign ds",
            &NODE_SEEDS,
        ),
        ("proof", findings(0), b"seriatim finding", b"seriatim sign at", &[PROVER_SEED]),
        ("refutation", findings(1), b"seriatim finding", b"seriatim sign at", &[MALLORY]),
    ];
    for (name, part, hash_tag, signature_tag, signers) in parts {
        let signature = |signer: u8, part: &[u8]| {
            hex::encode(key(signer).sign(&message(signature_tag, &tagged_hash(hash_tag, &[part]))).as_bytes())
        };
        let digits = hex::encode(&part);
        let signatures: Vec<_> = signers.iter().map(|signer| (*signer, signature(*signer, &part))).collect();
        assert!(text.contains(&digits) && signatures.iter().all(|(_, old)| text.contains(old)), "{name}");
        let resized = (name == "proof").then(|| (part.len(), canonical_bytes(&longer)));
        for (index, changed) in bit_flip_mutations(&part).chain(resized) {
            let mut text = text.replace(&digits, &hex::encode(&changed));
            for (signer, old) in &signatures {
                text = text.replace(old, &signature(*signer, &changed));
            }
            verifiers.compare(&format!("byte {index} of a {name} that is signed again"), text.as_bytes());
        }
    }
}

/// Mutates transaction bodies, signs them again and puts them in the log. This produces different amounts, parties and
/// verdicts, and transactions that no validator should have certified.
fn mutate_transaction_bodies(verifiers: &mut Verifiers) {
    verifiers.may_skip_optional_rules = true;
    verifiers.trusted_keys.provers_required = 0;
    let both_ways = ProofFile::read(&read_vector("paid-both-ways.proof")).unwrap();
    let both_ways = ReceivedTransaction::decode(&both_ways.transactions[0].transaction).unwrap();
    let bodies = [
        both_ways.into_transaction().body,
        transfer(ALICE, "P-1", asset("USD", BANK), 2_500),
        closing_transaction(Unlock::Settle),
        closing_transaction(Unlock::Withdraw),
    ];
    for body in bodies {
        let seed_of = |signer: &Party| [ALICE, BOB, MALLORY].into_iter().find(|name| party(*name) == *signer).unwrap();
        let signers: Vec<_> = body.signers.iter().map(seed_of).collect();
        let (mut log, encoded) = (SyntheticLog::from_bodies(std::slice::from_ref(&body)), canonical_bytes(&body));
        let (content, no_group) = encoded.split_at(encoded.len() - 1);
        for (index, content) in bit_flip_mutations(content) {
            let id = TransactionId::from_bytes(tagged_hash(b"seriatim body...", &[&content]));
            let signatures: Vec<_> = signers.iter().map(|it| key(*it).sign(&transaction_message(&id, None))).collect();
            log.records[FIRST_LOG_POSITION].transaction = id;
            let mut proofs = log.proofs();
            proofs[0].transaction = [&content, no_group, &canonical_bytes(&signatures)].concat();
            proofs[0].attestations.clear();
            let file = canonical_bytes(&SettlementProof::V1(proofs));
            verifiers.compare(&format!("byte {index} of a body that is signed again"), &file);
        }
    }
    verifiers.may_skip_optional_rules = false;
}

/// Compares the verifiers on version 1 files that real nodes and a real prover of an earlier release produced.
fn compare_released_proofs(verifiers: &mut Verifiers) {
    let released = |name: &str| std::fs::read_to_string(repository_path("cli/tests/verdicts").join(name)).unwrap();
    let attestation: Value = serde_json::from_str(&released("attestation.json")).unwrap();
    verifiers.trusted_keys = TrustedKeys {
        ledger: "dev",
        nodes: released("node-keys.txt").split([',', '\n']).filter_map(|key| key.parse().ok()).collect(),
        nodes_required: 2,
        provers: vec![attestation["prover"].as_str().unwrap().parse().unwrap()],
        provers_required: 1,
    };
    let [proposed, settled] = ["proposed", "settled"].map(|verdict| {
        let file = released(&format!("{verdict}.proof"));
        assert_eq!(verifiers.compare("a released proof", file.as_bytes()).as_deref(), Some(verdict));
        file
    });
    mutate_each_byte(verifiers, "a released proposal", proposed.as_bytes());
    mutate_each_encoded_byte(verifiers, "a released swap", settled.as_bytes());
}

/// Collects proofs of a payment, a proposal, its settlement and an issuance through the SDK, each with its expected
/// verdict.
async fn collect_sdk_proofs() -> (TrustedKeys, Vec<(&'static str, String)>) {
    let fixture = ClientFixture::new().await;
    let ClientFixture { ledger, client, bank, alice, bob } = &fixture;
    assert!(bank.describe(symbol("USD"), "US dollar".parse().unwrap(), 2).await.unwrap().is_committed());
    fixture.fund(alice, "USD", 1_000).await;
    fixture.fund(bob, "EUR", 500).await;
    let (reference, terms) = ("Rechnung №1".parse().unwrap(), fixture.swap_terms(150, 7));
    let paid = alice.with_reference("Rechnung №1".parse().unwrap());
    let paid = paid.transfer(bob.party(), fixture.asset("USD"), quantity(25)).await.unwrap();
    fixture.wait_until_visible(alice, &paid).await;
    let paid = client.reference_proof(&alice.party(), &reference).await;
    let (_, proposal) = alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap();
    let proposed = client.terms_proof(&terms.id()).await;
    assert!(bob.settle(&proposal.unwrap()).await.unwrap().is_committed());
    let settled = client.terms_proof(&terms.id()).await;
    let rotated = proof_signed_by_retired_key(client).await;
    let files = [("settled", paid), ("proposed", proposed), ("settled", settled), ("settled", rotated)];
    let trusted = TrustedKeys {
        ledger: "world",
        nodes: vec![ledger.node_key()],
        nodes_required: 1,
        provers: Vec::new(),
        provers_required: 0,
    };
    let mut files = Vec::from(files.map(|(verdict, file)| (verdict, file.unwrap().unwrap().to_json())));
    files.push(("settled", proof_of_forced_transfer(ledger).await.unwrap()));
    (trusted, files)
}

async fn proof_of_forced_transfer(local: &LocalLedger) -> Result<String, settle::Error> {
    let ledger = settle::Ledger::builder("world").local(local).connect().await?;
    let holder = ledger.account(Key::from_seed([40; 32])).await?;
    let (mint, controller, coin) = client::example::stablecoin(&ledger, &holder).await?;
    mint.force("Order 17", &controller, holder.party(), mint.party(), coin.amount("40")?).await?;
    Ok(String::from_utf8_lossy(mint.proof("Order 17").await?.as_bytes()).into_owned())
}

/// Signs an issuance with a P-256 key, replaces that key, and then fetches the proof of the issuance.
async fn proof_signed_by_retired_key(client: &Client) -> Result<Option<ProofFile>, Problem> {
    let (issuer, reference) = (party(41), "I-1".parse::<SettlementReference>().unwrap());
    let keys: [Arc<dyn KeySigner>; 3] = [
        Arc::new(Key::from_seed([41; 32])),
        Arc::new(P256Key::from_seed([42; 32])),
        Arc::new(Key::from_seed([43; 32])),
    ];
    let rotate_to = async |new: usize| {
        let status = client.policy(&issuer, Consistency::Linearizable).await.unwrap();
        let mut change = status.set(Policy::single(keys[new].public_key())).unwrap();
        for key in &keys[new - 1..=new] {
            sign_policy_change(&mut change, &**key).await.unwrap();
        }
        assert!(matches!(client.change_policy(&change).await, ChangeOutcome::Applied(_)));
    };
    rotate_to(1).await;
    let account = Account::open_for(client, Arc::new(PolicySigner::new(client, issuer, keys.to_vec()))).await?;
    let issued = account.with_reference(reference.clone()).issue(symbol("GOLD"), party(BOB), quantity(5)).await;
    assert!(issued.unwrap().is_committed());
    rotate_to(2).await;
    client.reference_proof(&issuer, &reference).await
}

fn repository_path(relative_path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(relative_path)
}

fn read_vector(name: &str) -> Vec<u8> {
    std::fs::read(repository_path("docs/proof-vectors").join(name)).unwrap()
}

struct TrustedKeys {
    ledger: &'static str,
    nodes: Vec<Party>,
    nodes_required: usize,
    provers: Vec<Party>,
    provers_required: usize,
}

impl TrustedKeys {
    fn for_vectors() -> Self {
        let (nodes, provers) = (NODE_SEEDS.map(party).into(), vec![party(PROVER_SEED)]);
        Self { ledger: LEDGER_NAME, nodes, nodes_required: 2, provers, provers_required: 1 }
    }

    fn to_fixed_keys(&self) -> FixedKeys {
        let (cluster, keys) = (ClusterId::of_name(self.ledger), self.nodes.clone());
        let nodes = TrustedNodes { cluster, keys, required: self.nodes_required };
        FixedKeys::new(nodes).with_provers(self.provers.clone(), self.provers_required)
    }

    fn to_json(&self) -> Value {
        let digits = |keys: &[Party]| keys.iter().map(Party::to_string).collect::<Value>();
        json!({
            "cluster": self.ledger,
            "node_key": digits(&self.nodes),
            "require": self.nodes_required,
            "prover_key": digits(&self.provers),
            "require_provers": self.provers_required,
        })
    }
}

struct Verifiers {
    python: Child,
    responses: BufReader<ChildStdout>,
    trusted_keys: TrustedKeys,
    /// Whether the Python verifier may skip the transaction rules that the specification makes optional for verifiers,
    /// and so accept a file that Rust refuses.
    may_skip_optional_rules: bool,
    /// The [`PYTHON_CHECKS`] that have not been exercised yet. A check is exercised once skipping it makes the Python
    /// verifier accept an invalid file.
    unexercised_checks: BTreeSet<&'static str>,
    compared_file_count: usize,
    accepted_file_count: usize,
}

impl Verifiers {
    fn start(trusted: TrustedKeys) -> Self {
        let interpreter = Command::new(repository_path("desk/tests/outside/run")).arg("interpreter").output().unwrap();
        assert!(interpreter.status.success(), "{}", String::from_utf8_lossy(&interpreter.stderr));
        let mut python = Command::new(str::from_utf8(&interpreter.stdout).unwrap().trim());
        python.arg(repository_path("client/tests/python/serve.py")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut python = python.spawn().unwrap();
        let responses = BufReader::new(python.stdout.take().unwrap());
        let unexercised_checks = PYTHON_CHECKS.into();
        Self {
            python,
            responses,
            trusted_keys: trusted,
            may_skip_optional_rules: false,
            unexercised_checks,
            compared_file_count: 0,
            accepted_file_count: 0,
        }
    }

    /// Asserts that both verifiers refuse the file or report the same result. Returns the verdict if they accept it.
    fn compare(&mut self, name: &str, file: &[u8]) -> Option<String> {
        self.send_request(file, None);
        let rust = verify_proof(file, &mut self.trusted_keys.to_fixed_keys());
        self.compared_file_count += 1;
        match (rust, self.read_response()) {
            (Ok(verified), Ok(lines)) => {
                assert_eq!(lines, expected_output_lines(&verified), "{name}");
                self.accepted_file_count += 1;
                return lines.into_iter().next();
            }
            (Err(_), Err(reason)) if self.unexercised_checks.contains(reason.as_str()) => {
                self.send_request(file, Some(&reason));
                if self.read_response().is_ok() {
                    self.unexercised_checks.remove(reason.as_str());
                }
            }
            (Err(_), Err(_)) => {}
            (Err(InvalidFile::Transaction { fault: InvalidProof::BrokenRule(rule), .. }), Ok(_))
                if self.may_skip_optional_rules && matches!(rule.code(), 108..=124 | 127) => {}
            (rust, python) => {
                panic!("{name}: Rust says {:?}, Python {python:?}", rust.map(|it| expected_output_lines(&it)))
            }
        }
        None
    }

    fn send_request(&mut self, file: &[u8], skipped_check: Option<&str>) {
        let request = json!({ "trust": self.trusted_keys.to_json(), "bytes": file.len(), "skipped": skipped_check });
        self.python.stdin.as_ref().unwrap().write_all(&[format!("{request}\n").as_bytes(), file].concat()).unwrap();
    }

    fn read_response(&mut self) -> Result<Vec<String>, String> {
        let mut line = String::new();
        assert!(self.responses.read_line(&mut line).unwrap() > 0, "the Python verifier has crashed");
        serde_json::from_str(&line).map_err(|_not_a_list| serde_json::from_str(&line).unwrap())
    }
}

impl Drop for Verifiers {
    fn drop(&mut self) {
        // `wait` closes the child's stdin, which makes the child exit.
        self.python.wait().unwrap();
    }
}

/// Formats a verified file as the lines that the Python verifier prints.
fn expected_output_lines(file: &VerifiedFile) -> Vec<String> {
    let mut lines = vec![file.verdict().name().to_owned()];
    for settlement in file.about() {
        lines.push(format!("{}: {}", settlement.id, settlement.state.name()));
        for leg in &settlement.legs {
            let units = leg.quantity.minor_units();
            let amount = match file.decimals(settlement, &leg.asset).map(usize::from) {
                Err(_) => format!("{units} minor units of"),
                Ok(0) => units.to_string(),
                Ok(decimals) => {
                    let mut amount = format!("{units:0width$}", width = decimals + 1);
                    amount.insert(amount.len() - decimals, '.');
                    amount
                }
            };
            let (issuer, payer, receiver) = (leg.asset.issuer, leg.payer, leg.receiver);
            let label = if settlement.is_forced() { ", forced by the issuer" } else { "" };
            lines.push(format!("  {amount} {}@{issuer} from {payer} to {receiver}{label}", leg.asset.symbol));
        }
    }
    lines
}
