//! A file line with its plan, its parties and references, and its relations to the other lines of the file.

use client::{look_alike, plain_text, quoted_text};
use ledger::{LogTime, Party};
use proto::{Problem, ProblemKind};
use trades::{
    AdditionalIdentifier, DueStatus, FileLine, IdentifierRole, IsoMessageDetails, LineOperation, QueueingOptions,
};

use super::amendments::MergedOptionalFields;
use super::immediate::counterparts::CounterpartMatch;
use super::immediate::line_state::LineIdentity;
use super::lines::FileSession;
use super::plan::{LineAction, LinePlan};
use super::repeats::{LineEffect, RelatedLines};
use crate::base::error::EngineError;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::written_terms::WrittenTerms;

#[derive(Debug)]
pub(super) struct PlannedLine {
    pub(super) line_number: u64,
    pub(super) reference: Option<String>,
    /// When the line is due. A time that has already passed is stored as `Now`.
    pub(super) due_status: DueStatus,
    pub(super) plan: Result<LinePlan, EngineError>,
    pub(super) iso_message: Option<IsoMessageDetails>,
    /// The party that sent a sese.020 cancellation request, even if the request is rejected.
    pub(super) canceller: Option<Party>,
    pub(super) written_terms: WrittenTerms,
    pub(super) queueing_options: QueueingOptions,
    /// Whether the line should be queued, if it is not queued already.
    pub(super) is_queueable: bool,
    /// The queued instructions that use one of this line's references, as `(party, instruction number)`.
    pub(super) queued_instructions: Vec<(Party, u64)>,
    /// The number of the last line in the file that amends the instruction with this line's reference.
    pub(super) last_amendment_line: Option<u64>,
    /// The merged optional fields of the rows that this line amends. Empty unless this line is the last amendment of
    /// its reference.
    pub(super) merged_optional_fields: MergedOptionalFields,
    /// The party and references that identify this line, with one entry for each party that the line acts for.
    pub(super) identities: Vec<LineIdentity>,
    pub(super) related_lines: RelatedLines,
    pub(super) counterpart: Option<CounterpartMatch>,
    /// The number of the line that accepts, rejects or withdraws this line's proposal.
    pub(super) proposal_response_line: Option<u64>,
    /// Whether the desk's journal contains any hold or cancellation. If not, the lookups for this line can be skipped.
    pub(super) may_be_held_or_cancelled: bool,
    /// Whether the desk's journal contains any delivery that an ISO 20022 message made for a trade. If not, the check
    /// for a duplicate delivery can be skipped.
    pub(super) may_be_already_delivered: bool,
}

impl PlannedLine {
    /// Returns the line's effect on the instruction with its reference, such as settling or cancelling it. Returns
    /// `None` for a due line whose party the caller cannot act for, because that line cannot conflict with other lines.
    pub(super) fn effect(&self) -> Option<LineEffect> {
        Some(match self.due_status {
            DueStatus::Cancelled => LineEffect::CancelsInstruction,
            DueStatus::Held => LineEffect::HoldsInstruction,
            DueStatus::OnDate(_) | DueStatus::AtTime(_) if self.is_queueable => LineEffect::SettlesInstruction,
            DueStatus::OnDate(_) | DueStatus::AtTime(_) => LineEffect::PostponesInstruction,
            DueStatus::Now if self.is_unauthorised_for_party() => return None,
            DueStatus::Now if self.plan.is_err() => LineEffect::InvalidLine,
            DueStatus::Now => LineEffect::SettlesInstruction,
        })
    }

    pub(super) fn is_unauthorised_for_party(&self) -> bool {
        self.plan
            .as_ref()
            .is_err_and(|error| matches!(error, EngineError::NoKey(_)) || error.code() == ProblemKind::Forbidden.code())
    }

    pub(super) fn is_cancellation_request(&self) -> bool {
        self.iso_message.as_ref().is_some_and(|message| message.cancellation_target.is_some())
    }

    /// Returns the reference by which a cancellation identifies this line: a message's `TxId`, or else the row's
    /// reference.
    pub(super) fn identifying_reference(&self) -> Option<&str> {
        self.iso_message.as_ref().map(|message| message.instruction_id.as_str()).or(self.reference.as_deref())
    }

    /// Returns the references that the line affects, each with its party if known.
    pub(super) fn affected_references(&self) -> Vec<(String, Option<Party>)> {
        let normalise = |text: &str| plain_text(text).into_owned();
        match &self.plan {
            Err(_) => self.identifying_reference().map(|text| (normalise(text), self.canceller)).into_iter().collect(),
            Ok(_) => self
                .identities
                .iter()
                .map(|name| (normalise(name.identifying_reference().as_str()), Some(name.party)))
                .collect(),
        }
    }
}

impl FileSession {
    pub(super) async fn plan_line(&self, line: FileLine) -> PlannedLine {
        let FileLine {
            line_number: number,
            reference,
            legacy_references: earlier_references,
            due_status: effective_due_status,
            operation: order,
            iso_details: mut message,
            queueing_options: queued_terms,
        } = line;
        let is_time_reached = matches!(effective_due_status, DueStatus::AtTime(instant) if self.is_time_reached(LogTime::from_unix_millis(instant)).await);
        let written_terms = order.as_ref().map(WrittenTerms::from_line).unwrap_or_default();
        let canceller = match message.as_ref().and_then(|keys| Some((keys, keys.cancellation_target.as_deref()?))) {
            Some((keys, stated)) => Some(Box::pin(self.cancelling_party(keys, stated)).await),
            None => None,
        };
        let plan_result = async {
            let mut order: LineOperation = order.map_err(|fault| Problem::bad_request(fault.field, fault.reason))?;
            if let Some(party) = canceller.clone().transpose()? {
                order = LineOperation::Cancellation { party: Some(party.address()) };
            }
            let plan = self.planner.plan(&*self.caller, reference.as_deref(), &earlier_references, order).await?;
            let identities = match &message {
                Some(message) => Box::pin(self.message_identities(&plan, message)).await?,
                None => plan
                    .consumed_references
                    .iter()
                    .map(|(party, it)| LineIdentity::for_row(*party, it.clone()))
                    .collect(),
            };
            if effective_due_status == DueStatus::Now || is_time_reached {
                check_reference_column_unchanged(
                    reference.as_deref().unwrap_or_default(),
                    &earlier_references,
                    &identities,
                )?;
            }
            Ok((plan, identities))
        };
        let (plan, identities) = plan_result
            .await
            .map_or_else(|error| (Err(error), Vec::new()), |(plan, identities)| (Ok(plan), identities));
        // Treat a rejected cancellation request as a hold. It cancels nothing, but prevents the matching instructions
        // in the same file from settling.
        let effective_due_status =
            if canceller.is_some() && plan.is_err() { DueStatus::Held } else { effective_due_status };
        message.iter_mut().for_each(|message| message.additional_identifiers = Vec::new());
        PlannedLine {
            line_number: number,
            reference,
            due_status: if is_time_reached { DueStatus::Now } else { effective_due_status },
            is_queueable: plan.as_ref().is_ok_and(|plan| self.is_queueable(plan, effective_due_status)),
            queueing_options: queued_terms,
            canceller: canceller.and_then(Result::ok),
            queued_instructions: Vec::new(),
            last_amendment_line: None,
            merged_optional_fields: MergedOptionalFields::default(),
            plan,
            iso_message: message,
            written_terms,
            identities,
            related_lines: RelatedLines::default(),
            counterpart: None,
            proposal_response_line: None,
            may_be_held_or_cancelled: false,
            may_be_already_delivered: false,
        }
    }

    /// Whether `instant` had passed when the file's execution started, and the ledger's log time has also reached it.
    pub(super) async fn is_time_reached(&self, instant: LogTime) -> bool {
        let calendar = self.runner.instruction_service.calendar();
        instant <= self.started_at
            && calendar.advance_log_time_to(instant).await.is_ok()
            && instant <= calendar.ledger_time()
    }

    /// Returns the party and references of an ISO 20022 message. The result has at most one entry, because a message
    /// acts for only one party.
    async fn message_identities(
        &self,
        plan: &LinePlan,
        message: &IsoMessageDetails,
    ) -> Result<Vec<LineIdentity>, EngineError> {
        let (party, trade) = match (&plan.action, plan.consumed_references.first()) {
            (LineAction::Cancel(party), _) => {
                let name = self.identity_for_reference(*party, &message.instruction_id, true).await?;
                Box::pin(self.check_cancellation_matches(&name, message)).await?;
                return Ok(vec![name]);
            }
            (LineAction::AwaitDelivery(leg, reference), _) => (leg.receiver, reference.clone()),
            (_, Some((party, reference))) => (*party, reference.clone()),
            (_, None) => return Ok(Vec::new()),
        };
        self.runner.planner.check_acts_for(&*self.caller, &party)?;
        message
            .additional_identifiers
            .iter()
            .try_for_each(|name| self.check_identifier_matches_legs(&plan.legs, party, name))?;
        let instruction = self
            .runner
            .planner
            .reference_resolver()
            .resolve_for_submission(party, &parse_reference_forms("TxId", &message.instruction_id)?)
            .await?;
        Ok(vec![LineIdentity {
            party,
            trade_reference: trade,
            instruction_reference: Some(instruction),
            has_common_trade_id: message.has_common_trade_id,
        }])
    }

    /// Builds a line identity from only a party and a reference.
    pub(super) async fn identity_for_reference(
        &self,
        party: Party,
        text: &str,
        is_message: bool,
    ) -> Result<LineIdentity, EngineError> {
        let reference = self
            .runner
            .planner
            .reference_resolver()
            .resolve_for_lookup(party, &parse_reference_forms("reference", text)?)
            .await?;
        Ok(LineIdentity {
            instruction_reference: is_message.then(|| reference.clone()),
            ..LineIdentity::for_row(party, reference)
        })
    }

    pub(super) fn check_identifier_matches_legs(
        &self,
        legs: &[ledger::Leg],
        party: Party,
        additional_name: &AdditionalIdentifier,
    ) -> Result<(), Problem> {
        let book = self.runner.matcher.names().address_book();
        let refusal = |reason: String| {
            Err(Problem::bad_request(&additional_name.element_path, format!("{:?} {reason}", additional_name.name)))
        };
        if additional_name.role == IdentifierRole::Security {
            let is_other = book
                .asset(&additional_name.name)
                .is_ok_and(|named| !legs.is_empty() && legs.iter().all(|leg| leg.asset != named));
            return if is_other {
                refusal("differs from the message's security: specify only one".into())
            } else {
                Ok(())
            };
        }
        let mut parties = legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).chain([party]);
        let Some(expected) = parties.find(|it| (*it == party) == (additional_name.role == IdentifierRole::Party))
        else {
            return Ok(());
        };
        let expected_name = book.party_text(&expected);
        match book.party(&additional_name.name) {
            Ok(named) if named != expected => {
                refusal(format!("refers to a party other than {expected_name}: specify only one"))
            }
            Err(_unknown) if additional_name.must_be_in_address_book => {
                refusal(format!("is not known as {expected_name}: add this name to the address book, or leave it out"))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Fails if this row was sent before with its reference taken from a different column, by an older desk version or
/// another column mapping. The desk then cannot tell a resubmission from a new trade.
fn check_reference_column_unchanged(
    reference: &str,
    earlier: &[String],
    identities: &[LineIdentity],
) -> Result<(), EngineError> {
    // Tolerate a reference that was previously decoded with the wrong character encoding. That affects only non-ASCII
    // references, and leaves their digits unchanged.
    let digits = |text: &str| text.chars().filter(char::is_ascii_digit).collect::<String>();
    let is_misread = |text: &str| !reference.is_ascii() && digits(text) == digits(reference);
    let is_used = |text: &str| identities.iter().any(|name| look_alike(name.trade_reference.as_str(), text));
    match earlier.iter().find(|text| is_used(text) && !is_misread(text) && !look_alike(text, reference)) {
        Some(other) => Err(EngineError::ReferenceTaken(format!(
            "this row was sent before as {}, from another column. If it is a new trade, send it without that column",
            quoted_text(other)
        ))),
        None => Ok(()),
    }
}
