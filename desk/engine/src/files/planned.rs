//! A file line with its plan, its parties and references, and its relations to the other lines of the file.

use client::{look_alike, plain_text, quoted_text};
use ledger::{LogTime, Party};
use proto::{Problem, ProblemKind};
use trades::{AdditionalName, FileLine, LineDue, LineOrder, MessageKeys, NameRole, QueuedTerms};

use super::amendments::AmendedRows;
use super::immediate::counterparts::Counterpart;
use super::immediate::line_state::LineIdentity;
use super::lines::FileSession;
use super::plan::{LinePlan, LineWork};
use super::repeats::{ReferenceUse, RelatedLines};
use crate::base::error::EngineError;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::written_terms::WrittenTerms;

#[derive(Debug)]
pub(super) struct PlannedLine {
    pub(super) number: u64,
    pub(super) reference: Option<String>,
    /// When the line is due. A time that has already passed is stored as `Now`.
    pub(super) due: LineDue,
    pub(super) plan: Result<LinePlan, EngineError>,
    pub(super) message: Option<MessageKeys>,
    /// The party that sent a sese.020 cancellation request, even if the request is rejected.
    pub(super) canceller: Option<Party>,
    pub(super) written_terms: WrittenTerms,
    pub(super) queued_terms: QueuedTerms,
    /// Whether the line should be queued, if it is not queued already.
    pub(super) is_queueable: bool,
    /// The queued instructions that use one of this line's references, as `(party, instruction number)`.
    pub(super) queued_instructions: Vec<(Party, u64)>,
    /// The number of the last line in the file that amends the instruction with this line's reference.
    pub(super) amended_by: Option<u64>,
    /// The merged optional fields of the rows that this line amends. Empty unless this line is the last amendment of
    /// its reference.
    pub(super) amended_rows: AmendedRows,
    /// The party and references that identify this line, with one entry for each party that the line acts for.
    pub(super) identities: Vec<LineIdentity>,
    pub(super) related_lines: RelatedLines,
    pub(super) counterpart: Option<Counterpart>,
    /// The number of the line that accepts, rejects or withdraws this line's proposal.
    pub(super) response_line: Option<u64>,
    /// Whether the desk's journal contains any hold or cancellation. If not, the lookups for this line can be skipped.
    pub(super) may_be_stopped: bool,
    /// Whether the desk's journal contains any delivery that an ISO 20022 message made for a trade. If not, the check
    /// for a duplicate delivery can be skipped.
    pub(super) may_be_delivered: bool,
}

impl PlannedLine {
    /// Returns the line's effect on the instruction with its reference, such as settling or cancelling it. Returns
    /// `None` for a due line whose party the caller cannot act for, because that line cannot conflict with other lines.
    pub(super) fn reference_use(&self) -> Option<ReferenceUse> {
        Some(match self.due {
            LineDue::Cancelled => ReferenceUse::Cancels,
            LineDue::Held => ReferenceUse::Holds,
            LineDue::On(_) | LineDue::At(_) if self.is_queueable => ReferenceUse::Settles,
            LineDue::On(_) | LineDue::At(_) => ReferenceUse::Delays,
            LineDue::Now if self.belongs_to_other_party() => return None,
            LineDue::Now if self.plan.is_err() => ReferenceUse::IsUnreadable,
            LineDue::Now => ReferenceUse::Settles,
        })
    }

    pub(super) fn belongs_to_other_party(&self) -> bool {
        self.plan
            .as_ref()
            .is_err_and(|error| matches!(error, EngineError::NoKey(_)) || error.code() == ProblemKind::Forbidden.code())
    }

    pub(super) fn is_cancellation_request(&self) -> bool {
        self.message.as_ref().is_some_and(|message| message.cancelled.is_some())
    }

    /// Returns the reference by which a cancellation identifies this line: a message's `TxId`, or else the row's
    /// reference.
    pub(super) fn own_reference(&self) -> Option<&str> {
        self.message.as_ref().map(|message| message.instruction.as_str()).or(self.reference.as_deref())
    }

    /// Returns the references that the line affects, each with its party if known.
    pub(super) fn affected_references(&self) -> Vec<(String, Option<Party>)> {
        let plain = |text: &str| plain_text(text).into_owned();
        match &self.plan {
            Err(_) => self.own_reference().map(|text| (plain(text), self.canceller)).into_iter().collect(),
            Ok(_) => {
                self.identities.iter().map(|name| (plain(name.own_reference().as_str()), Some(name.party))).collect()
            }
        }
    }
}

impl FileSession {
    pub(super) async fn plan_line(&self, line: FileLine) -> PlannedLine {
        let FileLine { number, reference, earlier_references, due, order, mut message, queued_terms } = line;
        let is_time_reached =
            matches!(due, LineDue::At(instant) if self.is_time_reached(LogTime::from_unix_millis(instant)).await);
        let written_terms = order.as_ref().map(WrittenTerms::from_line).unwrap_or_default();
        let canceller = match message.as_ref().and_then(|keys| Some((keys, keys.cancelled.as_deref()?))) {
            Some((keys, stated)) => Some(Box::pin(self.cancelling_party(keys, stated)).await),
            None => None,
        };
        let planned = async {
            let mut order: LineOrder = order.map_err(|fault| Problem::bad_request(fault.field, fault.reason))?;
            if let Some(party) = canceller.clone().transpose()? {
                order = LineOrder::Cancellation { party: Some(party.address()) };
            }
            let plan = self.planner.plan(&*self.caller, reference.as_deref(), &earlier_references, order).await?;
            let identities = match &message {
                Some(message) => Box::pin(self.message_identities(&plan, message)).await?,
                None => plan.references.iter().map(|(party, it)| LineIdentity::for_row(*party, it.clone())).collect(),
            };
            if due == LineDue::Now || is_time_reached {
                expect_same_reference_column(
                    reference.as_deref().unwrap_or_default(),
                    &earlier_references,
                    &identities,
                )?;
            }
            Ok((plan, identities))
        };
        let (plan, identities) =
            planned.await.map_or_else(|error| (Err(error), Vec::new()), |(plan, identities)| (Ok(plan), identities));
        // Treat a rejected cancellation request as a hold. It cancels nothing, but prevents the matching instructions
        // in the same file from settling.
        let due = if canceller.is_some() && plan.is_err() { LineDue::Held } else { due };
        message.iter_mut().for_each(|message| message.additional_names = Vec::new());
        PlannedLine {
            number,
            reference,
            due: if is_time_reached { LineDue::Now } else { due },
            is_queueable: plan.as_ref().is_ok_and(|plan| self.is_queueable(plan, due)),
            queued_terms,
            canceller: canceller.and_then(Result::ok),
            queued_instructions: Vec::new(),
            amended_by: None,
            amended_rows: AmendedRows::default(),
            plan,
            message,
            written_terms,
            identities,
            related_lines: RelatedLines::default(),
            counterpart: None,
            response_line: None,
            may_be_stopped: false,
            may_be_delivered: false,
        }
    }

    /// Whether `instant` had passed when the file's execution started, and the ledger's log time has also reached it.
    pub(super) async fn is_time_reached(&self, instant: LogTime) -> bool {
        let calendar = self.runner.instruction_service.calendar();
        instant <= self.started_at && calendar.advance_to(instant).await.is_ok() && instant <= calendar.ledger_time()
    }

    /// Returns the party and references of an ISO 20022 message. The result has at most one entry, because a message
    /// acts for only one party.
    async fn message_identities(
        &self,
        plan: &LinePlan,
        message: &MessageKeys,
    ) -> Result<Vec<LineIdentity>, EngineError> {
        let (party, trade) = match (&plan.work, plan.references.first()) {
            (LineWork::Cancel(party), _) => {
                let name = self.identity_for_reference(*party, &message.instruction, true).await?;
                Box::pin(self.check_cancellation_matches(&name, message)).await?;
                return Ok(vec![name]);
            }
            (LineWork::AwaitDelivery(leg, reference), _) => (leg.receiver, reference.clone()),
            (_, Some((party, reference))) => (*party, reference.clone()),
            (_, None) => return Ok(Vec::new()),
        };
        self.runner.planner.check_acts_for(&*self.caller, &party)?;
        message.additional_names.iter().try_for_each(|name| self.expect_consistent_name(&plan.legs, party, name))?;
        let instruction = self
            .runner
            .planner
            .references()
            .for_submission(party, &parse_reference_forms("TxId", &message.instruction)?)
            .await?;
        Ok(vec![LineIdentity {
            party,
            trade,
            instruction: Some(instruction),
            has_common_id: message.has_common_id,
        }])
    }

    /// Builds a line identity from only a party and a reference.
    pub(super) async fn identity_for_reference(
        &self,
        party: Party,
        text: &str,
        is_message: bool,
    ) -> Result<LineIdentity, EngineError> {
        let reference =
            self.runner.planner.references().for_lookup(party, &parse_reference_forms("reference", text)?).await?;
        Ok(LineIdentity {
            instruction: is_message.then(|| reference.clone()),
            ..LineIdentity::for_row(party, reference)
        })
    }

    pub(super) fn expect_consistent_name(
        &self,
        legs: &[ledger::Leg],
        party: Party,
        further: &AdditionalName,
    ) -> Result<(), Problem> {
        let book = self.runner.matcher.names().book();
        let refusal =
            |reason: String| Err(Problem::bad_request(&further.field, format!("{:?} {reason}", further.name)));
        if further.role == NameRole::Security {
            let is_other = book
                .asset(&further.name)
                .is_ok_and(|named| !legs.is_empty() && legs.iter().all(|leg| leg.asset != named));
            return if is_other {
                refusal("differs from the message's security: specify only one".into())
            } else {
                Ok(())
            };
        }
        let mut parties = legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).chain([party]);
        let Some(expected) = parties.find(|it| (*it == party) == (further.role == NameRole::Party)) else {
            return Ok(());
        };
        let expected_name = book.party_text(&expected);
        match book.party(&further.name) {
            Ok(named) if named != expected => {
                refusal(format!("refers to a party other than {expected_name}: specify only one"))
            }
            Err(_unknown) if further.must_be_known => {
                refusal(format!("is not known as {expected_name}: add this name to the address book, or leave it out"))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Fails if this row was sent before with its reference taken from a different column, by an older desk version or
/// another column mapping. The desk then cannot tell a resubmission from a new trade.
fn expect_same_reference_column(
    reference: &str,
    earlier: &[String],
    identities: &[LineIdentity],
) -> Result<(), EngineError> {
    // Tolerate a reference that was previously decoded with the wrong character encoding. That affects only non-ASCII
    // references, and leaves their digits unchanged.
    let digits = |text: &str| text.chars().filter(char::is_ascii_digit).collect::<String>();
    let is_misread = |text: &str| !reference.is_ascii() && digits(text) == digits(reference);
    let is_used = |text: &str| identities.iter().any(|name| look_alike(name.trade.as_str(), text));
    match earlier.iter().find(|text| is_used(text) && !is_misread(text) && !look_alike(text, reference)) {
        Some(other) => Err(EngineError::ReferenceTaken(format!(
            "this row was sent before as {}, from another column. If it is a new trade, send it without that column",
            quoted_text(other)
        ))),
        None => Ok(()),
    }
}
