//! Formats queued instructions for API responses, with party names, decimal amounts and the reason for each state.

use std::sync::Arc;

use ledger::{EventKind, Leg, NoteId, Party, Quantity};
use proto::Problem;
use serde::Serialize;
use utoipa::ToSchema;

use super::book::InstructionBook;
use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedOutcome, QueuedState};
use super::hold::HoldReason;
use super::matching::{SideField, TradeSide};
use super::publisher::UNPUBLISHED_CHANGE_NOTICE;
use super::queues::Shortfall;
use super::reconcile::Reconciler;
use super::steps::HistoryStep;
use crate::base::error::EngineError;
use crate::model::calendar::SettlementDate;
use crate::model::control::{ApprovalStatus, BlockingReason};
use crate::model::record::format_rfc3339;
use crate::model::request::QueuedAction;
use crate::model::visibility::Visibility;

pub(super) const TERMS_CONFLICT_MESSAGE: &str = "its reference has different terms at another desk, or was amended after this \
    desk's data was copied. Amend the instruction to match the other desk, or cancel it here, which cancels it at \
    all desks";

/// The current state of a queued instruction.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = KeptInstruction)]
#[expect(missing_docs, reason = "the undocumented fields mirror the request")]
pub struct QueuedView {
    pub reference: String,
    pub party: String,
    pub state: QueuedState,
    /// Why the instruction is in this state.
    pub reason: String,
    /// A one-sentence summary of the instruction.
    pub understood: String,
    pub action: QueuedAction,
    pub counterparty: String,
    pub deliver: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    /// The counterparty's reference, for a swap or a matched trade.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty_reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement_date: Option<String>,
    pub last_day: String,
    pub priority: u8,
    /// Whether this instruction itself has a hold. A trade is also `on_hold` while its matched side is on hold.
    pub hold: bool,
    /// Whether the instruction is a matched trade.
    pub matched: bool,
    /// In the state `lacking_funds`, the parties with insufficient funds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub lacking: Vec<String>,
    /// For an unmatched trade, the counterparty's trades that nearly match.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub near_matches: Vec<NearMatch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement: Option<QueuedSettlement>,
    /// True until the latest hold, release, approval, amendment or cancellation is recorded on the ledger, where other
    /// desks can see it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub local_only: bool,
    /// A description of the violation, if the reference settled despite a hold, cancellation, amendment or missing
    /// approval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exception: Option<String>,
    /// The instruction's version, which starts at 1 and increases by 1 with each amendment.
    pub version: u32,
    /// The audit trail, oldest first.
    pub history: Vec<QueuedStep>,
    /// The id of the file that submitted the instruction.
    #[serde(skip)]
    pub file: Option<u64>,
    #[serde(skip)]
    pub(super) number: u64,
    /// The ids of this instruction's references that have a hold, cancellation, amendment or approval requirement which
    /// other desks must honour.
    #[serde(skip)]
    pub(super) bound: Vec<NoteId>,
}

/// A trade of the counterparty that nearly matches.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct NearMatch {
    /// The counterparty's reference.
    pub reference: String,
    /// The fields that differ.
    pub differences: Vec<FieldDifference>,
}

/// A field in which two sides of a trade differ.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct FieldDifference {
    /// The name of the field: `direction`, `security`, `quantity`, `cash`, `settlement_date` or `common_reference`.
    pub field: &'static str,
    /// The value in this instruction.
    pub ours: String,
    /// The value in the counterparty's instruction. For `common_reference`, this is always the placeholder text
    /// `another one`, because only a hash of the reference is known.
    pub theirs: String,
}

/// The settlement of a queued instruction.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = KeptSettlement)]
pub struct QueuedSettlement {
    /// The transaction id.
    pub transaction: String,
    /// The cursor of the settlement's event.
    pub position: String,
    /// The amount that the party delivered. Cash settles at the seller's amount.
    pub delivered: String,
    /// Whether the instruction settled by netting.
    pub netted: bool,
}

/// An entry in a queued instruction's history.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = KeptStep)]
pub struct QueuedStep {
    /// The time, in RFC 3339 format.
    pub time: String,
    /// The actor that made the change: the name of a token, or `the desk`.
    pub by: String,
    /// The action, such as `kept it` (queued the instruction) or `put it on hold`.
    pub what: String,
}

/// A preview of queueing or changing an instruction.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = KeptPreview)]
pub struct QueuedPreview {
    /// Marks the response as a preview. The value is always true.
    pub dry_run: bool,
    /// The instruction's reference.
    pub reference: String,
    /// A one-sentence summary of the instruction.
    pub understood: String,
    /// When the instruction would settle.
    pub when: String,
    /// Whether the instruction would need approval from a different access token.
    pub needs_approval: bool,
    /// Whether the request is a duplicate, so that nothing would change.
    pub repeats: bool,
}

/// A point-in-time copy of an instruction's state, from which its API view is built.
#[derive(Debug)]
pub(super) struct InstructionSnapshot {
    pub(super) instruction: QueuedInstruction,
    state: QueuedState,
    last_attempt_error: Option<String>,
    /// The party whose keys the instruction is waiting for, if nothing else blocks it.
    blocked_party: Option<Party>,
    /// The settlement date of the instruction, or else of its matched side.
    settlement_date: Option<SettlementDate>,
    /// The accounts that have insufficient funds for the instruction. If an earlier instruction has reserved an
    /// account's funds, its reference is included.
    shortfalls_with_reserver_reference: Vec<(Shortfall, Option<String>)>,
    near_matches: Vec<(String, TradeSide, Vec<SideField>)>,
}

impl InstructionSnapshot {
    pub(super) fn from_ended_instruction(entry: QueuedInstruction) -> Self {
        Self {
            state: entry.state,
            instruction: entry,
            last_attempt_error: None,
            blocked_party: None,
            settlement_date: None,
            shortfalls_with_reserver_reference: Vec::new(),
            near_matches: Vec::new(),
        }
    }

    /// Takes a snapshot of an open instruction. Returns `None` if the instruction has ended.
    pub(super) fn from_book(book: &InstructionBook, number: u64) -> Option<Self> {
        let open = book.open_instructions.get(&number)?;
        let members = |number| {
            book.instructions_settling_together(number)
                .into_iter()
                .filter_map(|it| Some(&book.open_instructions.get(&it)?.instruction))
        };
        let reserved_by = |shortfall: &Shortfall| {
            let mut references = members(shortfall.reserved_by?.1).flat_map(QueuedInstruction::references);
            references
                .find(|(party, _)| *party == shortfall.funding_need.account.0)
                .map(|(_, reference)| reference.to_string())
        };
        let shortfalls = open.queue_rank.map(|rank| book.funding_queues.shortfalls(rank)).unwrap_or_default();
        let near_matches = open
            .instruction
            .trade_side()
            .filter(|_| open.instruction.matched_side.is_none())
            .map(|side| book.unmatched_sides.near_matches(&side));
        let with_reference = |(id, side, fields)| Some((book.side_reference(id)?.to_string(), side, fields));
        Some(Self {
            instruction: open.instruction.clone(),
            state: open.totals_contribution.state,
            last_attempt_error: open.last_attempt_error.clone(),
            blocked_party: book
                .blocked_signer(&book.instructions_settling_together(number))
                .filter(|_| book.blocking_state(&open.instruction).is_none()),
            settlement_date: members(number).find_map(|entry| entry.details.date),
            shortfalls_with_reserver_reference: shortfalls
                .into_iter()
                .map(|shortfall| (shortfall, reserved_by(&shortfall)))
                .collect(),
            near_matches: near_matches.into_iter().flatten().filter_map(with_reference).collect(),
        })
    }
}

/// Converts queued instructions into the views and previews that the API returns.
#[derive(Debug)]
pub(super) struct InstructionRenderer {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) reconciler: Arc<Reconciler>,
}

impl InstructionRenderer {
    pub(super) async fn render_view(
        &self,
        visibility: &Visibility,
        snapshot: InstructionSnapshot,
    ) -> Result<QueuedView, Problem> {
        let (book, entry, state) = (self.dependencies.names.address_book(), &snapshot.instruction, snapshot.state);
        let (details, text) = (&entry.details, |reference: &ledger::SettlementReference| reference.to_string());
        let mut settlement = None;
        if let Some((QueuedOutcome::Settled { transaction, journal_cursor: position, legs, is_netted }, _)) =
            &entry.outcome
        {
            let settled_leg = legs.iter().find(|leg| leg.payer == entry.party()).unwrap_or(&details.delivered_leg);
            let (transaction, position) = (transaction.to_string(), position.clone());
            settlement = Some(QueuedSettlement {
                transaction,
                position,
                delivered: self.amount_text(settled_leg).await?,
                netted: *is_netted,
            });
        }
        let tolerance_leg = Some(Leg { quantity: entry.cash_tolerance, ..details.delivered_leg })
            .filter(|it| it.quantity != Quantity::ZERO);
        let shortfalls =
            snapshot.shortfalls_with_reserver_reference.iter().filter(|_| state == QueuedState::LackingFunds);
        let partner = entry.matched_side.as_ref().map(|(_, reference)| reference);
        let step = |step: &HistoryStep| QueuedStep {
            time: format_rfc3339(step.time),
            by: step.actor.clone(),
            what: step.event.to_string(),
        };
        let is_bound = state == QueuedState::Cancelled
            || entry.blocking_reason().is_some()
            || entry.controls.amendment.is_some()
            || (entry.has_unpublished_controls() && !state.is_final());
        let bound_references = if is_bound { entry.reference_ids() } else { Vec::new() };
        let local_only = (entry.has_unpublished_controls() && !state.is_final())
            || bound_references.iter().any(|it| {
                self.dependencies.stop_enforcer.lock_reference_states().pending_cancellations.contains_key(it)
            });
        let reason =
            self.state_reason(visibility, &snapshot).await? + &self.describe_reference_reuse(visibility, entry).await?;
        Ok(QueuedView {
            number: entry.serial_number,
            bound: bound_references,
            local_only,
            exception: entry.controls.violation_description.clone(),
            reference: text(&entry.reference),
            party: book.party_text(&entry.party()),
            state,
            reason: if local_only { format!("{reason}. {UNPUBLISHED_CHANGE_NOTICE}") } else { reason },
            understood: self.describe(entry).await?,
            action: details.action,
            counterparty: book.party_text(&details.counterparty()),
            deliver: self.amount_text(&details.delivered_leg).await?,
            receive: self.optional_amount_text(details.received_leg).await?,
            counterparty_reference: details.counterparty_reference.as_ref().or(partner).map(text),
            common_reference: details.common_reference.as_ref().map(text),
            tolerance: self.optional_amount_text(tolerance_leg).await?,
            settlement_date: details.date.map(|date| date.to_string()),
            last_day: entry.last_settlement_date.to_string(),
            priority: details.priority,
            hold: (!entry.holds().is_empty() || entry.blocking_reason() == Some(BlockingReason::TermsConflict))
                && !state.is_final(),
            matched: partner.is_some() || (settlement.is_some() && details.action == QueuedAction::Trade),
            lacking: shortfalls.map(|(shortfall, _)| book.party_text(&shortfall.funding_need.account.0)).collect(),
            near_matches: self.near_matches(&snapshot).await?,
            settlement,
            version: entry.version,
            history: entry.history.iter().map(step).collect(),
            file: entry.file_id,
        })
    }

    pub(super) async fn render_preview(
        &self,
        entry: &QueuedInstruction,
        repeats: bool,
    ) -> Result<QueuedPreview, EngineError> {
        let needs_approval = entry.approval == ApprovalStatus::Pending;
        let counterparty = self.dependencies.names.address_book().party_text(&entry.details.counterparty());
        let conditions = [
            needs_approval.then(|| "another token has approved it".to_owned()),
            entry.holds().first().map(|_| "it is released".to_owned()),
            (entry.blocking_reason() == Some(BlockingReason::TermsConflict))
                .then(|| "it is amended to match the other desk".to_owned()),
            entry
                .trade_side()
                .filter(|_| entry.matched_side.is_none())
                .map(|_| format!("{counterparty}'s side matches it")),
            (entry.details.action != QueuedAction::Issue).then(|| "funds are available".to_owned()),
        ];
        let conditions: Vec<String> = conditions.into_iter().flatten().collect();
        let from = Some(self.dependencies.calendar.first_business_day(entry.details.date))
            .filter(|date| *date > self.dependencies.calendar.today())
            .map_or("now".to_owned(), |it| it.to_string());
        let when = match &entry.outcome {
            Some((QueuedOutcome::Settled { .. }, _)) => "The instruction has settled.".to_owned(),
            Some((QueuedOutcome::Cancelled(_) | QueuedOutcome::Expired(_), _)) => {
                "The instruction will never settle.".to_owned()
            }
            None if entry.blocking_reason() == Some(BlockingReason::Cancelled) => {
                "The instruction is cancelled, and will never settle.".to_owned()
            }
            None if conditions.is_empty() => format!("The instruction can settle from {from} onwards."),
            None => {
                format!(
                    "The instruction can settle from {from} until {}, as soon as {}.",
                    entry.last_settlement_date,
                    conditions.join(" and ")
                )
            }
        };
        let (reference, description) = (entry.reference.to_string(), self.describe(entry).await?);
        Ok(QueuedPreview { dry_run: true, reference, understood: description, when, needs_approval, repeats })
    }

    async fn describe(&self, entry: &QueuedInstruction) -> Result<String, Problem> {
        let kind = if entry.details.action == QueuedAction::Issue { EventKind::Issued } else { EventKind::Paid };
        let legs = self.dependencies.presenter.legs_text(&entry.details.legs(), kind).await?;
        if entry.cash_tolerance == Quantity::ZERO {
            return Ok(legs);
        }
        let tolerance =
            self.dependencies.assets.amount_text(&entry.details.delivered_leg.asset, entry.cash_tolerance).await?;
        Ok(format!("{legs}; the cash may differ by {tolerance} at most"))
    }

    async fn state_reason(&self, visibility: &Visibility, snapshot: &InstructionSnapshot) -> Result<String, Problem> {
        let entry = &snapshot.instruction;
        let counterparty_name = self.dependencies.names.address_book().party_text(&entry.details.counterparty());
        if let Some(party) = snapshot.blocked_party.filter(|_| snapshot.state == QueuedState::OnHold) {
            let blocked_reason =
                self.dependencies.names.blocked_reason(&party).filter(|_| visibility.includes_party(&party));
            return Ok(blocked_reason.unwrap_or_else(|| {
                format!(
                    "the desk is waiting for the keys of {}",
                    self.dependencies.names.address_book().party_text(&party)
                )
            }));
        }
        Ok(match (snapshot.state, &entry.outcome) {
            (_, Some((QueuedOutcome::Settled { is_netted: false, .. }, _))) => "the instruction has settled".to_owned(),
            (_, Some((QueuedOutcome::Settled { is_netted: true, .. }, _))) => {
                "the instruction has settled by netting".to_owned()
            }
            (_, Some((QueuedOutcome::Cancelled(by), _))) => format!("{by} has cancelled it"),
            (_, Some((QueuedOutcome::Expired(QueuedState::Settling), _))) => {
                format!("its last day was {}", entry.last_settlement_date)
            }
            (_, Some((QueuedOutcome::Expired(state), _))) => {
                format!(
                    "the instruction was still {} at the end of {}",
                    state.display_name(),
                    entry.last_settlement_date
                )
            }
            (QueuedState::AwaitingApproval, _) => {
                format!("a token other than {} must approve it", entry.author_token_names.join(" and "))
            }
            (QueuedState::OnHold, _)
                if entry.blocking_reason() == Some(BlockingReason::TermsConflict)
                    && !matches!(entry.desk_hold, Some(HoldReason::Suspended(_))) =>
            {
                TERMS_CONFLICT_MESSAGE.to_owned()
            }
            (QueuedState::OnHold, _) if entry.holds().is_empty() => format!("{counterparty_name} has its side on hold"),
            (QueuedState::OnHold, _) => entry.holds().iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            (QueuedState::NotDue, _) => match self.dependencies.calendar.first_business_day(snapshot.settlement_date) {
                day if Some(day) == snapshot.settlement_date => format!("the instruction is due on {day}"),
                day => format!("the instruction is due on the next business day, {day}"),
            },
            (QueuedState::Unmatched, _) if entry.has_open_offer => {
                format!("the trade is offered on the ledger, and {counterparty_name} has not accepted it yet")
            }
            (QueuedState::Unmatched, _) if entry.is_counterparty_remote => {
                format!(
                    "{counterparty_name} has not offered the trade yet. A seller at another desk makes its offer once the \
                    trade is due and the seller can deliver"
                )
            }
            (QueuedState::Unmatched, _) => format!("{counterparty_name} has not sent a matching side to this desk yet"),
            (QueuedState::LackingFunds, _) if !snapshot.shortfalls_with_reserver_reference.is_empty() => {
                self.describe_shortfalls(visibility, snapshot).await?
            }
            (_, None) => match &snapshot.last_attempt_error {
                Some(failure) => format!("the desk will retry after {failure}"),
                None => "a settlement attempt is in progress".to_owned(),
            },
        })
    }

    /// For a cancelled or expired instruction, describes any other settlement that has used its references.
    async fn describe_reference_reuse(
        &self,
        visibility: &Visibility,
        entry: &QueuedInstruction,
    ) -> Result<String, Problem> {
        if let Some(exception) = &entry.controls.violation_description {
            return Ok(format!(". Exception: {exception}. Reconcile it with the counterparty"));
        }
        if !matches!(entry.state, QueuedState::Cancelled | QueuedState::Expired) {
            return Ok(String::new());
        }
        for reference in entry.references().iter().filter(|(party, _)| visibility.includes_party(party)) {
            if let Some(record) = self.reconciler.settlement_with_reference(reference).await? {
                let (status, transaction) = (record.status().name(), record.transaction);
                return Ok(format!(
                    ". However, a settlement under its reference is {status}: see transaction {transaction}"
                ));
            }
        }
        Ok(String::new())
    }

    async fn describe_shortfalls(
        &self,
        visibility: &Visibility,
        snapshot: &InstructionSnapshot,
    ) -> Result<String, Problem> {
        let mut reasons = Vec::new();
        for (Shortfall { funding_need: need, free_balance: free, .. }, reserved_by) in
            &snapshot.shortfalls_with_reserver_reference
        {
            let (party, asset) = &need.account;
            let (name, required) = (
                self.dependencies.names.address_book().party_text(party),
                self.dependencies.assets.amount_text(asset, need.quantity).await?,
            );
            let free = self.dependencies.assets.amount_text(asset, free).await?;
            reasons.push(match reserved_by {
                _ if !visibility.includes_party(party) => format!("{name} cannot deliver {required} yet"),
                Some(earlier) => format!("{name} must deliver {required}, but its {free} are reserved for {earlier:?}"),
                None => format!("{name} must deliver {required}, but has {free} available"),
            });
        }
        Ok(reasons.join("; "))
    }

    async fn near_matches(&self, snapshot: &InstructionSnapshot) -> Result<Vec<NearMatch>, Problem> {
        let (Some(own_side), mut near_matches) = (snapshot.instruction.trade_side(), Vec::new()) else {
            return Ok(Vec::new());
        };
        for (reference, other, fields) in snapshot.near_matches.iter().filter(|(.., fields)| !fields.is_empty()) {
            let mut differences = Vec::new();
            for field in fields {
                let (name, mut ours) = self.field_name_and_value(&own_side, *field).await?;
                if *field == SideField::CommonReference {
                    ours = snapshot.instruction.details.common_reference.iter().map(ToString::to_string).collect();
                }
                differences.push(FieldDifference {
                    field: name,
                    ours,
                    theirs: self.field_name_and_value(other, *field).await?.1,
                });
            }
            near_matches.push(NearMatch { reference: reference.clone(), differences });
        }
        Ok(near_matches)
    }

    /// Returns the name and display value of one field of a buyer's or seller's side of a trade.
    async fn field_name_and_value(
        &self,
        side: &TradeSide,
        field: SideField,
    ) -> Result<(&'static str, String), Problem> {
        Ok(match field {
            SideField::Direction => ("direction", if side.is_buyer { "buys" } else { "sells" }.to_owned()),
            SideField::Security => {
                ("security", self.dependencies.names.address_book().asset_text(&side.security.asset))
            }
            SideField::Quantity => ("quantity", self.amount_text(&side.security).await?),
            SideField::CashAmount => ("cash", self.amount_text(&side.cash).await?),
            SideField::Date => ("settlement_date", side.date.iter().map(ToString::to_string).collect()),
            // Show a placeholder, because only the hash of the common reference is known.
            SideField::CommonReference => ("common_reference", "another one".to_owned()),
        })
    }

    async fn amount_text(&self, leg: &Leg) -> Result<String, Problem> {
        self.dependencies.assets.amount_text(&leg.asset, leg.quantity).await
    }

    async fn optional_amount_text(&self, leg: Option<Leg>) -> Result<Option<String>, Problem> {
        match leg {
            Some(leg) => self.amount_text(&leg).await.map(Some),
            None => Ok(None),
        }
    }
}
