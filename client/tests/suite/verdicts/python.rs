//! Differential tests of [`verify_proof`] against docs/verify_proof.py, which was written from
//! docs/reference/encoding.md alone.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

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
async fn the_python_verifier_agrees_on_true_and_spoiled_files() {
    let (fresh_trust, fresh) = fresh_proofs().await;
    verifying_once(|| {
        let mut both = Verifiers::start(TrustedKeys::of_vectors());
        compare_vectors(&mut both);
        compare_points_of_small_order(&mut both);
        for name in ["paid", "paid-hexadecimal", "settled-bytes"] {
            change_each_byte(&mut both, name, &vector(&format!("{name}.proof")));
        }
        for name in
            ["paid", "settled", "proposed", "paid-in-a-group", "paid-under-a-policy", "expired-without-proposal"]
        {
            change_each_encoded_byte(&mut both, name, &vector(&format!("{name}.proof")));
        }
        change_what_keys_sign(&mut both);
        change_what_parties_sign(&mut both);
        compare_released_proofs(&mut both);

        both.trusted = fresh_trust;
        for (verdict, file) in &fresh {
            assert_eq!(both.compare("a fresh proof", file.as_bytes()).as_deref(), Some(*verdict));
        }
        change_each_encoded_byte(&mut both, "a fresh swap", fresh[2].1.as_bytes());
        println!("{} files, of which both accept {}", both.compared, both.accepted);
        assert_eq!(both.never_needed, BTreeSet::new(), "a verifier without these checks would pass");
    });
}

fn compare_vectors(both: &mut Verifiers) {
    let index: Value = serde_json::from_slice(&vector("index.json")).unwrap();
    for entry in ["valid", "invalid"].iter().flat_map(|list| index[list].as_array().unwrap()) {
        let name = entry["file"].as_str().unwrap();
        assert_eq!(both.compare(name, &vector(name)).as_deref(), entry["verdict"].as_str(), "{name}");
    }
    // JSON values that a single-byte mutation cannot produce.
    let paid = String::from_utf8(vector("paid.proof")).unwrap();
    for (old, new) in [("\"version\": 2", "\"version\": 2.0"), ("\"seriatim verify proof\"", "null")] {
        assert_eq!(both.compare(new, paid.replace(old, new).as_bytes()), None);
    }
    both.trusted.ledger = "another";
    assert_eq!(both.compare("a true file of another ledger", paid.as_bytes()), None);
    both.trusted.ledger = LEDGER_NAME;
}

/// Compares the verifiers where Ed25519 libraries deviate from ZIP-215: every encoding of a small-order point as the
/// key and as `R`, with `S` equal to zero or the group order.
fn compare_points_of_small_order(both: &mut Verifiers) {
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
    let points = points.map(|y| [0, 0x80].map(|sign| flipped(&bytes(y), 31, sign))).concat();
    let order = bytes("edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010");
    let mut file = ProofFile::read(&vector("paid.proof")).unwrap();
    for (key, r) in points.iter().flat_map(|key| points.iter().map(move |r| (key, r))) {
        for (s, verdict) in [([0; 32], Some("settled")), (order, None)] {
            let third = &mut file.transactions[0].receipt.head.signatures[2];
            third.node = Party::from_bytes(key.as_slice().try_into().unwrap());
            third.signature = Signature::from_bytes([r.as_slice(), &s].concat().try_into().unwrap());
            let name = format!("{third:?}");
            assert_eq!(both.compare(&name, file.to_json().as_bytes()).as_deref(), verdict, "{name}");
        }
    }
}

/// Yields three single-bit mutations of each byte, with the byte's index. Flipping a low bit turns an enum tag into a
/// neighbouring tag.
fn spoiled_thrice(bytes: &[u8]) -> impl Iterator<Item = (usize, Vec<u8>)> {
    (0..bytes.len()).flat_map(move |place| [1, 2, 0x80].map(|bit| (place, flipped(bytes, place, bit))))
}

fn flipped(bytes: &[u8], place: usize, bit: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[place] ^= bit;
    bytes
}

/// Compares the verifiers on a mutation of each byte of the raw file. Some mutations leave the file valid, such as a
/// change in the case of a hexadecimal digit.
fn change_each_byte(both: &mut Verifiers, name: &str, file: &[u8]) {
    for place in 0..file.len() {
        both.compare(&format!("{name}, byte {place}"), &flipped(file, place, 1 << (place % 8)));
    }
}

/// Compares the verifiers on a mutation of each byte of the hex-encoded JSON fields.
fn change_each_encoded_byte(both: &mut Verifiers, name: &str, file: &[u8]) {
    let (members, text): (Value, _) = (serde_json::from_slice(file).unwrap(), str::from_utf8(file).unwrap());
    for member in ["canonical", "subject", "descriptions", "policies"] {
        let Some(digits) = members[member].as_str() else { continue };
        let start = text.find(&format!("\"{digits}\"")).unwrap() + 1;
        for (place, byte) in hex::decode(digits).unwrap().into_iter().enumerate() {
            let (mut file, changed) = (file.to_vec(), hex::encode([byte ^ (1 << (place % 8))]));
            file[start + 2 * place..][..2].copy_from_slice(changed.as_bytes());
            both.compare(&format!("{name}, byte {place} of {member}"), &file);
        }
    }
}

/// Mutates heads, descriptions and attestations and signs them again, as Byzantine nodes and provers could. An invalid
/// signature would otherwise mask the checks that follow it.
fn change_what_keys_sign(both: &mut Verifiers) {
    let text = String::from_utf8(vector("paid-refuted-by-a-stranger.proof")).unwrap();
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
            &NODES[..],
        ),
        (
            "description",
            canonical_bytes(&file.descriptions[0].first),
            b"seriatim first..",
            b"seriatim sign ds",
            &NODES,
        ),
        ("proof", findings(0), b"seriatim finding", b"seriatim sign at", &[PROVER]),
        ("refutation", findings(1), b"seriatim finding", b"seriatim sign at", &[MALLORY]),
    ];
    for (name, part, hashed_as, signed_as, signers) in parts {
        let signature = |signer: u8, part: &[u8]| {
            hex::encode(key(signer).sign(&message(signed_as, &tagged_hash(hashed_as, &[part]))).as_bytes())
        };
        let digits = hex::encode(&part);
        let signatures: Vec<_> = signers.iter().map(|signer| (*signer, signature(*signer, &part))).collect();
        assert!(text.contains(&digits) && signatures.iter().all(|(_, old)| text.contains(old)), "{name}");
        let resized = (name == "proof").then(|| (part.len(), canonical_bytes(&longer)));
        for (place, changed) in spoiled_thrice(&part).chain(resized) {
            let mut text = text.replace(&digits, &hex::encode(&changed));
            for (signer, old) in &signatures {
                text = text.replace(old, &signature(*signer, &changed));
            }
            both.compare(&format!("byte {place} of a {name} that is signed again"), text.as_bytes());
        }
    }
}

/// Mutates transaction bodies, signs them again and puts them in the log. This produces different amounts, parties and
/// verdicts, and transactions that no validator should have certified.
fn change_what_parties_sign(both: &mut Verifiers) {
    both.may_break_other_rules = true;
    both.trusted.provers_required = 0;
    let both_ways = ProofFile::read(&vector("paid-both-ways.proof")).unwrap();
    let both_ways = ReceivedTransaction::decode(&both_ways.transactions[0].transaction).unwrap();
    let bodies = [
        both_ways.into_transaction().body,
        transfer(ALICE, "P-1", asset("USD", BANK), 2_500),
        ending(Unlock::Settle),
        ending(Unlock::Withdraw),
    ];
    for body in bodies {
        let named = |signer: &Party| [ALICE, BOB, MALLORY].into_iter().find(|name| party(*name) == *signer).unwrap();
        let signers: Vec<_> = body.signers.iter().map(named).collect();
        let (mut log, encoded) = (SyntheticLog::of(std::slice::from_ref(&body)), canonical_bytes(&body));
        let (content, no_group) = encoded.split_at(encoded.len() - 1);
        for (place, content) in spoiled_thrice(content) {
            let id = TransactionId::from_bytes(tagged_hash(b"seriatim body...", &[&content]));
            let signatures: Vec<_> = signers.iter().map(|it| key(*it).sign(&transaction_message(&id, None))).collect();
            log.records[FIRST_POSITION].transaction = id;
            let mut proofs = log.proofs();
            proofs[0].transaction = [&content, no_group, &canonical_bytes(&signatures)].concat();
            proofs[0].attestations.clear();
            let file = canonical_bytes(&SettlementProof::V1(proofs));
            both.compare(&format!("byte {place} of a body that is signed again"), &file);
        }
    }
    both.may_break_other_rules = false;
}

/// Compares the verifiers on version 1 files that real nodes and a real prover of an earlier release produced.
fn compare_released_proofs(both: &mut Verifiers) {
    let released = |name: &str| std::fs::read_to_string(path("cli/tests/verdicts").join(name)).unwrap();
    let attestation: Value = serde_json::from_str(&released("attestation.json")).unwrap();
    both.trusted = TrustedKeys {
        ledger: "dev",
        nodes: released("node-keys.txt").split([',', '\n']).filter_map(|key| key.parse().ok()).collect(),
        nodes_required: 2,
        provers: vec![attestation["prover"].as_str().unwrap().parse().unwrap()],
        provers_required: 1,
    };
    let [proposed, settled] = ["proposed", "settled"].map(|verdict| {
        let file = released(&format!("{verdict}.proof"));
        assert_eq!(both.compare("a released proof", file.as_bytes()).as_deref(), Some(verdict));
        file
    });
    change_each_byte(both, "a released proposal", proposed.as_bytes());
    change_each_encoded_byte(both, "a released swap", settled.as_bytes());
}

/// Collects proofs of a payment, a proposal, its settlement and an issuance through the SDK, each with its expected
/// verdict.
async fn fresh_proofs() -> (TrustedKeys, Vec<(&'static str, String)>) {
    let fixture = ClientFixture::new().await;
    let ClientFixture { ledger, client, bank, alice, bob } = &fixture;
    assert!(bank.describe(symbol("USD"), "US dollar".parse().unwrap(), 2).await.unwrap().is_committed());
    fixture.fund(alice, "USD", 1_000).await;
    fixture.fund(bob, "EUR", 500).await;
    let (reference, terms) = ("Rechnung №1".parse().unwrap(), fixture.swap(150, 7));
    let paid = alice.with_reference("Rechnung №1".parse().unwrap());
    let paid = paid.transfer(bob.party(), fixture.asset("USD"), quantity(25)).await.unwrap();
    fixture.wait_until_visible(alice, &paid).await;
    let paid = client.reference_proof(&alice.party(), &reference).await;
    let (_, proposal) = alice.propose(&terms, fixture.in_a_minute()).await.unwrap();
    let proposed = client.terms_proof(&terms.id()).await;
    assert!(bob.settle(&proposal.unwrap()).await.unwrap().is_committed());
    let settled = client.terms_proof(&terms.id()).await;
    let rotated = paid_between_rotations(client).await;
    let files = [("settled", paid), ("proposed", proposed), ("settled", settled), ("settled", rotated)];
    let trusted = TrustedKeys {
        ledger: "world",
        nodes: vec![ledger.node_key()],
        nodes_required: 1,
        provers: Vec::new(),
        provers_required: 0,
    };
    (trusted, files.map(|(verdict, file)| (verdict, file.unwrap().unwrap().to_json())).into())
}

/// The proof of an issuance by a P-256 key, collected after that key was replaced.
async fn paid_between_rotations(client: &Client) -> Result<Option<ProofFile>, Problem> {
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

fn path(within_repository: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(within_repository)
}

fn vector(name: &str) -> Vec<u8> {
    std::fs::read(path("docs/proof-vectors").join(name)).unwrap()
}

struct TrustedKeys {
    ledger: &'static str,
    nodes: Vec<Party>,
    nodes_required: usize,
    provers: Vec<Party>,
    provers_required: usize,
}

impl TrustedKeys {
    fn of_vectors() -> Self {
        let (nodes, provers) = (NODES.map(party).into(), vec![party(PROVER)]);
        Self { ledger: LEDGER_NAME, nodes, nodes_required: 2, provers, provers_required: 1 }
    }

    fn for_rust(&self) -> FixedKeys {
        let (cluster, keys) = (ClusterId::of_name(self.ledger), self.nodes.clone());
        let nodes = TrustedNodes { cluster, keys, required: self.nodes_required };
        FixedKeys::new(nodes).with_provers(self.provers.clone(), self.provers_required)
    }

    fn for_python(&self) -> Value {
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
    answers: BufReader<ChildStdout>,
    trusted: TrustedKeys,
    /// Whether Python may accept files that break rules which the specification lets a verifier leave to the
    /// validators.
    may_break_other_rules: bool,
    /// The [`PYTHON_CHECKS`] that no file has yet shown to be necessary.
    never_needed: BTreeSet<&'static str>,
    compared: usize,
    accepted: usize,
}

impl Verifiers {
    fn start(trusted: TrustedKeys) -> Self {
        let found = Command::new(path("desk/tests/outside/run")).arg("interpreter").output().unwrap();
        assert!(found.status.success(), "{}", String::from_utf8_lossy(&found.stderr));
        let mut python = Command::new(str::from_utf8(&found.stdout).unwrap().trim());
        python.arg(path("client/tests/python/serve.py")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut python = python.spawn().unwrap();
        let answers = BufReader::new(python.stdout.take().unwrap());
        let never_needed = PYTHON_CHECKS.into();
        Self { python, answers, trusted, may_break_other_rules: false, never_needed, compared: 0, accepted: 0 }
    }

    /// Asserts that both verifiers refuse the file or report the same result. Returns the verdict if they accept it.
    fn compare(&mut self, name: &str, file: &[u8]) -> Option<String> {
        self.ask(file, None);
        let rust = verify_proof(file, &mut self.trusted.for_rust());
        self.compared += 1;
        match (rust, self.answer()) {
            (Ok(verified), Ok(lines)) => {
                assert_eq!(lines, lines_of(&verified), "{name}");
                self.accepted += 1;
                return lines.into_iter().next();
            }
            (Err(_), Err(why)) if self.never_needed.contains(why.as_str()) => {
                self.ask(file, Some(&why));
                if self.answer().is_ok() {
                    self.never_needed.remove(why.as_str());
                }
            }
            (Err(_), Err(_)) => {}
            (Err(InvalidFile::Transaction { fault: InvalidProof::BrokenRule(rule), .. }), Ok(_))
                if self.may_break_other_rules && matches!(rule.code(), 108..=124 | 127) => {}
            (rust, python) => panic!("{name}: Rust says {:?}, Python {python:?}", rust.map(|it| lines_of(&it))),
        }
        None
    }

    fn ask(&mut self, file: &[u8], skipped: Option<&str>) {
        let request = json!({ "trust": self.trusted.for_python(), "bytes": file.len(), "skipped": skipped });
        self.python.stdin.as_ref().unwrap().write_all(&[format!("{request}\n").as_bytes(), file].concat()).unwrap();
    }

    fn answer(&mut self) -> Result<Vec<String>, String> {
        let mut line = String::new();
        assert!(self.answers.read_line(&mut line).unwrap() > 0, "the Python verifier has crashed");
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
fn lines_of(file: &VerifiedFile) -> Vec<String> {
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
            lines.push(format!("  {amount} {}@{issuer} from {payer} to {receiver}", leg.asset.symbol));
        }
    }
    lines
}
