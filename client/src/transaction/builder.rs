//! From an intent to a transaction: the caller adds movements; change and required signers are derived.

use std::collections::{BTreeMap, BTreeSet};

use ledger::rejection::Part;
use ledger::transaction::{SeenHead, SupplyChange};
use ledger::view::LiveOutput;
use ledger::{
    Allocation, AssetDescription, AssetType, Body, Contract, Grant, Head, Input, Intent, Leg, LogTime, Movements, Note,
    Party, Position, Quantity, Reference, ReferenceTarget, Rejection, SettlementReference, Terms, TermsAction,
    TermsEntry, Unlock,
};

use crate::transaction::build_fault::BuildFault;
use crate::transaction::context::{Context, ObservedHead};
use crate::transaction::prepared::{Prepared, group};

/// Collects movements. Whatever a party puts in or receives from settled terms, and does not pay, returns to it as change:
/// one position per asset. The required signers follow from whose rights are used.
///
/// The first fault is kept, and returned by [`Self::prepare`].
#[derive(Debug, Clone)]
pub struct TransactionBuilder {
    context: Context,
    seen_head: Option<SeenHead>,
    pub(crate) observed_head: ObservedHead,
    movements: Movements,
    /// Positions in `movements.terms`, by the terms' nonce.
    revealed: BTreeMap<u64, Vec<usize>>,
    supply: BTreeMap<AssetType, Quantity>,
    /// The quantity that each party has put in or received, minus what it has paid.
    balances: BTreeMap<(Party, AssetType), Quantity>,
    signers: BTreeSet<Party>,
    notes: Vec<Note>,
    /// The payment or the terms that were added last.
    latest: Option<ReferenceTarget>,
    fault: Option<BuildFault>,
}

impl TransactionBuilder {
    /// Starts an empty transaction.
    #[must_use]
    pub fn new(context: Context) -> Self {
        Self::observing(context, ObservedHead::default())
    }

    pub(crate) fn observing(context: Context, observed_head: ObservedHead) -> Self {
        Self {
            context,
            seen_head: None,
            observed_head,
            movements: Movements::default(),
            revealed: BTreeMap::new(),
            supply: BTreeMap::new(),
            balances: BTreeMap::new(),
            signers: BTreeSet::new(),
            notes: Vec::new(),
            latest: None,
            fault: None,
        }
    }

    /// The transaction's envelope.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// Puts the same content into another envelope, which makes it another transaction. The head is unchanged.
    pub const fn renew(&mut self, context: Context) -> &mut Self {
        self.context = context;
        self
    }

    /// Requires the signature of a party that would not have to sign otherwise.
    pub fn signer(&mut self, party: Party) -> &mut Self {
        self.signers.insert(party);
        self
    }

    /// Ties the transaction to a head: a ledger that does not contain this head rejects it. This overrides
    /// [`crate::ClientBuilder::sign_observed_head`], and applies to any number of signers.
    pub fn after_head(&mut self, head: &Head) -> &mut Self {
        self.seen_head = Some(SeenHead { size: head.size, log_root: head.log_root });
        self
    }

    /// Puts in a whole position.
    pub fn spend(&mut self, position: &LiveOutput) -> &mut Self {
        match &position.contract {
            Contract::Position(held) => {
                self.consume(position, Unlock::Owner).signer(held.owner);
                self.move_balance(held.owner, held.asset, Some(held.quantity))
            }
            Contract::Grant(_) | Contract::Allocation(_) => self.wrong_kind(position, "a position"),
        }
    }

    /// Puts in several whole positions.
    pub fn spend_all<'a>(&mut self, positions: impl IntoIterator<Item = &'a LiveOutput>) -> &mut Self {
        for position in positions {
            self.spend(position);
        }
        self
    }

    /// Pays out of what `from` puts in. Paying oneself splits positions; putting in several and paying nothing merges them.
    pub fn transfer(&mut self, from: Party, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.require_positive(Part::Output, quantity).debit(from, asset, quantity).payment(to, asset, quantity)
    }

    /// Splits a position: one new position per quantity, and the rest as change.
    pub fn split(&mut self, position: &LiveOutput, quantities: &[Quantity]) -> &mut Self {
        self.spend(position);
        let (owner, asset) = (position.contract.holder(), position.contract.asset());
        for quantity in quantities {
            self.transfer(owner, owner, asset, *quantity);
        }
        self
    }

    /// Creates new supply, signed by the asset's issuer.
    pub fn issue(&mut self, asset: AssetType, to: Party, quantity: Quantity) -> &mut Self {
        self.require_positive(Part::Supply, quantity).change_supply(asset, Some(quantity)).payment(to, asset, quantity)
    }

    /// Creates the supply with which its issuer pays a leg.
    pub(crate) fn issue_for(&mut self, leg: &Leg) -> &mut Self {
        self.change_supply(leg.asset, Some(leg.quantity)).move_balance(leg.payer, leg.asset, Some(leg.quantity))
    }

    /// Destroys supply that `owner` puts in. The asset's issuer has to sign, too.
    pub fn redeem(&mut self, asset: AssetType, owner: Party, quantity: Quantity) -> &mut Self {
        self.require_positive(Part::Supply, quantity)
            .change_supply(asset, negated(quantity))
            .debit(owner, asset, quantity)
    }

    /// Grants bookkeeping treatment to an owner. The asset's issuer has to sign.
    pub fn grant(&mut self, asset: AssetType, owner: Party) -> &mut Self {
        self.movements.outputs.push(Contract::Grant(Grant { asset, owner }));
        self.signer(asset.issuer)
    }

    /// Revokes a grant. The asset's issuer has to sign.
    pub fn revoke(&mut self, grant: &LiveOutput) -> &mut Self {
        match &grant.contract {
            Contract::Grant(granted) => self.consume(grant, Unlock::Owner).signer(granted.asset.issuer),
            Contract::Position(_) | Contract::Allocation(_) => self.wrong_kind(grant, "a grant"),
        }
    }

    /// Uses a grant: its owner may pay more of the asset than it puts in, and ends up with a negative position.
    pub fn under_grant(&mut self, grant: &LiveOutput) -> &mut Self {
        match &grant.contract {
            Contract::Grant(granted) => {
                self.movements.references.push(Reference { origin: grant.origin, contract: grant.contract });
                self.signer(granted.owner)
            }
            Contract::Position(_) | Contract::Allocation(_) => self.wrong_kind(grant, "a grant"),
        }
    }

    /// Proposes terms: locks the funds of one leg, out of what its payer puts in. They return to the payer on withdrawal, on
    /// rejection, or by [`Self::expire`] from `expires_at` on.
    pub fn propose(&mut self, terms: &Terms, leg: u16, expires_at: LogTime) -> &mut Self {
        let id = terms.id();
        let Some(funded) = terms.legs.get(usize::from(leg)).copied() else {
            return self.fail(BuildFault::NoSuchLeg { terms: id, leg });
        };
        self.debit(funded.payer, funded.asset, funded.quantity).reveal(terms, TermsAction::Propose);
        self.movements.outputs.push(Contract::Allocation(Allocation {
            terms: id,
            leg,
            asset: funded.asset,
            quantity: funded.quantity,
            payer: funded.payer,
            return_to: funded.payer,
            expires_at,
        }));
        self
    }

    /// Settles terms: every receiver is paid. Allocations fund their legs. The payers of the other legs sign, and pay out of
    /// what they put in or receive in the same transaction; this is also how terms are accepted. A party that is paid by
    /// several legs gets one position per asset, change included, and none if the sums cancel out.
    ///
    /// Pass at most one allocation per leg. Terms that were proposed repeatedly have several.
    pub fn settle(&mut self, terms: &Terms, allocations: &[LiveOutput]) -> &mut Self {
        self.reveal(terms, TermsAction::Settle);
        let mut funded = BTreeSet::new();
        for output in allocations {
            match &output.contract {
                Contract::Allocation(locked) => {
                    funded.insert(usize::from(locked.leg));
                    self.consume(output, Unlock::Settle);
                }
                Contract::Position(_) | Contract::Grant(_) => return self.wrong_kind(output, "an allocation"),
            }
        }
        for (position, leg) in terms.legs.iter().enumerate() {
            if !funded.contains(&position) {
                self.debit(leg.payer, leg.asset, leg.quantity);
            }
            self.move_balance(leg.receiver, leg.asset, Some(leg.quantity));
        }
        self
    }

    /// Withdraws an allocation. Its payer has to sign.
    pub fn withdraw(&mut self, allocation: &LiveOutput) -> &mut Self {
        if let Contract::Allocation(locked) = &allocation.contract {
            self.signer(locked.payer);
        }
        self.refund(allocation, Unlock::Withdraw)
    }

    /// Rejects terms and returns their allocations. `party` has to be a party to the terms, and signs.
    pub fn reject(&mut self, terms: &Terms, allocations: &[LiveOutput], party: Party) -> &mut Self {
        self.reveal(terms, TermsAction::Reject).signer(party);
        for allocation in allocations {
            self.refund(allocation, Unlock::Reject);
        }
        self
    }

    /// Returns an expired allocation. Anybody may do that, without a signature.
    pub fn expire(&mut self, allocation: &LiveOutput) -> &mut Self {
        self.refund(allocation, Unlock::Expire)
    }

    /// Gives the payment, issue or terms that were added last a reference of `party`, which signs. The transaction is rejected
    /// if the party has used the reference before.
    pub fn reference(&mut self, party: Party, reference: SettlementReference) -> &mut Self {
        let Some(target) = self.latest else {
            return self.fail(Rejection::NoteInvalid { note: to_u16(self.notes.len()) }.into());
        };
        self.notes.push(Note::Reference { party, reference, target });
        self.signer(party)
    }

    /// Describes an asset, once and for ever. Its issuer has to sign.
    pub fn describe(&mut self, description: AssetDescription) -> &mut Self {
        self.signer(description.asset.issuer).notes.push(Note::Description(description));
        self
    }

    /// Completes the transaction, and checks every rule that depends neither on signatures nor on the ledger's state.
    ///
    /// # Errors
    /// The first fault of the calls before, the funds that a party lacks, or the rule that is broken.
    pub fn prepare(&self) -> Result<Prepared, BuildFault> {
        self.clone().into_prepared()
    }

    /// As [`Self::prepare`], but consumes the builder instead of copying it.
    pub(crate) fn into_prepared(mut self) -> Result<Prepared, BuildFault> {
        if let Some(fault) = self.fault.take() {
            return Err(fault);
        }
        let mut change = Vec::with_capacity(self.balances.len());
        for ((party, asset), balance) in &self.balances {
            if balance.is_negative() && !self.is_granted(party, asset) {
                let missing = negated(*balance).ok_or(BuildFault::Overflow(*asset))?;
                return Err(BuildFault::Short { party: *party, asset: *asset, missing });
            }
            if *balance != Quantity::ZERO {
                change.push(Contract::Position(Position { asset: *asset, owner: *party, quantity: *balance }));
            }
        }
        let changes = self.supply.into_iter().filter(|(_, quantity)| *quantity != Quantity::ZERO);
        let mut movements = self.movements;
        movements.outputs.extend(change);
        movements.supply = changes.map(|(asset, quantity)| SupplyChange { asset, quantity }).collect();
        let signers: Vec<Party> = self.signers.into_iter().collect();
        let seen_head = self.seen_head.or(self.observed_head.for_signers(&signers));
        let body = Body { notes: self.notes, ..self.context.body(seen_head, signers, Intent::Movements(movements)) };
        Prepared::check(body, &self.context.identity, &self.context.limits).map_err(BuildFault::from)
    }

    fn is_granted(&self, party: &Party, asset: &AssetType) -> bool {
        self.movements.references.iter().any(|reference| match &reference.contract {
            Contract::Grant(grant) => grant.owner == *party && grant.asset == *asset,
            Contract::Position(_) | Contract::Allocation(_) => false,
        })
    }

    fn consume(&mut self, output: &LiveOutput, unlock: Unlock) -> &mut Self {
        self.movements.inputs.push(Input { origin: output.origin, contract: output.contract, unlock });
        self
    }

    fn refund(&mut self, allocation: &LiveOutput, unlock: Unlock) -> &mut Self {
        match &allocation.contract {
            Contract::Allocation(locked) => {
                self.consume(allocation, unlock).pay(locked.return_to, locked.asset, locked.quantity)
            }
            Contract::Position(_) | Contract::Grant(_) => self.wrong_kind(allocation, "an allocation"),
        }
    }

    fn payment(&mut self, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.latest = Some(ReferenceTarget::Payment(to_u16(self.movements.outputs.len())));
        self.pay(to, asset, quantity)
    }

    fn pay(&mut self, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.movements.outputs.push(Contract::Position(Position { asset, owner: to, quantity }));
        self
    }

    /// Refuses quantities that are not positive: a negative payment would take from its receiver.
    fn require_positive(&mut self, part: Part, quantity: Quantity) -> &mut Self {
        if quantity.is_positive() {
            return self;
        }
        let before = if part == Part::Output { self.movements.outputs.len() } else { self.supply.len() };
        self.fail(Rejection::QuantityOutOfRange { part, index: to_u16(before) }.into())
    }

    /// The payer has to sign, even if it pays only with what it receives in the same transaction.
    fn debit(&mut self, from: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.signer(from).move_balance(from, asset, negated(quantity))
    }

    fn move_balance(&mut self, party: Party, asset: AssetType, quantity: Option<Quantity>) -> &mut Self {
        let balance = self.balances.entry((party, asset)).or_default();
        match quantity.and_then(|quantity| balance.checked_add(quantity)) {
            Some(sum) => *balance = sum,
            None => return self.fail(BuildFault::Overflow(asset)),
        }
        self
    }

    fn change_supply(&mut self, asset: AssetType, quantity: Option<Quantity>) -> &mut Self {
        let supply = self.supply.entry(asset).or_default();
        match quantity.and_then(|quantity| supply.checked_add(quantity)) {
            Some(sum) => *supply = sum,
            None => return self.fail(BuildFault::Overflow(asset)),
        }
        self.signer(asset.issuer)
    }

    /// Adds terms only once, even if several of their legs are proposed together.
    fn reveal(&mut self, terms: &Terms, action: TermsAction) -> &mut Self {
        let revealed = &mut self.movements.terms;
        let indices = self.revealed.entry(terms.nonce).or_default();
        let is_same =
            |index: &usize| revealed.get(*index).is_some_and(|entry| entry.action == action && entry.terms == *terms);
        let index = indices.iter().copied().find(is_same).unwrap_or(revealed.len());
        if index == revealed.len() {
            indices.push(index);
            revealed.push(TermsEntry { action, terms: terms.clone() });
        }
        self.latest = Some(ReferenceTarget::Terms(to_u16(index)));
        self
    }

    fn wrong_kind(&mut self, output: &LiveOutput, expected: &'static str) -> &mut Self {
        self.fail(BuildFault::WrongKind { output: output.id, expected })
    }

    fn fail(&mut self, fault: BuildFault) -> &mut Self {
        self.fault.get_or_insert(fault);
        self
    }
}

/// An atomic group in which `second` spends the first output of `first`.
pub(crate) fn chain(first: Prepared, second: &mut TransactionBuilder) -> Result<Vec<Prepared>, BuildFault> {
    second.spend_all(first.outputs().first());
    group(vec![first, second.prepare()?], &second.context().limits)
}

/// Converts an index. The limits refuse a transaction in which it does not fit.
fn to_u16(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}

fn negated(quantity: Quantity) -> Option<Quantity> {
    Quantity::ZERO.checked_sub(quantity)
}
