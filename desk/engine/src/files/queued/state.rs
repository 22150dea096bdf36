//! Adds the state of a queued instruction to a line's report.

use ledger::Party;
use proto::Problem;
use trades::{LineStatus, QueuedOutcome, QueuedStatus, TradeDifference, UnsettledReason};

use crate::files::lines::FileSession;
use crate::files::report::LineReport;
use crate::instructions::{FieldDifference, QueuedState, QueuedView};
use crate::model::position::JournalCursor;
use crate::model::request::{QueuedAction, QueuedChange};

impl FileSession {
    /// Adds the instruction's current state to `report`, and returns whether that state is final. `changes` are the
    /// changes that a dry run would make.
    pub(super) async fn report_instruction_state(
        &self,
        party: Party,
        number: u64,
        changes: &[QueuedChange],
        report: &mut LineReport,
    ) -> Result<bool, Problem> {
        let (view, is_purchase) = self
            .runner
            .instruction_service
            .file_change_processor()
            .instruction_view_and_is_buyer(&self.caller.visibility(), number)
            .await?;
        let is_final = view.state.is_final();
        report.description.get_or_insert_with(|| view.understood.clone());
        if view.version > 1 && !self.dry_run {
            let is_as_stated = report.description.as_ref() == Some(&view.understood);
            report.add_remark(&if is_as_stated {
                "as amended".to_owned()
            } else {
                format!("as amended: {}", view.understood)
            });
        }
        match report_status_for_state(view.state) {
            None if self.dry_run => {
                report.was_already_settled = true;
                report.add_remark("already settled, and will not settle again");
            }
            None => {
                report.status = LineStatus::Settled;
                self.add_settlement(party, &view, report).await?;
            }
            Some(status) if self.dry_run => {
                let changes: Vec<&str> = changes.iter().map(QueuedChange::past_participle).collect();
                let effect = if changes.is_empty() {
                    "would not change".to_owned()
                } else {
                    format!("would be {}", changes.join(" and "))
                };
                report.add_remark(&format!("the instruction is already queued, is {}, and {effect}", status.name()));
            }
            Some(status) => {
                let party_name = self.planner.names().address_book().party_text(&party);
                let is_caused_by_counterparty = match status {
                    QueuedStatus::OnHold => !view.hold,
                    QueuedStatus::InsufficientFunds => !view.lacking.is_empty() && !view.lacking.contains(&party_name),
                    QueuedStatus::AwaitingApproval
                    | QueuedStatus::NotDue
                    | QueuedStatus::Unmatched
                    | QueuedStatus::Settling
                    | QueuedStatus::Cancelled
                    | QueuedStatus::Expired => false,
                };
                let is_matched = (view.action != QueuedAction::Pay && view.action != QueuedAction::Issue)
                    .then_some(view.matched || view.action == QueuedAction::Swap);
                report.status = if is_final { LineStatus::NotDue } else { LineStatus::AwaitingCounterparty };
                report.queued_outcome = Some(QueuedOutcome { status, is_matched, is_caused_by_counterparty });
                report.add_remark(&explain_queued_state(&view));
                let first_difference = view.near_matches.first().and_then(|near| near.differences.first());
                report.unsettled_reason = first_difference.map(|difference| mismatch_reason(difference, is_purchase));
            }
        }
        report.instruction = Some(Box::new(view));
        Ok(is_final)
    }

    /// Adds the unchanged queued instruction to the report of a failed line.
    pub(super) async fn report_unchanged_instruction(
        &self,
        party: Party,
        number: u64,
        report: &mut LineReport,
    ) -> Result<(), Problem> {
        let (view, _) = self
            .runner
            .instruction_service
            .file_change_processor()
            .instruction_view_and_is_buyer(&self.caller.visibility(), number)
            .await?;
        let remark = format!("the queued instruction under its reference is {}", view.state.display_name());
        match report.description.is_some() {
            true => report.add_remark(&remark),
            false => report.description = Some(remark),
        }
        self.add_settlement(party, &view, report).await?;
        report.instruction = Some(Box::new(view));
        Ok(())
    }

    async fn add_settlement(&self, party: Party, view: &QueuedView, report: &mut LineReport) -> Result<(), Problem> {
        let Some(settled) = &view.settlement else { return Ok(()) };
        let position = settled.position.parse().ok().and_then(JournalCursor::journal_position);
        let record = match position {
            Some(position) => self.runner.journal.event_at(position).await?,
            None => None,
        };
        match record.filter(|record| record.transaction.to_string() == settled.transaction) {
            Some(record) => report.settlement = Some(self.runner.presenter.view(&record, Some(party)).await?),
            None => report.add_remark(&format!("in transaction {}", settled.transaction)),
        }
        Ok(())
    }
}

fn explain_queued_state(view: &QueuedView) -> String {
    let near = view.near_matches.first().map(|near| {
        let fields =
            near.differences.iter().map(|it| format!("{} {}, not {}", it.field.replace('_', " "), it.theirs, it.ours));
        format!("; {}'s {:?} has {}", view.counterparty, near.reference, fields.collect::<Vec<_>>().join(", and "))
    });
    let file =
        view.file.filter(|_| view.state == QueuedState::AwaitingApproval).map(|file| format!(", with file {file}"));
    format!("{}{}{}", view.reason, near.unwrap_or_default(), file.unwrap_or_default())
}

pub(super) const fn queued_outcome(status: QueuedStatus) -> QueuedOutcome {
    QueuedOutcome { status, is_matched: None, is_caused_by_counterparty: false }
}

/// Maps an instruction's state to its status in a report. Returns `None` if the instruction has settled.
const fn report_status_for_state(state: QueuedState) -> Option<QueuedStatus> {
    Some(match state {
        QueuedState::AwaitingApproval => QueuedStatus::AwaitingApproval,
        QueuedState::OnHold => QueuedStatus::OnHold,
        QueuedState::NotDue => QueuedStatus::NotDue,
        QueuedState::Unmatched => QueuedStatus::Unmatched,
        QueuedState::LackingFunds => QueuedStatus::InsufficientFunds,
        QueuedState::Settling => QueuedStatus::Settling,
        QueuedState::Settled => return None,
        QueuedState::Cancelled => QueuedStatus::Cancelled,
        QueuedState::Expired => QueuedStatus::Expired,
    })
}

fn mismatch_reason(FieldDifference { field, ours, theirs }: &FieldDifference, is_purchase: bool) -> UnsettledReason {
    let asset_of = |amount: &str| amount.split_once(' ').map(|(_, asset)| asset.to_owned());
    UnsettledReason::TermsMismatch(match (*field, is_purchase) {
        ("direction", _) => TradeDifference::Direction,
        ("security", true) => TradeDifference::ReceivedAsset,
        ("security", false) => TradeDifference::DeliveredAsset,
        ("quantity", true) => TradeDifference::ReceivedQuantity,
        ("quantity", false) => TradeDifference::DeliveredQuantity,
        ("cash", true) if asset_of(ours) != asset_of(theirs) => TradeDifference::DeliveredAsset,
        ("cash", false) if asset_of(ours) != asset_of(theirs) => TradeDifference::ReceivedAsset,
        ("cash", true) => TradeDifference::DeliveredQuantity,
        ("cash", false) => TradeDifference::ReceivedQuantity,
        ("settlement_date", _) => TradeDifference::SettlementDate,
        _ => return UnsettledReason::ReferenceMismatch,
    })
}
