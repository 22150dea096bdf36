//! `wallet history`: lists every transaction that changed a party's holdings, and its counterparties.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use client::holdings::CONCURRENT_LOOKUPS_MAX;
use client::{Client, Consistency, Consumed, Update, Watch};
use futures::{StreamExt, stream};
use ledger::controls::Force;
use ledger::transaction::ReceivedTransaction;
use ledger::view::LiveOutput;
use ledger::{AssetType, Command, EventKind, Intent, Leg, OutcomeRecord, Party, Sequence, SettlementReference};
use proto::{Problem, ProblemKind};
use serde_json::{Value, json};

use crate::cli::naming::NameFormatter;

/// The change that one transaction made to a party's holdings.
pub(super) struct HistoryEntry {
    outcome_record: OutcomeRecord,
    net_changes: BTreeMap<AssetType, i128>,
    /// For each asset, the parties that paid this party or were paid by it.
    counterparties_by_asset: BTreeMap<AssetType, BTreeSet<Party>>,
    /// The settlement references in this transaction that involve the wallet's party, each paired with the party that
    /// owns the reference.
    references: Vec<(Party, SettlementReference)>,
    /// Whether the transaction destroys supply, or is the issuer's payment to itself that gives a redemption its reference.
    is_part_of_redemption: bool,
    is_forced: bool,
}

/// Reads the changes to a party's holdings up to the newest batch. Returns the number of the first retained batch, and
/// the changes.
pub(super) async fn read(client: &Client, party: Party) -> anyhow::Result<(u64, Vec<HistoryEntry>)> {
    let newest_batch = client.position(Consistency::Linearizable).await?.batch;
    let mut first_batch = 1;
    let changes = loop {
        match fetch_history_entries(client, party, first_batch, newest_batch).await {
            // If the requested batches were pruned, restart from the earliest retained batch. This can happen
            // repeatedly, because pruning continues during the read.
            Err(Problem { kind: ProblemKind::PositionUnavailable, earliest_batch: Some(earliest), .. })
                if earliest > first_batch =>
            {
                first_batch = earliest;
            }
            read => break read?,
        }
    };
    let changes =
        stream::iter(changes).map(|change| with_counterparties(client, party, change)).buffered(CONCURRENT_LOOKUPS_MAX);
    Ok((first_batch, changes.collect::<Vec<_>>().await.into_iter().collect::<anyhow::Result<_>>()?))
}

async fn fetch_history_entries(
    client: &Client,
    party: Party,
    first_batch: u64,
    newest_batch: u64,
) -> Result<Vec<HistoryEntry>, Problem> {
    let watch = Watch { from_batch: first_batch, parties: vec![party], with_records: true };
    let mut changes = Vec::new();
    if first_batch > newest_batch {
        return Ok(changes);
    }
    let mut updates = client.updates(&watch).await?;
    let mut reached_batch = 0;
    while reached_batch < newest_batch {
        let stream_closed = || Err(Problem::new(ProblemKind::OutcomeUnknown, "the node closed the stream"));
        let update = updates.next().await.unwrap_or_else(stream_closed)?;
        reached_batch = update.head.batch;
        changes.extend(history_entries_in_batch(party, &update));
    }
    Ok(changes)
}

/// Returns the changes to a party's holdings in one batch, in log order. Quantities that are locked to a proposal still
/// count as held.
fn history_entries_in_batch(party: Party, update: &Update) -> Vec<HistoryEntry> {
    let mut by_sequence: BTreeMap<Sequence, BTreeMap<AssetType, i128>> = BTreeMap::new();
    let mut count = |sequence: Sequence, output: &LiveOutput, sign: i128| {
        if let (true, Some((asset, quantity))) = (output.contract.holder() == party, output.contract.value()) {
            let net = by_sequence.entry(sequence).or_default().entry(asset).or_default();
            *net = net.saturating_add(sign * quantity.minor_units());
        }
    };
    update.consumed.iter().for_each(|consumed| count(consumed.spender, &consumed.output, -1));
    update.created.iter().for_each(|output| count(output.place.sequence, output, 1));
    // Also credit outputs that were created and consumed within this batch, because the update lists them only as
    // consumed.
    let is_created_in_batch = |consumed: &&Consumed| {
        update.records.first().is_some_and(|first| consumed.output.place.sequence >= first.sequence)
    };
    update.consumed.iter().filter(is_created_in_batch).for_each(|consumed| {
        count(consumed.output.place.sequence, &consumed.output, 1);
    });
    let entry_of = |record: &OutcomeRecord| {
        let net = by_sequence.get(&record.sequence)?.clone();
        Some(HistoryEntry {
            outcome_record: record.clone(),
            net_changes: net,
            counterparties_by_asset: BTreeMap::new(),
            references: Vec::new(),
            is_part_of_redemption: false,
            is_forced: false,
        })
    };
    update.records.iter().filter_map(entry_of).collect()
}

/// Fetches the transaction, and adds its counterparties and references to the history entry.
async fn with_counterparties(client: &Client, party: Party, change: HistoryEntry) -> anyhow::Result<HistoryEntry> {
    let status = client.transaction(&change.outcome_record.transaction, Consistency::Local, true).await?;
    // Return the entry unchanged if the transaction body is unavailable, because it was just pruned or the node is
    // lagging.
    let Some(body) = status.body else { return Ok(change) };
    let decoded_transaction =
        ReceivedTransaction::decode(&body).context("cannot decode a transaction in the history")?;
    let mut nets: BTreeMap<(AssetType, Party), i128> = BTreeMap::new();
    let mut pay = |asset: AssetType, from: Party, to: Party, units: i128| {
        for (holder, units) in [(from, units.saturating_neg()), (to, units)] {
            let net = nets.entry((asset, holder)).or_default();
            *net = net.saturating_add(units);
        }
    };
    match &decoded_transaction.transaction().body.intent {
        Intent::Movements(movements) => {
            let inputs = movements.inputs.iter().map(|input| (&input.contract, -1));
            let outputs = movements.outputs.iter().map(|output| (output, 1));
            for (contract, sign) in inputs.chain(outputs) {
                if let Some((asset, quantity)) = contract.value() {
                    let net = nets.entry((asset, contract.holder())).or_default();
                    *net = net.saturating_add(quantity.minor_units().saturating_mul(sign));
                }
            }
        }
        Intent::Command(Command::Transfer { asset, from, to, quantity }) => {
            pay(*asset, *from, *to, quantity.minor_units());
        }
        Intent::Command(Command::Settle { terms }) => {
            terms.legs.iter().for_each(|leg| pay(leg.asset, leg.payer, leg.receiver, leg.quantity.minor_units()));
        }
    }
    let mut counterparties: BTreeMap<AssetType, BTreeSet<Party>> = BTreeMap::new();
    for ((asset, holder), units) in nets {
        let for_party = change.net_changes.get(&asset).copied().unwrap_or_default();
        if holder != party && units.signum() == -for_party.signum() && for_party != 0 {
            counterparties.entry(asset).or_default().insert(holder);
        }
    }
    let (body, events) = (&decoded_transaction.transaction().body, change.outcome_record.events(&decoded_transaction));
    let is_issuer_paying_itself = |leg: &Leg| [leg.payer, leg.receiver] == [leg.asset.issuer; 2];
    let is_start = matches!(&events[..], [event] if event.kind == EventKind::Paid && event.legs.iter().all(is_issuer_paying_itself));
    let destroys =
        matches!(&body.intent, Intent::Movements(it) if it.supply.iter().any(|it| !it.quantity.is_positive()));
    let for_party = events.into_iter().filter(|event| event.parties().any(|participant| participant == party));
    Ok(HistoryEntry {
        is_part_of_redemption: destroys || (is_start && body.atomic.is_some()),
        is_forced: Force::of(body).is_some(),
        counterparties_by_asset: counterparties,
        references: for_party.flat_map(|event| event.references).collect(),
        ..change
    })
}

/// Formats a log time as an RFC 3339 timestamp.
pub(super) fn format_log_time(log_time: ledger::LogTime) -> String {
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(log_time.unix_millis()));
    time.map_or_else(|| log_time.to_string(), |time| humantime::format_rfc3339_seconds(time).to_string())
}

impl HistoryEntry {
    pub(super) fn assets(&self) -> impl Iterator<Item = AssetType> {
        self.net_changes.keys().copied()
    }

    pub(super) fn to_text(&self, name_formatter: &NameFormatter) -> String {
        let Self { outcome_record: record, net_changes: net, .. } = self;
        let movements_text: String =
            net.iter().map(|(asset, quantity)| self.format_movement(asset, *quantity, name_formatter)).collect();
        let references_text: String = self
            .references
            .iter()
            .map(|(party, reference)| format!("  {}", name_formatter.format_reference(party, reference)))
            .collect();
        let note = match (self.is_part_of_redemption, net.values().all(|quantity| *quantity == 0)) {
            (_, true) if self.is_forced => "  (released or regrouped by the issuer)",
            (_, false) if self.is_forced => "  (forced by the issuer)",
            (true, true) => "  (starts a redemption)",
            (true, false) => "  (redemption)",
            (false, true) => "  (only locks, releases or regroups funds)",
            (false, false) => "",
        };
        format!(
            "{} at {}, {}{movements_text}{references_text}{note}",
            record.transaction,
            record.sequence,
            format_log_time(record.log_time)
        )
    }

    fn format_movement(&self, asset: &AssetType, quantity: i128, name_formatter: &NameFormatter) -> String {
        let counterparties: Vec<String> =
            self.counterparties(asset).map(|party| name_formatter.format_party(party)).collect();
        let direction = if quantity > 0 { "from" } else { "to" };
        let parties = if counterparties.is_empty() {
            String::new()
        } else {
            format!(" {direction} {}", counterparties.join(" and "))
        };
        format!(
            "  {} {}{parties}",
            name_formatter.format_quantity(asset, &format!("{quantity:+}")),
            name_formatter.format_asset(asset)
        )
    }

    fn counterparties(&self, asset: &AssetType) -> impl Iterator<Item = &Party> {
        self.counterparties_by_asset.get(asset).into_iter().flatten()
    }

    pub(super) fn to_json(&self) -> Value {
        let asset = |(asset, quantity): (&AssetType, &i128)| {
            let counterparties: Vec<String> = self.counterparties(asset).map(ToString::to_string).collect();
            json!({
                "asset": asset.to_string(),
                "quantity": quantity.to_string(),
                if *quantity > 0 { "from" } else { "to" }: counterparties,
            })
        };
        json!({
            "record": json::record(&self.outcome_record),
            "time": format_log_time(self.outcome_record.log_time),
            "net": self.net_changes.iter().map(asset).collect::<Vec<_>>(),
            "references": references_json(&self.references),
            "forced": self.is_forced,
        })
    }
}

pub(super) fn references_json(references: &[(Party, SettlementReference)]) -> Value {
    references
        .iter()
        .map(|(party, reference)| json!({ "party": party.to_string(), "reference": reference.as_str() }))
        .collect()
}
