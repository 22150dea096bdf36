//! Random histories: batches of mostly legal transactions between a few parties and assets.
//!
//! A history is generated before any of it is executed. The generator records every output that its transactions would
//! create, and picks later inputs from these outputs, preferring unspent ones. As a result, dependency chains within a
//! batch, double spends, revoked grants and unknown inputs all occur, and every output can be traced back to an
//! issuance.

use std::collections::BTreeMap;

use ledger::merkle::empty_root;
use ledger::transaction::SeenHead;
use ledger::{
    Allocation, AssetDescription, AssetType, AtomicGroupId, Body, Command, Contract, Grant, Hash, Input, Intent, Leg,
    LogTime, Movements, Note, Origin, Party, Position, Quantity, Reference, ReferenceTarget, Sequence, SupplyChange,
    Terms, TermsAction, TermsEntry, Transaction, TransactionId, Unlock,
};
use proptest::prelude::*;

use crate::support::{TestSubmission, asset, identity, issuer_of, key, party};

const PARTIES: [&str; 3] = ["alice", "bob", "carol"];
const SYMBOLS: [&str; 3] = ["EUR", "GOLD", "USD"];

/// One batch of a history.
#[derive(Debug, Clone)]
pub struct Batch {
    pub log_time: LogTime,
    pub submissions: Vec<TestSubmission>,
}

/// The kind of transaction to generate.
#[derive(Debug, Clone, Copy)]
enum TransactionKind {
    Issue,
    Redeem,
    Pay,
    Merge,
    Grant,
    Revoke,
    Book,
    Propose,
    Settle,
    IssueAndSettle,
    Withdraw,
    Reject,
    Expire,
    Transfer,
    Swap,
    Resubmit,
}

/// The random parameters from which one transaction is generated.
#[derive(Debug, Clone, Copy)]
struct TransactionParameters {
    kind: TransactionKind,
    random_selectors: [u8; 4],
    amount: u8,
    /// Selects a deliberate defect. Values below 7 alter the transaction's expiry time, signed head, signers or input.
    defect_selector: u8,
}

/// Returns a proptest strategy for random histories without commands. The time between batches and the order of
/// submissions vary.
pub fn histories() -> impl Strategy<Value = Vec<Batch>> {
    let kinds = prop_oneof![
        4 => Just(TransactionKind::Issue), 1 => Just(TransactionKind::Redeem), 6 => Just(TransactionKind::Pay), 2 => Just(TransactionKind::Merge),
        2 => Just(TransactionKind::Grant), 2 => Just(TransactionKind::Revoke), 4 => Just(TransactionKind::Book), 4 => Just(TransactionKind::Propose),
        4 => Just(TransactionKind::Settle), 1 => Just(TransactionKind::Withdraw), 1 => Just(TransactionKind::Reject), 2 => Just(TransactionKind::Expire),
        3 => Just(TransactionKind::IssueAndSettle), 1 => Just(TransactionKind::Resubmit),
    ];
    history_strategy(kinds.boxed())
}

/// Returns a proptest strategy for random histories that include commands.
pub fn histories_with_commands() -> impl Strategy<Value = Vec<Batch>> {
    let kinds = prop_oneof![
        8 => Just(TransactionKind::Issue), 3 => Just(TransactionKind::Pay), 1 => Just(TransactionKind::Propose), 1 => Just(TransactionKind::Book),
        1 => Just(TransactionKind::Grant), 8 => Just(TransactionKind::Transfer), 3 => Just(TransactionKind::Swap), 1 => Just(TransactionKind::IssueAndSettle),
        1 => Just(TransactionKind::Resubmit),
    ];
    history_strategy(kinds.boxed())
}

fn history_strategy(kinds: BoxedStrategy<TransactionKind>) -> impl Strategy<Value = Vec<Batch>> {
    let step = (kinds, any::<[u8; 4]>(), 1_u8..20, 0_u8..160).prop_map(|(kind, picks, amount, mistake)| {
        TransactionParameters { kind, random_selectors: picks, amount, defect_selector: mistake }
    });
    let submission = prop_oneof![9 => 1_usize..2, 1 => 2_usize..4]
        .prop_flat_map(move |members| prop::collection::vec(step.clone(), members));
    let batch = (prop::collection::vec(submission, 1..14), 0_u64..3, any::<bool>());
    prop::collection::vec(batch, 1..5).prop_map(|batches| {
        let mut writer = HistoryGenerator::default();
        let mut log_time = 1_000;
        let mut written = Vec::new();
        for (submissions, seconds, reversed) in batches {
            log_time += seconds * 1_000;
            let mut submissions: Vec<TestSubmission> =
                submissions.into_iter().map(|steps| writer.generate_submission(&steps, log_time)).collect();
            if reversed && submissions.len() > 6 {
                // Reorder the submissions, so that some outputs are spent before they are created.
                submissions.rotate_left(5);
            }
            written.push(Batch { log_time: LogTime::from_unix_millis(log_time), submissions });
        }
        written
    })
}

/// An output that a generated transaction creates if it commits.
#[derive(Debug, Clone, Copy)]
struct ExpectedOutput {
    origin: Origin,
    contract: Contract,
    is_spent: bool,
}

#[derive(Default)]
struct HistoryGenerator {
    outputs: Vec<ExpectedOutput>,
    earlier_submissions: Vec<TestSubmission>,
    nonce: u64,
}

/// The intent and signers of a generated transaction, which depend on its [`TransactionKind`].
struct TransactionContent {
    intent: Intent,
    signers: Vec<&'static str>,
}

/// Generates a note from the first signer for a quarter of all transactions. There are few distinct notes, so
/// duplicates occur.
fn generate_notes(intent: &Intent, signer: Option<&Party>, step: &TransactionParameters) -> Vec<Note> {
    let Some(party) = signer.copied().filter(|_| step.defect_selector >= 120) else { return Vec::new() };
    let target = match intent {
        Intent::Command(Command::Settle { .. }) => Some(ReferenceTarget::Terms(0)),
        Intent::Command(Command::Transfer { .. }) => Some(ReferenceTarget::Payment(0)),
        Intent::Movements(movements) => match (movements.terms.first(), movements.outputs.first()) {
            (Some(entry), _) => (entry.action != TermsAction::Reject).then_some(ReferenceTarget::Terms(0)),
            (None, Some(Contract::Position(held))) => {
                held.quantity.is_positive().then_some(ReferenceTarget::Payment(0))
            }
            (None, _) => None,
        },
    };
    let reference = format!("T-{}", step.defect_selector % 3).parse().unwrap();
    let asset = AssetType { issuer: party, symbol: SYMBOLS[0].parse().unwrap() };
    let description =
        Note::Description(AssetDescription { asset, name: "a name".parse().unwrap(), decimals: step.amount });
    vec![target.map_or(description, |target| Note::Reference { party, reference, target })]
}

impl HistoryGenerator {
    fn generate_submission(&mut self, steps: &[TransactionParameters], log_time: u64) -> TestSubmission {
        if let ([TransactionParameters { kind: TransactionKind::Resubmit, random_selectors: picks, .. }], false) =
            (steps, self.earlier_submissions.is_empty())
        {
            return self.earlier_submissions[usize::from(picks[0]) % self.earlier_submissions.len()].clone();
        }
        let mut drafts: Vec<(Body, Vec<&'static str>)> = Vec::new();
        for step in steps {
            let draft = match self.resubmitted_body(step) {
                Some(body) => (body.clone(), body.signers.iter().map(party_name).collect()),
                None => {
                    let content = self.generate_content(step, log_time);
                    self.build_body(content, step, log_time)
                }
            };
            // Record the outputs now, so that the next member of the group can spend them.
            self.record_expected_outputs(&draft.0);
            drafts.push(draft);
        }
        if drafts.len() > 1 {
            let ids: Vec<TransactionId> = drafts.iter().map(|(body, _)| body.id()).collect();
            let group = AtomicGroupId::of(&ids);
            drafts.iter_mut().for_each(|(body, _)| body.atomic = Some(group));
        }
        let members: Vec<Transaction> = drafts.into_iter().map(|(body, signers)| sign(body, &signers)).collect();
        let submitted = TestSubmission { stamp: Sequence::new(self.nonce), members };
        self.earlier_submissions.push(submitted.clone());
        submitted
    }

    /// Returns the body of a random earlier transaction to resubmit in a new atomic group, or `None` if `step` is not a
    /// resubmission.
    fn resubmitted_body(&self, step: &TransactionParameters) -> Option<Body> {
        let is_resubmission = matches!(step.kind, TransactionKind::Resubmit) && !self.earlier_submissions.is_empty();
        let earlier = is_resubmission.then(|| {
            &self.earlier_submissions[usize::from(step.random_selectors[0]) % self.earlier_submissions.len()]
        })?;
        let member = &earlier.members[usize::from(step.random_selectors[1]) % earlier.members.len()];
        Some(Body { atomic: None, ..member.body.clone() })
    }

    fn build_body(
        &mut self,
        content: TransactionContent,
        step: &TransactionParameters,
        log_time: u64,
    ) -> (Body, Vec<&'static str>) {
        self.nonce += 1;
        let valid_until = match step.defect_selector {
            0 => log_time,
            1 => log_time + 86_400_001,
            2 => log_time + 1,
            _ => log_time + 60_000,
        };
        let seen_head = match step.defect_selector {
            3 => Some(SeenHead { size: Sequence::new(u64::from(step.amount)), log_root: Hash::from_bytes([1; 32]) }),
            4 => Some(SeenHead { size: Sequence::default(), log_root: empty_root() }),
            _ => None,
        };
        let mut named: BTreeMap<Party, &'static str> =
            content.signers.iter().map(|name| (party(name), *name)).collect();
        if step.defect_selector == 5 {
            named.pop_first();
        }
        let body = Body {
            cluster: identity().cluster,
            group: 0,
            valid_until: LogTime::from_unix_millis(valid_until),
            nonce: self.nonce,
            seen_head,
            signers: named.keys().copied().collect(),
            notes: generate_notes(&content.intent, named.keys().next(), step),
            intent: content.intent,
            atomic: None,
        };
        (body, named.into_values().collect())
    }

    /// Marks the transaction's inputs as spent and records the outputs that it would create. A command's change outputs
    /// are not recorded.
    fn record_expected_outputs(&mut self, body: &Body) {
        let id = body.id();
        let contracts: Vec<Contract> = match &body.intent {
            Intent::Movements(movements) => {
                for input in &movements.inputs {
                    let known = self.outputs.iter_mut().filter(|output| output.origin == input.origin);
                    known.for_each(|output| output.is_spent = true);
                }
                movements.outputs.clone()
            }
            Intent::Command(command) => {
                command_legs(command).iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)).collect()
            }
        };
        for (index, contract) in contracts.into_iter().enumerate() {
            let origin = Origin { transaction: id, index: u16::try_from(index).unwrap() };
            self.outputs.push(ExpectedOutput { origin, contract, is_spent: false });
        }
    }

    fn generate_content(&self, step: &TransactionParameters, log_time: u64) -> TransactionContent {
        let [a, b, c, _] = step.random_selectors;
        let (one, other) = (PARTIES[usize::from(a) % 3], PARTIES[(usize::from(a) + 1 + usize::from(b) % 2) % 3]);
        let symbol = SYMBOLS[usize::from(c) % 3];
        let amount = Quantity::new(i128::from(step.amount));
        let generated = match step.kind {
            // Issue more positions than a command fetches in its first read of the state.
            TransactionKind::Issue if step.random_selectors[3] < 40 => Some(issue_unit_positions(symbol, one, 40)),
            TransactionKind::Issue | TransactionKind::Resubmit => None,
            TransactionKind::Redeem => self.redeem(step),
            TransactionKind::Pay => self.pay(step, other),
            TransactionKind::Merge => self.merge(step),
            TransactionKind::Grant => Some(content_from_movements(
                Movements {
                    outputs: vec![Contract::Grant(Grant { asset: asset(symbol), owner: party(one) })],
                    ..Movements::default()
                },
                &[issuer_of(symbol)],
            )),
            TransactionKind::Revoke => self.revoke(step),
            TransactionKind::Book => self.book_negative_position(step, amount),
            TransactionKind::Propose => self.propose(step, other, log_time),
            TransactionKind::Settle => self.settle(step),
            TransactionKind::IssueAndSettle => Some(issue_and_settle(symbol, one, other)),
            TransactionKind::Withdraw | TransactionKind::Reject | TransactionKind::Expire => {
                self.return_allocation(step)
            }
            TransactionKind::Transfer => Some(TransactionContent {
                intent: Intent::Command(Command::Transfer {
                    asset: asset(symbol),
                    from: party(one),
                    to: party(other),
                    quantity: Quantity::new(i128::from(if step.defect_selector < 30 {
                        step.amount
                    } else {
                        step.amount % 6 + 1
                    })),
                }),
                signers: vec![one],
            }),
            TransactionKind::Swap => {
                let back = SYMBOLS[(usize::from(c) + 1) % 3];
                let leg = |payer, receiver, symbol, quantity| Leg {
                    payer: party(payer),
                    receiver: party(receiver),
                    asset: asset(symbol),
                    quantity: Quantity::new(quantity),
                };
                let legs = vec![leg(one, other, symbol, 2), leg(other, one, back, 1), leg(one, other, symbol, 3)];
                let terms = Terms { legs, nonce: u64::from(step.amount) };
                Some(TransactionContent {
                    intent: Intent::Command(Command::Settle { terms }),
                    signers: vec![one, other],
                })
            }
        };
        generated.unwrap_or_else(|| issue(symbol, one, amount))
    }

    /// Picks a random recorded output that satisfies `predicate`. Spent outputs are occasionally included, to cause
    /// double spends.
    fn pick_output(
        &self,
        step: &TransactionParameters,
        pick: u8,
        predicate: impl Fn(&Contract) -> bool,
    ) -> Option<ExpectedOutput> {
        let includes_spent = step.defect_selector % 10 == 9;
        let fitting: Vec<&ExpectedOutput> = self
            .outputs
            .iter()
            .filter(|output| (includes_spent || !output.is_spent) && predicate(&output.contract))
            .collect();
        let index = usize::from(pick).checked_rem(fitting.len())?;
        let mut picked = *fitting[index];
        if step.defect_selector == 6 {
            picked.origin.index += 1;
        }
        Some(picked)
    }

    fn pick_position(&self, step: &TransactionParameters) -> Option<(ExpectedOutput, Position)> {
        let output =
            self.pick_output(step, step.random_selectors[3], |contract| matches!(contract, Contract::Position(_)))?;
        match output.contract {
            Contract::Position(held) => Some((output, held)),
            _ => None,
        }
    }

    fn redeem(&self, step: &TransactionParameters) -> Option<TransactionContent> {
        let (output, held) = self.pick_position(step)?;
        let quantity = Quantity::ZERO.checked_sub(held.quantity)?;
        let movements = Movements {
            inputs: vec![input(&output, Unlock::Owner)],
            supply: vec![SupplyChange { asset: held.asset, quantity }],
            ..Movements::default()
        };
        Some(content_from_movements(movements, &[party_name(&held.owner), issuer_of(held.asset.symbol.as_str())]))
    }

    fn pay(&self, step: &TransactionParameters, to: &str) -> Option<TransactionContent> {
        let (output, held) = self.pick_position(step)?;
        let total = held.quantity.minor_units();
        let part = i128::from(step.amount).min(total);
        let outputs = [(part, party(to)), (total - part, held.owner)]
            .into_iter()
            .filter(|(quantity, _)| *quantity != 0)
            .map(|(quantity, owner)| position(owner, held.asset, Quantity::new(quantity)));
        let movements = Movements {
            inputs: vec![input(&output, Unlock::Owner)],
            outputs: outputs.collect(),
            ..Movements::default()
        };
        // If the position is negative, the ledger rejects this payment, because it refers to no grant for the receiver.
        // That is acceptable, because histories may contain rejected transactions.
        Some(content_from_movements(movements, &[party_name(&held.owner)]))
    }

    /// Merges all unspent positions of one owner and asset, negative ones included.
    fn merge(&self, step: &TransactionParameters) -> Option<TransactionContent> {
        let (_, held) = self.pick_position(step)?;
        let same = |contract: &Contract| match contract {
            Contract::Position(other) => other.owner == held.owner && other.asset == held.asset,
            _ => false,
        };
        let outputs: Vec<ExpectedOutput> =
            self.outputs.iter().filter(|output| !output.is_spent && same(&output.contract)).copied().collect();
        let sum: i128 =
            outputs.iter().filter_map(|output| output.contract.value()).map(|(_, it)| it.minor_units()).sum();
        let movements = Movements {
            inputs: outputs.iter().map(|output| input(output, Unlock::Owner)).collect(),
            outputs: (sum != 0).then(|| position(held.owner, held.asset, Quantity::new(sum))).into_iter().collect(),
            ..Movements::default()
        };
        Some(content_from_movements(movements, &[party_name(&held.owner)]))
    }

    fn revoke(&self, step: &TransactionParameters) -> Option<TransactionContent> {
        let output =
            self.pick_output(step, step.random_selectors[3], |contract| matches!(contract, Contract::Grant(_)))?;
        let movements = Movements { inputs: vec![input(&output, Unlock::Owner)], ..Movements::default() };
        Some(content_from_movements(movements, &[issuer_of(output.contract.asset().symbol.as_str())]))
    }

    fn book_negative_position(&self, step: &TransactionParameters, amount: Quantity) -> Option<TransactionContent> {
        let output =
            self.pick_output(step, step.random_selectors[3], |contract| matches!(contract, Contract::Grant(_)))?;
        let Contract::Grant(grant) = output.contract else { return None };
        let negative = Quantity::ZERO.checked_sub(amount)?;
        let movements = Movements {
            references: vec![Reference { origin: output.origin, contract: output.contract }],
            outputs: vec![position(grant.owner, grant.asset, amount), position(grant.owner, grant.asset, negative)],
            ..Movements::default()
        };
        Some(content_from_movements(movements, &[party_name(&grant.owner)]))
    }

    /// Proposes to trade a whole position for another asset, and locks the position in an allocation. Equal positions
    /// produce identical terms, so several allocations can compete for one leg.
    fn propose(&self, step: &TransactionParameters, other: &'static str, log_time: u64) -> Option<TransactionContent> {
        let (output, held) = self.pick_position(step)?;
        let proposer = party_name(&held.owner);
        let partner = if proposer == other { PARTIES.into_iter().find(|name| *name != proposer)? } else { other };
        let terms = build_trade_terms(held, proposer, partner);
        let locked = Allocation {
            terms: terms.id(),
            leg: 0,
            asset: held.asset,
            quantity: held.quantity,
            payer: held.owner,
            return_to: if step.random_selectors[1].is_multiple_of(3) { party("carol") } else { held.owner },
            expires_at: LogTime::from_unix_millis(log_time + u64::from(step.random_selectors[2] % 4) * 1_000),
        };
        let movements = Movements {
            inputs: vec![input(&output, Unlock::Owner)],
            outputs: vec![Contract::Allocation(locked)],
            terms: vec![TermsEntry { action: TermsAction::Propose, terms }],
            ..Movements::default()
        };
        Some(content_from_movements(movements, &[proposer]))
    }

    /// Settles a proposed trade. The counterparty pays its leg from a position that is large enough, and receives the
    /// change.
    fn settle(&self, step: &TransactionParameters) -> Option<TransactionContent> {
        let output =
            self.pick_output(step, step.random_selectors[3], |contract| matches!(contract, Contract::Allocation(_)))?;
        let Contract::Allocation(locked) = output.contract else { return None };
        let terms = find_allocation_terms(&locked)?;
        let back = terms.legs[1];
        let fits = |contract: &Contract| match contract {
            Contract::Position(held) => {
                held.owner == back.payer && held.asset == back.asset && held.quantity >= back.quantity
            }
            _ => false,
        };
        let funds = self.pick_output(step, step.random_selectors[2], fits)?;
        let (_, total) = funds.contract.value()?;
        let change = total.checked_sub(back.quantity)?;
        let mut outputs = vec![
            position(back.payer, locked.asset, locked.quantity),
            position(back.receiver, back.asset, back.quantity),
        ];
        outputs.extend((change != Quantity::ZERO).then(|| position(back.payer, back.asset, change)));
        let movements = Movements {
            inputs: vec![input(&output, Unlock::Settle), input(&funds, Unlock::Owner)],
            outputs,
            terms: vec![TermsEntry { action: TermsAction::Settle, terms }],
            ..Movements::default()
        };
        Some(content_from_movements(movements, &[party_name(&back.payer)]))
    }

    fn return_allocation(&self, step: &TransactionParameters) -> Option<TransactionContent> {
        let output =
            self.pick_output(step, step.random_selectors[3], |contract| matches!(contract, Contract::Allocation(_)))?;
        let Contract::Allocation(locked) = output.contract else { return None };
        let terms = find_allocation_terms(&locked)?;
        let (unlock, entries, signers) = match step.kind {
            TransactionKind::Withdraw => (Unlock::Withdraw, vec![], vec![party_name(&locked.payer)]),
            TransactionKind::Reject => {
                let partner = party_name(&terms.legs[1].payer);
                (Unlock::Reject, vec![TermsEntry { action: TermsAction::Reject, terms }], vec![partner])
            }
            _ => (Unlock::Expire, vec![], vec![]),
        };
        let movements = Movements {
            inputs: vec![input(&output, unlock)],
            outputs: vec![position(locked.return_to, locked.asset, locked.quantity)],
            terms: entries,
            ..Movements::default()
        };
        Some(content_from_movements(movements, &signers))
    }
}

/// Finds an allocation's terms by rebuilding them with each possible counterparty and comparing their ids.
fn find_allocation_terms(locked: &Allocation) -> Option<Terms> {
    let held = Position { asset: locked.asset, owner: locked.payer, quantity: locked.quantity };
    let candidates = PARTIES.into_iter().map(|partner| build_trade_terms(held, party_name(&locked.payer), partner));
    candidates.into_iter().find(|terms| terms.id() == locked.terms)
}

/// Builds terms that exchange the position `held` for two units of the next asset in `SYMBOLS`.
fn build_trade_terms(held: Position, proposer: &str, partner: &str) -> Terms {
    let next = SYMBOLS.iter().position(|symbol| *symbol == held.asset.symbol.as_str()).unwrap() + 1;
    let outbound_leg =
        Leg { payer: party(proposer), receiver: party(partner), asset: held.asset, quantity: held.quantity };
    let back = Leg {
        payer: party(partner),
        receiver: party(proposer),
        asset: asset(SYMBOLS[next % 3]),
        quantity: Quantity::new(2),
    };
    Terms { legs: vec![outbound_leg, back], nonce: 0 }
}

/// Builds a transaction that issues the assets of a small trade and settles it at once. Few distinct trades are
/// possible, so histories often try to settle the same terms twice.
fn issue_and_settle(symbol: &str, proposer: &'static str, partner: &'static str) -> TransactionContent {
    let terms = build_trade_terms(
        Position { asset: asset(symbol), owner: party(proposer), quantity: Quantity::new(1) },
        proposer,
        partner,
    );
    let mut supply: Vec<SupplyChange> =
        terms.legs.iter().map(|leg| SupplyChange { asset: leg.asset, quantity: leg.quantity }).collect();
    supply.sort_by_key(|change| change.asset);
    let issuers = terms.legs.iter().map(|leg| issuer_of(leg.asset.symbol.as_str()));
    let signers: Vec<&'static str> = issuers.chain([proposer, partner]).collect();
    let movements = Movements {
        outputs: terms.legs.iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)).collect(),
        supply,
        terms: vec![TermsEntry { action: TermsAction::Settle, terms }],
        ..Movements::default()
    };
    content_from_movements(movements, &signers)
}

fn issue(symbol: &str, to: &str, quantity: Quantity) -> TransactionContent {
    let movements = Movements {
        outputs: vec![position(party(to), asset(symbol), quantity)],
        supply: vec![SupplyChange { asset: asset(symbol), quantity }],
        ..Movements::default()
    };
    content_from_movements(movements, &[issuer_of(symbol)])
}

fn issue_unit_positions(symbol: &str, to: &str, pieces: u8) -> TransactionContent {
    let movements = Movements {
        outputs: vec![position(party(to), asset(symbol), Quantity::new(1)); usize::from(pieces)],
        supply: vec![SupplyChange { asset: asset(symbol), quantity: Quantity::new(i128::from(pieces)) }],
        ..Movements::default()
    };
    content_from_movements(movements, &[issuer_of(symbol)])
}

fn content_from_movements(movements: Movements, signers: &[&'static str]) -> TransactionContent {
    TransactionContent { intent: Intent::Movements(movements), signers: signers.to_vec() }
}

fn position(owner: Party, asset: AssetType, quantity: Quantity) -> Contract {
    Contract::Position(Position { asset, owner, quantity })
}

fn input(output: &ExpectedOutput, unlock: Unlock) -> Input {
    Input { origin: output.origin, contract: output.contract, unlock }
}

fn command_legs(command: &Command) -> Vec<Leg> {
    match command {
        Command::Transfer { asset, from, to, quantity } => {
            vec![Leg { payer: *from, receiver: *to, asset: *asset, quantity: *quantity }]
        }
        Command::Settle { terms } => terms.legs.clone(),
    }
}

fn party_name(owner: &Party) -> &'static str {
    let everyone = PARTIES.into_iter().chain([issuer_of("USD"), issuer_of("GOLD")]);
    let mut named = everyone.filter(|name| party(name) == *owner);
    named.next().expect("nobody else signs")
}

fn sign(body: Body, signers: &[&str]) -> Transaction {
    let signatures = signers.iter().map(|name| key(name).sign_transaction(&body)).collect();
    Transaction { body, signatures }
}
