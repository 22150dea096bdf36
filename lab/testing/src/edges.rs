//! Seeded histories of valid edge-case transactions: extreme amounts, every limit and every kind of transaction.
//!
//! Every transaction passes stateless validation. Most commit, and the rest fail stateful validation because their
//! input is already spent, they have expired, or their atomic group fails. The scenarios share parties and assets, and
//! their transactions are divided into atomic groups and batches at random, so that edge cases are combined.

use std::collections::{BTreeMap, BTreeSet};

use ledger::merkle::{empty_root, leaf_hash};
use ledger::note::{DECIMALS_MAX, NOTES_MAX, REFERENCE_BYTES_MAX};
use ledger::signature::SigningKey;
use ledger::transaction::SeenHead;
use ledger::{
    Allocation, AssetDescription, AssetType, AtomicGroupId, Body, Command, Contract, Grant, Input, Intent, Leg, Limits,
    LogTime, Movements, Note, Party, Position, Quantity, Reference, ReferenceTarget, Sequence, SupplyChange, Terms,
    TermsAction, TermsEntry, Transaction, Unlock,
};

use crate::history::Batch;
use crate::support::{TestSubmission, identity, key};

const LIMITS: Limits = Limits::V1;
/// The log time of every batch.
const NOW_MS: u64 = 1_000;
const EXTREME_AMOUNTS: [i128; 9] =
    [1, 2, 1 << 63, 1 << 64, (1 << 126) - 1, 1 << 126, (1 << 126) + 1, i128::MAX - 1, i128::MAX];

/// Generates the edge-case history for a seed.
pub fn edge_case_history(seed: u64) -> Vec<Batch> {
    let mut writer = EdgeCaseBuilder { seed, injects_rejections: true, ..EdgeCaseBuilder::default() };
    let scenarios = [
        EdgeCaseBuilder::add_split_and_merge,
        EdgeCaseBuilder::add_spend_with_many_signers,
        EdgeCaseBuilder::add_spend_with_many_assets,
        EdgeCaseBuilder::add_negative_positions,
        EdgeCaseBuilder::add_trades,
        EdgeCaseBuilder::add_large_transfer,
        EdgeCaseBuilder::add_transfer_with_many_inputs,
        EdgeCaseBuilder::add_settlement_command,
        EdgeCaseBuilder::add_transactions_with_notes,
    ];
    for _ in 0..8 {
        writer.pick(&scenarios)(&mut writer);
    }
    writer.take_random_batches()
}

/// Builds edge-case transactions, and signs them when they are collected into a batch.
#[derive(Default)]
pub struct EdgeCaseBuilder {
    seed: u64,
    random_draw_count: u64,
    injects_rejections: bool,
    parties: Vec<Party>,
    keys: BTreeMap<Party, SigningKey>,
    pending_bodies: Vec<Body>,
}

impl EdgeCaseBuilder {
    pub fn party(&mut self, number: usize) -> Party {
        while self.parties.len() <= number {
            let key = key(&format!("party {}", self.parties.len()));
            self.parties.push(key.party());
            self.keys.insert(key.party(), key);
        }
        self.parties[number]
    }

    pub fn asset(&mut self, number: usize) -> AssetType {
        AssetType { issuer: self.party(0), symbol: format!("A{number}").parse().unwrap() }
    }

    pub fn position(&mut self, asset: usize, owner: usize, amount: i128) -> Contract {
        Contract::Position(Position {
            asset: self.asset(asset),
            owner: self.party(owner),
            quantity: Quantity::new(amount),
        })
    }

    /// Adds a transaction that spends `inputs` and creates `outputs`, issuing or redeeming any difference in value.
    /// Returns inputs with which a later transaction can spend the new outputs.
    pub fn spend(&mut self, inputs: Vec<Input>, outputs: Vec<Contract>) -> Vec<Input> {
        self.add_balanced_transaction(Movements { inputs, outputs, ..Movements::default() }, Vec::new())
    }

    /// Adds a transfer command in which party 1 pays `amount` to party 2.
    pub fn transfer(&mut self, asset: usize, amount: i128) {
        let (asset, from, to) = (self.asset(asset), self.party(1), self.party(2));
        self.add_transaction(
            Intent::Command(Command::Transfer { asset, from, to, quantity: Quantity::new(amount) }),
            Vec::new(),
        );
    }

    /// Signs and removes all pending transactions, and returns them as one batch. If `group_size` exceeds 1, they form
    /// atomic groups of that size.
    pub fn take_batch(&mut self, group_size: usize) -> Batch {
        let bodies = std::mem::take(&mut self.pending_bodies);
        batch_from_submissions(
            bodies.chunks(group_size).map(|members| self.sign_submission(members, group_size > 1)).collect(),
        )
    }

    fn add_split_and_merge(&mut self) {
        let (asset, count) = (self.random_below(3), self.random_count(LIMITS.outputs_max));
        let outputs = self.split_amount(count).into_iter().map(|amount| self.position(asset, 1, amount)).collect();
        let mut pieces = self.spend(Vec::new(), outputs);
        pieces.truncate(LIMITS.inputs_max);
        let total = pieces.iter().map(|input| input.contract.value().unwrap().1.minor_units()).sum();
        let merged = self.position(asset, 2, total);
        let merged = self.spend(pieces, vec![merged]);
        self.spend(merged, Vec::new());
    }

    fn add_spend_with_many_signers(&mut self) {
        let count = self.random_count(LIMITS.signers_max);
        let amounts = self.split_amount(count).into_iter().enumerate();
        let outputs: Vec<Contract> = amounts.map(|(owner, amount)| self.position(0, owner, amount)).collect();
        let issued = self.spend(Vec::new(), outputs.clone());
        self.spend(issued, outputs);
    }

    fn add_spend_with_many_assets(&mut self) {
        let mut outputs = Vec::new();
        for asset in 0..self.random_count(LIMITS.supply_max) {
            let count = 1 + self.random_below(3);
            for (owner, amount) in self.split_amount(count).into_iter().enumerate() {
                outputs.insert(self.random_below(outputs.len() + 1), self.position(asset, owner, amount));
            }
        }
        let issued = self.spend(Vec::new(), outputs.clone());
        outputs.reverse();
        self.spend(issued, outputs);
    }

    fn add_negative_positions(&mut self) {
        let count = self.random_count(LIMITS.references_max);
        let grants = (0..count).map(|owner| Contract::Grant(Grant { asset: self.asset(0), owner: self.party(owner) }));
        let grants = grants.collect();
        let grants = self.spend(Vec::new(), grants);
        if self.random_below(5) == 0 {
            let revoked = grants[self.random_below(count)..].to_vec();
            self.spend(revoked, Vec::new());
        }
        let mut outputs = Vec::new();
        for owner in 0..count {
            let amount = self.pick(&EXTREME_AMOUNTS);
            let amounts = if amount == i128::MAX { vec![i128::MIN, amount, 1] } else { vec![amount, -amount] };
            outputs.extend(amounts.into_iter().map(|amount| self.position(0, owner, amount)));
        }
        let references =
            grants.iter().map(|grant| Reference { origin: grant.origin, contract: grant.contract }).collect();
        let booked =
            self.add_balanced_transaction(Movements { references, outputs, ..Movements::default() }, Vec::new());
        self.spend(booked, Vec::new());
    }

    /// Proposes trades, and then settles, rejects, withdraws or expires all of them.
    fn add_trades(&mut self) {
        let shapes = [(self.random_count(LIMITS.terms_max), 2), (1, self.random_count(LIMITS.legs_max).max(2))];
        let (count, legs) = self.pick(&shapes);
        let trades: Vec<Terms> =
            self.split_amount(count * legs).chunks(legs).map(|amounts| self.build_chained_terms(amounts)).collect();
        let expires_at = LogTime::from_unix_millis(self.pick(&[0, NOW_MS, NOW_MS + 1, u64::MAX]));
        let (unlock, action) = self.pick(&[
            (Unlock::Settle, Some(TermsAction::Settle)),
            (Unlock::Reject, Some(TermsAction::Reject)),
            (Unlock::Withdraw, None),
            (Unlock::Expire, None),
        ]);
        let (mut locked, mut paid) = (Vec::new(), Vec::new());
        for trade in &trades {
            for (leg, &Leg { payer, receiver, asset, quantity }) in (0..).zip(&trade.legs) {
                let (terms, owner) = (trade.id(), if unlock == Unlock::Settle { receiver } else { payer });
                locked.push(Contract::Allocation(Allocation {
                    terms,
                    leg,
                    asset,
                    quantity,
                    payer,
                    return_to: payer,
                    expires_at,
                }));
                paid.push(Contract::Position(Position { asset, owner, quantity }));
            }
        }
        let entries = |action| trades.iter().map(|terms| TermsEntry { action, terms: terms.clone() }).collect();
        let proposal = Movements { outputs: locked, terms: entries(TermsAction::Propose), ..Movements::default() };
        let inputs = self
            .add_balanced_transaction(proposal.clone(), Vec::new())
            .into_iter()
            .map(|input| Input { unlock, ..input })
            .collect();
        let terms = action.map(entries).unwrap_or_default();
        self.add_balanced_transaction(Movements { inputs, outputs: paid, terms, ..Movements::default() }, Vec::new());
        self.add_balanced_transaction(proposal, Vec::new());
    }

    /// Adds a transfer command whose inputs are so large that their sum may overflow a [`Quantity`].
    fn add_large_transfer(&mut self) {
        let asset = self.random_below(6);
        for _ in 0..=self.random_below(4) {
            let amount = self.pick(&EXTREME_AMOUNTS);
            let funds = self.position(asset, 1, amount);
            self.spend(Vec::new(), vec![funds]);
        }
        let amount = self.pick(&EXTREME_AMOUNTS[4..]);
        self.transfer(asset, amount);
    }

    fn add_transfer_with_many_inputs(&mut self) {
        let (asset, count) =
            (100 + self.pending_bodies.len(), self.random_count(LIMITS.command_inputs_max) + self.random_below(2));
        let amounts = self.split_amount(count);
        let outputs = amounts.iter().map(|amount| self.position(asset, 1, *amount)).collect();
        self.spend(Vec::new(), outputs);
        self.transfer(asset, amounts.iter().sum());
    }

    /// Adds a settlement command in which many payers each pay an extreme amount of the same asset.
    fn add_settlement_command(&mut self) {
        let amounts: Vec<i128> =
            (0..self.random_count(LIMITS.legs_max).max(2)).map(|_| self.pick(&EXTREME_AMOUNTS)).collect();
        let injects_rejections = std::mem::take(&mut self.injects_rejections);
        for (payer, amount) in amounts.iter().enumerate() {
            let amount = self.pick(&[*amount, i128::MAX]);
            let funds = self.position(1, payer, amount);
            self.spend(Vec::new(), vec![funds]);
        }
        self.injects_rejections = injects_rejections;
        let terms = self.build_chained_terms(&amounts);
        self.add_transaction(Intent::Command(Command::Settle { terms }), Vec::new());
    }

    fn add_transactions_with_notes(&mut self) {
        let (party, count) = (self.party(0), self.random_count(NOTES_MAX));
        let outputs = self.split_amount(count).into_iter().map(|amount| self.position(2, 2, amount)).collect();
        let note = |index: u16| {
            let width = if index == 0 { REFERENCE_BYTES_MAX } else { 1 };
            let reference = format!("{index:0width$}").parse().unwrap();
            Note::Reference { party, reference, target: ReferenceTarget::Payment(index) }
        };
        self.add_balanced_transaction(
            Movements { outputs, ..Movements::default() },
            (0..).take(count).map(note).collect(),
        );
        let description =
            AssetDescription { asset: self.asset(2), name: "Asset".parse().unwrap(), decimals: DECIMALS_MAX };
        self.add_balanced_transaction(Movements::default(), vec![Note::Description(description)]);
    }

    /// Builds terms with one leg per amount, in which party `i` pays `amounts[i]` to party `i + 1`.
    fn build_chained_terms(&mut self, amounts: &[i128]) -> Terms {
        let legs = amounts.iter().enumerate().map(|(payer, amount)| Leg {
            payer: self.party(payer),
            receiver: self.party(payer + 1),
            asset: self.asset(1),
            quantity: Quantity::new(*amount),
        });
        Terms { legs: legs.collect(), nonce: self.next_random() }
    }

    fn add_balanced_transaction(&mut self, mut movements: Movements, notes: Vec<Note>) -> Vec<Input> {
        let mut supply: BTreeMap<AssetType, i128> = BTreeMap::new();
        let inputs = movements.inputs.iter().map(|input| (&input.contract, -1));
        for (contract, sign) in movements.outputs.iter().map(|output| (output, 1)).chain(inputs) {
            if let Some((asset, quantity)) = contract.value() {
                let change = supply.entry(asset).or_default();
                *change = change.wrapping_add(quantity.minor_units().wrapping_mul(sign));
            }
        }
        let changes = supply.into_iter().filter(|(_, change)| *change != 0);
        movements.supply =
            changes.map(|(asset, change)| SupplyChange { asset, quantity: Quantity::new(change) }).collect();
        let outputs = movements.outputs.clone();
        let id = self.add_transaction(Intent::Movements(movements), notes);
        let created = checker::commands::outputs_with_origins(id, &outputs);
        created.map(|(origin, contract)| Input { origin, contract: *contract, unlock: Unlock::Owner }).collect()
    }

    fn add_transaction(&mut self, intent: Intent, notes: Vec<Note>) -> ledger::TransactionId {
        let mut body = Body {
            cluster: identity().cluster,
            group: 0,
            valid_until: LogTime::from_unix_millis(NOW_MS + self.pick(&[1, LIMITS.validity_ms_max])),
            nonce: self.next_random(),
            seen_head: self.pick(&[None, Some(SeenHead { size: Sequence::new(0), log_root: empty_root() })]),
            signers: required_signers(&intent, &notes),
            intent,
            notes,
            atomic: None,
        };
        match self.injects_rejections.then(|| self.random_below(50)) {
            Some(0) => body.valid_until = LogTime::from_unix_millis(NOW_MS),
            Some(1) => body.seen_head = Some(SeenHead { size: Sequence::new(u64::MAX), log_root: empty_root() }),
            // Insert a copy with a different nonce first, so that the two transactions compete for the same inputs.
            Some(2 | 3) => self.pending_bodies.push(Body { nonce: !body.nonce, ..body.clone() }),
            _ => {}
        }
        self.pending_bodies.push(body.clone());
        body.id()
    }

    fn take_random_batches(&mut self) -> Vec<Batch> {
        let (bodies, mut batches, mut next) = (std::mem::take(&mut self.pending_bodies), Vec::new(), 0_usize);
        while next < bodies.len() {
            if batches.is_empty() || self.random_below(6) == 0 {
                batches.push(batch_from_submissions(Vec::new()));
            }
            let is_group = self.random_below(8) == 0;
            let size = if is_group { self.random_count(LIMITS.group_members_max) } else { 1 };
            // sometimes include a transaction that is already sequenced
            let start = next.saturating_sub(usize::from(self.random_below(12) == 0));
            next = bodies.len().min(start + size);
            batches.last_mut().unwrap().submissions.push(self.sign_submission(&bodies[start..next], is_group));
        }
        batches
    }

    fn sign_submission(&self, members: &[Body], is_group: bool) -> TestSubmission {
        let atomic = is_group.then(|| AtomicGroupId::of(&members.iter().map(Body::id).collect::<Vec<_>>()));
        let sign = |body: &Body| {
            let message = ledger::signature::transaction_message(&body.id(), atomic.as_ref());
            let signatures = body.signers.iter().map(|signer| self.keys[signer].sign(&message)).collect();
            Transaction { body: Body { atomic, ..body.clone() }, signatures }
        };
        TestSubmission::new(members.iter().map(sign).collect())
    }

    /// Returns `count` positive amounts that add up to one of the extreme values in `EXTREME_AMOUNTS`, or to `count` if
    /// that is larger.
    fn split_amount(&mut self, count: usize) -> Vec<i128> {
        let parts = i128::try_from(count).unwrap();
        let total = self.pick(&EXTREME_AMOUNTS).max(parts);
        let piece = self.pick(&[1, total / parts]);
        let mut pieces = vec![piece; count];
        pieces[self.random_below(count)] = total - piece * (parts - 1);
        pieces
    }

    /// Returns a random count in `1..=limit`, biased towards small values and `limit` itself.
    fn random_count(&mut self, limit: usize) -> usize {
        let any = 1 + self.random_below(limit);
        self.pick(&[1, 2, 2, 3, 5, any, limit, limit])
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random_below(choices.len())]
    }

    fn random_below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next_random()).unwrap() % bound
    }

    fn next_random(&mut self) -> u64 {
        self.random_draw_count += 1;
        let hash = leaf_hash(&[self.seed.to_le_bytes(), self.random_draw_count.to_le_bytes()].concat());
        u64::from_le_bytes(*hash.as_bytes().first_chunk().unwrap())
    }
}

fn batch_from_submissions(submissions: Vec<TestSubmission>) -> Batch {
    Batch { log_time: LogTime::from_unix_millis(NOW_MS), submissions }
}

/// The parties that must sign, in ascending order.
fn required_signers(intent: &Intent, notes: &[Note]) -> Vec<Party> {
    let mut signers: BTreeSet<Party> = notes.iter().map(Note::author).collect();
    match intent {
        Intent::Command(command) => signers.extend(checker::commands::legs(command).iter().map(|leg| leg.payer)),
        Intent::Movements(Movements { inputs, outputs, supply, .. }) => {
            let unlocked = inputs.iter().filter(|input| !matches!(input.unlock, Unlock::Settle | Unlock::Expire));
            let restricted = outputs.iter().filter(|output| output.value().is_none_or(|(_, it)| it.is_negative()));
            signers.extend(unlocked.map(|input| &input.contract).chain(restricted).map(|contract| match contract {
                Contract::Position(held) => held.owner,
                Contract::Allocation(locked) => locked.payer,
                Contract::Grant(grant) => grant.asset.issuer,
            }));
            signers.extend(supply.iter().map(|change| change.asset.issuer));
        }
    }
    signers.into_iter().collect()
}
