//! Searches queued instructions, and computes the day's totals.

use std::sync::Arc;

use client::visible_text;
use ledger::{AssetType, LogTime, NoteId, Party};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedState};
use super::exceptions::CancellationAuditor;
use super::publisher::ControlPublisher;
use super::state::SharedInstructionBook;
use super::store::InstructionScanFilter;
use super::sums::InstructionTotal;
use super::view::{InstructionRenderer, InstructionSnapshot, QueuedView};
use crate::base::error::parse_field;
use crate::history::journal::{AmountFilter, ReferenceSubstring};
use crate::model::calendar::SettlementDate;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::request::InstructionSelector;
use crate::model::visibility::Visibility;

/// The maximum number of stored instructions scanned for one page. The scan then stops even if it found nothing.
const SCANNED_INSTRUCTIONS_MAX: usize = 10_000;
const DEFAULT_PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;

/// Filters for queued instructions. Results match all given filters and are sorted newest first.
#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct QueuedInstructionSearch {
    /// Filter by state.
    #[param(inline)]
    pub state: Option<QueuedState>,
    /// Filter by party.
    pub party: Option<String>,
    /// Filter by a case-insensitive substring of a reference.
    pub search: Option<String>,
    /// Filter by the amount delivered or received, such as `1000.50` or `1000.50 USD`.
    pub amount: Option<String>,
    /// Filter by the asset delivered or received.
    pub asset: Option<String>,
    /// The earliest settlement date, inclusive. Instructions without a settlement date use the date on which they were
    /// queued.
    pub from: Option<String>,
    /// The latest settlement date, inclusive, with the same fallback as `from`.
    pub to: Option<String>,
    /// Filter by whether the reference settled despite a hold, cancellation, amendment or missing approval.
    pub exception: Option<bool>,
    /// The `next` value from the previous page.
    pub before: Option<u64>,
    /// The page size. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<usize>,
    /// Filter by file id.
    #[serde(skip)]
    #[param(ignore)]
    pub file: Option<u64>,
    /// Whether to match only instructions that are still open, or that reached a final state today.
    #[serde(skip)]
    #[param(ignore)]
    pub is_of_today: bool,
}

/// A page of queued instructions.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = KeptInstructions)]
pub struct QueuedPage {
    /// The matching instructions, newest first.
    pub instructions: Vec<QueuedView>,
    /// The `before` value for the next page, if there is one. An empty page is not necessarily the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// Totals of the instructions that are open or ended today.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Day)]
pub struct DaySums {
    /// Today, in the desk's time zone.
    pub date: String,
    /// The desk's time zone.
    pub time_zone: String,
    /// The totals for each instruction state.
    pub states: Vec<StateSum>,
    /// The subset of the settled instructions that settled by netting.
    pub netted: StateSum,
}

/// Totals of the instructions in one state. Each side of a trade counts as one instruction.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StateSum {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub state: QueuedState,
    /// The number of instructions.
    pub instructions: u64,
    /// The number of these instructions that are matched trades.
    pub matched: u64,
    /// The total to deliver, with one amount per asset.
    pub amounts: Vec<String>,
}

/// A parsed search, with names resolved to ledger parties and assets.
struct InstructionFilter<'a> {
    visibility: &'a Visibility,
    party: Option<Party>,
    reference_substring: Option<ReferenceSubstring>,
    amount: Option<AmountFilter>,
    asset: Option<AssetType>,
    date_range: [Option<SettlementDate>; 2],
    file_id: Option<u64>,
    ended_since: Option<LogTime>,
    has_violation: Option<bool>,
}

/// Serves read requests for queued instructions.
#[derive(Debug)]
pub(super) struct InstructionQueries {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) publisher: Arc<ControlPublisher>,
    pub(super) auditor: Arc<CancellationAuditor>,
    pub(super) renderer: Arc<InstructionRenderer>,
}

impl InstructionQueries {
    pub(super) async fn get(&self, visibility: &Visibility, name: &InstructionSelector) -> Result<QueuedView, Problem> {
        self.view(visibility, self.instruction_number(visibility, name).await?).await
    }

    pub(super) async fn list(
        &self,
        visibility: &Visibility,
        search: &QueuedInstructionSearch,
    ) -> Result<QueuedPage, Problem> {
        let (filter, before) = (self.parse_filter(visibility, search)?, search.before.unwrap_or(u64::MAX));
        let limit = Some(search.limit.unwrap_or(DEFAULT_PAGE_SIZE)).filter(|limit| (1..=PAGE_SIZE_MAX).contains(limit));
        let limit = limit.ok_or_else(|| Problem::bad_request("limit", format!("must be from 1 to {PAGE_SIZE_MAX}")))?;
        let (mut numbers, mut next) = (Vec::new(), None);
        if let Some(state) = search.state.filter(|state| !state.is_final()) {
            self.shared_book.with_book(|book| {
                let open = book
                    .instruction_numbers_by_state
                    .range((state, 0)..(state, before))
                    .rev()
                    .map(|(_, number)| number);
                let is_match = |number: &&u64| {
                    book.open_instructions.get(number).is_some_and(|it| self.matches_filter(&filter, &it.instruction))
                };
                numbers.extend(open.filter(is_match).take(limit + 1));
            });
        } else {
            let scan = search
                .file
                .map(InstructionScanFilter::FromFile)
                .or(search.state.map(InstructionScanFilter::Ended))
                .unwrap_or(InstructionScanFilter::All);
            let scan = if search.exception == Some(true) { InstructionScanFilter::WithViolation } else { scan };
            let (mut examined, mut before) = (0, before);
            while numbers.len() <= limit && examined < SCANNED_INSTRUCTIONS_MAX {
                let page = self.shared_book.store.scan(scan, before, PAGE_SIZE_MAX).await?;
                let is_match = |it: &&QueuedInstruction| {
                    search.state.is_none_or(|state| state == it.state) && self.matches_filter(&filter, it)
                };
                numbers.extend(page.iter().filter(is_match).map(|entry| entry.serial_number));
                next = page.last().map(|last| last.serial_number).filter(|_| page.len() == PAGE_SIZE_MAX);
                let Some(last) = next else { break };
                (examined, before) = (examined + page.len(), last);
            }
        }
        if numbers.len() > limit {
            numbers.truncate(limit);
            next = numbers.last().copied();
        }
        if let Some(amount) = &filter.amount {
            numbers = self.filter_by_amount(numbers, amount).await?;
        }
        Ok(QueuedPage { instructions: self.views(visibility, numbers).await?, next })
    }

    pub(super) async fn day_totals(&self, visibility: &Visibility) -> Result<DaySums, Problem> {
        // If the ledger is unreachable, its last known date is used.
        drop(self.dependencies.calendar.refresh_today().await);
        let (date, (by_state, netted_totals)) = self
            .shared_book
            .with_book(|book| (book.today.to_string(), book.totals.totals_by_state_and_netted_total(visibility)));
        let mut states = Vec::new();
        for state in QueuedState::ALL {
            states.push(
                self.format_total_for_state(state, by_state.get(&state).unwrap_or(&InstructionTotal::default()))
                    .await?,
            );
        }
        let netted_totals = self.format_total_for_state(QueuedState::Settled, &netted_totals).await?;
        Ok(DaySums { date, time_zone: self.dependencies.calendar.zone().to_string(), states, netted: netted_totals })
    }

    pub(super) async fn instruction_number(
        &self,
        visibility: &Visibility,
        name: &InstructionSelector,
    ) -> Result<u64, Problem> {
        let party =
            name.party.as_deref().map(|party| self.dependencies.names.resolve_party("party", party)).transpose()?;
        let mut users = Vec::new();
        for form in parse_reference_forms("reference", &name.reference)?.all() {
            users.extend(self.shared_book.store.parties_and_numbers_for_reference(form.clone()).await?);
        }
        users.retain(|(user, _)| visibility.includes_party(user) && party.is_none_or(|party| party == *user));
        match users.as_slice() {
            [] => Err(Problem::not_found("queued instruction with the reference", visible_text(&name.reference))),
            [(_, first), others @ ..] if others.iter().all(|(_, other)| other == first) => Ok(*first),
            several => {
                let names: Vec<String> =
                    several.iter().map(|(party, _)| self.dependencies.names.address_book().party_text(party)).collect();
                Err(Problem::bad_request(
                    "party",
                    format!("is required because {} use this reference", names.join(" and ")),
                ))
            }
        }
    }

    pub(super) async fn view(&self, visibility: &Visibility, number: u64) -> Result<QueuedView, Problem> {
        Ok(self.views(visibility, vec![number]).await?.pop().expect("each number has a view"))
    }

    /// Builds the instruction views for the response to a request. Waits until their holds, amendments and
    /// cancellations apply at all desks, and marks a view as `local_only` if the wait times out.
    pub(super) async fn views_after_publication(
        &self,
        visibility: &Visibility,
        numbers: Vec<u64>,
    ) -> Result<Vec<QueuedView>, Problem> {
        let views = self.views(visibility, numbers.clone()).await?;
        let bound_references: Vec<NoteId> = views.iter().flat_map(|view| &view.bound).copied().collect();
        if bound_references.is_empty() {
            return Ok(views);
        }
        let is_published = Box::pin(self.publisher.wait_until_published(&bound_references)).await;
        let views = self.views(visibility, numbers).await?;
        if !is_published {
            // Wait for other desks to catch up even after a timeout, because some of the changes may have been
            // published just before it.
            self.dependencies.control_log.wait_until_leases_expire().await;
        }
        Ok(views)
    }

    /// Builds the views of these instructions. Syncs the store first, so that no view shows state that a crash could
    /// undo.
    pub(super) async fn views(&self, visibility: &Visibility, numbers: Vec<u64>) -> Result<Vec<QueuedView>, Problem> {
        let open: Vec<_> = self
            .shared_book
            .with_book(|book| numbers.iter().map(|number| InstructionSnapshot::from_book(book, *number)).collect());
        self.shared_book.store.sync().await?;
        let mut views = Vec::with_capacity(numbers.len());
        for (number, open) in numbers.into_iter().zip(open) {
            let snapshot = match open {
                Some(open) => open,
                None => InstructionSnapshot::from_ended_instruction(
                    self.auditor.check_for_violation(self.shared_book.get_instruction(number).await?).await?,
                ),
            };
            views.push(Box::pin(self.renderer.render_view(visibility, snapshot)).await?);
        }
        Ok(views)
    }

    fn parse_filter<'a>(
        &self,
        visibility: &'a Visibility,
        search: &QueuedInstructionSearch,
    ) -> Result<InstructionFilter<'a>, Problem> {
        let day = |field, text: &Option<String>| text.as_deref().map(|text| parse_field(field, text)).transpose();
        let asset =
            search.asset.as_deref().map(|text| self.dependencies.names.resolve_asset("asset", text)).transpose()?;
        Ok(InstructionFilter {
            visibility,
            party: search
                .party
                .as_deref()
                .map(|text| self.dependencies.names.resolve_party("party", text))
                .transpose()?,
            reference_substring: search
                .search
                .as_deref()
                .map(|text| ReferenceSubstring::parse("search", text))
                .transpose()?,
            amount: search
                .amount
                .as_deref()
                .map(|it| AmountFilter::parse(&self.dependencies.names, "amount", it, asset))
                .transpose()?,
            asset,
            date_range: [day("from", &search.from)?, day("to", &search.to)?],
            file_id: search.file,
            has_violation: search.exception,
            ended_since: search
                .is_of_today
                .then(|| self.dependencies.calendar.zone().start_of_day(self.dependencies.calendar.today())),
        })
    }

    fn matches_filter(&self, filter: &InstructionFilter<'_>, entry: &QueuedInstruction) -> bool {
        let (details, [from, to]) = (&entry.details, filter.date_range);
        let (signers, legs) = (details.signers(), details.legs());
        let day =
            || details.date.or_else(|| Some(self.dependencies.calendar.zone().date_at(entry.history.first()?.time)));
        let mut references = [&details.counterparty_reference, &details.common_reference]
            .into_iter()
            .flatten()
            .chain([&entry.reference])
            .chain(entry.matched_side.iter().map(|(_, reference)| reference));
        signers.iter().any(|party| filter.visibility.includes_party(party))
            && filter.party.is_none_or(|party| signers.contains(&party))
            && filter
                .has_violation
                .is_none_or(|has_exception| has_exception == entry.controls.violation_description.is_some())
            && filter.file_id.is_none_or(|file| entry.file_id == Some(file))
            && entry.outcome.as_ref().is_none_or(|(_, time)| Some(*time) >= filter.ended_since)
            && filter.asset.is_none_or(|asset| legs.iter().any(|leg| leg.asset == asset))
            && filter.amount.as_ref().is_none_or(|amount| legs.iter().any(|leg| amount.may_match(leg)))
            && (from.is_none() || day() >= from)
            && (to.is_none() || day() <= to)
            && filter
                .reference_substring
                .as_ref()
                .is_none_or(|text| references.any(|it| text.is_contained_in(it.as_str())))
    }

    /// Keeps only the instructions that match the amount exactly, given each asset's decimals.
    async fn filter_by_amount(&self, numbers: Vec<u64>, amount: &AmountFilter) -> Result<Vec<u64>, Problem> {
        let mut found = Vec::new();
        for number in numbers {
            for leg in self
                .shared_book
                .get_instruction(number)
                .await?
                .details
                .legs()
                .iter()
                .filter(|leg| amount.may_match(leg))
            {
                let decimals = self.dependencies.assets.description(&leg.asset).await?.map_or(0, |it| it.decimals);
                found.extend(amount.matches_exactly(leg, decimals).then_some(number));
            }
        }
        found.dedup();
        Ok(found)
    }

    async fn format_total_for_state(&self, state: QueuedState, sum: &InstructionTotal) -> Result<StateSum, Problem> {
        let mut amounts = Vec::new();
        for (asset, quantity) in &sum.delivered_amounts {
            amounts.push(self.dependencies.assets.amount_text(asset, quantity).await?);
        }
        Ok(StateSum {
            state,
            instructions: sum.instruction_count.unsigned_abs(),
            matched: sum.matched_count.unsigned_abs(),
            amounts,
        })
    }
}
