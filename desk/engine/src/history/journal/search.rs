//! Paginated searches for settlements and events. The cost of a page does not depend on the journal's length.

use std::ops::Range;

use client::{DecimalAmount, look_alike, plain_text};
use ledger::{AssetType, Leg, LogTime, Party, SettlementReference};
use proto::Problem;
use rusqlite::{Result, ToSql};

use super::tables::JournalTables;
use crate::base::error::parse_field;
use crate::base::sqlite::{decode_first_column, to_sql_integer};
use crate::history::names::NameRegistry;
use crate::model::record::{SettlementRecord, SettlementStatus};
use crate::model::visibility::Visibility;

/// The maximum number of rows scanned for one page. The scan then stops even if it found nothing, because it blocks
/// instructions from using the journal.
const SCANNED_ROWS_MAX: usize = 10_000;
/// The maximum number of events returned for one settlement. There are usually two, but anybody can lock funds to the
/// same terms repeatedly.
const HISTORY_EVENTS_MAX: i64 = 16;

/// The conditions of a settlement search. A settlement must satisfy every condition that is set.
#[derive(Debug, Clone, Default)]
pub struct SettlementFilter {
    /// Matches only the settlements that the caller may see.
    pub visibility: Visibility,
    /// Matches settlements in which this party pays or receives.
    pub party: Option<Party>,
    /// Matches settlements that move this asset.
    pub asset: Option<AssetType>,
    /// Matches settlements for which any party used this reference, or a reference that looks identical.
    pub reference: Option<SettlementReference>,
    /// Matches settlements in which any party's reference contains this text.
    pub reference_substring: Option<ReferenceSubstring>,
    /// Matches settlements that have a leg with this amount. The journal compares only digits, because it does not know
    /// decimals; [`crate::JournalReader::read_page`] removes the false matches.
    pub amount: Option<AmountFilter>,
    /// Matches settlements with this status.
    pub status: Option<SettlementStatus>,
    /// Matches events at or after this time.
    pub start_time: Option<LogTime>,
    /// Matches events before this time.
    pub end_time: Option<LogTime>,
}

/// A substring to search for in references, ignoring letter case and look-alike characters.
#[derive(Debug, Clone)]
pub struct ReferenceSubstring {
    /// The search text in upper case, with look-alike characters unchanged. The normalised text alone is not enough,
    /// because a substring may normalise to a different alphabet than the whole reference does.
    original_text: String,
    normalised_text: String,
}

impl ReferenceSubstring {
    /// Parses a search text entered by a user.
    ///
    /// # Errors
    /// Fails if the text has no visible characters.
    pub fn parse(field: &str, text: &str) -> std::result::Result<Self, Problem> {
        let part = Self { original_text: text.trim().to_uppercase(), normalised_text: plain_text(text).to_uppercase() };
        (!part.normalised_text.is_empty()).then_some(part).ok_or_else(|| Problem::bad_request(field, "is empty"))
    }

    /// Whether `reference` contains this substring.
    pub fn is_contained_in(&self, reference: &str) -> bool {
        plain_text(reference).to_uppercase().contains(&self.normalised_text)
            || (!reference.is_ascii() && reference.to_uppercase().contains(&self.original_text))
    }
}

/// A decimal amount to search for, optionally restricted to one asset.
#[derive(Debug, Clone)]
pub struct AmountFilter {
    number: DecimalAmount,
    asset: Option<AssetType>,
    /// The significant digits, without the decimal point and without leading or trailing zeros.
    significant_digits: String,
}

impl AmountFilter {
    /// Parses `1000.50` or `1000.50 USD`. A bare number refers to `default_asset`, if that is given.
    ///
    /// # Errors
    /// Fails if the text is not an amount, or its asset is unknown.
    pub fn parse(
        names: &NameRegistry,
        field: &str,
        text: &str,
        default_asset: Option<AssetType>,
    ) -> std::result::Result<Self, Problem> {
        let (number, asset) = match text.contains(char::is_alphabetic) {
            true => names
                .split_amount(field, text)
                .and_then(|(number, asset)| Ok((number, Some(names.resolve_asset(field, asset)?))))?,
            false => (text, default_asset),
        };
        let digits: String = number.chars().filter(char::is_ascii_digit).collect();
        Ok(
            Self {
                number: parse_field(field, number)?,
                asset,
                significant_digits: digits.trim_matches('0').to_owned(),
            },
        )
    }

    /// Whether a leg's asset and significant digits match, ignoring the position of the decimal point.
    pub(crate) fn may_match(&self, leg: &Leg) -> bool {
        self.asset.is_none_or(|asset| asset == leg.asset)
            && leg.quantity.to_string().trim_end_matches('0') == self.significant_digits
    }

    pub(crate) fn matches_exactly(&self, leg: &Leg, decimals: u8) -> bool {
        self.number.quantity(Some(decimals)) == Ok(leg.quantity)
    }
}

/// A request for one page of search results.
#[derive(Debug, Clone, Default)]
pub struct JournalSearch {
    /// The conditions that the results must satisfy.
    pub filter: SettlementFilter,
    /// The position at which the previous page ended.
    pub after_event_position: Option<u64>,
    /// Whether to return results in descending order of position.
    pub newest_first: bool,
    /// Whether to return every event of each settlement, instead of only its last event.
    pub include_superseded_events: bool,
    /// The maximum number of records to return.
    pub limit: usize,
}

/// One page of journal search results.
#[derive(Debug, Default)]
pub struct JournalPage {
    /// The matching records.
    pub records: Vec<SettlementRecord>,
    /// The last position that was scanned.
    pub last_scanned_position: Option<u64>,
    /// Whether more rows remain to be scanned after this page.
    pub has_more: bool,
}

impl SettlementFilter {
    fn matches(&self, record: &SettlementRecord) -> bool {
        self.visibility.can_see(record)
            && self.party.is_none_or(|party| record.involves(&party))
            && self.asset.is_none_or(|asset| record.visible_legs().iter().any(|leg| leg.asset == asset))
            && self.reference.as_ref().is_none_or(|requested| {
                record.references.iter().any(|(_, stored, _)| look_alike(stored.as_str(), requested.as_str()))
            })
            && self
                .reference_substring
                .as_ref()
                .is_none_or(|part| record.references.iter().any(|(_, stored, _)| part.is_contained_in(stored.as_str())))
            && self.amount.as_ref().is_none_or(|amount| record.visible_legs().iter().any(|leg| amount.may_match(leg)))
            && self.status.is_none_or(|status| record.status() == status)
            && self.start_time.is_none_or(|since| record.time >= since)
            && self.end_time.is_none_or(|until| record.time < until)
    }
}

impl JournalTables<'_> {
    pub(super) fn search(&self, search: &JournalSearch) -> Result<JournalPage> {
        let JournalSearch {
            filter,
            after_event_position: after,
            newest_first,
            include_superseded_events: all_events,
            ..
        } = search;
        filter.reference.iter().try_for_each(|reference| self.attach_reference_for_all_parties(reference))?;
        // Convert the time range to a range of positions, in which both `low` and `high` are exclusive.
        let mut low = filter
            .start_time
            .map(|since| self.first_event_position_since(since))
            .transpose()?
            .map_or(-1, |first| first - 1);
        let mut high =
            filter.end_time.map(|until| self.first_event_position_since(until)).transpose()?.unwrap_or(i64::MAX);
        match after.map(to_sql_integer) {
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
        let normalised_reference = reference.filter(|_| !all_events).map(plain_text);
        let mut values: Vec<&dyn ToSql> = vec![&low, &high];
        values.extend(value.iter().map(|value| -> &dyn ToSql { value }));
        values.extend(normalised_reference.iter().map(|normalised_reference| -> &dyn ToSql { normalised_reference }));
        let mut statement = self.connection.prepare_cached(&query)?;
        let mut page = JournalPage::default();
        for (examined, record) in
            statement.query_map(values.as_slice(), decode_first_column::<SettlementRecord>)?.enumerate()
        {
            if page.records.len() >= search.limit || examined >= SCANNED_ROWS_MAX {
                page.has_more = true;
                break;
            }
            let record = record?;
            page.last_scanned_position = Some(record.journal_position);
            page.records.extend(Some(record).filter(|record| filter.matches(record)));
        }
        Ok(page)
    }

    pub(super) fn events_in_range(&self, positions: Range<u64>, limit: usize) -> Result<Vec<SettlementRecord>> {
        let query = "SELECT record FROM events WHERE position >= ? AND position < ? ORDER BY position";
        let mut statement = self.connection.prepare_cached(query)?;
        statement
            .query_map([to_sql_integer(positions.start), to_sql_integer(positions.end)], decode_first_column)?
            .take(limit)
            .collect()
    }

    /// Finds the settlement of the event at `position`, and returns that settlement's most recent events, oldest first.
    pub(super) fn settlement_history_at(&self, position: u64) -> Result<Vec<SettlementRecord>> {
        let query =
            "SELECT record FROM events WHERE position = ?1 OR terms = (SELECT terms FROM events WHERE position = ?1)
                     ORDER BY position DESC LIMIT ?2";
        let mut statement = self.connection.prepare_cached(query)?;
        let mut events = statement
            .query_map([to_sql_integer(position), HISTORY_EVENTS_MAX], decode_first_column)?
            .collect::<Result<Vec<_>>>()?;
        events.reverse();
        Ok(events)
    }

    /// The position of the first event at this time or later. Times never run backwards.
    fn first_event_position_since(&self, time: LogTime) -> Result<i64> {
        let query = "SELECT record FROM events WHERE time >= ? ORDER BY time, position LIMIT 1";
        let first_record: Option<SettlementRecord> = self.query_one(query, [to_sql_integer(time.unix_millis())])?;
        Ok(first_record.map_or(i64::MAX, |record| to_sql_integer(record.journal_position)))
    }
}
