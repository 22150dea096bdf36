//! The report on each line of a file, and the response file that is built from these reports.

use std::sync::Arc;

use bytes::Bytes;
use client::strategy::Unsettled;
use proto::Problem;
use trades::{
    FieldMappingReport, LineOutcome, LineStatus, QueuedOutcome, ResponseWriter, ReviewedTradeFile, SettledAmounts,
    TextAmount, UnreadableFile, UnsettledReason,
};

use super::spool::{SpoolReader, SpooledFile, spool_error};
use super::sums::{FileSumView, LineMovement};
use crate::base::disk::DeskDisk;
use crate::base::error::EngineError;
use crate::history::view::SettlementView;
use crate::instructions::QueuedView;
use crate::model::calendar::DeskTimeZone;
use crate::model::record::SettlementStatus;
use crate::model::written_terms::WrittenTerms;

/// The result of one line of a file.
#[derive(Debug)]
pub struct LineReport {
    /// The number of the line on which the row or message starts, counting from 1.
    pub line_number: u64,
    /// The reference under which the line settles.
    pub reference: Option<String>,
    /// A one-sentence description of the line, or `None` if the line could not be interpreted.
    pub description: Option<String>,
    /// The line's settlement status.
    pub status: LineStatus,
    /// A more detailed status than `status`, if the line is queued and has not settled.
    pub queued_outcome: Option<QueuedOutcome>,
    /// The line's queued instruction.
    pub instruction: Option<Box<QueuedView>>,
    /// Whether the line's hold, cancellation or other change applies only at this desk.
    pub is_change_local_to_desk: bool,
    /// The line's open or completed settlement.
    pub settlement: Option<SettlementView>,
    /// Whether the line had already settled. Set only in a dry run.
    pub was_already_settled: bool,
    /// Warnings that the line may be a duplicate, because an earlier use of its reference could be in pruned history.
    pub warnings: Vec<String>,
    /// The error, if the line failed.
    pub error: Option<EngineError>,
    /// Why the line has not settled. Determines the ISO 20022 reason code.
    pub unsettled_reason: Option<UnsettledReason>,
    /// How the file's columns or XML elements were interpreted. Set only in the report on the file's first line.
    pub column_interpretation: Option<Box<FieldMappingReport>>,
    /// The totals that the whole file would move. Set only in the last report of a dry run, and only on request.
    pub file_totals: Option<Vec<FileSumView>>,
    /// The party that sent the line's message.
    pub(super) sending_party: Option<ledger::Party>,
    /// The amounts that the line would move. Set only in a dry run.
    pub(super) movements: Vec<LineMovement>,
    /// The sender's own reference and the terms as written. Set only if the line failed.
    pub(crate) reference_and_written_terms: Option<Box<(Option<String>, WrittenTerms)>>,
}

impl LineReport {
    /// Returns the line's status as displayed to users.
    pub fn status_name(&self) -> &'static str {
        self.queued_outcome.map_or(self.status.name(), |queued_outcome| queued_outcome.status.name())
    }

    /// Returns the line's description, error and warnings as one text.
    pub fn detail(&self) -> String {
        let parts = [self.description.clone(), self.error.as_ref().map(EngineError::detail)];
        let detail = parts.into_iter().flatten().collect::<Vec<_>>().join(": ");
        self.warnings.iter().fold(detail, |detail, warning| format!("{detail}. WARNING: {warning}"))
    }

    /// Adds the warnings of the line's settlement. A valid line without a settlement gets `unused_reference_warnings`
    /// instead.
    pub(super) fn with_warnings(self, unused_reference_warnings: &[String]) -> Self {
        let warnings = match &self.settlement {
            Some(settlement) => settlement.warnings.clone(),
            None if self.description.is_some() && !self.was_already_settled => unused_reference_warnings.to_vec(),
            None => Vec::new(),
        };
        Self { warnings, ..self }
    }

    /// Returns the settled amounts, from the journal's event or else from the settled queued instruction.
    fn settled_amounts(&self) -> Option<SettledAmounts> {
        let event =
            self.settlement.as_ref().filter(|it| it.status == SettlementStatus::Settled).zip(self.sending_party);
        let from_queued = || {
            let queued_instruction = self.instruction.as_ref()?;
            Some([
                Some(queued_instruction.settlement.as_ref()?.delivered.as_str()),
                queued_instruction.receive.as_deref(),
            ])
        };
        let [delivered, received] =
            event.map(|(event, party)| event.delivered_and_received(&party)).or_else(from_queued)?.map(|text| {
                let (number, symbol) = text?.split('@').next()?.split_once(' ')?;
                Some(TextAmount { number: number.to_owned(), asset: symbol.to_owned() })
            });
        Some(SettledAmounts { delivered, received })
    }

    fn outcome(&self, zone: DeskTimeZone) -> LineOutcome {
        LineOutcome {
            settled_amounts: self.settled_amounts(),
            status: self.status,
            queued_outcome: self.queued_outcome,
            detail: self
                .column_interpretation
                .iter()
                .filter(|it| !it.is_for_xml_file)
                .fold(self.detail(), |detail, reading| format!("{detail} [{reading}]")),
            error_code: self.error.as_ref().map(EngineError::code),
            reason: self.unsettled_reason,
            may_be_duplicate: !self.warnings.is_empty(),
            is_outcome_unknown: self.error.as_ref().is_some_and(EngineError::is_outcome_unknown),
            transaction_id_and_time: self
                .settlement
                .as_ref()
                .map(|it| (it.transaction.clone(), zone.format_rfc3339(it.log_time))),
        }
    }

    pub(super) const fn new(line: u64, reference: Option<String>) -> Self {
        Self {
            line_number: line,
            reference,
            description: None,
            status: LineStatus::DryRunPassed,
            queued_outcome: None,
            instruction: None,
            is_change_local_to_desk: false,
            settlement: None,
            was_already_settled: false,
            warnings: Vec::new(),
            error: None,
            unsettled_reason: None,
            column_interpretation: None,
            file_totals: None,
            sending_party: None,
            movements: Vec::new(),
            reference_and_written_terms: None,
        }
    }

    pub(super) fn add_remark(&mut self, remark: &str) {
        self.description = self.description.take().map(|sentence| format!("{sentence} ({remark})"));
    }

    /// Sets `is_change_local_to_desk` if the line's hold is not recorded on the ledger. Called for every report, so
    /// that no report wrongly suggests that other desks will honour the hold.
    pub(super) fn flag_unpublished_hold(&mut self) {
        match &self.instruction {
            Some(queued) => self.is_change_local_to_desk |= queued.local_only,
            None if self.status == LineStatus::NotDue && self.unsettled_reason == Some(UnsettledReason::Held) => {
                self.is_change_local_to_desk = true;
                self.add_remark("local_only: this hold applies only to files at this desk");
            }
            None => {}
        }
    }

    pub(super) fn set_settlement(&mut self, settlement: SettlementView) {
        self.status = if settlement.status == SettlementStatus::Open {
            LineStatus::AwaitingCounterparty
        } else {
            LineStatus::Settled
        };
        self.settlement = Some(settlement);
    }

    pub(super) fn set_not_due(&mut self, reason: UnsettledReason, remark: &str) {
        self.add_remark(remark);
        (self.status, self.unsettled_reason) = (LineStatus::NotDue, Some(reason));
    }

    /// Marks the line as failed. Any settlement stays in the report, such as the proposal of a trade whose acceptance
    /// failed.
    pub(super) fn with_error(mut self, error: EngineError) -> Self {
        if self.status == LineStatus::AwaitingCounterparty {
            self.add_remark("its proposal stays open");
        }
        let has_shortfall = matches!(&error, EngineError::InsufficientFunds(_))
            || matches!(&error, EngineError::TransactionNotSent(cause) if matches!(**cause, Unsettled::Shortage(_)));
        let is_taken = matches!(&error, EngineError::ReferenceTaken(_));
        let reason = has_shortfall
            .then_some(UnsettledReason::PartyInsufficientFunds)
            .or(is_taken.then_some(UnsettledReason::InvalidReference))
            .or(self.unsettled_reason);
        Self { status: LineStatus::Failed, queued_outcome: None, error: Some(error), unsettled_reason: reason, ..self }
    }
}

/// Writes the response to a trade file, in the same format as that file.
#[derive(Debug)]
pub struct ResponseFile {
    /// The value for `Content-Type`, including the charset.
    pub media_type: String,
    /// The file extension: `csv` or `xml`.
    pub extension: &'static str,
    disk: Arc<dyn DeskDisk>,
    zone: DeskTimeZone,
    /// The writer that formats the response, or `None` after a write has failed.
    writer: Option<Box<ResponseWriter<SpoolReader>>>,
}

impl ResponseFile {
    pub(super) fn new(
        disk: &Arc<dyn DeskDisk>,
        review: &ReviewedTradeFile,
        file: &SpooledFile,
        zone: DeskTimeZone,
    ) -> Result<Self, UnreadableFile> {
        let writer = Some(Box::new(review.response_writer(file.reader())?));
        Ok(Self {
            media_type: review.media_type(),
            extension: review.extension(),
            disk: Arc::clone(disk),
            zone,
            writer,
        })
    }

    /// Formats `reports` and returns the next bytes of the response. Every report must be passed, in line order.
    pub async fn format_reports(&mut self, reports: &[LineReport]) -> Result<Bytes, Problem> {
        let outcomes: Vec<LineOutcome> = reports.iter().map(|report| report.outcome(self.zone)).collect();
        let mut writer =
            self.writer.take().ok_or_else(|| spool_error("an earlier part of the response could not be written"))?;
        let (bytes, writer) = self
            .disk
            .run(move || {
                let mut bytes = Vec::new();
                (
                    outcomes.iter().try_for_each(|outcome| writer.write_line(outcome, &mut bytes)).map(|()| bytes),
                    writer,
                )
            })
            .await?;
        let bytes = bytes.map_err(spool_error)?;
        self.writer = Some(writer);
        Ok(bytes.into())
    }

    /// Returns the last bytes of the response.
    pub async fn finish(self) -> Result<Bytes, Problem> {
        let writer = self.writer.ok_or_else(|| spool_error("an earlier part of the response could not be written"))?;
        let final_bytes = self.disk.run(move || {
            let mut bytes = Vec::new();
            writer.finish(&mut bytes).map(|()| bytes.into())
        });
        final_bytes.await?.map_err(spool_error)
    }
}
