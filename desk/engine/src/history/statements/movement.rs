//! Converts the effects of transactions on a party's outputs into movements.
//!
//! A transaction's movements always add up to its net effect, even if the journal is missing events. See
//! [`ledger::books`].

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use client::Update;
use ledger::books::{AssetBalance, MinorUnits, MovementCause, PartyEffect, PartyMovement};
use ledger::view::LiveOutput;
use ledger::{AssetType, LogTime, Party, Sequence, SettlementReference, TransactionId};
use serde::Serialize;
use utoipa::ToSchema;

use crate::history::journal::{GapCause, JournalGap};
use crate::model::marker::is_marker;
use crate::model::record::SettlementRecord;

/// Why a balance changed. `swap` is one leg of a swap. `lock` locks a proposal's funds, and `unlock` frees them.
/// `transfer` is a redemption, or the net effect of a transaction without a reference, such as a wallet's payment or
/// issue. `unknown` is like `transfer`, but falls in a gap of the desk's journal, so the transaction may have had a reference. `gap` is the
/// net change in batches that the ledger pruned before the desk had read them.
// Do not reorder the variants, because their encoding is stored in the movement database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum MovementKind {
    Payment,
    Issue,
    Swap,
    Lock,
    Unlock,
    Transfer,
    Unknown,
    Gap,
    // JSON shows this as a payment with a flag, because generated clients refuse new values.
    #[serde(skip)]
    Forced,
}

impl MovementKind {
    /// Returns the name used in statement files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Payment => "payment",
            Self::Issue => "issue",
            Self::Swap => "swap",
            Self::Lock => "lock",
            Self::Unlock => "unlock",
            Self::Transfer => "transfer",
            Self::Unknown => "unknown",
            Self::Gap => "gap",
            Self::Forced => "forced",
        }
    }
}

/// One change of a party's balance. The encoding is part of the movement store's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Movement {
    /// Why the balance changed.
    pub kind: MovementKind,
    /// The asset whose balance changed.
    pub asset: AssetType,
    /// The signed change in the free and locked balances.
    pub change: AssetBalance,
    /// The counterparty of the movement, if a journal event identifies it.
    pub counterparty: Option<Party>,
    /// The party's own reference.
    pub reference: Option<SettlementReference>,
    /// The counterparty's reference, or the issuer's for a forced transfer.
    pub counterparty_reference: Option<SettlementReference>,
    /// The journal position of the event that caused the movement.
    pub event_position: Option<u64>,
}

impl Movement {
    pub(super) const fn without_event(kind: MovementKind, asset: AssetType, change: AssetBalance) -> Self {
        Self {
            kind,
            asset,
            change,
            counterparty: None,
            reference: None,
            counterparty_reference: None,
            event_position: None,
        }
    }

    fn with_event(self, event: &SettlementRecord, party: &Party, leg: usize) -> Self {
        let other_party = event.legs.get(leg).map(|leg| if leg.payer == *party { leg.receiver } else { leg.payer });
        let counterparty = other_party.filter(|other_party| other_party != party);
        let other_owner =
            if event.is_forced() { Some(self.asset.issuer).filter(|issuer| issuer != party) } else { counterparty };
        Self {
            kind: if event.is_forced() { MovementKind::Forced } else { self.kind },
            counterparty,
            reference: event.reference_of(party),
            counterparty_reference: other_owner.and_then(|owner| event.reference_of(&owner)),
            event_position: Some(event.journal_position),
            ..self
        }
    }
}

/// The balance movements of one party in one transaction, or its net change over a gap of pruned history. The encoding
/// is part of the movement store's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Posting {
    /// The log time of the transaction's batch or, for a posting that summarises pruned history, the end of the pruned
    /// range.
    pub time: LogTime,
    /// The transaction's log position or, for a posting that summarises pruned history, the first log position after
    /// the pruned range.
    pub sequence: Sequence,
    /// The transaction's batch or, for a posting that summarises pruned history, the first batch after the pruned
    /// range.
    pub batch: u64,
    /// The transaction's id. It is `None` if the posting summarises pruned history, or if the ledger pruned the batch
    /// before the desk could fetch the id.
    pub transaction: Option<TransactionId>,
    /// The party's movements. Never empty.
    pub movements: Vec<Movement>,
}

impl Posting {
    /// Whether the party delivers an asset in one settlement of this transaction, and receives it in another.
    pub fn is_netted(&self) -> bool {
        let settlement_movements =
            self.movements.iter().filter(|it| matches!(it.kind, MovementKind::Swap | MovementKind::Payment));
        let (delivered, received): (Vec<&Movement>, Vec<_>) =
            settlement_movements.partition(|it| it.change.total() < MinorUnits::ZERO);
        delivered.iter().any(|one| {
            received.iter().any(|other| other.asset == one.asset && other.event_position != one.event_position)
        })
    }
}

#[derive(Debug)]
struct TransactionEffect {
    time: LogTime,
    batch: u64,
    id: Option<TransactionId>,
    effects_by_party: BTreeMap<Party, (PartyEffect, Vec<SettlementRecord>)>,
}

/// The accumulated effects of consecutive batches on a set of parties.
#[derive(Debug, Default)]
pub(super) struct BatchEffects {
    effects_by_log_position: BTreeMap<Sequence, TransactionEffect>,
    /// The events of redemptions, by the log position of the transaction that destroys the funds.
    redemptions: BTreeMap<Sequence, SettlementRecord>,
    changed_output_count: usize,
}

impl BatchEffects {
    /// The number of outputs that were created or consumed.
    pub(super) const fn changed_output_count(&self) -> usize {
        self.changed_output_count
    }

    /// Adds the outputs of `parties` that a ledger update created or consumed. Earlier updates must have covered all
    /// their outputs from before log position `first`.
    pub(super) fn add_update(&mut self, update: &Update, first: Sequence, parties: &BTreeSet<Party>) {
        let is_held = |output: &LiveOutput| parties.contains(&output.contract.holder());
        let consumed_outputs = update.consumed.iter().filter(|consumed_outputs| is_held(&consumed_outputs.output));
        // Also look for new outputs among the consumed outputs, because `created` may omit an output that was consumed
        // in the same batch.
        let created =
            update.created.iter().chain(consumed_outputs.clone().map(|consumed_outputs| &consumed_outputs.output));
        let created = created.filter(|output| is_held(output) && output.place.sequence >= first);
        let created: BTreeMap<_, _> = created.map(|output| (output.place, output)).collect();
        let (time, batch) = (update.head.log_time, update.head.batch);
        for output in created.into_values() {
            let transaction = self.transaction_effect_mut(output.place.sequence, time, batch);
            transaction.id = Some(output.origin.transaction);
            transaction
                .effects_by_party
                .entry(output.contract.holder())
                .or_default()
                .0
                .add_output(&output.contract, true);
            self.changed_output_count += 1;
        }
        for consumed_outputs in consumed_outputs {
            let (contract, transaction) = (
                &consumed_outputs.output.contract,
                self.transaction_effect_mut(consumed_outputs.spender, time, batch),
            );
            transaction.effects_by_party.entry(contract.holder()).or_default().0.add_output(contract, false);
            self.changed_output_count += 1;
        }
    }

    /// Attaches a journal event to its transaction, for each of `parties` that the event involves. This includes a
    /// party that has no output in the transaction because its legs offset each other.
    pub(super) fn add_event(&mut self, event: &SettlementRecord, parties: &BTreeSet<Party>) {
        if event.is_redemption() {
            // The reference belongs to a payment to oneself, which precedes the redemption and changes no balance.
            self.redemptions.insert(event.sequence().plus(1), event.clone());
            return;
        }
        // Ignore the event of a payment without a reference, so that the payment is always classified as a `transfer`,
        // whether or not the node reported an event.
        let has_terms_or_reference = event.terms_id.is_some() || !event.references.is_empty();
        for party in event
            .parties()
            .intersection(parties)
            .filter(|_| has_terms_or_reference && !event.is_from_ledger_state() && !is_marker(&event.legs))
        {
            let transaction = self.transaction_effect_mut(event.sequence(), event.time, event.batch);
            transaction.id = Some(event.transaction);
            transaction.effects_by_party.entry(*party).or_default().1.push(event.clone());
        }
    }

    /// Returns the batches with transactions whose ids are unknown because they only consumed outputs.
    pub(super) fn batches_missing_ids(&self) -> BTreeSet<u64> {
        self.effects_by_log_position.values().filter(|effect| effect.id.is_none()).map(|effect| effect.batch).collect()
    }

    /// Fills in the missing transaction ids from the transaction records in a ledger update.
    pub(super) fn fill_transaction_ids(&mut self, update: &Update) {
        for record in &update.records {
            self.effects_by_log_position
                .entry(record.sequence)
                .and_modify(|effect| effect.id = Some(record.transaction));
        }
    }

    /// Converts the effects into postings, in log order. `gaps` are the journal's gaps.
    pub(super) fn into_postings(self, gaps: &[JournalGap]) -> Vec<(Party, Posting)> {
        let mut postings = Vec::new();
        for (sequence, TransactionEffect { time, batch, id, effects_by_party: parties }) in self.effects_by_log_position
        {
            for (party, (effect, events)) in parties {
                let hides_events = |gap: &JournalGap| {
                    !matches!(gap.cause, GapCause::AddedPast | GapCause::UnknownProposal)
                        && (gap.from.sequence..gap.until.sequence).contains(&sequence)
                        && gap.parties.contains(&party)
                };
                let mut movements = build_movements(effect, &party, &events, !gaps.iter().any(hides_events));
                if let Some(event) = self.redemptions.get(&sequence).filter(|event| event.involves(&party)) {
                    movements = movements.into_iter().map(|it| it.with_event(event, &party, 0)).collect();
                }
                if !movements.is_empty() {
                    postings.push((party, Posting { time, sequence, batch, transaction: id, movements }));
                }
            }
        }
        postings
    }

    fn transaction_effect_mut(&mut self, sequence: Sequence, time: LogTime, batch: u64) -> &mut TransactionEffect {
        self.effects_by_log_position.entry(sequence).or_insert(TransactionEffect {
            time,
            batch,
            id: None,
            effects_by_party: BTreeMap::new(),
        })
    }
}

fn build_movements(
    effect: PartyEffect,
    party: &Party,
    events: &[SettlementRecord],
    has_all_events: bool,
) -> Vec<Movement> {
    let contents: Vec<_> =
        events.iter().map(|event| (event.event_kind, event.terms_id, event.legs.as_slice())).collect();
    let describe = |PartyMovement { cause, asset, change, event_and_leg_index: leg, .. }| {
        let kind = match cause {
            MovementCause::Payment => MovementKind::Payment,
            MovementCause::Issue => MovementKind::Issue,
            MovementCause::Swap => MovementKind::Swap,
            MovementCause::Lock => MovementKind::Lock,
            MovementCause::Unlock => MovementKind::Unlock,
            MovementCause::Unexplained if has_all_events => MovementKind::Transfer,
            MovementCause::Unexplained => MovementKind::Unknown,
        };
        let movement = Movement::without_event(kind, asset, change);
        match leg {
            Some((event, leg)) => movement.with_event(&events[event], party, leg),
            None => movement,
        }
    };
    effect.into_movements(party, &contents, has_all_events).into_iter().map(describe).collect()
}
