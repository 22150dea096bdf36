//! Derives the settlements in a file, and their states, from the file's events.

use std::collections::BTreeMap;

use ledger::controls::is_forced_payment;
use ledger::{
    Allocation, AssetType, Body, Command, Contract, EventKind, Hash, Intent, Leg, LogTime, NoteId, OutcomeRecord,
    Party, Quantity, Sequence, SettlementEvent, SettlementReference, TermsId, TransactionId,
};

use super::VerifiedTransaction;
use super::backing::underpaid_signers;
use crate::transaction::netted::as_netted_payment;
use crate::transaction::text::quoted_text;

/// The settlement state that a receipt or proof file proves. Only `Settled` is final, because a file cannot show events
/// that happened after it was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ProofVerdict {
    /// Every leg was paid.
    Settled,
    /// Funds were allocated to the terms. The file does not show whether they later settled or were refunded.
    Proposed,
    /// A party rejected the terms, and the allocated funds were refunded.
    Rejected,
    /// A payer withdrew the funds that it had allocated to the terms.
    Withdrawn,
    /// The allocated funds expired and were refunded.
    Expired,
    /// The file shows several settlements, and they are not all in the same state.
    Mixed,
    /// A transaction took effect, but the file shows no payment and no terms.
    Committed,
    /// The ledger rejected the transaction, which had no effect.
    Failed,
}

impl ProofVerdict {
    /// Returns the verdict's lower-case name, such as `settled`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Settled => "settled",
            Self::Proposed => "proposed",
            Self::Rejected => "rejected",
            Self::Withdrawn => "withdrawn",
            Self::Expired => "expired",
            Self::Mixed => "mixed",
            Self::Committed => "committed",
            Self::Failed => "failed",
        }
    }

    const fn from_event_kind(event: EventKind) -> Self {
        match event {
            EventKind::Paid | EventKind::Issued | EventKind::Settled => Self::Settled,
            EventKind::Proposed => Self::Proposed,
            EventKind::Rejected => Self::Rejected,
            EventKind::Withdrawn => Self::Withdrawn,
            EventKind::Expired => Self::Expired,
        }
    }
}

/// A payment or trade, with the details that a verified file proves.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProvedSettlement {
    /// The id of the terms, or of the payment's reference. A payment without a reference uses its transaction id.
    pub id: Hash,
    /// The settlement's state: `Settled`, `Proposed`, `Rejected`, `Withdrawn` or `Expired`.
    pub state: ProofVerdict,
    /// The kind of event that produced the settlement's state.
    pub event: EventKind,
    /// The transaction that produced the settlement's state.
    pub transaction: TransactionId,
    /// The log time at which the settlement reached its state.
    pub time: LogTime,
    /// The id of the settlement's terms. `None` for a payment, unless the payment was settled through netting.
    pub terms: Option<TermsId>,
    /// The settlement's legs. Empty if the file contains only a withdrawal or an expiry, which do not reveal the terms.
    pub legs: Vec<Leg>,
    /// The settlement's references that appear in the file, each with the party that owns it, oldest first.
    pub references: Vec<(Party, SettlementReference)>,
    /// The allocations that were created or refunded when the settlement reached its state.
    pub allocations: Vec<Allocation>,
    /// The log position of the settlement's first transaction in the file.
    pub first_sequence: Sequence,
}

impl ProvedSettlement {
    /// Whether the asset's issuer and its controller made this payment from a holder's funds, without its consent.
    #[must_use]
    pub fn is_forced(&self) -> bool {
        (self.event, self.terms) == (EventKind::Paid, None)
            && is_forced_payment(&self.legs, self.references.iter().map(|(owner, _)| owner))
    }

    fn new(id: Hash, event: EventKind, record: &OutcomeRecord) -> Self {
        Self {
            id,
            state: ProofVerdict::from_event_kind(event),
            event,
            transaction: record.transaction,
            time: record.log_time,
            terms: None,
            legs: Vec::new(),
            references: Vec::new(),
            allocations: Vec::new(),
            first_sequence: record.sequence,
        }
    }

    fn apply_event(&mut self, event: &SettlementEvent, record: &OutcomeRecord) {
        let state = ProofVerdict::from_event_kind(event.kind);
        let is_later = record.transaction != self.transaction && self.state != ProofVerdict::Settled;
        if is_later || state <= self.state {
            (self.state, self.event) = (state, event.kind);
            (self.transaction, self.time) = (record.transaction, record.log_time);
            self.allocations = event.allocations.iter().map(|(_, locked)| *locked).collect();
        }
        self.terms = event.terms;
        self.merge_event_details(event);
    }

    /// Adds the legs and references from one of the settlement's events.
    pub(super) fn merge_event_details(&mut self, event: &SettlementEvent) {
        if self.legs.is_empty() {
            self.legs.clone_from(&event.legs);
        }
        for reference in &event.references {
            if !self.references.contains(reference) {
                self.references.push(reference.clone());
            }
        }
    }

    /// Infers a payment from a transaction without events. Returns `None` unless the transaction only moves or issues
    /// one asset from a single payer.
    fn infer_payment(record: &OutcomeRecord, body: &Body) -> Option<Self> {
        let (event, legs) = match &body.intent {
            Intent::Command(Command::Transfer { asset, from, to, quantity }) => {
                (EventKind::Paid, vec![Leg { payer: *from, receiver: *to, asset: *asset, quantity: *quantity }])
            }
            Intent::Command(Command::Settle { .. }) => return None,
            Intent::Movements(movements) => {
                let mut gains = BTreeMap::<(AssetType, Party), i128>::new();
                let spent = movements.inputs.iter().map(|input| (&input.contract, -1));
                for (contract, sign) in spent.chain(movements.outputs.iter().map(|output| (output, 1))) {
                    let Contract::Position(position) = contract else { return None };
                    let gain = gains.entry((position.asset, position.owner)).or_default();
                    *gain = gain.checked_add(position.quantity.minor_units().checked_mul(sign)?)?;
                }
                let mut payers: Vec<_> = gains.iter().filter(|(_, gain)| **gain < 0).map(|(key, _)| *key).collect();
                let event = match movements.supply.as_slice() {
                    [] => EventKind::Paid,
                    [issued] if issued.quantity.is_positive() => {
                        payers.push((issued.asset, issued.asset.issuer));
                        EventKind::Issued
                    }
                    _ => return None,
                };
                let [(asset, payer)] = payers[..] else { return None };
                let leg = |((_, receiver), gain)| Leg { payer, receiver, asset, quantity: Quantity::new(gain) };
                (event, gains.into_iter().filter(|(_, gain)| *gain > 0).map(leg).collect())
            }
        };
        Some(Self { legs, ..Self::new(Hash::from_bytes(*record.transaction.as_bytes()), event, record) })
    }
}

impl VerifiedTransaction {
    /// Returns the transaction as a settlement if it is a plain, committed payment without a reference. Returns `None`
    /// for any other transaction.
    pub(super) fn unreferenced_payment(&self) -> Option<ProvedSettlement> {
        let committed_transaction = self
            .transaction
            .as_ref()
            .filter(|_| self.events.is_empty() && self.receipt.record.outcome.is_committed())?;
        ProvedSettlement::infer_payment(&self.receipt.record, &committed_transaction.transaction().body)
    }
}

/// The id of the settlement that an event belongs to.
pub(super) fn settlement_id(event: &SettlementEvent) -> Hash {
    Hash::from_bytes(match (event.terms, event.references.first()) {
        (Some(terms), _) => *terms.as_bytes(),
        (None, Some((party, reference))) => *NoteId::of_reference(party, reference).as_bytes(),
        (None, None) => *event.transaction.as_bytes(),
    })
}

/// Groups the events of `transactions`, which must be in log order, into settlements sorted by id. Also returns a
/// message for each payment that was omitted because its receiver gains less than the stated amount.
pub(super) fn group_into_settlements(transactions: &[VerifiedTransaction]) -> (Vec<ProvedSettlement>, Vec<String>) {
    let (mut settlements, mut omitted_payments) = (BTreeMap::new(), Vec::new());
    for VerifiedTransaction { receipt, events, transaction, .. } in transactions {
        let underpaid =
            transaction.as_ref().map(|it| underpaid_signers(&it.transaction().body, events)).unwrap_or_default();
        for event in events {
            let netted_payment = as_netted_payment(event);
            let event = netted_payment.as_ref().unwrap_or(event);
            if let (EventKind::Paid | EventKind::Issued, [leg], [(_, reference), ..]) =
                (event.kind, &event.legs[..], &event.references[..])
                && underpaid.contains(&(leg.receiver, leg.asset))
            {
                let reference = quoted_text(reference.as_str());
                omitted_payments.push(format!(
                    "the payment {reference}, which is left out: its receiver gains less than the transaction claims"
                ));
                continue;
            }
            let id = settlement_id(event);
            // a pruned reference can be reused, so distinguish payments with the same reference by log position
            let payment = event.terms.is_none().then_some(event.sequence);
            let new_settlement = || ProvedSettlement::new(id, event.kind, &receipt.record);
            settlements.entry((id, payment)).or_insert_with(new_settlement).apply_event(event, &receipt.record);
        }
    }
    (settlements.into_values().collect(), omitted_payments)
}
