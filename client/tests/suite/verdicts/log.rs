//! A synthetic log with three nodes and a prover. It can contain transactions that an honest ledger would never
//! sequence.

use checker::attestation::{ATTESTATION_VERSION, Findings, ProofStatistics, Versions};
use checker::{Attestation, Frontier, Statement, Verdict};
use client::verdict::{FixedKeys, ProofFile};
use client::{TransactionProof, TrustedNodes};
use ledger::description::{FirstDescription, SignedDescription};
use ledger::merkle::node_hash;
use ledger::signature::SigningKey;
use ledger::{
    Allocation, AssetDescription, AssetType, AtomicGroupId, Body, ClusterId, Command, Contract, Hash, Head, Input,
    Intent, Leg, LogTime, Movements, Note, NoteId, Origin, OutcomeRecord, Party, Position, Quantity, Receipt,
    RecordedOutcome, ReferenceTarget, Sequence, Signature, SignedHead, Terms, TermsAction, TermsEntry, Transaction,
    TransactionId, Unlock,
};

pub(super) const LEDGER_NAME: &str = "vectors";
pub(super) const ALICE: u8 = 1;
pub(super) const BOB: u8 = 2;
pub(super) const BANK: u8 = 3;
pub(super) const MALLORY: u8 = 4;
pub(super) const NODE_SEEDS: [u8; 3] = [11, 12, 13];
pub(super) const PROVER_SEED: u8 = 21;
/// The log time of the first transaction: 2026-01-01 00:00 UTC, in Unix milliseconds.
const START_MS: u64 = 1_767_225_600_000;

pub(super) fn key(seed: u8) -> SigningKey {
    SigningKey::from_seed([seed; 32])
}

pub(super) fn party(seed: u8) -> Party {
    key(seed).party()
}

pub(super) fn asset(symbol: &str, issuer: u8) -> AssetType {
    AssetType { issuer: party(issuer), symbol: symbol.parse().unwrap() }
}

pub(super) fn trusted_keys() -> FixedKeys {
    let nodes =
        TrustedNodes { cluster: ClusterId::of_name(LEDGER_NAME), keys: NODE_SEEDS.map(party).into(), required: 2 };
    FixedKeys::new(nodes).with_provers(vec![party(PROVER_SEED)], 1)
}

/// Returns terms in which Alice pays 1000.50 of the bank's USD for 5 of Bob's BOND.
pub(super) fn swap_terms() -> Terms {
    let leg = |payer, receiver, asset, units| Leg {
        payer: party(payer),
        receiver: party(receiver),
        asset,
        quantity: Quantity::new(units),
    };
    let legs = vec![leg(ALICE, BOB, asset("USD", BANK), 100_050), leg(BOB, ALICE, asset("BOND", BOB), 5)];
    Terms::referenced(legs, &party(ALICE), &"T-1".parse().unwrap())
}

pub(super) fn swap_id() -> Hash {
    Hash::from_bytes(*swap_terms().id().as_bytes())
}

pub(super) fn payment_id(payer: u8, text: &str) -> Hash {
    Hash::from_bytes(*NoteId::of_reference(&party(payer), &text.parse().unwrap()).as_bytes())
}

pub(super) fn reference(party_seed: u8, text: &str, target: ReferenceTarget) -> Note {
    Note::Reference { party: party(party_seed), reference: text.parse().unwrap(), target }
}

pub(super) fn position(owner: u8, asset: AssetType, units: i128) -> Contract {
    Contract::Position(Position { asset, owner: party(owner), quantity: Quantity::new(units) })
}

pub(super) fn input(contract: Contract, index: u16) -> Input {
    Input { origin: Origin { transaction: TransactionId::from_bytes([7; 32]), index }, contract, unlock: Unlock::Owner }
}

pub(super) fn body(signers: &[u8], notes: Vec<Note>, intent: Intent) -> Body {
    let mut signers: Vec<Party> = signers.iter().copied().map(party).collect();
    signers.sort();
    let (cluster, valid_until) = (ClusterId::of_name(LEDGER_NAME), LogTime::from_unix_millis(START_MS + 3_600_000));
    Body { cluster, group: 0, valid_until, nonce: 0, seen_head: None, signers, notes, intent, atomic: None }
}

fn allocation() -> Contract {
    let Leg { payer, asset, quantity, .. } = swap_terms().legs[0];
    let expires_at = LogTime::from_unix_millis(START_MS + 600_000);
    Contract::Allocation(Allocation {
        terms: swap_terms().id(),
        leg: 0,
        asset,
        quantity,
        payer,
        return_to: payer,
        expires_at,
    })
}

pub(super) fn proposal() -> Body {
    let movements = Movements {
        inputs: vec![input(position(ALICE, asset("USD", BANK), 100_050), 0)],
        outputs: vec![allocation()],
        terms: vec![TermsEntry { action: TermsAction::Propose, terms: swap_terms() }],
        ..Movements::default()
    };
    body(&[ALICE], vec![reference(ALICE, "T-1", ReferenceTarget::Terms(0))], Intent::Movements(movements))
}

/// Returns the transaction that settles, rejects, withdraws or expires the proposal, according to `unlock`.
pub(super) fn closing_transaction(unlock: Unlock) -> Body {
    let (usd, bond) = (asset("USD", BANK), asset("BOND", BOB));
    let locked = Input { origin: Origin { transaction: proposal().id(), index: 0 }, contract: allocation(), unlock };
    let mut movements =
        Movements { inputs: vec![locked], outputs: vec![position(ALICE, usd, 100_050)], ..Movements::default() };
    let (signers, notes): (&[u8], _) = match unlock {
        Unlock::Settle => {
            movements.inputs.push(input(position(BOB, bond, 5), 1));
            movements.outputs = vec![position(BOB, usd, 100_050), position(ALICE, bond, 5)];
            movements.terms = vec![TermsEntry { action: TermsAction::Settle, terms: swap_terms() }];
            (&[BOB], vec![reference(BOB, "Kauf №7", ReferenceTarget::Terms(0))])
        }
        Unlock::Reject => {
            movements.terms = vec![TermsEntry { action: TermsAction::Reject, terms: swap_terms() }];
            (&[BOB], Vec::new())
        }
        Unlock::Withdraw | Unlock::Owner => (&[ALICE], Vec::new()),
        Unlock::Expire => (&[], Vec::new()),
    };
    body(signers, notes, Intent::Movements(movements))
}

/// Returns a transfer command that pays Bob under the reference `text`.
pub(super) fn transfer(payer: u8, text: &str, asset: AssetType, units: i128) -> Body {
    let command = Command::Transfer { asset, from: party(payer), to: party(BOB), quantity: Quantity::new(units) };
    body(&[payer], vec![reference(payer, text, ReferenceTarget::Payment(0))], Intent::Command(command))
}

pub(super) fn with_atomic_group(body: Body) -> Body {
    Body { atomic: Some(AtomicGroupId::of(&[body.id(), proposal().id()])), ..body }
}

pub(super) fn signed_asset_description(
    asset: AssetType,
    decimals: u8,
    sequence: u64,
    nodes: &[u8],
) -> SignedDescription {
    let described = AssetDescription { asset, name: format!("The {}", asset.symbol).parse().unwrap(), decimals };
    let first = FirstDescription::new(ClusterId::of_name(LEDGER_NAME), 0, Sequence::new(sequence), described);
    let signatures = nodes.iter().map(|node| first.sign(&key(*node))).collect();
    SignedDescription::new(first, signatures)
}

pub(super) fn asset_descriptions() -> Vec<SignedDescription> {
    vec![
        signed_asset_description(asset("USD", BANK), 2, 0, &NODE_SEEDS),
        signed_asset_description(asset("BOND", BOB), 0, 1, &NODE_SEEDS[1..]),
    ]
}

/// Builds a proof file for `bodies` that includes the descriptions of both assets.
pub(super) fn proof_file(subject: Hash, bodies: &[Body]) -> ProofFile {
    ProofFile::new(subject, SyntheticLog::from_bodies(bodies).proofs(), asset_descriptions())
}

/// The log position of the first transaction passed to `SyntheticLog::from_bodies`. Later transactions take every
/// second position, and each batch contains one transaction.
pub(super) const FIRST_LOG_POSITION: usize = 3;
const LOG_SIZE: usize = 11;

pub(super) struct SyntheticLog {
    pub(super) records: Vec<OutcomeRecord>,
    transactions: Vec<Transaction>,
}

impl SyntheticLog {
    pub(super) fn from_bodies(bodies: &[Body]) -> Self {
        let record = |log_position: usize| {
            let supplied_body = log_position
                .checked_sub(FIRST_LOG_POSITION)
                .filter(|after| after % 2 == 0)
                .and_then(|after| bodies.get(after / 2));
            let log_position = u64::try_from(log_position).unwrap();
            OutcomeRecord {
                sequence: Sequence::new(log_position),
                transaction: supplied_body.map_or(TransactionId::from_bytes([9; 32]), Body::id),
                stamp: Sequence::new(log_position),
                log_time: LogTime::from_unix_millis(START_MS + log_position * 1_000),
                outcome: RecordedOutcome::Committed { chosen: Vec::new() },
            }
        };
        let signed = |body: &Body| {
            let signature =
                |signer: &Party| match [ALICE, BOB, BANK, MALLORY].into_iter().find(|it| party(*it) == *signer) {
                    Some(seed) => key(seed).sign_transaction(body),
                    None => small_order_signature(),
                };
            Transaction { body: body.clone(), signatures: body.signers.iter().map(signature).collect() }
        };
        Self { records: (0..LOG_SIZE).map(record).collect(), transactions: bodies.iter().map(signed).collect() }
    }

    /// Returns a proof of each transaction. The first proof's head is newer than its attestation, the second's is
    /// older, and the third's has the same log size.
    pub(super) fn proofs(&self) -> Vec<TransactionProof> {
        let sizes = [(LOG_SIZE, 4), (6, 9), (8, 8)];
        let proof = |(index, transaction): (usize, &Transaction)| {
            let (log_position, (size, attested)) = (FIRST_LOG_POSITION + 2 * index, sizes[index]);
            let leaves = self.leaves(size);
            let head = Head {
                cluster: ClusterId::of_name(LEDGER_NAME),
                group: 0,
                batch: self.frontier(size).batch,
                size: self.frontier(size).next,
                log_root: merkle_root(&leaves),
                unspent: Frontier::genesis().unspent,
                log_time: self.records[size - 1].log_time,
                epoch: 1,
            };
            let head = SignedHead { head, signatures: NODE_SEEDS.iter().map(|node| head.sign(&key(*node))).collect() };
            let receipt = Receipt {
                record: self.records[log_position].clone(),
                inclusion: inclusion_proof(log_position, &leaves),
                head,
            };
            let path = consistency_proof(size.min(attested), &self.leaves(size.max(attested)), true);
            let attestations = vec![(self.attestation(log_position, attested), path)];
            TransactionProof { transaction: transaction.encode(), receipt, attestations }
        };
        self.transactions.iter().enumerate().map(proof).collect()
    }

    fn leaves(&self, size: usize) -> Vec<Hash> {
        self.records[..size].iter().map(OutcomeRecord::leaf).collect()
    }

    fn frontier(&self, size: usize) -> Frontier {
        let batch = u64::try_from(size).unwrap();
        Frontier { batch, next: Sequence::new(batch), log_root: merkle_root(&self.leaves(size)), ..Frontier::genesis() }
    }

    fn attestation(&self, from: usize, until: usize) -> Attestation {
        let (before, after) = (self.frontier(from), self.frontier(until));
        let statement = Statement {
            version: ATTESTATION_VERSION,
            cluster: ClusterId::of_name(LEDGER_NAME),
            group: 0,
            first_batch: before.batch + 1,
            last_batch: after.batch,
            before,
            after,
            evidence: vec![Hash::from_bytes([8; 32]); until - from],
        };
        let (versions, statistics) =
            (Versions { checker: 2, encoder: 1, solver: "Z3".to_owned() }, ProofStatistics::default());
        let (verdict, patterns) = (Verdict::Proved, vec![Hash::from_bytes([6; 32])]);
        Findings { statement, verdict, versions, patterns, statistics, predecessor: Attestation::NONE }
            .sign(&key(PROVER_SEED))
    }
}

/// Returns a party whose key is the Ed25519 identity point, with `y` encoded non-canonically as 2^255 − 18.
pub(super) fn small_order_party() -> Party {
    let mut bytes = [0xFF; 32];
    (bytes[0], bytes[31]) = (0xEE, 0x7F);
    Party::from_bytes(bytes)
}

/// Returns a signature whose `R` has order 4 and whose `S` is zero. It is valid only under cofactored verification.
fn small_order_signature() -> Signature {
    Signature::from_bytes([0; 64])
}

// The Merkle tree functions below follow RFC 9162, section 2.1.
fn split_into_subtrees(leaves: &[Hash]) -> (&[Hash], &[Hash]) {
    leaves.split_at(leaves.len().next_power_of_two() / 2)
}

fn merkle_root(leaves: &[Hash]) -> Hash {
    let (left, right) = split_into_subtrees(leaves);
    if left.is_empty() { right[0] } else { node_hash(&merkle_root(left), &merkle_root(right)) }
}

fn inclusion_proof(index: usize, leaves: &[Hash]) -> Vec<Hash> {
    match split_into_subtrees(leaves) {
        ([], _) => Vec::new(),
        (left, right) if index < left.len() => [inclusion_proof(index, left), vec![merkle_root(right)]].concat(),
        (left, right) => [inclusion_proof(index - left.len(), right), vec![merkle_root(left)]].concat(),
    }
}

fn consistency_proof(old: usize, leaves: &[Hash], is_root_known: bool) -> Vec<Hash> {
    match split_into_subtrees(leaves) {
        _ if old == leaves.len() => Vec::from_iter((!is_root_known).then(|| merkle_root(leaves))),
        (left, right) if old <= left.len() => {
            [consistency_proof(old, left, is_root_known), vec![merkle_root(right)]].concat()
        }
        (left, right) => [consistency_proof(old - left.len(), right, false), vec![merkle_root(left)]].concat(),
    }
}
