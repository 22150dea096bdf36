//! Pages of settlements and of events. A page costs the same, however long the journal is.

use std::ops::Range;

use client::{DecimalAmount, look_alike, plain_text};
use ledger::{AssetType, Leg, LogTime, Party, SettlementReference};
use proto::Problem;
use rusqlite::{Result, ToSql};

use super::tables::JournalTables;
use crate::base::error::parsed;
use crate::base::sqlite::{decoded, integer};
use crate::history::names::Names;
use crate::model::record::{SettlementRecord, SettlementStatus};
use crate::model::sight::Sight;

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
    /// Any party's reference contains this.
    pub reference_part: Option<ReferencePart>,
    /// A leg has this amount. The journal does not know decimals: [`crate::Reader::page`] drops what has only the same digits.
    pub amount: Option<SoughtAmount>,
    /// It has this status.
    pub status: Option<SettlementStatus>,
    /// The event was at this time or later.
    pub since: Option<LogTime>,
    /// The event was before this time.
    pub until: Option<LogTime>,
}

/// A part of a reference, in any letter case and in any spelling that looks like it.
#[derive(Debug, Clone)]
pub struct ReferencePart {
    /// Both in capitals. The plain form of a part may have another script than that of the whole, so the written one is kept.
    written: String,
    plain: String,
}

impl ReferencePart {
    /// Reads what a person has typed.
    ///
    /// # Errors
    /// If nothing of it can be seen.
    pub fn read(field: &str, text: &str) -> std::result::Result<Self, Problem> {
        let part = Self { written: text.trim().to_uppercase(), plain: plain_text(text).to_uppercase() };
        (!part.plain.is_empty()).then_some(part).ok_or_else(|| Problem::bad_request(field, "is empty"))
    }

    /// Whether a reference contains it.
    pub fn is_in(&self, reference: &str) -> bool {
        plain_text(reference).to_uppercase().contains(&self.plain)
            || (!reference.is_ascii() && reference.to_uppercase().contains(&self.written))
    }
}

/// An amount as people read it, of one asset or of any.
#[derive(Debug, Clone)]
pub struct SoughtAmount {
    number: DecimalAmount,
    asset: Option<AssetType>,
    /// Without the point, and without zeros at either end.
    digits: String,
}

impl SoughtAmount {
    /// Reads `1000.50` or `1000.50 USD`. A number alone is of `usual`, if that is given.
    ///
    /// # Errors
    /// If it is no amount, or its asset is not known.
    pub fn read(
        names: &Names,
        field: &str,
        text: &str,
        usual: Option<AssetType>,
    ) -> std::result::Result<Self, Problem> {
        let (number, asset) = match text.contains(char::is_alphabetic) {
            true => names
                .split_amount(field, text)
                .and_then(|(number, asset)| Ok((number, Some(names.asset(field, asset)?))))?,
            false => (text, usual),
        };
        let digits: String = number.chars().filter(char::is_ascii_digit).collect();
        Ok(Self { number: parsed(field, number)?, asset, digits: digits.trim_matches('0').to_owned() })
    }

    /// Whether a leg has this amount if its asset has the right number of decimals.
    pub(crate) fn may_be(&self, leg: &Leg) -> bool {
        self.asset.is_none_or(|asset| asset == leg.asset)
            && leg.quantity.to_string().trim_end_matches('0') == self.digits
    }

    pub(crate) fn is(&self, leg: &Leg, decimals: u8) -> bool {
        self.number.quantity(Some(decimals)) == Ok(leg.quantity)
    }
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
            && self
                .reference_part
                .as_ref()
                .is_none_or(|part| record.references.iter().any(|(_, given, _)| part.is_in(given.as_str())))
            && self.amount.as_ref().is_none_or(|amount| record.legs.iter().any(|leg| amount.may_be(leg)))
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
