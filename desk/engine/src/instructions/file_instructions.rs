//! Applies trade files to queued instructions: makes the changes that each line requests, and approves whole files.

use std::collections::BTreeMap;
use std::sync::Arc;

use ledger::{AssetType, Leg, NoteId, Party, SettlementReference};
use proto::{Problem, ProblemKind};
use seams::saturating;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::book::InstructionBook;
use super::changes::{check_may_approve, unseen_amendment_error};
use super::dependencies::InstructionDependencies;
use super::entry::{InstructionDetails, QueuedInstruction, QueuedState};
use super::publisher::ControlPublisher;
use super::reconcile::Reconciler;
use super::request::DEFAULT_PRIORITY;
use super::search::InstructionQueries;
use super::state::{SETTLING_TIMEOUT, SharedInstructionBook};
use super::steps::HistoryEvent;
use super::store::InstructionScanFilter;
use super::view::QueuedView;
use crate::base::error::EngineError;
use crate::instructions::entry::Actor;
use crate::model::calendar::SettlementDate;
use crate::model::caller::Caller;
use crate::model::control::{ApprovalStatus, HoldSource};
use crate::model::request::{Amendment, QueuedAction, QueuedChange};
use crate::model::visibility::Visibility;
use crate::settle::stop_enforcer::ReferenceGuard;

/// The number of instructions per read from the store.
const INSTRUCTIONS_PER_READ: usize = 1_000;

/// The terms that a file line states. Omitted fields keep the instruction's current values.
#[derive(Debug, Clone)]
pub(crate) struct FileLineTerms {
    pub(crate) legs: Vec<Leg>,
    pub(crate) is_issue: bool,
    pub(crate) common_reference: Option<SettlementReference>,
    pub(crate) date: Option<SettlementDate>,
    pub(crate) last_settlement_date: Option<SettlementDate>,
    pub(crate) priority: Option<u8>,
}

/// The changes that a file line requests for the queued instruction with the same reference.
#[derive(Debug, Clone)]
pub(crate) struct LineRequest {
    pub(crate) file_id: Option<u64>,
    pub(crate) is_cancellation: bool,
    pub(crate) is_hold: bool,
    /// Whether to skip recording the line's hold or cancellation on the ledger. Set in a dry run, and if an earlier
    /// phase of processing the file has already recorded it.
    pub(crate) is_hold_or_cancel_recorded: bool,
    pub(crate) is_amendment: bool,
    /// The line's terms, or `None` if they are to be ignored.
    pub(crate) terms: Option<FileLineTerms>,
    /// The terms with which the file would queue the instruction if it were new. They are set only if the file contains
    /// both an amendment and the original row.
    pub(crate) terms_if_new: Option<FileLineTerms>,
}

/// The current state of the queued instructions that a file created or amended.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct FileInstructions {
    /// The number of instructions in each state.
    pub states: BTreeMap<String, u64>,
    /// The instructions awaiting approval, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub approval: Option<FileApproval>,
}

/// A summary of a file's instructions that are awaiting approval.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct FileApproval {
    /// The number of instructions.
    pub instructions: u64,
    /// The maximum that each party would deliver, with one entry per asset.
    pub delivers: Vec<PartyAmount>,
    /// The tokens that submitted or amended the instructions, and therefore cannot approve them.
    pub authors: Vec<String>,
    /// A digest that identifies exactly these instructions and their terms.
    pub digest: String,
}

/// A party and an amount.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PartyAmount {
    /// The party's name, or its address if it has no name.
    pub party: String,
    /// The amount, such as `1000.50 USD`.
    pub amount: String,
}

impl FileLineTerms {
    /// Overlays these terms on `details`. Returns `None` if they are for a different kind of instruction or a different
    /// party.
    fn overlay_on(&self, details: &InstructionDetails) -> Option<InstructionDetails> {
        let (own, other): (Vec<Leg>, Vec<Leg>) = self.legs.iter().partition(|leg| leg.payer == details.party());
        let is_same_kind = self.is_issue == (details.action == QueuedAction::Issue)
            && other.len() == details.received_leg.iter().len();
        let common_reference = self.common_reference.clone().filter(|_| details.action == QueuedAction::Trade);
        Some(InstructionDetails {
            delivered_leg: *own.first().filter(|_| is_same_kind)?,
            received_leg: other.first().copied(),
            common_reference: common_reference.or_else(|| details.common_reference.clone()),
            date: self.date.or(details.date),
            last_settlement_date: self.last_settlement_date.or(details.last_settlement_date),
            priority: self.priority.unwrap_or(details.priority),
            ..details.clone()
        })
    }

    /// Whether the instruction was originally queued with these terms.
    fn are_original_terms(&self, entry: &QueuedInstruction) -> bool {
        let (common_reference, date, last_day, tolerance) = (None, None, None, None);
        let blank = InstructionDetails {
            common_reference,
            date,
            last_settlement_date: last_day,
            cash_tolerance: tolerance,
            priority: DEFAULT_PRIORITY,
            ..entry.details.clone()
        };
        self.overlay_on(&blank).is_some_and(|first| first.digest() == entry.original_details_digest)
    }
}

/// Looks up, changes and approves queued instructions on behalf of trade files.
#[derive(Debug)]
pub(crate) struct FileChangeProcessor {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) publisher: Arc<ControlPublisher>,
    pub(super) queries: Arc<InstructionQueries>,
}

impl FileChangeProcessor {
    /// Returns the serial number of the queued instruction for each reference, if any. A cancelled or expired
    /// instruction is included until its reference is used on the ledger.
    pub(crate) async fn instruction_numbers_for_references(
        &self,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<Vec<Option<u64>>, Problem> {
        let mut numbers = Vec::with_capacity(references.len());
        for (reference, found) in
            references.iter().zip(self.shared_book.store.find_instructions_by_reference(references.clone()).await?)
        {
            numbers.push(match found {
                Some((_, true)) if self.reconciler.settlement_with_reference(reference).await?.is_some() => None,
                found => found.map(|(number, _)| number),
            });
        }
        Ok(numbers)
    }

    /// Returns the legs of the instruction that `party` has queued under `reference`, if any.
    pub(crate) async fn instruction_legs(
        &self,
        party: Party,
        reference: SettlementReference,
    ) -> Result<Option<Vec<Leg>>, Problem> {
        let Some(number) = self.instruction_numbers_for_references(vec![(party, reference)]).await?.pop().flatten()
        else {
            return Ok(None);
        };
        Ok(Some(self.shared_book.get_instruction(number).await?.details.legs()))
    }

    /// Returns the parties that have queued an instruction under `reference`, each with the instruction's number.
    pub(crate) async fn instructions_with_reference(
        &self,
        reference: SettlementReference,
    ) -> Result<Vec<(Party, u64)>, Problem> {
        let users = self.shared_book.store.parties_and_numbers_for_reference(reference.clone()).await?;
        let numbers = self
            .instruction_numbers_for_references(users.iter().map(|(party, _)| (*party, reference.clone())).collect())
            .await?;
        Ok(users.into_iter().zip(numbers).filter_map(|((party, _), number)| Some((party, number?))).collect())
    }

    /// Whether a user has queued or changed the instruction with a party's reference at or after `time`.
    pub(crate) async fn was_changed_by_user_since(
        &self,
        party: Party,
        reference: SettlementReference,
        time: ledger::LogTime,
    ) -> Result<bool, Problem> {
        let Some(number) = self.shared_book.store.instruction_numbers(vec![(party, reference)]).await?.pop().flatten()
        else {
            return Ok(false);
        };
        Ok(self
            .shared_book
            .get_instruction(number)
            .await?
            .history
            .iter()
            .any(|step| step.time >= time && step.actor != super::entry::DESK_ACTOR))
    }

    /// Returns the changes, in order, that bring an instruction into the state that a line requests.
    pub(crate) async fn changes_for_line(
        &self,
        caller: &dyn Caller,
        number: u64,
        request: &LineRequest,
    ) -> Result<Vec<QueuedChange>, EngineError> {
        let entry = self.shared_book.get_instruction(number).await?;
        if request.is_cancellation {
            let is_over = entry.state == QueuedState::Expired
                || (entry.state == QueuedState::Cancelled && request.is_hold_or_cancel_recorded);
            return Ok(if is_over { Vec::new() } else { vec![QueuedChange::Cancel] });
        }
        // Treat the instruction as already held only if it has a hold at the caller's own privilege level. An automatic
        // hold after a restore is not enough, because those holds are released in bulk.
        let is_held = request.is_hold_or_cancel_recorded
            && entry.merged_control_state().holds.contains_key(&caller.hold_privilege());
        let mut changes: Vec<_> = (request.is_hold && !is_held && entry.outcome.is_none())
            .then_some(QueuedChange::Hold)
            .into_iter()
            .collect();
        let Some(terms) = &request.terms else { return Ok(changes) };
        let reference_taken =
            |reason: &str| EngineError::ReferenceTaken(format!("{:?} {reason}", entry.reference.as_str()));
        match terms.overlay_on(&entry.details) {
            Some(stated) if stated == entry.details => {}
            _ if request.terms_if_new.as_ref().is_some_and(|new| new.are_original_terms(&entry)) => {}
            Some(stated) if request.is_amendment => {
                let amendment = self.build_amendment(terms, &stated).await?;
                if entry.history.iter().any(|step| step.event == HistoryEvent::amended(&amendment)) {
                    return Err(reference_taken(
                        "already received this amendment and has been amended again since: a file cannot revert the \
                         later amendment",
                    ));
                }
                changes.push(QueuedChange::Amend(Box::new(amendment)));
            }
            _ if terms.are_original_terms(&entry) => {}
            _ if entry.outcome.is_some() => {
                return Err(reference_taken("is already used for another queued instruction: use a new reference"));
            }
            _ => {
                return Err(reference_taken(
                    "is already used for a queued instruction with different terms: amend it, or use a new reference",
                ));
            }
        }
        // Do not let the file that queued the instruction release a hold, because it may be a resubmitted file that
        // predates another desk's hold.
        let is_first_file = request.file_id.is_some() && request.file_id == entry.file_id;
        let is_held_by_file =
            !is_first_file && !entry.releasable_holds(Actor::from_caller(caller, HoldSource::TradeFile)).is_empty();
        let may_release = entry.details.signers().iter().all(|party| caller.check_may_act_for(party).is_ok());
        changes.extend(
            (is_held_by_file && may_release && !request.is_hold && !request.is_amendment && entry.outcome.is_none())
                .then_some(QueuedChange::Release),
        );
        Ok(changes)
    }

    /// Builds the amendment for a line. The same line always gives the same amendment, regardless of the instruction's
    /// current state.
    async fn build_amendment(&self, terms: &FileLineTerms, stated: &InstructionDetails) -> Result<Amendment, Problem> {
        let mut amounts = Vec::new();
        for leg in stated.legs() {
            amounts.push(self.dependencies.assets.amount_text(&leg.asset, leg.quantity).await?);
        }
        let mut amounts = amounts.into_iter();
        Ok(Amendment {
            counterparty: Some(self.dependencies.names.address_book().party_text(&stated.counterparty())),
            deliver: amounts.next(),
            receive: amounts.next(),
            common_reference: terms
                .common_reference
                .as_ref()
                .and(stated.common_reference.as_ref())
                .map(ToString::to_string),
            settlement_date: terms.date.map(|date| date.to_string()),
            last_day: terms.last_settlement_date.map(|date| date.to_string()),
            priority: terms.priority,
            ..Amendment::default()
        })
    }

    /// Returns the current view of an instruction, and whether its party is the buyer in a trade.
    pub(crate) async fn instruction_view_and_is_buyer(
        &self,
        visibility: &Visibility,
        number: u64,
    ) -> Result<(QueuedView, bool), Problem> {
        Ok((
            self.queries.views_after_publication(visibility, vec![number]).await?.swap_remove(0),
            self.shared_book.get_instruction(number).await?.details.is_purchase(),
        ))
    }

    pub(super) async fn file_instructions(
        &self,
        visibility: &Visibility,
        file: u64,
    ) -> Result<FileInstructions, Problem> {
        let (mut states, mut before) = (BTreeMap::new(), u64::MAX);
        loop {
            let page = self
                .shared_book
                .store
                .scan(InstructionScanFilter::FromFile(file), before, INSTRUCTIONS_PER_READ)
                .await?;
            let Some(last) = page.last() else { break };
            before = last.serial_number;
            for entry in page.iter().filter(|entry| is_visible(visibility, entry)) {
                *states.entry(entry.state.name().to_owned()).or_default() += 1;
            }
        }
        Ok(FileInstructions { states, approval: self.pending_approval_summary(visibility, file).await? })
    }

    pub(super) fn pending_approval_counts_by_file(&self, visibility: &Visibility) -> BTreeMap<u64, u64> {
        self.shared_book.with_book(|book| {
            let mut files = BTreeMap::new();
            instructions_awaiting_approval(book, visibility)
                .filter_map(|entry| entry.file_id)
                .for_each(|file| *files.entry(file).or_default() += 1);
            files
        })
    }

    pub(super) async fn approve_file(
        &self,
        caller: &dyn Caller,
        file: u64,
        digest: Option<&str>,
    ) -> Result<usize, Problem> {
        caller.record_requested_change("approval of a file", json!({ "file": file.to_string(), "digest": digest }))?;
        caller.check_still_valid()?;
        let visibility = caller.visibility();
        let numbers = self.shared_book.with_book(|book| {
            let entries: Vec<&QueuedInstruction> =
                instructions_awaiting_approval(book, &visibility).filter(|entry| entry.file_id == Some(file)).collect();
            if !entries.is_empty() && digest.is_some_and(|digest| digest != instructions_digest(&entries)) {
                return Err(Problem::bad_request(
                    "digest",
                    "is outdated: the file's instructions have changed. Review them again",
                ));
            }
            entries.iter().try_for_each(|entry| check_may_approve(caller, entry)).map_err(|refusal| {
                Problem::new(ProblemKind::Forbidden, format!("{}. Nothing in the file was approved", refusal.message))
            })?;
            if let Some(unseen) =
                entries.iter().find(|it| digest.is_none() && it.has_unseen_amendment(caller.name(), Some(file)))
            {
                return Err(unseen_amendment_error("digest", unseen));
            }
            let now = book.now;
            let numbers: Vec<u64> = entries.iter().map(|entry| entry.serial_number).collect();
            for number in &numbers {
                book.edit(*number, caller.name(), "approved it with its file", |entry| entry.approve(now));
            }
            Ok(numbers)
        })?;
        self.shared_book.store.sync().await?;
        let count = numbers.len();
        drop(timeout(SETTLING_TIMEOUT, self.reconciler.wait_until_quiescent(numbers)).await);
        Ok(count)
    }

    pub(super) fn record_file_seen_by_approver(&self, caller: &dyn Caller, file: u64, digest: &str) {
        let visibility = caller.visibility();
        self.shared_book.with_book(|book| {
            let entries: Vec<&QueuedInstruction> =
                instructions_awaiting_approval(book, &visibility).filter(|entry| entry.file_id == Some(file)).collect();
            if digest == instructions_digest(&entries) {
                let seen_versions: Vec<_> = entries.iter().map(|entry| (entry.serial_number, entry.version)).collect();
                seen_versions
                    .into_iter()
                    .for_each(|(number, version)| book.record_amendment_seen(caller.name(), number, version));
            }
        });
    }

    /// Blocks immediate instructions with this reference until the returned guard is dropped. See
    /// [`Reconciler::lock_references`].
    pub(crate) async fn lock_reference(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceGuard, Problem> {
        self.reconciler.lock_references(vec![(party, reference.clone())]).await
    }

    /// Cancels, at all desks, a reference that has no queued instruction at this desk. Returns once the cancellation is
    /// durable locally.
    pub(crate) async fn cancel_reference(
        &self,
        party: Party,
        reference: &SettlementReference,
        actor: &str,
    ) -> Result<(), Problem> {
        let store_write = self.shared_book.store.add_cancellation(party, reference.clone(), actor.to_owned());
        self.shared_book.with_book(|book| book.request_cancellation(vec![(party, reference.clone())], actor));
        store_write.await
    }

    /// Waits until the cancellations apply at all desks. See [`ControlPublisher::wait_until_published`].
    pub(crate) async fn wait_until_cancellations_published(&self, references: &[NoteId]) -> bool {
        self.publisher.wait_until_published(references).await
    }

    async fn pending_approval_summary(
        &self,
        visibility: &Visibility,
        file: u64,
    ) -> Result<Option<FileApproval>, Problem> {
        let mut sums = BTreeMap::<(Party, AssetType), i128>::new();
        let mut approval = self.shared_book.with_book(|book| {
            let entries: Vec<&QueuedInstruction> =
                instructions_awaiting_approval(book, visibility).filter(|entry| entry.file_id == Some(file)).collect();
            for entry in &entries {
                for leg in entry.legs_with_tolerance().iter().filter(|leg| entry.details.signers().contains(&leg.payer))
                {
                    let sum = sums.entry((leg.payer, leg.asset)).or_default();
                    *sum = sum.saturating_add(leg.quantity.minor_units());
                }
            }
            let authors: std::collections::BTreeSet<&String> =
                entries.iter().flat_map(|entry| &entry.author_token_names).collect();
            FileApproval {
                instructions: saturating::to_u64(entries.len()),
                delivers: Vec::new(),
                authors: authors.into_iter().cloned().collect(),
                digest: instructions_digest(&entries),
            }
        });
        for ((party, asset), sum) in sums {
            let (party, amount) = (
                self.dependencies.names.address_book().party_text(&party),
                self.dependencies.assets.amount_text(&asset, sum).await?,
            );
            approval.delivers.push(PartyAmount { party, amount });
        }
        approval.delivers.sort_by(|one, other| one.party.cmp(&other.party));
        Ok(Some(approval).filter(|approval| approval.instructions > 0))
    }
}

fn is_visible(visibility: &Visibility, entry: &QueuedInstruction) -> bool {
    entry.details.signers().iter().any(|party| visibility.includes_party(party))
}

fn instructions_awaiting_approval<'a>(
    book: &'a InstructionBook,
    visibility: &'a Visibility,
) -> impl Iterator<Item = &'a QueuedInstruction> {
    let numbers = book
        .instruction_numbers_by_state
        .range((QueuedState::AwaitingApproval, 0)..=(QueuedState::AwaitingApproval, u64::MAX));
    let entries = numbers.filter_map(|(_, number)| Some(&book.open_instructions.get(number)?.instruction));
    entries.filter(|entry| entry.approval == ApprovalStatus::Pending && is_visible(visibility, entry))
}

fn instructions_digest(entries: &[&QueuedInstruction]) -> String {
    let mut hasher = blake3::Hasher::new();
    for entry in entries {
        hasher.update(entry.reference.as_str().as_bytes()).update(&[0]).update(&entry.details.digest());
    }
    hasher.finalize().to_hex().to_string()
}
