//! Systems of Alice's firm that follow her desks' events, and page through their lists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use desk_engine::{
    Engine, ReadEvents, ReadPage, ReadRequest, ReaderPosition, SettlementFilter, SettlementStatus, Visibility,
};
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::books::{AssetTotals, Booking, Books};
use super::callers::Callers;
use super::hosts::DeskHost;
use super::orders::Trader;
use super::responses::SettlementJson;
use super::venue::SimIncarnation;
use crate::check::Property;

/// How long an event reader stays connected without receiving an event.
const IDLE_TIMEOUT: Duration = Duration::from_millis(300);
const SETTLEMENTS_PER_PAGE: usize = 15;

fn is_followed(booking: &Booking) -> bool {
    booking.involves(Trader::Alice) || booking.involves(Trader::Bank)
}

/// Reads events from either of Alice's desks, resuming after the last event received, and computes her balances from
/// them.
#[derive(Debug)]
pub(super) struct EventReader {
    callers: Callers,
    after: ReaderPosition,
    /// The events that the reader has received, or has copied from the model after a desk reported them as unavailable.
    known: Vec<Booking>,
    balances: BTreeMap<String, i128>,
}

impl EventReader {
    pub(super) fn new(callers: &Callers) -> Self {
        Self { callers: callers.clone(), after: ReaderPosition::Start, known: Vec::new(), balances: BTreeMap::new() }
    }

    pub(super) async fn run(mut self, until: Duration) -> Self {
        let dice = self.callers.dice.clone();
        while self.callers.auditor.world.now() < until {
            self.read(&self.callers.desk_of(Trader::Alice)).await;
            sleep(Duration::from_millis(dice.between(1..=if dice.chance(30) { 15_000 } else { 600 }))).await;
        }
        self
    }

    /// Reads all remaining events, and checks that both desks report the balances that the reader has computed.
    pub(super) async fn finish(mut self) {
        let Callers { auditor, desks, .. } = self.callers.clone();
        for desk in desks.iter().filter(|desk| desk.traders().contains(&Trader::Alice)) {
            let held = loop {
                self.read(desk).await;
                let held = desk.ask(|engine| async move { engine.holdings().sums(&Trader::Alice.party()).await }).await;
                let has_all = |books: &Books| books.bookings.iter().filter(|it| is_followed(it)).eq(&self.known);
                match held {
                    Some(Ok(held)) if auditor.venue.eras().last().is_some_and(|era| has_all(&era.books)) => break held,
                    Some(_) | None => sleep(Duration::from_millis(100)).await,
                }
            };
            let number = |total: &client::Total| total.to_string().parse::<i128>().unwrap_or(i128::MIN);
            let held = held.iter().map(|(asset, it)| (asset.to_string(), number(&it.free) + number(&it.locked)));
            let held: BTreeMap<String, i128> = held.collect();
            self.balances.retain(|_, sum| *sum != 0);
            auditor.check(Property::Balances, held == self.balances, || {
                format!("{} shows {held:?}, and the events add up to {:?}", desk.address(), self.balances)
            });
        }
    }

    async fn read(&mut self, desk: &DeskHost) {
        let (auditor, after) = (self.callers.auditor.clone(), self.after);
        let wanted = self.callers.dice.between(1..=8);
        let Some((items, ended)) = desk.ask(|engine| events_after(engine, after, wanted)).await else { return };
        let continued = |era: &SimIncarnation| self.continued_by(&era.books, &items);
        // A desk that has not yet noticed a restore returns events that were undone. The reader gets an error when it
        // resumes after them.
        let got = auditor.venue.eras().iter().rev().find_map(continued);
        auditor.check(Property::Delivery, got.is_some(), || {
            let positions: Vec<&str> = items.iter().map(|shown| shown.text("position")).collect();
            format!(
                "{} continues after {:?} with {positions:?}",
                desk.address(),
                self.known.last().map(ToString::to_string)
            )
        });
        let Some(got) = got else { return self.begin_anew(desk).await };
        self.known.extend(got);
        self.after = items.last().and_then(|last| last.text("position").parse().ok()).unwrap_or(after);
        items.iter().filter(|shown| shown.text("status") == "settled").for_each(|shown| self.add_up(shown));
        if let Some(refusal) = ended.err().filter(|problem| problem.kind == ProblemKind::PositionUnavailable) {
            let has_reason = auditor.venue.now().era > 0 || auditor.venue.present(|era| era.kept_from > 1);
            auditor
                .check(Property::Delivery, has_reason, || format!("nothing is pruned or restored, and yet: {refusal}"));
            self.begin_anew(desk).await;
        }
    }

    /// Returns the bookings that match `items`, if `books` starts with the events that the reader has seen and
    /// continues with exactly these items.
    fn continued_by(&self, books: &Books, items: &[SettlementJson]) -> Option<Vec<Booking>> {
        let mut followed = books.bookings.iter().filter(|booking| is_followed(booking));
        (items.is_empty() || followed.by_ref().take(self.known.len()).eq(&self.known)).then_some(())?;
        items.iter().map(|shown| followed.next().filter(|booking| shown.is(booking)).cloned()).collect()
    }

    fn add_up(&mut self, shown: &SettlementJson) {
        for [payer, receiver, asset, minor_units] in shown.legs() {
            let sign = i128::from(receiver == Trader::Alice.name()) - i128::from(payer == Trader::Alice.name());
            *self.balances.entry(asset.to_owned()).or_default() +=
                sign * minor_units.parse::<i128>().unwrap_or_default();
        }
    }

    /// Reconciles the reader with the model and resumes from the desk's current cursor.
    async fn begin_anew(&mut self, desk: &DeskHost) {
        let began = self.callers.auditor.venue.now();
        let now = desk.ask(|engine| async move { engine.reader().events(ReadRequest::default()).await }).await;
        let Some(Ok(after)) = now.map(|cursor| cursor.map(|cursor| cursor.beginning())) else { return };
        let position = after.place().unwrap_or_default();
        let eras = self.callers.auditor.venue.eras();
        let Some(books) = eras.last().filter(|_| eras.len() == began.era + 1).map(|era| &era.books) else { return };
        let passed = books.bookings.iter().filter(|booking| is_followed(booking) && booking.position <= position);
        let sums: AssetTotals = books.holdings(Trader::Alice, position);
        (self.after, self.known) = (after, passed.cloned().collect());
        self.balances = sums.into_iter().map(|(asset, sum)| (asset.to_string(), sum)).collect();
    }
}

/// Pages through all settlements, or through the open ones, at either desk.
pub(super) async fn read_list(callers: Callers) {
    let Callers { auditor, dice, .. } = &callers;
    let (only_open, began) = (dice.chance(500), auditor.venue.now());
    let (mut listed, mut after, mut is_whole) = (Vec::new(), None, true);
    loop {
        let desk = callers.desk_of(Trader::Alice);
        let answer = desk.ask(|engine| list_after(engine, after, only_open)).await;
        let Some((items, page)) = answer.and_then(Result::ok).filter(|(_, page)| page.warning.is_none()) else {
            return;
        };
        listed.extend(items);
        (after, is_whole) = (page.next, is_whole && (only_open || page.gaps.is_empty()));
        if after.is_none() {
            break;
        }
        sleep(Duration::from_millis(dice.between(0..=300))).await;
    }
    let eras = auditor.venue.eras();
    let Some(books) = eras.last().filter(|_| eras.len() == began.era + 1).map(|era| &era.books) else { return };
    let now = books.settlements(books.batch);
    for (booking, is_unchanged) in books.settlements(began.batch).into_iter().map(|it| (it, now.contains(&it))) {
        let is_wanted = is_followed(booking) && (!only_open || booking.status() == SettlementStatus::Open);
        let times = listed.iter().filter(|shown| shown.is(booking)).count();
        auditor.check(
            Property::Delivery,
            times == 1 || (times == 0 && !(is_wanted && is_unchanged && is_whole)),
            || format!("a list that begins after batch {} has this {times} times: {booking}", began.batch),
        );
    }
    for shown in listed.iter().filter(|shown| shown.text("status") != "unknown") {
        let before = books.settlements(began.batch).into_iter();
        let is_true = before.chain(books.bookings.iter().filter(|it| it.batch > began.batch)).any(|it| shown.is(it));
        auditor.check(Property::CorrectResponses, is_true, || {
            format!("a list that begins after batch {} has {shown}", began.batch)
        });
    }
}

/// Checks that an idle desk returns exactly the bank's settlements to a caller that is scoped to the bank.
pub(super) async fn read_confined(callers: &Callers) {
    let bank = super::orders::Trader::Bank.party();
    let list = move |engine: Arc<Engine>| async move {
        let page = |sight| {
            let filter = SettlementFilter { sight, ..SettlementFilter::default() };
            engine.reader().page(ReadRequest { filter, after: None, skip_gaps: true }, false, usize::MAX)
        };
        let confined = page(Visibility::confined_to([bank].into())).await.ok()?;
        Some((confined.records, page(Visibility::ALL).await.ok()?.records))
    };
    let Some(desk) = callers.desks.first() else { return };
    let Some((confined, mut all)) = desk.ask(list).await.flatten() else { return };
    all.retain(|record| record.legs.iter().any(|leg| [leg.payer, leg.receiver].contains(&bank)));
    callers.auditor.check(Property::Privacy, confined == all, || {
        format!("a confined caller sees {} settlements, and {} are its own", confined.len(), all.len())
    });
}

/// Reads from the event stream up to `reads_max` times, or until it is idle. Returns the events and any error that
/// ended the stream.
async fn events_after(
    engine: Arc<Engine>,
    after: ReaderPosition,
    times: u64,
) -> (Vec<SettlementJson>, Result<(), Problem>) {
    let mut items = Vec::new();
    let reading = async {
        let mut cursor = engine.reader().events(ReadRequest { after: Some(after), ..ReadRequest::default() }).await?;
        for _ in 0..times {
            let Ok(next) = timeout(IDLE_TIMEOUT, cursor.next()).await else { break };
            match next? {
                ReadEvents::Events(records) => {
                    items.extend(engine.presenter().views(&records, None).await?.iter().map(SettlementJson::of));
                }
                ReadEvents::Gap(gap) => return Err(Problem::new(ProblemKind::PositionUnavailable, format!("{gap:?}"))),
            }
        }
        Ok(())
    };
    let ended = reading.await;
    (items, ended)
}

async fn list_after(
    engine: Arc<Engine>,
    after: Option<ReaderPosition>,
    only_open: bool,
) -> Result<(Vec<SettlementJson>, ReadPage), Problem> {
    let filter =
        SettlementFilter { status: only_open.then_some(SettlementStatus::Open), ..SettlementFilter::default() };
    let page =
        engine.reader().page(ReadRequest { filter, after, skip_gaps: false }, false, SETTLEMENTS_PER_PAGE).await?;
    Ok((engine.presenter().views(&page.records, None).await?.iter().map(SettlementJson::of).collect(), page))
}
