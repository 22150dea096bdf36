//! Simulates applications at Alice's firm that read her desks' event streams and paginated settlement lists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use desk_engine::{
    Engine, EventStreamItem, JournalCursor, ReadPage, ReadRequest, SettlementFilter, SettlementStatus, Visibility,
};
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::books::{AssetTotals, Booking, BookingModel};
use super::callers::FirmApplications;
use super::hosts::DeskHost;
use super::orders::Trader;
use super::responses::SettlementJson;
use super::venue::SimIncarnation;
use crate::check::Property;

/// How long an event reader stays connected without receiving an event.
const IDLE_TIMEOUT: Duration = Duration::from_millis(300);
const SETTLEMENTS_PER_PAGE: usize = 15;

fn involves_alices_firm(booking: &Booking) -> bool {
    booking.involves(Trader::Alice) || booking.involves(Trader::Bank)
}

/// Reads events from either of Alice's desks, resuming after the last event received, and computes her balances from
/// them.
#[derive(Debug)]
pub(super) struct EventReader {
    callers: FirmApplications,
    cursor: JournalCursor,
    /// The events that the reader has received, or has copied from the model after a desk reported them as unavailable.
    received_bookings: Vec<Booking>,
    balances: BTreeMap<String, i128>,
}

impl EventReader {
    pub(super) fn new(callers: &FirmApplications) -> Self {
        Self {
            callers: callers.clone(),
            cursor: JournalCursor::Start,
            received_bookings: Vec::new(),
            balances: BTreeMap::new(),
        }
    }

    pub(super) async fn run(mut self, until: Duration) -> Self {
        let rng = self.callers.rng.clone();
        while self.callers.auditor.world.now() < until {
            self.read(&self.callers.desk_of(Trader::Alice)).await;
            sleep(Duration::from_millis(rng.between(1..=if rng.chance(30) { 15_000 } else { 600 }))).await;
        }
        self
    }

    /// Reads all remaining events, and checks that both desks report the balances that the reader has computed.
    pub(super) async fn finish(mut self) {
        let FirmApplications { auditor, desks, .. } = self.callers.clone();
        for desk in desks.iter().filter(|desk| desk.traders().contains(&Trader::Alice)) {
            let holdings = loop {
                self.read(desk).await;
                let holdings =
                    desk.call(|engine| async move { engine.holdings().balances(&Trader::Alice.party()).await }).await;
                let has_all = |books: &BookingModel| {
                    books.bookings.iter().filter(|it| involves_alices_firm(it)).eq(&self.received_bookings)
                };
                match holdings {
                    Some(Ok(holdings))
                        if auditor
                            .venue
                            .incarnations()
                            .last()
                            .is_some_and(|incarnation| has_all(&incarnation.books)) =>
                    {
                        break holdings;
                    }
                    Some(_) | None => sleep(Duration::from_millis(100)).await,
                }
            };
            let number = |total: &client::Total| total.to_string().parse::<i128>().unwrap_or(i128::MIN);
            let holdings =
                holdings.iter().map(|(asset, it)| (asset.to_string(), number(&it.free) + number(&it.locked)));
            let holdings: BTreeMap<String, i128> = holdings.collect();
            self.balances.retain(|_, sum| *sum != 0);
            auditor.check(Property::Balances, holdings == self.balances, || {
                format!("{} shows {holdings:?}, and the events add up to {:?}", desk.address(), self.balances)
            });
        }
    }

    async fn read(&mut self, desk: &DeskHost) {
        let (auditor, after) = (self.callers.auditor.clone(), self.cursor);
        let reads_max = self.callers.rng.between(1..=8);
        let Some((items, stream_result)) = desk.call(|engine| read_events_after(engine, after, reads_max)).await else {
            return;
        };
        let match_next = |incarnation: &SimIncarnation| self.match_next_bookings(&incarnation.books, &items);
        // Search earlier incarnations too, because a desk that has not yet noticed a restore returns events that the
        // restore undid. The reader gets an error when it resumes after those events.
        let bookings = auditor.venue.incarnations().iter().rev().find_map(match_next);
        auditor.check(Property::Delivery, bookings.is_some(), || {
            let positions: Vec<&str> = items.iter().map(|settlement| settlement.text_field("position")).collect();
            format!(
                "{} continues after {:?} with {positions:?}",
                desk.address(),
                self.received_bookings.last().map(ToString::to_string)
            )
        });
        let Some(bookings) = bookings else { return self.resynchronise(desk).await };
        self.received_bookings.extend(bookings);
        self.cursor = items.last().and_then(|last| last.text_field("position").parse().ok()).unwrap_or(after);
        items
            .iter()
            .filter(|settlement| settlement.text_field("status") == "settled")
            .for_each(|settlement| self.apply_to_balances(settlement));
        if let Some(refusal) = stream_result.err().filter(|problem| problem.kind == ProblemKind::PositionUnavailable) {
            let has_reason = auditor.venue.current_history_point().incarnation > 0
                || auditor.venue.with_current_incarnation(|incarnation| incarnation.first_retained_batch > 1);
            auditor
                .check(Property::Delivery, has_reason, || format!("nothing is pruned or restored, and yet: {refusal}"));
            self.resynchronise(desk).await;
        }
    }

    /// Returns the model's events that correspond to `items`, or `None` unless `items` directly follow the previously
    /// received events in `books`.
    fn match_next_bookings(&self, books: &BookingModel, items: &[SettlementJson]) -> Option<Vec<Booking>> {
        let mut followed = books.bookings.iter().filter(|booking| involves_alices_firm(booking));
        (items.is_empty() || followed.by_ref().take(self.received_bookings.len()).eq(&self.received_bookings))
            .then_some(())?;
        items
            .iter()
            .map(|settlement| followed.next().filter(|booking| settlement.matches_booking(booking)).cloned())
            .collect()
    }

    fn apply_to_balances(&mut self, settlement: &SettlementJson) {
        for [payer, receiver, asset, minor_units] in settlement.legs() {
            let sign = i128::from(receiver == Trader::Alice.name()) - i128::from(payer == Trader::Alice.name());
            *self.balances.entry(asset.to_owned()).or_default() +=
                sign * minor_units.parse::<i128>().unwrap_or_default();
        }
    }

    /// Reconciles the reader with the model and resumes from the desk's current cursor.
    async fn resynchronise(&mut self, desk: &DeskHost) {
        let started_at = self.callers.auditor.venue.current_history_point();
        let now = desk
            .call(|engine| async move { engine.event_reader().open_event_stream(ReadRequest::default()).await })
            .await;
        let Some(Ok(after)) = now.map(|cursor| cursor.map(|cursor| cursor.start_cursor())) else { return };
        let position = after.journal_position().unwrap_or_default();
        let incarnations = self.callers.auditor.venue.incarnations();
        let Some(books) = incarnations
            .last()
            .filter(|_| incarnations.len() == started_at.incarnation + 1)
            .map(|incarnation| &incarnation.books)
        else {
            return;
        };
        let earlier_bookings =
            books.bookings.iter().filter(|booking| involves_alices_firm(booking) && booking.position <= position);
        let sums: AssetTotals = books.holdings(Trader::Alice, position);
        (self.cursor, self.received_bookings) = (after, earlier_bookings.cloned().collect());
        self.balances = sums.into_iter().map(|(asset, sum)| (asset.to_string(), sum)).collect();
    }
}

/// Reads the paginated list of all settlements, or of open settlements, from Alice's desks and checks it against the
/// model.
pub(super) async fn check_settlement_list(callers: FirmApplications) {
    let FirmApplications { auditor, rng, .. } = &callers;
    let (only_open, started_at) = (rng.chance(500), auditor.venue.current_history_point());
    let (mut listed, mut after, mut is_complete) = (Vec::new(), None, true);
    loop {
        let desk = callers.desk_of(Trader::Alice);
        let response = desk.call(|engine| read_settlement_page(engine, after, only_open)).await;
        let Some((items, page)) = response.and_then(Result::ok).filter(|(_, page)| page.warning.is_none()) else {
            return;
        };
        listed.extend(items);
        (after, is_complete) = (page.next_cursor, is_complete && (only_open || page.gaps.is_empty()));
        if after.is_none() {
            break;
        }
        sleep(Duration::from_millis(rng.between(0..=300))).await;
    }
    let incarnations = auditor.venue.incarnations();
    let Some(books) = incarnations
        .last()
        .filter(|_| incarnations.len() == started_at.incarnation + 1)
        .map(|incarnation| &incarnation.books)
    else {
        return;
    };
    let now = books.settlements(books.last_batch);
    for (booking, is_unchanged) in books.settlements(started_at.batch).into_iter().map(|it| (it, now.contains(&it))) {
        let matches_filter =
            involves_alices_firm(booking) && (!only_open || booking.status() == SettlementStatus::Open);
        let occurrences = listed.iter().filter(|settlement| settlement.matches_booking(booking)).count();
        auditor.check(
            Property::Delivery,
            occurrences == 1 || (occurrences == 0 && !(matches_filter && is_unchanged && is_complete)),
            || format!("a list that begins after batch {} has this {occurrences} times: {booking}", started_at.batch),
        );
    }
    for settlement in listed.iter().filter(|settlement| settlement.text_field("status") != "unknown") {
        let before = books.settlements(started_at.batch).into_iter();
        let is_true = before
            .chain(books.bookings.iter().filter(|it| it.batch > started_at.batch))
            .any(|it| settlement.matches_booking(it));
        auditor.check(Property::CorrectResponses, is_true, || {
            format!("a list that begins after batch {} has {settlement}", started_at.batch)
        });
    }
}

/// Checks that an idle desk returns exactly the bank's settlements to a caller that is scoped to the bank.
pub(super) async fn check_scoped_read(callers: &FirmApplications) {
    let bank = super::orders::Trader::Bank.party();
    let list = move |engine: Arc<Engine>| async move {
        let page = |visibility| {
            let filter = SettlementFilter { visibility, ..SettlementFilter::default() };
            engine.event_reader().read_page(
                ReadRequest { filter, after_cursor: None, skip_gaps: true },
                false,
                usize::MAX,
            )
        };
        let scoped = page(Visibility::scoped_to([bank].into())).await.ok()?;
        Some((scoped.records, page(Visibility::ALL).await.ok()?.records))
    };
    let Some(desk) = callers.desks.first() else { return };
    let Some((scoped, mut all)) = desk.call(list).await.flatten() else { return };
    all.retain(|record| record.legs.iter().any(|leg| [leg.payer, leg.receiver].contains(&bank)));
    callers.auditor.check(Property::Privacy, scoped == all, || {
        format!("a party-scoped caller sees {} settlements, and {} are its own", scoped.len(), all.len())
    });
}

/// Reads from the event stream up to `reads_max` times, or until it is idle. Returns the events and any error that
/// ended the stream.
async fn read_events_after(
    engine: Arc<Engine>,
    after: JournalCursor,
    reads_max: u64,
) -> (Vec<SettlementJson>, Result<(), Problem>) {
    let mut items = Vec::new();
    let reading = async {
        let mut cursor = engine
            .event_reader()
            .open_event_stream(ReadRequest { after_cursor: Some(after), ..ReadRequest::default() })
            .await?;
        for _ in 0..reads_max {
            let Ok(next) = timeout(IDLE_TIMEOUT, cursor.next()).await else { break };
            match next? {
                EventStreamItem::Events(records) => {
                    items.extend(engine.presenter().views(&records, None).await?.iter().map(SettlementJson::from_view));
                }
                EventStreamItem::Gap(gap) => {
                    return Err(Problem::new(ProblemKind::PositionUnavailable, format!("{gap:?}")));
                }
            }
        }
        Ok(())
    };
    let stream_result = reading.await;
    (items, stream_result)
}

async fn read_settlement_page(
    engine: Arc<Engine>,
    after: Option<JournalCursor>,
    only_open: bool,
) -> Result<(Vec<SettlementJson>, ReadPage), Problem> {
    let filter =
        SettlementFilter { status: only_open.then_some(SettlementStatus::Open), ..SettlementFilter::default() };
    let page = engine
        .event_reader()
        .read_page(ReadRequest { filter, after_cursor: after, skip_gaps: false }, false, SETTLEMENTS_PER_PAGE)
        .await?;
    Ok((
        engine.presenter().views(&page.records, None).await?.iter().map(SettlementJson::from_view).collect(),
        page,
    ))
}
