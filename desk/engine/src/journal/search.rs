//! Pages of settlements and of events. A page costs the same, however long the journal is.

use std::ops::Range;

use client::{look_alike, plain_text};
use ledger::{AssetType, LogTime, Party, SettlementReference};
use rusqlite::{Result, ToSql};

use super::tables::{JournalTables, decoded, integer};
use crate::record::{SettlementRecord, SettlementStatus};
use crate::sight::Sight;

/// Rows that one page looks at. Then it ends, even if it is empty, because instructions wait for the journal meanwhile.
const EXAMINED_MAX: usize = 10_000;
/// Events of one settlement that are read together. It usually has two, but anybody can lock funds to its terms again and again.
const HISTORY_EVENTS_MAX: i64 = 16;

/// Which settlements to find. All conditions that are given must hold.
#[derive(Debug, Clone, Default)]
pub struct SettlementFilter {
    /// The caller sees it.
    pub sight: Sight,
    /// This party pays or receives.
    pub party: Option<Party>,
    /// This asset moves.
    pub asset: Option<AssetType>,
    /// Any party has given this reference, or one that looks like it.
    pub reference: Option<SettlementReference>,
    /// It has this status.
    pub status: Option<SettlementStatus>,
    /// The event was at this time or later.
    pub since: Option<LogTime>,
    /// The event was before this time.
    pub until: Option<LogTime>,
}

/// The request for a page.
#[derive(Debug, Clone, Default)]
pub struct JournalSearch {
    /// Which settlements to find.
    pub filter: SettlementFilter,
    /// The position at which the page before ended.
    pub after: Option<u64>,
    /// Whether positions descend.
    pub newest_first: bool,
    /// Whether to find every event instead of each settlement's last one.
    pub all_events: bool,
    /// The most records in the page.
    pub limit: usize,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct JournalPage {
    /// What was found.
    pub records: Vec<SettlementRecord>,
    /// The last position that was looked at.
    pub end: Option<u64>,
    /// Whether the search goes on after `end`.
    pub has_more: bool,
}

impl SettlementFilter {
    fn matches(&self, record: &SettlementRecord) -> bool {
        self.sight.shows(record)
            && self.party.is_none_or(|party| record.involves(&party))
            && self.asset.is_none_or(|asset| record.legs.iter().any(|leg| leg.asset == asset))
            && self.reference.as_ref().is_none_or(|wanted| {
                record.references.iter().any(|(_, given, _)| look_alike(given.as_str(), wanted.as_str()))
            })
            && self.status.is_none_or(|status| record.status() == status)
            && self.since.is_none_or(|since| record.time >= since)
            && self.until.is_none_or(|until| record.time < until)
    }
}

impl JournalTables<'_> {
    pub(super) fn search(&self, search: &JournalSearch) -> Result<JournalPage> {
        let JournalSearch { filter, after, newest_first, all_events, .. } = search;
        filter.reference.iter().try_for_each(|reference| self.name_all_adopted(reference))?;
        // both ends are excluded
        let mut low = filter.since.map(|since| self.first_from(since)).transpose()?.map_or(-1, |first| first - 1);
        let mut high = filter.until.map(|until| self.first_from(until)).transpose()?.unwrap_or(i64::MAX);
        match after.map(integer) {
            Some(after) if *newest_first => high = high.min(after),
            Some(after) => low = low.max(after),
            None => {}
        }
        let (reference, status) =
            (filter.reference.as_ref().map(|it| it.as_str()), filter.status.map(SettlementStatus::name));
        let (condition, value) = match (reference, status) {
            _ if *all_events => ("", None),
            (Some(_), _) => (
                "AND position IN (
                    SELECT coalesce((SELECT max(position) FROM events WHERE terms = first.terms), first.position)
                    FROM given JOIN events AS first USING (position) WHERE reference IN (?3, ?4))",
                reference,
            ),
            (None, Some(_)) => ("AND status = ?3", status),
            (None, None) => ("AND +status IS NOT NULL", None),
        };
        let order = if *newest_first { "DESC" } else { "ASC" };
        let query = format!(
            "SELECT record FROM events WHERE position > ?1 AND position < ?2 {condition} ORDER BY position {order}"
        );
        let plain = reference.filter(|_| !all_events).map(plain_text);
        let mut values: Vec<&dyn ToSql> = vec![&low, &high];
        values.extend(value.iter().map(|value| -> &dyn ToSql { value }));
        values.extend(plain.iter().map(|plain| -> &dyn ToSql { plain }));
        let mut statement = self.connection.prepare_cached(&query)?;
        let mut page = JournalPage::default();
        for (examined, record) in statement.query_map(values.as_slice(), decoded::<SettlementRecord>)?.enumerate() {
            if page.records.len() >= search.limit || examined >= EXAMINED_MAX {
                page.has_more = true;
                break;
            }
            let record = record?;
            page.end = Some(record.position);
            page.records.extend(Some(record).filter(|record| filter.matches(record)));
        }
        Ok(page)
    }

    pub(super) fn events_in(&self, positions: Range<u64>, limit: usize) -> Result<Vec<SettlementRecord>> {
        let query = "SELECT record FROM events WHERE position >= ? AND position < ? ORDER BY position";
        let mut statement = self.connection.prepare_cached(query)?;
        statement.query_map([integer(positions.start), integer(positions.end)], decoded)?.take(limit).collect()
    }

    /// The last events of the settlement that has an event at this position, oldest first.
    pub(super) fn history_of(&self, position: u64) -> Result<Vec<SettlementRecord>> {
        let query =
            "SELECT record FROM events WHERE position = ?1 OR terms = (SELECT terms FROM events WHERE position = ?1)
                     ORDER BY position DESC LIMIT ?2";
        let mut statement = self.connection.prepare_cached(query)?;
        let mut events =
            statement.query_map([integer(position), HISTORY_EVENTS_MAX], decoded)?.collect::<Result<Vec<_>>>()?;
        events.reverse();
        Ok(events)
    }

    /// The position of the first event at this time or later. Times never run backwards.
    fn first_from(&self, time: LogTime) -> Result<i64> {
        let query = "SELECT record FROM events WHERE time >= ? ORDER BY time, position LIMIT 1";
        let first: Option<SettlementRecord> = self.one(query, [integer(time.unix_millis())])?;
        Ok(first.map_or(i64::MAX, |record| integer(record.position)))
    }
}
