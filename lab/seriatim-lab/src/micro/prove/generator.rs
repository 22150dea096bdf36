//! Generates workloads for the proving benchmark: swaps, payments, splits, merges and netting among many parties, with
//! conflicting spends and dependency chains.

use std::collections::{BTreeMap, VecDeque};

use crate::prove::ProveWorkload;
use checker::collect::{BatchClaims, TransactionClaims};
use ledger::digest::UnspentDigest;
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::view::Place;
use ledger::{
    AssetType, Body, ClusterId, Contract, Head, Input, Intent, LogTime, Movements, Origin, OutcomeRecord, Party,
    Position, Quantity, RecordedOutcome, Rejection, Sequence, SupplyChange, Transaction, TransactionId, Unlock, merkle,
};

/// A SplitMix64 random number generator, so that the workload depends only on the seed.
struct WorkloadRng(u64);

impl WorkloadRng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    fn next_below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(bound.max(1)).unwrap_or(1)).unwrap_or_default()
    }

    fn next_bool_with_percent(&mut self, percent: usize) -> bool {
        self.next_below(100) < percent
    }
}

#[derive(Clone, Copy)]
pub(super) struct GeneratedPosition {
    origin: Origin,
    position: Position,
    created_at: Place,
}

/// A generated transaction, its inputs and, if it is a double spend, the id of the transaction that spent the input
/// first.
pub(super) type GeneratedTransaction = (Transaction, Vec<GeneratedPosition>, Option<TransactionId>);

pub(super) struct WorkloadGenerator {
    rng: WorkloadRng,
    unspent_positions: Vec<GeneratedPosition>,
    recently_spent: VecDeque<(GeneratedPosition, TransactionId)>,
    chain_tip: Option<(GeneratedPosition, usize)>,
    parties: Vec<Party>,
    keys: BTreeMap<Party, SigningKey>,
    assets: Vec<AssetType>,
    nonce: u64,
    next_sequence: Sequence,
    merkle_frontier: merkle::MerkleFrontier,
    unspent_digest: UnspentDigest,
    batch_count: u64,
}

pub(super) fn cluster_id() -> ClusterId {
    ClusterId::of_name("bench prove")
}

impl WorkloadGenerator {
    pub(super) fn new() -> Self {
        let mut keys = BTreeMap::new();
        let mut party = |number: u64| {
            let key = SigningKey::from_seed(*merkle::leaf_hash(&number.to_le_bytes()).as_bytes());
            keys.entry(key.party()).or_insert(key).party()
        };
        let parties: Vec<Party> = (0..1_000).map(&mut party).collect();
        let symbols = ["USD", "EUR", "GBP", "CHF", "JPY", "GOLD", "OIL", "BOND"];
        let issuer = party(9_999);
        let assets = symbols.iter().filter_map(|symbol| Some(AssetType { issuer, symbol: symbol.parse().ok()? }));
        Self {
            rng: WorkloadRng(7),
            unspent_positions: Vec::new(),
            recently_spent: VecDeque::new(),
            chain_tip: None,
            assets: assets.collect(),
            parties,
            keys,
            nonce: 0,
            next_sequence: Sequence::default(),
            merkle_frontier: merkle::MerkleFrontier::new(),
            unspent_digest: UnspentDigest::default(),
            batch_count: 0,
        }
    }

    fn build_body(&mut self, mut signers: Vec<Party>, movements: Movements) -> Body {
        self.nonce += 1;
        signers.sort_unstable();
        signers.dedup();
        Body {
            cluster: cluster_id(),
            group: 0,
            valid_until: LogTime::from_unix_millis(50_000_000),
            nonce: self.nonce,
            seen_head: None,
            signers,
            intent: Intent::Movements(movements),
            notes: Vec::new(),
            atomic: None,
        }
    }

    pub(super) fn generate_issuance(&mut self) -> GeneratedTransaction {
        let asset = self.assets[self.rng.next_below(self.assets.len())];
        let outputs: Vec<Contract> = (0..50)
            .map(|_| {
                let owner = self.parties[self.rng.next_below(self.parties.len())];
                let quantity = Quantity::new(1_000 + i128::from(self.rng.next() % 1_000_000));
                Contract::Position(Position { asset, owner, quantity })
            })
            .collect();
        let total: i128 = outputs.iter().filter_map(Contract::value).map(|(_, quantity)| quantity.minor_units()).sum();
        let supply = vec![SupplyChange { asset, quantity: Quantity::new(total) }];
        let body = self.build_body(vec![asset.issuer], Movements { outputs, supply, ..Movements::default() });
        (self.sign(body), Vec::new(), None)
    }

    fn take_random_position(&mut self) -> GeneratedPosition {
        let position = self.rng.next_below(self.unspent_positions.len());
        self.unspent_positions.swap_remove(position)
    }

    /// Builds a transaction that spends `inputs` and splits each asset's total into `pieces` outputs for random
    /// parties.
    fn spend(&mut self, inputs: &[GeneratedPosition], pieces: usize) -> Transaction {
        let mut outputs = Vec::new();
        let mut sums: Vec<(AssetType, i128)> = Vec::new();
        for generated in inputs {
            let (asset, quantity) = (generated.position.asset, generated.position.quantity.minor_units());
            match sums.iter_mut().find(|(other, _)| *other == asset) {
                Some((_, sum)) => *sum += quantity,
                None => sums.push((asset, quantity)),
            }
        }
        for (asset, sum) in sums {
            let pieces = if sum < 2 * i128::try_from(pieces).unwrap_or(1) { 1 } else { pieces };
            let mut rest = sum;
            for piece in 0..pieces {
                let remaining = i128::try_from(pieces - piece).unwrap_or(1);
                let quantity = if remaining == 1 {
                    rest
                } else {
                    1 + i128::from(self.rng.next() % 1_000) % (rest / remaining).max(1)
                };
                rest -= quantity;
                let owner = self.parties[self.rng.next_below(self.parties.len())];
                outputs.push(Contract::Position(Position { asset, owner, quantity: Quantity::new(quantity) }));
            }
        }
        let transaction_inputs = inputs.iter().map(|generated| Input {
            origin: generated.origin,
            contract: Contract::Position(generated.position),
            unlock: Unlock::Owner,
        });
        let movements = Movements { inputs: transaction_inputs.collect(), outputs, ..Movements::default() };
        let signers = inputs.iter().map(|generated| generated.position.owner).collect();
        let body = self.build_body(signers, movements);
        self.sign(body)
    }

    fn sign(&self, body: Body) -> Transaction {
        let signatures = body.signers.iter().map(|signer| self.keys[signer].sign_transaction(&body)).collect();
        Transaction { body, signatures }
    }

    pub(super) fn next_transaction(
        &mut self,
        workload: ProveWorkload,
        contention: usize,
        depth: usize,
    ) -> GeneratedTransaction {
        if !self.recently_spent.is_empty() && self.rng.next_bool_with_percent(contention) {
            let position = self.rng.next_below(self.recently_spent.len());
            let (generated, winner) = self.recently_spent[position];
            return (self.spend(&[generated], 2), vec![generated], Some(winner));
        }
        if depth > 1 {
            let (generated, remaining) = self.chain_tip.take().unwrap_or_else(|| (self.take_random_position(), depth));
            let transaction = self.spend(&[generated], 2);
            // Store the spent position as a placeholder for the chain's tip. `commit` replaces it with this
            // transaction's first output, which the next transaction in the chain spends.
            self.chain_tip = (remaining > 1).then_some((generated, remaining - 1));
            return (transaction, vec![generated], None);
        }
        self.generate_transaction(workload)
    }

    fn generate_transaction(&mut self, workload: ProveWorkload) -> GeneratedTransaction {
        match workload {
            ProveWorkload::Swaps => {
                let (one, other) = self.take_positions_of_two_assets();
                let pieces = 1 + self.rng.next_below(2);
                (self.spend(&[one, other], pieces), vec![one, other], None)
            }
            ProveWorkload::Payments => {
                let generated = self.take_random_position();
                (self.spend(&[generated], 2), vec![generated], None)
            }
            ProveWorkload::Splits => {
                let generated = self.take_random_position();
                (self.spend(&[generated], 8), vec![generated], None)
            }
            ProveWorkload::Merges => {
                let first = self.take_random_position();
                let positions = self.take_positions_of_same_asset(first, 4);
                (self.spend(&positions, 1), positions, None)
            }
            ProveWorkload::Nets => {
                let (one, other) = self.take_positions_of_two_assets();
                let inputs =
                    [self.take_positions_of_same_asset(one, 3), self.take_positions_of_same_asset(other, 3)].concat();
                let pieces = 2 + self.rng.next_below(2);
                (self.spend(&inputs, pieces), inputs, None)
            }
            ProveWorkload::Batches => {
                let inputs: Vec<GeneratedPosition> =
                    (0..2 + self.rng.next_below(15)).map(|_| self.take_random_position()).collect();
                let pieces = 1 + self.rng.next_below(4);
                (self.spend(&inputs, pieces), inputs, None)
            }
            ProveWorkload::Mixed => {
                let kind = match self.rng.next_below(100) {
                    0..40 => ProveWorkload::Swaps,
                    40..75 => ProveWorkload::Payments,
                    75..85 => ProveWorkload::Splits,
                    85..95 => ProveWorkload::Merges,
                    _ => ProveWorkload::Nets,
                };
                self.generate_transaction(kind)
            }
        }
    }

    fn take_positions_of_two_assets(&mut self) -> (GeneratedPosition, GeneratedPosition) {
        let (one, mut other) = (self.take_random_position(), self.take_random_position());
        while other.position.asset == one.position.asset {
            let replacement = self.take_random_position();
            self.unspent_positions.push(std::mem::replace(&mut other, replacement));
        }
        (one, other)
    }

    /// Returns `first` and up to `count - 1` other positions of the same asset, taken from the pool.
    fn take_positions_of_same_asset(&mut self, first: GeneratedPosition, count: usize) -> Vec<GeneratedPosition> {
        let mut positions = vec![first];
        for _ in 0..60 {
            let generated = self.take_random_position();
            if positions.len() < count && generated.position.asset == first.position.asset {
                positions.push(generated);
            } else {
                self.unspent_positions.push(generated);
            }
        }
        positions
    }

    pub(super) fn generate_batch(
        &mut self,
        size: usize,
        make: &mut dyn FnMut(&mut Self) -> GeneratedTransaction,
    ) -> BatchClaims {
        let log_time = LogTime::from_unix_millis(1_000 + self.batch_count);
        let mut lines = Vec::with_capacity(size);
        for _ in 0..size {
            let (transaction, inputs, winner) = make(self);
            let received = ReceivedTransaction::from(transaction);
            let outcome = match (winner, inputs.first()) {
                (Some(winner), Some(generated)) => {
                    let output = generated.origin.output_id(&Contract::Position(generated.position));
                    RecordedOutcome::Rejected(Rejection::InputSpent { input: 0, output, winner })
                }
                _ => RecordedOutcome::Committed { chosen: Vec::new() },
            };
            let consumed = if winner.is_none() { inputs } else { Vec::new() };
            let created_at = consumed.iter().map(|generated| generated.created_at.sequence).collect();
            if winner.is_none() {
                self.commit(&received, &consumed);
            }
            let record = OutcomeRecord {
                sequence: self.next_sequence,
                transaction: received.id(),
                stamp: Sequence::new(self.next_sequence.get().saturating_sub(3)),
                log_time,
                outcome,
            };
            self.merkle_frontier.append(record.leaf());
            self.next_sequence = self.next_sequence.plus(1);
            lines.push(TransactionClaims {
                record,
                transaction: received,
                response_stamp: Some(self.next_sequence),
                input_creation_log_positions: created_at,
                ledger_selected_inputs: Vec::new(),
            });
        }
        self.batch_count += 1;
        let head = Head {
            cluster: cluster_id(),
            group: 0,
            batch: self.batch_count,
            size: self.next_sequence,
            log_root: self.merkle_frontier.root(),
            unspent: self.unspent_digest,
            log_time,
            epoch: 0,
        };
        BatchClaims { head, transactions: lines, atomic_groups: Vec::new(), configuration_change: None }
    }

    fn commit(&mut self, received: &ReceivedTransaction, inputs: &[GeneratedPosition]) {
        let Intent::Movements(movements) = &received.transaction().body.intent else { return };
        for generated in inputs {
            let contract = Contract::Position(generated.position);
            let id = generated.origin.output_id(&contract);
            self.unspent_digest.remove(&id);
            self.recently_spent.push_back((*generated, received.id()));
            if self.recently_spent.len() > 100 {
                self.recently_spent.pop_front();
            }
        }
        for (index, contract) in (0_u16..).zip(&movements.outputs) {
            let Contract::Position(position) = contract else { continue };
            let origin = Origin { transaction: received.id(), index };
            self.unspent_digest.insert(&origin.output_id(contract));
            let generated = GeneratedPosition {
                origin,
                position: *position,
                created_at: Place { sequence: self.next_sequence, index },
            };
            match &mut self.chain_tip {
                Some((tip, _)) if index == 0 && inputs.first().is_some_and(|input| input.origin == tip.origin) => {
                    *tip = generated
                }
                _ => self.unspent_positions.push(generated),
            }
        }
    }
}
