//! Converts a Bitcoin block into a workload of ledger transactions, preserving the block's fan-in, fan-out, values and
//! dependency chains.
//!
//! A Bitcoin block does not contain all the data that the ledger needs, so the conversion follows these rules:
//! * Each script is a party whose key is derived from the script. The scripts of earlier blocks' outputs are not in the block,
//!   so these outputs belong to a party derived from the outpoint.
//! * Outputs of earlier blocks are issued first. Their values cover the spending transaction's outputs minus its inputs
//!   from this block, with at least one unit each. Any surplus is the fee, which is paid to a fee collector party.
//! * The coinbase issues its outputs.
//! * Zero-value outputs (mostly data carriers) are omitted.
//! * A transaction with too many inputs or outputs for the ledger is split: its inputs are first merged into partial
//!   sums, and its outputs are paid in several steps.

use std::collections::BTreeMap;

use bench::report::TransactionGraphStatistics;
use bitcoin::consensus::deserialize;
use bitcoin::{Block, OutPoint, Transaction, Txid};
use client::{Context, Key, SignedTransaction, expected_outputs};
use ledger::identifier::canonical_bytes;
use ledger::transaction::SupplyChange;
use ledger::view::LiveOutput;
use ledger::{AssetType, Body, Contract, Input, Intent, Movements, Party, Position, Quantity, Signature, Unlock};

/// The maximum number of inputs per transaction. With one signer per input, the transaction is about 100 KiB.
const INPUTS_MAX: usize = 400;
/// The maximum number of outputs per transaction. At this limit, the transaction is about 100 KiB.
const OUTPUTS_MAX: usize = 800;

/// An error from decoding a Bitcoin block or converting it into ledger transactions.
#[derive(Debug, thiserror::Error)]
pub enum BlockFault {
    /// The file is not a Bitcoin block.
    #[error(
        "not a Bitcoin block in consensus serialization: {0}. Provide the raw bytes of one block, not hex and \
         not a blk file"
    )]
    NotABlock(#[from] bitcoin::consensus::encode::Error),
    /// The sum of the block's output values exceeds 128 bits.
    #[error("the block's output values overflow")]
    Overflow,
}

/// A planned transaction, with the transactions that must commit before it.
#[derive(Debug, Clone)]
pub struct PlannedTransaction {
    /// The signed transaction.
    pub transaction: SignedTransaction,
    /// The transactions that create this transaction's inputs, as indexes into [`BlockPlan::transactions`].
    pub parents: Vec<usize>,
}

/// A Bitcoin block converted into ledger transactions that are ready to submit.
#[derive(Debug, Clone)]
pub struct BlockPlan {
    /// The transactions that issue the outputs of earlier blocks. They must all commit first, in any order.
    pub funding_transactions: Vec<SignedTransaction>,
    /// The converted transactions, in the order of the Bitcoin block.
    pub transactions: Vec<PlannedTransaction>,
    /// The ledger asset that represents bitcoin.
    pub asset: AssetType,
    /// The asset's total supply after all planned transactions have committed.
    pub supply: Quantity,
    /// Statistics of the block's transaction graph, such as its depth and width.
    pub shape: TransactionGraphStatistics,
}

/// Decodes a Bitcoin block from its consensus serialisation.
pub fn parse(bytes: &[u8]) -> Result<Block, BlockFault> {
    Ok(deserialize(bytes)?)
}

/// Converts a Bitcoin block into signed ledger transactions. The parties' keys are derived from `run_id`, so that runs
/// do not share parties. `context` must provide a fresh nonce on each call.
///
/// # Errors
/// If the block's output values overflow.
pub fn plan(block: &Block, run_id: u64, context: impl FnMut() -> Context) -> Result<BlockPlan, BlockFault> {
    let values = derive_external_output_values(block)?;
    let mut planner = BlockPlanner::new(run_id, context);
    planner.add_funding_transactions(&values)?;
    for transaction in &block.txdata {
        planner.convert_transaction(transaction)?;
    }
    let shape = TransactionGraphStatistics {
        ledger_transactions: planner.transactions.len(),
        funding_transactions: planner.funding_transactions.len(),
        ..graph_shape(block)
    };
    Ok(BlockPlan {
        funding_transactions: planner.funding_transactions,
        transactions: planner.transactions,
        asset: planner.asset,
        supply: planner.supply,
        shape,
    })
}

/// Computes statistics of the original Bitcoin transaction graph, such as its depth and width.
fn graph_shape(block: &Block) -> TransactionGraphStatistics {
    let mut shape =
        TransactionGraphStatistics { transactions: block.txdata.len(), ..TransactionGraphStatistics::default() };
    let mut level_of: BTreeMap<Txid, usize> = BTreeMap::new();
    let mut on_level: BTreeMap<usize, usize> = BTreeMap::new();
    for transaction in &block.txdata {
        let mut level = 1;
        if !transaction.is_coinbase() {
            shape.inputs += transaction.input.len();
        }
        for input in &transaction.input {
            if let Some(parent) = level_of.get(&input.previous_output.txid) {
                shape.in_block_spends += 1;
                level = level.max(parent + 1);
            }
        }
        shape.outputs += transaction.output.len();
        shape.outputs_without_value += transaction.output.iter().filter(|output| output.value.to_sat() == 0).count();
        level_of.insert(transaction.compute_txid(), level);
        *on_level.entry(level).or_default() += 1;
    }
    shape.depth = on_level.keys().next_back().copied().unwrap_or_default();
    shape.width = on_level.values().copied().max().unwrap_or_default();
    shape
}

/// Derives values for the outputs of earlier blocks. The amount that each spending transaction needs is divided evenly,
/// with at least one unit per output.
fn derive_external_output_values(block: &Block) -> Result<Vec<(OutPoint, i128)>, BlockFault> {
    let mut in_block: BTreeMap<OutPoint, i128> = BTreeMap::new();
    let mut external = Vec::new();
    for transaction in &block.txdata {
        let id = transaction.compute_txid();
        for (index, output) in transaction.output.iter().enumerate() {
            let index = u32::try_from(index).map_err(|_reason| BlockFault::Overflow)?;
            in_block.insert(OutPoint::new(id, index), i128::from(output.value.to_sat()));
        }
        if transaction.is_coinbase() {
            continue;
        }
        let spent = |outpoint: &OutPoint| in_block.get(outpoint).copied();
        let known: i128 = transaction.input.iter().filter_map(|input| spent(&input.previous_output)).sum();
        let unknown: Vec<OutPoint> = transaction
            .input
            .iter()
            .map(|input| input.previous_output)
            .filter(|outpoint| spent(outpoint).is_none())
            .collect();
        let needed: i128 = transaction.output.iter().map(|output| i128::from(output.value.to_sat())).sum();
        external.extend(divide_evenly(needed - known, unknown)?);
    }
    Ok(external)
}

fn divide_evenly(total: i128, outpoints: Vec<OutPoint>) -> Result<Vec<(OutPoint, i128)>, BlockFault> {
    if outpoints.is_empty() {
        return Ok(Vec::new());
    }
    let count = i128::try_from(outpoints.len()).map_err(|_reason| BlockFault::Overflow)?;
    let total = total.max(count);
    let share = |position: usize| total / count + if position == 0 { total % count } else { 0 };
    Ok(outpoints.into_iter().enumerate().map(|(position, outpoint)| (outpoint, share(position))).collect())
}

/// An output of a planned transaction, with its owner's key and the index of that transaction. The index is `None` for
/// the output of a funding transaction.
#[derive(Clone)]
struct PlannedOutput {
    output: LiveOutput,
    owner: Key,
    creator_index: Option<usize>,
}

struct BlockPlanner<C> {
    run_id: u64,
    next_context: C,
    issuer: Key,
    asset: AssetType,
    unspent_outputs: BTreeMap<OutPoint, PlannedOutput>,
    funding_transactions: Vec<SignedTransaction>,
    transactions: Vec<PlannedTransaction>,
    supply: Quantity,
}

impl<C: FnMut() -> Context> BlockPlanner<C> {
    fn new(run_id: u64, next_context: C) -> Self {
        let issuer = derive_key(run_id, b"issuer", &[]);
        let asset = AssetType { issuer: issuer.party(), symbol: "BTC".parse().expect("letters") };
        Self {
            run_id,
            next_context,
            issuer,
            asset,
            unspent_outputs: BTreeMap::new(),
            funding_transactions: Vec::new(),
            transactions: Vec::new(),
            supply: Quantity::ZERO,
        }
    }

    fn add_funding_transactions(&mut self, values: &[(OutPoint, i128)]) -> Result<(), BlockFault> {
        for chunk in values.chunks(OUTPUTS_MAX) {
            let owners: Vec<Key> = chunk.iter().map(|(outpoint, _)| self.owner_of_outpoint(outpoint)).collect();
            let payments = owners.iter().zip(chunk).map(|(owner, (_, value))| (owner.party(), *value)).collect();
            let (transaction, outputs) = self.issue(payments)?;
            for (((outpoint, _), owner), output) in chunk.iter().zip(owners).zip(outputs) {
                self.unspent_outputs.insert(*outpoint, PlannedOutput { output, owner, creator_index: None });
            }
            self.funding_transactions.push(transaction);
        }
        Ok(())
    }

    fn owner_of_outpoint(&self, outpoint: &OutPoint) -> Key {
        derive_key(self.run_id, b"outpoint", outpoint.to_string().as_bytes())
    }

    fn convert_transaction(&mut self, transaction: &Transaction) -> Result<(), BlockFault> {
        let id = transaction.compute_txid();
        let run = self.run_id;
        let targets: Vec<(OutPoint, Key, i128)> = (0_u32..)
            .zip(&transaction.output)
            .filter(|(_, output)| output.value.to_sat() > 0)
            .map(|(index, output)| {
                let owner = derive_key(run, b"script", output.script_pubkey.as_bytes());
                (OutPoint::new(id, index), owner, i128::from(output.value.to_sat()))
            })
            .collect();
        if transaction.is_coinbase() {
            return self.add_coinbase(&targets);
        }
        let sources: Vec<PlannedOutput> =
            transaction.input.iter().filter_map(|input| self.unspent_outputs.remove(&input.previous_output)).collect();
        if sources.is_empty() && targets.is_empty() {
            // Skip this transaction, because all its inputs and outputs have zero value.
            return Ok(());
        }
        let sources = self.merge_inputs(id, sources)?;
        self.pay_outputs(id, sources, targets)
    }

    fn add_coinbase(&mut self, targets: &[(OutPoint, Key, i128)]) -> Result<(), BlockFault> {
        for chunk in targets.chunks(OUTPUTS_MAX) {
            let payments = chunk.iter().map(|(_, owner, value)| (owner.party(), *value)).collect();
            let (transaction, outputs) = self.issue(payments)?;
            let creator = Some(self.push_transaction(transaction, Vec::new()));
            for ((outpoint, owner, _), output) in chunk.iter().zip(outputs) {
                self.unspent_outputs
                    .insert(*outpoint, PlannedOutput { output, owner: owner.clone(), creator_index: creator });
            }
        }
        Ok(())
    }

    /// Adds transactions that merge `sources` until at most `INPUTS_MAX` outputs remain, and returns those outputs.
    fn merge_inputs(&mut self, id: Txid, mut sources: Vec<PlannedOutput>) -> Result<Vec<PlannedOutput>, BlockFault> {
        let gatherer = derive_key(self.run_id, b"gather", id.to_string().as_bytes());
        while sources.len() > INPUTS_MAX {
            let rest = sources.split_off(INPUTS_MAX);
            let sum = total_value(&sources)?;
            let (creator, outputs) = self.add_transfer(&sources, vec![(gatherer.party(), sum)])?;
            let gathered = outputs.into_iter().map(|output| PlannedOutput {
                output,
                owner: gatherer.clone(),
                creator_index: Some(creator),
            });
            sources = rest.into_iter().chain(gathered).collect();
        }
        Ok(sources)
    }

    /// Adds transactions that spend `sources` and create the outputs in `targets`. If there are too many outputs for
    /// one transaction, the remaining value is carried to the next transaction.
    fn pay_outputs(
        &mut self,
        id: Txid,
        mut sources: Vec<PlannedOutput>,
        mut targets: Vec<(OutPoint, Key, i128)>,
    ) -> Result<(), BlockFault> {
        let carrier = derive_key(self.run_id, b"carry", id.to_string().as_bytes());
        let collector = derive_key(self.run_id, b"fees", &[]);
        loop {
            let rest = targets.split_off(targets.len().min(OUTPUTS_MAX));
            let mut payments: Vec<(Party, i128)> =
                targets.iter().map(|(_, owner, value)| (owner.party(), *value)).collect();
            let paid: i128 = targets.iter().map(|(_, _, value)| value).sum();
            let remainder = total_value(&sources)?.checked_sub(paid).ok_or(BlockFault::Overflow)?;
            let receiver = if rest.is_empty() { collector.party() } else { carrier.party() };
            if remainder > 0 {
                payments.push((receiver, remainder));
            }
            let (creator, outputs) = self.add_transfer(&sources, payments)?;
            for ((outpoint, owner, _), output) in targets.iter().zip(&outputs) {
                self.unspent_outputs.insert(
                    *outpoint,
                    PlannedOutput { output: *output, owner: owner.clone(), creator_index: Some(creator) },
                );
            }
            if rest.is_empty() {
                return Ok(());
            }
            let carried = outputs.last().copied().into_iter();
            sources = carried
                .map(|output| PlannedOutput { output, owner: carrier.clone(), creator_index: Some(creator) })
                .collect();
            targets = rest;
        }
    }

    fn add_transfer(
        &mut self,
        sources: &[PlannedOutput],
        payments: Vec<(Party, i128)>,
    ) -> Result<(usize, Vec<LiveOutput>), BlockFault> {
        let inputs = sources
            .iter()
            .map(|held| Input { origin: held.output.origin, contract: held.output.contract, unlock: Unlock::Owner })
            .collect();
        let outputs = self.position_contracts(payments);
        let keys: BTreeMap<Party, Key> = sources.iter().map(|held| (held.owner.party(), held.owner.clone())).collect();
        let (transaction, created) = self.sign(Movements { inputs, outputs, ..Movements::default() }, &keys);
        let mut parents: Vec<usize> = sources.iter().filter_map(|held| held.creator_index).collect();
        parents.sort_unstable();
        parents.dedup();
        Ok((self.push_transaction(transaction, parents), created))
    }

    fn issue(&mut self, payments: Vec<(Party, i128)>) -> Result<(SignedTransaction, Vec<LiveOutput>), BlockFault> {
        let sum = Quantity::new(payments.iter().map(|(_, value)| value).sum());
        self.supply = self.supply.checked_add(sum).ok_or(BlockFault::Overflow)?;
        let outputs = self.position_contracts(payments);
        let supply = vec![SupplyChange { asset: self.asset, quantity: sum }];
        let keys = BTreeMap::from([(self.issuer.party(), self.issuer.clone())]);
        Ok(self.sign(Movements { outputs, supply, ..Movements::default() }, &keys))
    }

    fn position_contracts(&self, payments: Vec<(Party, i128)>) -> Vec<Contract> {
        let position =
            |(owner, value)| Contract::Position(Position { asset: self.asset, owner, quantity: Quantity::new(value) });
        payments.into_iter().map(position).collect()
    }

    fn sign(&mut self, movements: Movements, keys: &BTreeMap<Party, Key>) -> (SignedTransaction, Vec<LiveOutput>) {
        let context = (self.next_context)();
        let body = Body {
            cluster: context.identity.cluster,
            group: context.identity.group,
            valid_until: context.valid_until,
            nonce: context.nonce,
            notes: Vec::new(),
            atomic: None,
            seen_head: None,
            signers: keys.keys().copied().collect(),
            intent: Intent::Movements(movements),
        };
        let id = body.id();
        let outputs = expected_outputs(&id, &body);
        let signatures: Vec<Signature> = keys.values().map(|key| key.sign(&body)).collect();
        let bytes = canonical_bytes(&ledger::Transaction { body, signatures });
        (SignedTransaction::decode(bytes.into()).expect("just encoded"), outputs)
    }

    fn push_transaction(&mut self, transaction: SignedTransaction, parents: Vec<usize>) -> usize {
        self.transactions.push(PlannedTransaction { transaction, parents });
        self.transactions.len() - 1
    }
}

fn total_value(outputs: &[PlannedOutput]) -> Result<i128, BlockFault> {
    let values = outputs.iter().filter_map(|outputs| outputs.output.contract.value());
    let sum = values.map(|(_, quantity)| quantity.minor_units()).try_fold(0_i128, i128::checked_add);
    sum.ok_or(BlockFault::Overflow)
}

fn derive_key(run_id: u64, kind: &[u8], name: &[u8]) -> Key {
    let mut hasher = blake3::Hasher::new_derive_key("seriatim block replay");
    hasher.update(&run_id.to_le_bytes());
    hasher.update(kind);
    hasher.update(&[0]);
    hasher.update(name);
    Key::from_seed(*hasher.finalize().as_bytes())
}
