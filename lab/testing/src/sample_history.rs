//! A small sample history to which every kind of forgery can be applied, and the catalogue of those forgeries.

mod forgeries;

use std::collections::BTreeMap;

use checker::Chunk;
use checker::collect::{self, BatchClaims};
use ledger::transaction::ReceivedTransaction;
use ledger::{
    Allocation, AtomicGroupId, Body, Contract, Grant, Input, Intent, Leg, LogTime, Movements, Origin, Position,
    Quantity, RecordedOutcome, Reference, Rejection, SupplyChange, Terms, TermsAction, TermsEntry, Transaction,
    TransactionId, Unlock,
};

use crate::fixture;
use crate::forger;
use crate::history::Batch;
use crate::support::{TestLedger, TestSubmission, asset, identity, key, party};

pub use forgeries::{Forgery, forgeries};

/// A small, fixed ledger history for checker tests: its batches with their reported outcomes, and its transactions by
/// name.
pub struct SampleHistory {
    pub batches: Vec<BatchClaims>,
    transactions_by_name: BTreeMap<&'static str, Transaction>,
}

/// A transaction under construction.
#[derive(Clone, Default)]
struct TransactionDraft {
    movements: Movements,
    signers: Vec<&'static str>,
}

impl TransactionDraft {
    fn signed_by(signers: &[&'static str]) -> Self {
        Self { signers: signers.to_vec(), ..Self::default() }
    }

    fn spend(self, creator: &Transaction, index: u16) -> Self {
        self.spend_with_unlock(creator, index, Unlock::Owner)
    }

    fn spend_with_unlock(mut self, creator: &Transaction, index: u16, unlock: Unlock) -> Self {
        let (origin, contract) = output(creator, index);
        self.movements.inputs.push(Input { origin, contract, unlock });
        self
    }

    fn add_reference_input(mut self, creator: &Transaction, index: u16) -> Self {
        let (origin, contract) = output(creator, index);
        self.movements.references.push(Reference { origin, contract });
        self
    }

    fn pay(self, owner: &str, quantity: i128, symbol: &str) -> Self {
        self.add_output(position(owner, quantity, symbol))
    }

    fn add_output(mut self, contract: Contract) -> Self {
        self.movements.outputs.push(contract);
        self
    }

    fn issue(mut self, quantity: i128, symbol: &str) -> Self {
        self.movements.supply.push(SupplyChange { asset: asset(symbol), quantity: Quantity::new(quantity) });
        self
    }

    fn add_terms(mut self, action: TermsAction, terms: &Terms) -> Self {
        self.movements.terms.push(TermsEntry { action, terms: terms.clone() });
        self
    }

    fn body(&self, nonce: u64) -> Body {
        let mut signers: Vec<_> = self.signers.iter().map(|name| party(name)).collect();
        signers.sort_unstable();
        Body {
            cluster: identity().cluster,
            group: 0,
            valid_until: LogTime::from_unix_millis(100_000),
            nonce,
            seen_head: None,
            signers,
            intent: Intent::Movements(self.movements.clone()),
            notes: Vec::new(),
            atomic: None,
        }
    }

    fn sign(&self, nonce: u64) -> Transaction {
        sign(self.body(nonce), &self.signers)
    }
}

fn sign(body: Body, signers: &[&'static str]) -> Transaction {
    let name = |party_: &ledger::Party| signers.iter().find(|name| party(name) == *party_).unwrap();
    let signatures = body.signers.iter().map(|signer| key(name(signer)).sign_transaction(&body)).collect();
    Transaction { body, signatures }
}

/// Signs the (draft, nonce) pairs as the members of one atomic group.
fn sign_atomic_group(drafts: &[(TransactionDraft, u64)]) -> Vec<Transaction> {
    let bodies: Vec<Body> = drafts.iter().map(|(draft, nonce)| draft.body(*nonce)).collect();
    let id = AtomicGroupId::of(&bodies.iter().map(Body::id).collect::<Vec<_>>());
    let member =
        |(body, (draft, _)): (Body, &(TransactionDraft, u64))| sign(Body { atomic: Some(id), ..body }, &draft.signers);
    bodies.into_iter().zip(drafts).map(member).collect()
}

fn output(creator: &Transaction, index: u16) -> (Origin, Contract) {
    let Intent::Movements(movements) = &creator.body.intent else { panic!("named outputs only") };
    (Origin { transaction: creator.id(), index }, movements.outputs[usize::from(index)])
}

fn position(owner: &str, quantity: i128, symbol: &str) -> Contract {
    Contract::Position(Position { asset: asset(symbol), owner: party(owner), quantity: Quantity::new(quantity) })
}

fn terms(nonce: u64) -> Terms {
    let leg = |payer, receiver, symbol, quantity| Leg {
        payer: party(payer),
        receiver: party(receiver),
        asset: asset(symbol),
        quantity: Quantity::new(quantity),
    };
    Terms { legs: vec![leg("alice", "bob", "USD", 40), leg("bob", "alice", "EUR", 50)], nonce }
}

fn allocation_for(terms: &Terms) -> Contract {
    Contract::Allocation(Allocation {
        terms: terms.id(),
        leg: 0,
        asset: asset("USD"),
        quantity: Quantity::new(40),
        payer: party("alice"),
        return_to: party("alice"),
        expires_at: LogTime::from_unix_millis(5_000),
    })
}

impl SampleHistory {
    /// Builds the sample history of three batches. The first issues assets. The second contains double spends,
    /// dependent transactions, settlements, negative positions and atomic groups. The third runs after the allocations
    /// have expired.
    pub fn new() -> Self {
        let issue = |nonce, symbol: &'static str, to: &str, quantity| {
            TransactionDraft::signed_by(&[crate::support::issuer_of(symbol)])
                .issue(quantity, symbol)
                .pay(to, quantity, symbol)
                .sign(nonce)
        };
        let usd = issue(1, "USD", "alice", 100);
        let more = issue(2, "USD", "alice", 40);
        let most = issue(3, "USD", "alice", 40);
        let eur = issue(4, "EUR", "bob", 50);
        let euros = issue(5, "EUR", "bob", 50);
        let gold = issue(6, "GOLD", "bob", 10);
        let grant = Contract::Grant(Grant { asset: asset("USD"), owner: party("carol") });
        let grant = TransactionDraft::signed_by(&["bank"]).add_output(grant).sign(7);

        let winner = TransactionDraft::signed_by(&["alice"])
            .spend(&usd, 0)
            .pay("bob", 60, "USD")
            .pay("alice", 40, "USD")
            .sign(11);
        let loser = TransactionDraft::signed_by(&["alice"]).spend(&usd, 0).pay("carol", 100, "USD").sign(12);
        let chained = TransactionDraft::signed_by(&["bob"]).spend(&winner, 0).pay("carol", 60, "USD").sign(13);
        let orphan = TransactionDraft::signed_by(&["carol"]).spend(&loser, 0).pay("bob", 100, "USD").sign(14);
        let (settled, expiring) = (terms(1), terms(2));
        let propose = |from: &Transaction, terms: &Terms, nonce| {
            let draft = TransactionDraft::signed_by(&["alice"]).spend(from, 0).add_output(allocation_for(terms));
            draft.add_terms(TermsAction::Propose, terms).sign(nonce)
        };
        let proposal = propose(&more, &settled, 15);
        let stale = propose(&most, &expiring, 16);
        let settle = |locked: &Transaction, funds: &Transaction, terms: &Terms, nonce| {
            let draft =
                TransactionDraft::signed_by(&["bob"]).spend_with_unlock(locked, 0, Unlock::Settle).spend(funds, 0);
            let draft = draft.pay("bob", 40, "USD").pay("alice", 50, "EUR");
            draft.add_terms(TermsAction::Settle, terms).sign(nonce)
        };
        let settlement = settle(&proposal, &eur, &settled, 17);
        let book = |nonce| {
            let draft = TransactionDraft::signed_by(&["carol"]).add_reference_input(&grant, 0);
            draft.pay("carol", 5, "USD").pay("carol", -5, "USD").sign(nonce)
        };
        let (booked, late_booking) = (book(18), book(20));
        let revocation = TransactionDraft::signed_by(&["bank"]).spend(&grant, 0).sign(19);
        let committed_group = sign_atomic_group(&[
            (TransactionDraft::signed_by(&["alice"]).spend(&winner, 1).pay("carol", 40, "USD"), 21),
            (TransactionDraft::signed_by(&["bob"]).spend(&gold, 0).pay("alice", 10, "GOLD"), 22),
        ]);
        let failed = sign_atomic_group(&[
            (TransactionDraft::signed_by(&["carol"]).spend(&chained, 0).pay("bob", 60, "USD"), 23),
            (TransactionDraft::signed_by(&["bob"]).spend(&gold, 0).pay("carol", 10, "GOLD"), 24),
        ]);
        let late_settlement = settle(&stale, &euros, &expiring, 31);
        let give_back = |nonce| {
            TransactionDraft::signed_by(&["alice"])
                .spend_with_unlock(&stale, 0, Unlock::Expire)
                .pay("alice", 40, "USD")
                .sign(nonce)
        };
        let (returned, again) = (give_back(32), give_back(33));
        let last = TransactionDraft::signed_by(&["bob"])
            .spend(&euros, 0)
            .pay("carol", 20, "EUR")
            .pay("bob", 30, "EUR")
            .sign(34);

        let single = |transaction: &Transaction| TestSubmission::new(vec![transaction.clone()]);
        let first = [&usd, &more, &most, &eur, &euros, &gold, &grant].map(single).to_vec();
        let mut second =
            [&winner, &loser, &chained, &orphan, &proposal, &stale, &settlement, &booked, &revocation, &late_booking]
                .map(single)
                .to_vec();
        second.extend([TestSubmission::new(committed_group.clone()), TestSubmission::new(failed.clone())]);
        let third = [&late_settlement, &returned, &again, &last].map(single).to_vec();
        let mut ledger = TestLedger::new();
        let batches = [(1_000, first), (2_000, second), (9_000, third)].into_iter().map(|(time, submissions)| {
            let batch = Batch { log_time: LogTime::from_unix_millis(time), submissions };
            fixture::apply_batch(&mut ledger, &batch)
        });
        let [whole_one, whole_two] = committed_group.try_into().unwrap();
        let [failed_one, failed_two] = failed.try_into().unwrap();
        Self {
            batches: batches.collect(),
            transactions_by_name: BTreeMap::from([
                ("usd", usd),
                ("eur", eur),
                ("gold", gold),
                ("grant", grant),
                ("winner", winner),
                ("loser", loser),
                ("chained", chained),
                ("orphan", orphan),
                ("proposal", proposal),
                ("stale", stale),
                ("settlement", settlement),
                ("booked", booked),
                ("revocation", revocation),
                ("late booking", late_booking),
                ("whole one", whole_one),
                ("whole two", whole_two),
                ("failed one", failed_one),
                ("failed two", failed_two),
                ("late settlement", late_settlement),
                ("returned", returned),
                ("again", again),
                ("last", last),
                ("euros", euros),
            ]),
        }
    }

    /// Returns the id of the transaction with this name.
    pub fn id(&self, name: &str) -> TransactionId {
        self.transactions_by_name[name].id()
    }

    /// Returns the unmodified history as evidence chunks of up to six transactions.
    pub fn honest_chunks(&self) -> Vec<Chunk> {
        fixture::build_and_replay_chunks(&self.batches, 6).0
    }

    fn locate_transaction(&self, name: &str) -> (usize, usize) {
        let id = self.id(name);
        let found = self.batches.iter().enumerate().find_map(|(batch, batch_claims)| {
            Some((batch, batch_claims.transactions.iter().position(|line| line.record.transaction == id)?))
        });
        found.unwrap()
    }

    /// Returns the history up to the batch that contains the transaction `name`, with that batch's claims altered by
    /// `change`. The rest of the evidence is recomputed to match.
    fn forge_batch(&self, name: &str, change: impl FnOnce(&mut BatchClaims, usize)) -> Vec<Chunk> {
        let (batch, line) = self.locate_transaction(name);
        let (mut chunks, replay) = fixture::build_and_replay_chunks(&self.batches[..batch], 6);
        let mut claims = self.batches[batch].clone();
        change(&mut claims, line);
        chunks.extend(forger::build_forged_chunks(&claims, &replay, 6));
        chunks
    }

    /// Forges a batch like [`Self::forge_batch`], but leaves the head and frontier as the nodes signed them.
    fn forge_batch_with_original_head(&self, name: &str, change: impl FnOnce(&mut BatchClaims, usize)) -> Vec<Chunk> {
        let (batch, _) = self.locate_transaction(name);
        let head = self.batches[batch].head;
        let mut chunks = self.forge_batch(name, change);
        let last = chunks.last_mut().unwrap();
        last.head = Some(head);
        (last.after.next, last.after.log_root, last.after.unspent) = (head.size, head.log_root, head.unspent);
        chunks
    }

    fn forge_outcome(&self, name: &str, outcome: RecordedOutcome) -> Vec<Chunk> {
        self.forge_batch(name, |claims, line| claims.transactions[line].record.outcome = outcome)
    }

    fn forge_commit(&self, name: &str) -> Vec<Chunk> {
        self.forge_outcome(name, RecordedOutcome::Committed { chosen: Vec::new() })
    }

    fn forge_rejection(&self, name: &str, reason: Rejection) -> Vec<Chunk> {
        self.forge_outcome(name, RecordedOutcome::Rejected(reason))
    }

    fn output_id(&self, name: &str, index: u16) -> ledger::OutputId {
        let (origin, contract) = output(&self.transactions_by_name[name], index);
        origin.output_id(&contract)
    }

    /// Returns forged evidence in which `transaction` replaces the transaction called `name` and is reported as
    /// committed.
    fn forge_replacement(&self, name: &str, transaction: Transaction) -> Vec<Chunk> {
        self.forge_batch(name, |claims, line| {
            let received = ReceivedTransaction::from(transaction);
            let line = &mut claims.transactions[line];
            line.record.transaction = received.id();
            line.record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
            line.transaction = received;
        })
    }

    /// Returns forged evidence in which the history's last transaction is replaced. The replacement spends bob's 50
    /// EUR, and `change` adds its outputs.
    fn forge_last_transaction(&self, change: impl FnOnce(TransactionDraft) -> TransactionDraft) -> Vec<Chunk> {
        let draft = change(TransactionDraft::signed_by(&["bob"]).spend(&self.transactions_by_name["euros"], 0));
        self.forge_replacement("last", draft.sign(34))
    }

    /// Returns the output that two transactions tried to spend, and the transaction that succeeded.
    pub fn contested_output_and_spender(&self) -> (ledger::OutputId, TransactionId) {
        (self.output_id("usd", 0), self.id("winner"))
    }

    /// Returns a new transaction that tries to spend the output that the transaction `winner` has already spent.
    pub fn double_spend(&self) -> Transaction {
        TransactionDraft::signed_by(&["alice"])
            .spend(&self.transactions_by_name["usd"], 0)
            .pay("bob", 100, "USD")
            .sign(41)
    }

    /// Returns the honest chunks up to the one that contains the transaction `name`, after applying `change` to that
    /// chunk.
    fn forge_chunk(&self, name: &str, change: impl FnOnce(&mut Chunk, usize)) -> Vec<Chunk> {
        let (mut chunks, id) = (self.honest_chunks(), self.id(name));
        let at = chunks.iter().position(|chunk| chunk.entries.iter().any(|entry| entry.id() == id)).unwrap();
        let entry = chunks[at].entries.iter().position(|entry| entry.id() == id).unwrap();
        change(&mut chunks[at], entry);
        chunks.truncate(at + 1);
        chunks
    }
}

/// Returns the unmodified evidence chunks of the batch at index `batch`, using the default chunk size.
pub fn batch_chunks(history: &SampleHistory, batch: usize) -> Vec<Chunk> {
    let (_, replay) = fixture::build_and_replay_chunks(&history.batches[..batch], 6);
    collect::chunks(&history.batches[batch], &replay)
}
