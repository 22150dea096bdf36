//! The model of the settlement API: the list of the events in the log that involve the applications' parties.

use std::collections::BTreeMap;

use ledger::batch::{BatchFault, BatchRecord};
use ledger::{AssetType, EventKind, Leg, Limits, Party, SettlementEvent};

use crate::history::sdk::{SdkAmount, SdkReference, SdkSettlement, SdkState, SdkTransfer};

/// The settlement events in a ledger's log that involve the test applications' parties.
#[derive(Debug, Clone, Default)]
pub struct SettlementLog {
    /// The events, in log order.
    pub events: Vec<LoggedEvent>,
    /// The batches in which the change to a party's holdings does not match the batch's events.
    pub unexplained_batches: Vec<u64>,
    /// The log time of the last batch, in milliseconds.
    pub last_batch_time_ms: u64,
    /// The last batch that the ledger has pruned, or 0.
    pub last_pruned_batch: u64,
}

/// A change of a settlement's state.
#[derive(Debug, Clone)]
pub struct LoggedEvent {
    /// The kind of change.
    pub kind: EventKind,
    /// The settlement's new state. Its `references` are only those that this event consumed.
    pub settlement: SdkSettlement,
    /// The index of the proposal event that this event settles or otherwise closes.
    pub proposal_index: Option<usize>,
    /// The log time, in milliseconds.
    pub time_ms: u64,
    /// The expiry time of the proposal, in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

impl SettlementLog {
    /// Appends the events of the next batch that involve these parties.
    pub fn append(&mut self, batch: &BatchRecord, parties: &[Party]) -> Result<(), BatchFault> {
        let update = batch.update(&Limits::V1)?;
        self.last_batch_time_ms = batch.head.log_time.unix_millis();
        let mut unexplained: BTreeMap<(Party, AssetType), i128> = BTreeMap::new();
        let consumed = update.consumed.iter().map(|(output, _)| (output.contract, -1));
        for (contract, sign) in update.created.iter().map(|output| (output.contract, 1)).chain(consumed) {
            if let Some((asset, quantity)) = contract.value().filter(|_| parties.contains(&contract.holder())) {
                *unexplained.entry((contract.holder(), asset)).or_default() += sign * quantity.minor_units();
            }
        }
        for event in update.events.iter().filter(|event| event.parties().any(|party| parties.contains(&party))) {
            for leg in event.legs.iter().filter(|_| state_after(event.kind) == SdkState::Settled) {
                *unexplained.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
                if event.kind != EventKind::Issued {
                    *unexplained.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
                }
            }
            self.push(event, batch.head.batch);
        }
        if unexplained.values().any(|quantity| *quantity != 0) {
            self.unexplained_batches.push(batch.head.batch);
        }
        Ok(())
    }

    fn push(&mut self, event: &SettlementEvent, batch: u64) {
        let terms = event.terms.map(|terms| terms.to_string());
        let proposal_index = terms.as_ref().filter(|_| event.kind != EventKind::Proposed).and_then(|_| {
            self.events.iter().rposition(|it| it.kind == EventKind::Proposed && it.settlement.terms == terms)
        });
        let references = event.references.iter();
        let settlement = SdkSettlement {
            state: state_after(event.kind),
            transaction: event.transaction.to_string(),
            batch: Some(batch),
            terms,
            transfers: match proposal_index {
                Some(proposal_index) => self.events[proposal_index].settlement.transfers.clone(),
                None => event.legs.iter().map(to_sdk_transfer).collect(),
            },
            references: references
                .map(|(party, reference)| SdkReference { party: party.to_string(), reference: reference.to_string() })
                .collect(),
            repeat: false,
        };
        let expires_ms = event.allocations.first().map(|(_, locked)| locked.expires_at.unix_millis());
        self.events.push(LoggedEvent {
            kind: event.kind,
            settlement,
            proposal_index,
            time_ms: self.last_batch_time_ms,
            expires_ms,
        });
    }
}

impl LoggedEvent {
    pub(super) fn involves(&self, party: &str) -> bool {
        self.settlement.transfers.iter().any(|transfer| transfer.payer == party || transfer.receiver == party)
    }

    /// Whether the event has these transfers, in any order.
    pub(super) fn has_transfers(&self, transfers: &[SdkTransfer]) -> bool {
        let logged = &self.settlement.transfers;
        logged.len() == transfers.len() && logged.iter().all(|transfer| transfers.contains(transfer))
    }
}

const fn state_after(kind: EventKind) -> SdkState {
    match kind {
        EventKind::Paid | EventKind::Issued | EventKind::Settled => SdkState::Settled,
        EventKind::Proposed => SdkState::Proposed,
        EventKind::Rejected => SdkState::Rejected,
        EventKind::Withdrawn => SdkState::Withdrawn,
        EventKind::Expired => SdkState::Expired,
    }
}

fn to_sdk_transfer(leg: &Leg) -> SdkTransfer {
    let amount = SdkAmount { asset: leg.asset.to_string(), minor_units: leg.quantity.minor_units() };
    SdkTransfer { payer: leg.payer.to_string(), receiver: leg.receiver.to_string(), amount }
}
