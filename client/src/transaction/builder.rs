//! The transaction builder. The caller adds inputs and payments, and the builder derives the change outputs and
//! required signers.

use std::collections::{BTreeMap, BTreeSet};

use ledger::rejection::Part;
use ledger::transaction::{SeenHead, SupplyChange};
use ledger::view::LiveOutput;
use ledger::{
    Allocation, AssetDescription, AssetType, Body, Contract, Grant, Head, Input, Intent, Leg, LogTime, Movements, Note,
    Party, Position, Quantity, Reference, ReferenceTarget, Rejection, SettlementReference, Terms, TermsAction,
    TermsEntry, Unlock,
};
use seams::saturating;

use crate::transaction::build_fault::BuildFault;
use crate::transaction::context::{Context, ObservedHead};
use crate::transaction::prepared::{Prepared, group};

/// Builds a transaction from inputs, payments and terms. Each party's leftover funds, whether from its inputs or from
/// settled terms, are returned as one change position per asset. The required signers are derived from the operations.
///
/// The builder records its first error, and [`Self::prepare`] returns it.
#[derive(Debug, Clone)]
pub struct TransactionBuilder {
    context: Context,
    seen_head_override: Option<SeenHead>,
    pub(crate) observed_head: ObservedHead,
    movements: Movements,
    /// Indices into `movements.terms`, keyed by the nonce of the terms.
    terms_indexes_by_nonce: BTreeMap<u64, Vec<usize>>,
    supply_changes: BTreeMap<AssetType, Quantity>,
    /// Each party's running balance per asset: its inputs and received funds minus its payments.
    balances_by_party_and_asset: BTreeMap<(Party, AssetType), Quantity>,
    signers: BTreeSet<Party>,
    notes: Vec<Note>,
    /// The most recently added payment or terms, to which the next reference is attached.
    reference_target: Option<ReferenceTarget>,
    first_fault: Option<BuildFault>,
}

impl TransactionBuilder {
    /// Starts an empty transaction.
    #[must_use]
    pub fn new(context: Context) -> Self {
        Self::with_observed_head(context, ObservedHead::default())
    }

    pub(crate) fn with_observed_head(context: Context, observed_head: ObservedHead) -> Self {
        Self {
            context,
            seen_head_override: None,
            observed_head,
            movements: Movements::default(),
            terms_indexes_by_nonce: BTreeMap::new(),
            supply_changes: BTreeMap::new(),
            balances_by_party_and_asset: BTreeMap::new(),
            signers: BTreeSet::new(),
            notes: Vec::new(),
            reference_target: None,
            first_fault: None,
        }
    }

    /// The transaction's context: its ledger, limits, expiry and nonce.
    #[must_use]
    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// Replaces the context (ledger, limits, expiry and nonce), so that the same content becomes a new transaction with
    /// a new id. A ledger head set with [`Self::after_head`] or observed by the client still applies.
    pub const fn renew(&mut self, context: Context) -> &mut Self {
        self.context = context;
        self
    }

    /// Requires the signature of a party that would not have to sign otherwise.
    pub fn signer(&mut self, party: Party) -> &mut Self {
        self.signers.insert(party);
        self
    }

    /// Replaces the signers that the operations so far have required, for a forced transaction.
    pub(crate) fn replace_signers(&mut self, parties: [Party; 2]) -> &mut Self {
        self.signers = parties.into();
        self
    }

    /// Makes the transaction valid only on a ledger whose log contains `head`. This overrides
    /// [`crate::ClientBuilder::sign_observed_head`], and applies to any number of signers.
    pub fn after_head(&mut self, head: &Head) -> &mut Self {
        self.seen_head_override = Some(SeenHead { size: head.size, log_root: head.log_root });
        self
    }

    /// Adds a position as an input. The position is spent in full.
    pub fn spend(&mut self, position: &LiveOutput) -> &mut Self {
        match &position.contract {
            Contract::Position(held) => {
                self.add_input(position, Unlock::Owner).signer(held.owner);
                self.adjust_balance(held.owner, held.asset, Some(held.quantity))
            }
            Contract::Grant(_) | Contract::Allocation(_) => self.record_wrong_kind_fault(position, "a position"),
        }
    }

    /// Adds several positions as inputs. Each is spent in full.
    pub fn spend_all<'a>(&mut self, positions: impl IntoIterator<Item = &'a LiveOutput>) -> &mut Self {
        for position in positions {
            self.spend(position);
        }
        self
    }

    /// Adds a payment that is funded by the inputs of `from`. A payment to oneself splits positions. Spending several
    /// positions without any payment merges them.
    pub fn transfer(&mut self, from: Party, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.require_positive(Part::Output, quantity).debit(from, asset, quantity).add_payment(to, asset, quantity)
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
        self.require_positive(Part::Supply, quantity)
            .change_supply(asset, Some(quantity))
            .add_payment(to, asset, quantity)
    }

    /// Issues the new supply that funds a leg whose payer is the asset's issuer.
    pub(crate) fn issue_supply_for_leg(&mut self, leg: &Leg) -> &mut Self {
        self.change_supply(leg.asset, Some(leg.quantity)).adjust_balance(leg.payer, leg.asset, Some(leg.quantity))
    }

    /// Redeems an asset: destroys `quantity` units, which are taken from the inputs of `owner`. The asset's issuer must
    /// also sign.
    pub fn redeem(&mut self, asset: AssetType, owner: Party, quantity: Quantity) -> &mut Self {
        self.require_positive(Part::Supply, quantity)
            .change_supply(asset, checked_negate(quantity))
            .debit(owner, asset, quantity)
    }

    /// Creates a grant, which allows `owner` to hold negative positions of the asset. The asset's issuer must sign.
    pub fn grant(&mut self, asset: AssetType, owner: Party) -> &mut Self {
        self.movements.outputs.push(Contract::Grant(Grant { asset, owner }));
        self.signer(asset.issuer)
    }

    /// Revokes a grant. The asset's issuer has to sign.
    pub fn revoke(&mut self, grant: &LiveOutput) -> &mut Self {
        match &grant.contract {
            Contract::Grant(granted) => self.add_input(grant, Unlock::Owner).signer(granted.asset.issuer),
            Contract::Position(_) | Contract::Allocation(_) => self.record_wrong_kind_fault(grant, "a grant"),
        }
    }

    /// References a grant, so that its owner may pay more of the asset than its inputs cover. The shortfall becomes a
    /// negative position.
    pub fn under_grant(&mut self, grant: &LiveOutput) -> &mut Self {
        match &grant.contract {
            Contract::Grant(granted) => {
                self.movements.references.push(Reference { origin: grant.origin, contract: grant.contract });
                self.signer(granted.owner)
            }
            Contract::Position(_) | Contract::Allocation(_) => self.record_wrong_kind_fault(grant, "a grant"),
        }
    }

    /// Proposes terms by allocating the funds for one leg out of its payer's inputs. The funds are refunded to the
    /// payer on withdrawal, on rejection, or by [`Self::expire`] at or after `expires_at`.
    pub fn propose(&mut self, terms: &Terms, leg: u16, expires_at: LogTime) -> &mut Self {
        let id = terms.id();
        let Some(funded) = terms.legs.get(usize::from(leg)).copied() else {
            return self.record_fault(BuildFault::NoSuchLeg { terms: id, leg });
        };
        self.debit(funded.payer, funded.asset, funded.quantity).add_terms(terms, TermsAction::Propose);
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

    /// Settles terms, paying every receiver. Each allocation funds its leg. The payers of the remaining legs must sign,
    /// and pay from their inputs or from funds received in the same transaction. This is also how a proposal is
    /// accepted. A party's receipts and change are combined into one position per asset, or none if they sum to zero.
    ///
    /// Pass at most one allocation per leg, even if repeated proposals of the same terms created several.
    pub fn settle(&mut self, terms: &Terms, allocations: &[LiveOutput]) -> &mut Self {
        self.add_terms(terms, TermsAction::Settle);
        let mut funded_legs = BTreeSet::new();
        for output in allocations {
            match &output.contract {
                Contract::Allocation(locked) => {
                    funded_legs.insert(usize::from(locked.leg));
                    self.add_input(output, Unlock::Settle);
                }
                Contract::Position(_) | Contract::Grant(_) => {
                    return self.record_wrong_kind_fault(output, "an allocation");
                }
            }
        }
        for (index, leg) in terms.legs.iter().enumerate() {
            if !funded_legs.contains(&index) {
                self.debit(leg.payer, leg.asset, leg.quantity);
            }
            self.adjust_balance(leg.receiver, leg.asset, Some(leg.quantity));
        }
        self
    }

    /// Settles terms without allocations, under the parties' references.
    pub(crate) fn settle_with_references(&mut self, terms: &Terms, references: &[(Party, SettlementReference)]) {
        self.settle(terms, &[]);
        for (party, reference) in references {
            self.reference(*party, reference.clone());
        }
    }

    /// Withdraws an allocation. Its payer has to sign.
    pub fn withdraw(&mut self, allocation: &LiveOutput) -> &mut Self {
        if let Contract::Allocation(locked) = &allocation.contract {
            self.signer(locked.payer);
        }
        self.refund(allocation, Unlock::Withdraw)
    }

    /// Rejects terms and refunds their allocations. `party` must be a party to the terms, and must sign.
    pub fn reject(&mut self, terms: &Terms, allocations: &[LiveOutput], party: Party) -> &mut Self {
        self.add_terms(terms, TermsAction::Reject).signer(party);
        for allocation in allocations {
            self.refund(allocation, Unlock::Reject);
        }
        self
    }

    /// Refunds an expired allocation. This requires no signature, so anyone may do it.
    pub fn expire(&mut self, allocation: &LiveOutput) -> &mut Self {
        self.refund(allocation, Unlock::Expire)
    }

    /// Attaches a reference of `party` to the most recently added payment, issue or terms. The party must sign. The
    /// transaction is rejected if the party has used the reference before.
    pub fn reference(&mut self, party: Party, reference: SettlementReference) -> &mut Self {
        let Some(target) = self.reference_target else {
            return self.record_fault(Rejection::NoteInvalid { note: saturating::to_u16(self.notes.len()) }.into());
        };
        self.notes.push(Note::Reference { party, reference, target });
        self.signer(party)
    }

    /// Permanently sets an asset's name and number of decimal places. The asset's issuer must sign.
    pub fn describe(&mut self, description: AssetDescription) -> &mut Self {
        self.signer(description.asset.issuer).notes.push(Note::Description(description));
        self
    }

    /// Completes the transaction, and checks every rule that depends neither on signatures nor on the ledger's state.
    ///
    /// # Errors
    /// If an earlier builder call failed, a party has insufficient funds, or the transaction breaks a rule.
    pub fn prepare(&self) -> Result<Prepared, BuildFault> {
        self.clone().into_prepared()
    }

    /// Completes and validates the transaction. Unlike [`Self::prepare`], this consumes the builder instead of cloning
    /// it.
    pub(crate) fn into_prepared(mut self) -> Result<Prepared, BuildFault> {
        if let Some(fault) = self.first_fault.take() {
            return Err(fault);
        }
        let mut change = Vec::with_capacity(self.balances_by_party_and_asset.len());
        for ((party, asset), balance) in &self.balances_by_party_and_asset {
            if balance.is_negative() && !self.has_grant(party, asset) {
                let missing = checked_negate(*balance).ok_or(BuildFault::Overflow(*asset))?;
                return Err(BuildFault::Short { party: *party, asset: *asset, missing });
            }
            if *balance != Quantity::ZERO {
                change.push(Contract::Position(Position { asset: *asset, owner: *party, quantity: *balance }));
            }
        }
        let changes = self.supply_changes.into_iter().filter(|(_, quantity)| *quantity != Quantity::ZERO);
        let mut movements = self.movements;
        movements.outputs.extend(change);
        movements.supply = changes.map(|(asset, quantity)| SupplyChange { asset, quantity }).collect();
        let signers: Vec<Party> = self.signers.into_iter().collect();
        let seen_head = self.seen_head_override.or(self.observed_head.head_if_single_signer(&signers));
        let body =
            Body { notes: self.notes, ..self.context.build_body(seen_head, signers, Intent::Movements(movements)) };
        Prepared::validate_body(body, &self.context.identity, &self.context.limits).map_err(BuildFault::from)
    }

    fn has_grant(&self, party: &Party, asset: &AssetType) -> bool {
        self.movements.references.iter().any(|reference| match &reference.contract {
            Contract::Grant(grant) => grant.owner == *party && grant.asset == *asset,
            Contract::Position(_) | Contract::Allocation(_) => false,
        })
    }

    fn add_input(&mut self, output: &LiveOutput, unlock: Unlock) -> &mut Self {
        self.movements.inputs.push(Input { origin: output.origin, contract: output.contract, unlock });
        self
    }

    fn refund(&mut self, allocation: &LiveOutput, unlock: Unlock) -> &mut Self {
        match &allocation.contract {
            Contract::Allocation(locked) => {
                self.add_input(allocation, unlock).add_position_output(locked.return_to, locked.asset, locked.quantity)
            }
            Contract::Position(_) | Contract::Grant(_) => self.record_wrong_kind_fault(allocation, "an allocation"),
        }
    }

    fn add_payment(&mut self, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.reference_target = Some(ReferenceTarget::Payment(saturating::to_u16(self.movements.outputs.len())));
        self.add_position_output(to, asset, quantity)
    }

    fn add_position_output(&mut self, to: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.movements.outputs.push(Contract::Position(Position { asset, owner: to, quantity }));
        self
    }

    /// Records an error unless `quantity` is positive, because a negative payment would take funds from its receiver.
    fn require_positive(&mut self, part: Part, quantity: Quantity) -> &mut Self {
        if quantity.is_positive() {
            return self;
        }
        let next_index = if part == Part::Output { self.movements.outputs.len() } else { self.supply_changes.len() };
        self.record_fault(Rejection::QuantityOutOfRange { part, index: saturating::to_u16(next_index) }.into())
    }

    /// Debits the running balance of `from`. The payer must sign even if it pays only with funds received in the same
    /// transaction.
    fn debit(&mut self, from: Party, asset: AssetType, quantity: Quantity) -> &mut Self {
        self.signer(from).adjust_balance(from, asset, checked_negate(quantity))
    }

    fn adjust_balance(&mut self, party: Party, asset: AssetType, quantity: Option<Quantity>) -> &mut Self {
        let balance = self.balances_by_party_and_asset.entry((party, asset)).or_default();
        match quantity.and_then(|quantity| balance.checked_add(quantity)) {
            Some(sum) => *balance = sum,
            None => return self.record_fault(BuildFault::Overflow(asset)),
        }
        self
    }

    fn change_supply(&mut self, asset: AssetType, quantity: Option<Quantity>) -> &mut Self {
        let supply = self.supply_changes.entry(asset).or_default();
        match quantity.and_then(|quantity| supply.checked_add(quantity)) {
            Some(sum) => *supply = sum,
            None => return self.record_fault(BuildFault::Overflow(asset)),
        }
        self.signer(asset.issuer)
    }

    /// Adds terms and their action to the transaction, unless they are already present, as when several legs are
    /// proposed together.
    fn add_terms(&mut self, terms: &Terms, action: TermsAction) -> &mut Self {
        let entries = &mut self.movements.terms;
        let indices = self.terms_indexes_by_nonce.entry(terms.nonce).or_default();
        let is_same =
            |index: &usize| entries.get(*index).is_some_and(|entry| entry.action == action && entry.terms == *terms);
        let index = indices.iter().copied().find(is_same).unwrap_or(entries.len());
        if index == entries.len() {
            indices.push(index);
            entries.push(TermsEntry { action, terms: terms.clone() });
        }
        self.reference_target = Some(ReferenceTarget::Terms(saturating::to_u16(index)));
        self
    }

    fn record_wrong_kind_fault(&mut self, output: &LiveOutput, expected: &'static str) -> &mut Self {
        self.record_fault(BuildFault::WrongKind { output: output.id, expected })
    }

    fn record_fault(&mut self, fault: BuildFault) -> &mut Self {
        self.first_fault.get_or_insert(fault);
        self
    }
}

/// Builds an atomic group of two transactions, in which `second` spends the first output of `first`.
pub(crate) fn build_chained_atomic_group(
    first: Prepared,
    second: &mut TransactionBuilder,
) -> Result<Vec<Prepared>, BuildFault> {
    second.spend_all(first.outputs().first());
    group(vec![first, second.prepare()?], &second.context().limits)
}

fn checked_negate(quantity: Quantity) -> Option<Quantity> {
    Quantity::ZERO.checked_sub(quantity)
}
