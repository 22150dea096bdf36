//! Searches queued instructions, and computes the day's totals.

use std::sync::Arc;

use client::visible_text;
use ledger::{AssetType, LogTime, NoteId, Party};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedState};
use super::exceptions::Auditor;
use super::publisher::Publisher;
use super::state::BookStore;
use super::store::StoreScan;
use super::sums::InstructionTotal;
use super::view::{InstructionSnapshot, QueuedView, Renderer};
use crate::base::error::parse_field;
use crate::history::journal::{AmountFilter, ReferencePart};
use crate::model::calendar::SettlementDate;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::request::QueuedName;
use crate::model::visibility::Visibility;

/// The maximum number of stored instructions scanned for one page. The scan then stops even if it found nothing.
const SCANNED_ENTRIES_MAX: usize = 10_000;
const DEFAULT_LIMIT: usize = 100;
const LIMIT_MAX: usize = 1_000;

/// Filters for queued instructions. Results match all given filters and are sorted newest first.
#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct QueuedSearch {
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
    text: Option<ReferencePart>,
    amount: Option<AmountFilter>,
    asset: Option<AssetType>,
    date_range: [Option<SettlementDate>; 2],
    file: Option<u64>,
    ended_since: Option<LogTime>,
    exception: Option<bool>,
}

/// Serves read requests for queued instructions.
#[derive(Debug)]
pub(super) struct Queries {
    pub(super) engine: Arc<InstructionDependencies>,
    pub(super) state: Arc<BookStore>,
    pub(super) publisher: Arc<Publisher>,
    pub(super) auditor: Arc<Auditor>,
    pub(super) renderer: Arc<Renderer>,
}

impl Queries {
    pub(super) async fn get(&self, visibility: &Visibility, name: &QueuedName) -> Result<QueuedView, Problem> {
        self.view(visibility, self.instruction_number(visibility, name).await?).await
    }

    pub(super) async fn list(&self, visibility: &Visibility, search: &QueuedSearch) -> Result<QueuedPage, Problem> {
        let (filter, before) = (self.parse_filter(visibility, search)?, search.before.unwrap_or(u64::MAX));
        let limit = Some(search.limit.unwrap_or(DEFAULT_LIMIT)).filter(|limit| (1..=LIMIT_MAX).contains(limit));
        let limit = limit.ok_or_else(|| Problem::bad_request("limit", format!("must be from 1 to {LIMIT_MAX}")))?;
        let (mut numbers, mut next) = (Vec::new(), None);
        if let Some(state) = search.state.filter(|state| !state.is_final()) {
            self.state.with_book(|book| {
                let open = book.by_state.range((state, 0)..(state, before)).rev().map(|(_, number)| number);
                let is_match =
                    |number: &&u64| book.entries.get(number).is_some_and(|it| self.matches_filter(&filter, &it.entry));
                numbers.extend(open.filter(is_match).take(limit + 1));
            });
        } else {
            let scan =
                search.file.map(StoreScan::FromFile).or(search.state.map(StoreScan::Ended)).unwrap_or(StoreScan::All);
            let scan = if search.exception == Some(true) { StoreScan::Exceptions } else { scan };
            let (mut examined, mut before) = (0, before);
            while numbers.len() <= limit && examined < SCANNED_ENTRIES_MAX {
                let page = self.state.store.scan(scan, before, LIMIT_MAX).await?;
                let is_match = |it: &&QueuedInstruction| {
                    search.state.is_none_or(|state| state == it.state) && self.matches_filter(&filter, it)
                };
                numbers.extend(page.iter().filter(is_match).map(|entry| entry.number));
                next = page.last().map(|last| last.number).filter(|_| page.len() == LIMIT_MAX);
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

    pub(super) async fn sums(&self, visibility: &Visibility) -> Result<DaySums, Problem> {
        // If the ledger is unreachable, its last known date is used.
        drop(self.engine.calendar.refresh().await);
        let (date, (by_state, netted)) =
            self.state.with_book(|book| (book.today.to_string(), book.sums.visible_to(visibility)));
        let mut states = Vec::new();
        for state in QueuedState::ALL {
            states.push(self.state_sum(state, by_state.get(&state).unwrap_or(&InstructionTotal::default())).await?);
        }
        let netted = self.state_sum(QueuedState::Settled, &netted).await?;
        Ok(DaySums { date, time_zone: self.engine.calendar.zone().to_string(), states, netted })
    }

    pub(super) async fn instruction_number(&self, visibility: &Visibility, name: &QueuedName) -> Result<u64, Problem> {
        let party = name.party.as_deref().map(|party| self.engine.names.party("party", party)).transpose()?;
        let mut users = Vec::new();
        for form in parse_reference_forms("reference", &name.reference)?.all() {
            users.extend(self.state.store.parties_using(form.clone()).await?);
        }
        users.retain(|(user, _)| visibility.includes(user) && party.is_none_or(|party| party == *user));
        match users.as_slice() {
            [] => Err(Problem::not_found("queued instruction with the reference", visible_text(&name.reference))),
            [(_, first), others @ ..] if others.iter().all(|(_, other)| other == first) => Ok(*first),
            several => {
                let names: Vec<String> =
                    several.iter().map(|(party, _)| self.engine.names.book().party_text(party)).collect();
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
    pub(super) async fn acknowledge(
        &self,
        visibility: &Visibility,
        numbers: Vec<u64>,
    ) -> Result<Vec<QueuedView>, Problem> {
        let views = self.views(visibility, numbers.clone()).await?;
        let bound_references: Vec<NoteId> = views.iter().flat_map(|view| &view.bound).copied().collect();
        if bound_references.is_empty() {
            return Ok(views);
        }
        let is_published = Box::pin(self.publisher.until_published(&bound_references)).await;
        let views = self.views(visibility, numbers).await?;
        if !is_published {
            // Wait for other desks to catch up even after a timeout, because some of the changes may have been
            // published just before it.
            self.engine.controls.until_leases_expire().await;
        }
        Ok(views)
    }

    /// Builds the views of these instructions. Syncs the store first, so that no view shows state that a crash could
    /// undo.
    pub(super) async fn views(&self, visibility: &Visibility, numbers: Vec<u64>) -> Result<Vec<QueuedView>, Problem> {
        let open: Vec<_> = self
            .state
            .with_book(|book| numbers.iter().map(|number| InstructionSnapshot::from_book(book, *number)).collect());
        self.state.store.sync().await?;
        let mut views = Vec::with_capacity(numbers.len());
        for (number, open) in numbers.into_iter().zip(open) {
            let snapshot = match open {
                Some(open) => open,
                None => InstructionSnapshot::from_ended(
                    self.auditor.check_for_exception(self.state.entry(number).await?).await?,
                ),
            };
            views.push(Box::pin(self.renderer.view_of(visibility, snapshot)).await?);
        }
        Ok(views)
    }

    fn parse_filter<'a>(
        &self,
        visibility: &'a Visibility,
        search: &QueuedSearch,
    ) -> Result<InstructionFilter<'a>, Problem> {
        let day = |field, text: &Option<String>| text.as_deref().map(|text| parse_field(field, text)).transpose();
        let asset = search.asset.as_deref().map(|text| self.engine.names.asset("asset", text)).transpose()?;
        Ok(InstructionFilter {
            visibility,
            party: search.party.as_deref().map(|text| self.engine.names.party("party", text)).transpose()?,
            text: search.search.as_deref().map(|text| ReferencePart::parse("search", text)).transpose()?,
            amount: search
                .amount
                .as_deref()
                .map(|it| AmountFilter::parse(&self.engine.names, "amount", it, asset))
                .transpose()?,
            asset,
            date_range: [day("from", &search.from)?, day("to", &search.to)?],
            file: search.file,
            exception: search.exception,
            ended_since: search.is_of_today.then(|| self.engine.calendar.zone().start_of(self.engine.calendar.today())),
        })
    }

    fn matches_filter(&self, filter: &InstructionFilter<'_>, entry: &QueuedInstruction) -> bool {
        let (details, [from, to]) = (&entry.details, filter.date_range);
        let (signers, legs) = (details.signers(), details.legs());
        let day = || details.date.or_else(|| Some(self.engine.calendar.zone().date_at(entry.history.first()?.time)));
        let mut references = [&details.counterparty_reference, &details.common_reference]
            .into_iter()
            .flatten()
            .chain([&entry.reference])
            .chain(entry.partner.iter().map(|(_, reference)| reference));
        signers.iter().any(|party| filter.visibility.includes(party))
            && filter.party.is_none_or(|party| signers.contains(&party))
            && filter.exception.is_none_or(|has_exception| has_exception == entry.controls.exception.is_some())
            && filter.file.is_none_or(|file| entry.file == Some(file))
            && entry.end.as_ref().is_none_or(|(_, time)| Some(*time) >= filter.ended_since)
            && filter.asset.is_none_or(|asset| legs.iter().any(|leg| leg.asset == asset))
            && filter.amount.as_ref().is_none_or(|amount| legs.iter().any(|leg| amount.may_match(leg)))
            && (from.is_none() || day() >= from)
            && (to.is_none() || day() <= to)
            && filter.text.as_ref().is_none_or(|text| references.any(|it| text.is_contained_in(it.as_str())))
    }

    /// Keeps only the instructions that match the amount exactly, given each asset's decimals.
    async fn filter_by_amount(&self, numbers: Vec<u64>, amount: &AmountFilter) -> Result<Vec<u64>, Problem> {
        let mut found = Vec::new();
        for number in numbers {
            for leg in self.state.entry(number).await?.details.legs().iter().filter(|leg| amount.may_match(leg)) {
                let decimals = self.engine.assets.description(&leg.asset).await?.map_or(0, |it| it.decimals);
                found.extend(amount.matches_exactly(leg, decimals).then_some(number));
            }
        }
        found.dedup();
        Ok(found)
    }

    async fn state_sum(&self, state: QueuedState, sum: &InstructionTotal) -> Result<StateSum, Problem> {
        let mut amounts = Vec::new();
        for (asset, quantity) in &sum.amounts {
            amounts.push(self.engine.assets.amount_text(asset, quantity).await?);
        }
        Ok(StateSum { state, instructions: sum.count.unsigned_abs(), matched: sum.matched.unsigned_abs(), amounts })
    }
}
