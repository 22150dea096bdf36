//! Tracks the total that each party delivers on a business date, for the daily approval threshold.
//!
//! A total is the sum of today's deliveries in the journal, from any desk, and the instructions that are queued or in
//! flight at this desk.
//!
//! Invariant: the total never omits a delivery. A pending delivery's amount stays reserved until the journal has been
//! read past the point at which the delivery finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::books::hold::net_legs;
use ledger::{AssetType, Leg, LogTime, NoteId, Party, SettlementReference, TermsId, TransactionId};
use proto::Problem;
use seams::sync::Mutex;

use super::settings::SettlementRules;
use crate::base::shared_read::CoalescedRead;
use crate::history::calendar::Calendar;
use crate::history::journal::{Journal, JournalSearch, SettlementFilter};
use crate::model::calendar::SettlementDate;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::model::request::QUANTITY_MAX;

/// The number of events read from the journal in one page.
const EVENTS_PER_PAGE: usize = 1_024;

type PartyAssetPair = (Party, AssetType);

/// A delivery that has not settled yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delivery {
    /// The id of the payer's reference, or `None` to check the delivery against the daily threshold without reserving
    /// its amount.
    pub(crate) reference: Option<NoteId>,
    pub(crate) leg: Leg,
    pub(crate) date: Option<SettlementDate>,
}

#[derive(Debug)]
pub(crate) struct DailyTotals {
    journal: Arc<Journal>,
    calendar: Arc<Calendar>,
    in_flight_refresh: CoalescedRead<Result<(), Problem>>,
    delivery_totals: Mutex<DeliveryTotals>,
}

#[derive(Debug, Default)]
struct DeliveryTotals {
    /// The start of the day that the totals cover.
    day_start: Option<LogTime>,
    last_read_journal_position: Option<u64>,
    delivered_units_by_account: BTreeMap<PartyAssetPair, i128>,
    /// The terms id and payer of each open proposal whose locked funds are already included in the delivered totals.
    open_proposals: BTreeSet<(TermsId, Party)>,
    /// The transaction of the last record, with the payment and the onward reference if that record is a captured hold.
    last_capture: Option<(TransactionId, (Leg, SettlementReference))>,
    reservations_by_reference: BTreeMap<NoteId, Vec<(PartyAssetPair, SettlementDate, i128)>>,
    reserved_units_by_account_and_date: BTreeMap<(PartyAssetPair, SettlementDate), i128>,
    /// The reservations of finished deliveries, which the next refresh from the journal removes. Each value is the
    /// `refresh_count` at the time of release, or `None` if the outcome is unknown and the amount must stay reserved
    /// until the next day.
    refresh_count_at_release_by_reference: BTreeMap<NoteId, Option<u64>>,
    refresh_count: u64,
}

impl DailyTotals {
    pub(crate) fn new(journal: &Arc<Journal>, calendar: &Arc<Calendar>) -> Self {
        Self {
            journal: Arc::clone(journal),
            calendar: Arc::clone(calendar),
            in_flight_refresh: CoalescedRead::default(),
            delivery_totals: Mutex::default(),
        }
    }

    /// Adds the journal's new events to the totals, if a daily threshold is configured.
    pub(crate) async fn refresh(&self, rules: &SettlementRules) -> Result<(), Problem> {
        if rules.daily_approval_thresholds.is_empty() {
            Ok(())
        } else {
            Box::pin(self.in_flight_refresh.fetch(self.update_from_journal())).await
        }
    }

    /// Adds a pending delivery to its payer's daily total, replacing any earlier reservation with the same reference.
    /// Returns whether the total for the delivery's business date then exceeds the approval threshold.
    pub(crate) fn reserve_and_check_threshold_exceeded(&self, rules: &SettlementRules, delivery: Delivery) -> bool {
        self.replace_and_check(rules, delivery, |_| true)
    }

    /// Like [`Self::reserve_and_check_threshold_exceeded`], but keeps the reference's reservations for other payers and
    /// assets.
    pub(crate) fn add_and_check_threshold_exceeded(&self, rules: &SettlementRules, delivery: Delivery) -> bool {
        self.replace_and_check(rules, delivery, |account| *account == (delivery.leg.payer, delivery.leg.asset))
    }

    fn replace_and_check(
        &self,
        rules: &SettlementRules,
        Delivery { reference, leg, date }: Delivery,
        is_replaced: impl Fn(&PartyAssetPair) -> bool,
    ) -> bool {
        let (account, units, mut totals) =
            ((leg.payer, leg.asset), leg.quantity.min(QUANTITY_MAX).minor_units(), self.delivery_totals.lock());
        reference.iter().for_each(|reference| totals.remove_reservations(reference, &is_replaced));
        let Some(threshold) = rules.daily_approval_thresholds.get(&leg.asset) else { return false };
        let day = self.calendar.first_business_day(date);
        let sums_up_to_day =
            totals.reserved_units_by_account_and_date.range((account, SettlementDate::default())..=(account, day));
        let reserved_units: i128 = sums_up_to_day
            .filter(|((_, date), _)| self.calendar.first_business_day(Some(*date)) == day)
            .map(|(_, sum)| sum)
            .sum();
        let delivered_units =
            totals.delivered_units_by_account.get(&account).filter(|_| day == self.calendar.first_business_day(None));
        let total =
            (reserved_units + delivered_units.copied().unwrap_or_default()).saturating_add(leg.quantity.minor_units());
        if let Some(reference) = reference {
            let date = date.unwrap_or_default();
            totals.reservations_by_reference.entry(reference).or_default().push((account, date, units));
            *totals.reserved_units_by_account_and_date.entry((account, date)).or_default() += units;
        }
        total > threshold.minor_units() && !is_injected(InjectedBug::DailyTotalIgnored)
    }

    /// Releases the amount that a finished delivery reserved in its payer's daily total. If the delivery's outcome is
    /// unknown, the amount stays reserved for the rest of the day.
    pub(crate) fn release(&self, reference: NoteId, is_outcome_unknown: bool) {
        let totals = &mut *self.delivery_totals.lock();
        if totals.reservations_by_reference.contains_key(&reference) {
            totals
                .refresh_count_at_release_by_reference
                .insert(reference, (!is_outcome_unknown).then_some(totals.refresh_count));
        }
    }

    async fn update_from_journal(&self) -> Result<(), Problem> {
        // Ignore a failed refresh: if the ledger is unreachable, the calendar uses the last known date.
        drop(self.calendar.refresh_today().await);
        let day_start = Some(self.calendar.zone().start_of_day(self.calendar.today()));
        let refresh = self.delivery_totals.lock().begin_refresh(day_start);
        loop {
            let (filter, after) = (
                SettlementFilter { start_time: day_start, ..SettlementFilter::default() },
                self.delivery_totals.lock().last_read_journal_position,
            );
            let page = self
                .journal
                .search(JournalSearch {
                    filter,
                    after_event_position: after,
                    include_superseded_events: true,
                    limit: EVENTS_PER_PAGE,
                    newest_first: false,
                })
                .await?;
            let mut totals = self.delivery_totals.lock();
            page.records.iter().for_each(|record| totals.add_record(record));
            totals.last_read_journal_position = page.last_scanned_position.or(after);
            if !page.has_more {
                let released_references = totals
                    .refresh_count_at_release_by_reference
                    .iter()
                    .filter(|(_, before)| before.is_some_and(|before| before < refresh));
                let released_references: Vec<NoteId> = released_references.map(|(reference, _)| *reference).collect();
                released_references.iter().for_each(|reference| totals.remove_reservations(reference, |_| true));
                return Ok(());
            }
        }
    }
}

impl DeliveryTotals {
    fn begin_refresh(&mut self, day_start: Option<LogTime>) -> u64 {
        if self.day_start != day_start {
            (
                self.day_start,
                self.last_read_journal_position,
                self.delivered_units_by_account,
                self.open_proposals,
            ) = (day_start, None, BTreeMap::new(), BTreeSet::new());
            self.refresh_count_at_release_by_reference.values_mut().for_each(|before| *before = Some(0));
        }
        self.refresh_count += 1;
        self.refresh_count
    }

    /// Adds the deliveries in a journal record to the daily totals. A proposal counts as delivered once its funds are
    /// locked. A seller's open offer is skipped, because its queued instruction has already reserved the amount.
    /// The remainder that a partial capture returns is not a delivery.
    fn add_record(&mut self, record: &SettlementRecord) {
        let previous = std::mem::replace(&mut self.last_capture, Some(record.transaction).zip(record.capture()));
        let legs = match previous {
            Some((transaction, (payment, reference)))
                if transaction == record.transaction
                    && record.find_reference(&payment.receiver, &reference).is_some() =>
            {
                net_legs(&payment, &record.legs).split_off(1)
            }
            Some(_) | None => record.visible_legs().to_vec(),
        };
        let (is_settled, seller) =
            (record.status() == SettlementStatus::Settled, OfferReference::seller_reference_of(record));
        for payer in legs.iter().map(|leg| leg.payer).collect::<BTreeSet<Party>>() {
            let was_counted = record.terms_id.is_some_and(|terms| self.open_proposals.remove(&(terms, payer)));
            let is_locked = seller.is_none() && record.allocations.iter().any(|(_, locked)| locked.payer == payer);
            self.open_proposals.extend(record.terms_id.filter(|_| is_locked).map(|terms| (terms, payer)));
            let sign = i128::from(is_settled || is_locked) - i128::from(was_counted);
            for leg in legs.iter().filter(|leg| leg.payer == payer) {
                *self.delivered_units_by_account.entry((payer, leg.asset)).or_default() +=
                    sign * leg.quantity.min(QUANTITY_MAX).minor_units();
            }
        }
        // Keep a capture's reservation until it is released, because the next record has the legs that it covers.
        let consumed = record.references.iter().filter(|_| self.last_capture.is_none());
        let references: Vec<_> = consumed.map(|(party, reference, _)| (party, reference)).collect();
        for (party, reference) in references
            .into_iter()
            .chain(seller.iter().filter(|_| is_settled).map(|(party, seller_reference)| (party, seller_reference)))
        {
            self.remove_reservations(&NoteId::of_reference(party, reference), |_| true);
        }
    }

    fn remove_reservations(&mut self, reference: &NoteId, is_removed: impl Fn(&PartyAssetPair) -> bool) {
        let Some(mut reservations) = self.reservations_by_reference.remove(reference) else { return };
        self.refresh_count_at_release_by_reference.remove(reference);
        for (account, date, units) in reservations.extract_if(.., |(account, ..)| is_removed(account)) {
            let remaining =
                self.reserved_units_by_account_and_date.remove(&(account, date)).unwrap_or_default() - units;
            self.reserved_units_by_account_and_date.extend((remaining > 0).then_some(((account, date), remaining)));
        }
        self.reservations_by_reference.extend((!reservations.is_empty()).then_some((*reference, reservations)));
    }
}
