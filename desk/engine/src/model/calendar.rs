//! Dates, and the time zone in which a desk's days begin.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::{LazyLock, OnceLock};

use borsh::{BorshDeserialize, BorshSerialize};
use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, Timelike, Weekday};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use ledger::LogTime;
use seams::saturating;
use trades::CalendarDay;

const DAY_MS: u64 = 86_400_000;
/// The day number of 1 January 1970 in `chrono`, which counts days from the start of the Common Era.
const UNIX_EPOCH_DAYS_FROM_CE: i32 = 719_163;

/// A calendar date, stored as days since 1 January 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct SettlementDate(u32);

impl SettlementDate {
    /// Returns the date `days` days later.
    #[must_use]
    pub const fn plus_days(self, days: u32) -> Self {
        Self(self.0.saturating_add(days))
    }

    /// Returns the day of the week, from 0 for Monday to 6 for Sunday.
    const fn weekday(self) -> u32 {
        (self.0 % 7 + Weekday::Thu.num_days_from_monday()) % 7
    }

    fn from_naive(date: NaiveDate) -> Self {
        Self(u32::try_from(date.num_days_from_ce() - UNIX_EPOCH_DAYS_FROM_CE).unwrap_or_default())
    }
}

impl FromStr for SettlementDate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let date = text.parse().ok().map(Self::from_naive).filter(|date| date.to_string() == text && text.len() == 10);
        date.ok_or("must be a date from 1970 on, written as 2027-03-31")
    }
}

impl fmt::Display for SettlementDate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = i32::try_from(self.0).ok().and_then(|days| days.checked_add(UNIX_EPOCH_DAYS_FROM_CE));
        number.and_then(NaiveDate::from_num_days_from_ce_opt).unwrap_or(NaiveDate::MAX).fmt(formatter)
    }
}

/// Every zone of the bundled database, parsed on first use.
static ZONES: LazyLock<Vec<(String, OnceLock<Option<TimeZone>>)>> =
    LazyLock::new(|| jiff::tz::db().available().map(|name| (name.to_string(), OnceLock::new())).collect());
static UTC: TimeZone = TimeZone::UTC;

/// A desk's time zone, and the days on which it settles queued instructions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BusinessDays {
    pub(crate) zone: DeskTimeZone,
    /// The weekdays on which the desk is closed, counting from 0 for Monday. Never all seven.
    pub(crate) closed_weekdays: BTreeSet<u32>,
    pub(crate) holidays: BTreeSet<SettlementDate>,
}

impl BusinessDays {
    /// Returns `date` if it is a business day, and otherwise the next business day.
    pub(crate) fn first_on_or_after(&self, mut date: SettlementDate) -> SettlementDate {
        while self.closed_weekdays.contains(&date.weekday()) || self.holidays.contains(&date) {
            date = date.plus_days(1);
        }
        date
    }
}

/// A time zone of the IANA database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeskTimeZone(&'static TimeZone);

impl Default for DeskTimeZone {
    fn default() -> Self {
        Self(&UTC)
    }
}

impl DeskTimeZone {
    /// Returns the local date in this time zone at `time`.
    pub fn date_at(self, time: LogTime) -> SettlementDate {
        SettlementDate::from_naive(self.local_datetime(time).date())
    }

    /// Returns the first instant of a date. If clocks change at midnight, that may not be 00:00.
    pub fn start_of_day(self, date: SettlementDate) -> LogTime {
        let midnight = u64::from(date.0) * DAY_MS;
        let (mut early, mut late) = (midnight.saturating_sub(DAY_MS), midnight + DAY_MS);
        while early < late {
            let middle = early.midpoint(late);
            match self.date_at(LogTime::from_unix_millis(middle)) < date {
                true => early = middle + 1,
                false => late = middle,
            }
        }
        LogTime::from_unix_millis(early)
    }

    /// Formats a time as local time in this zone, such as `2027-03-31 14:05:09`.
    pub fn local_time_text(self, time: LogTime) -> String {
        let local = self.local_datetime(time);
        format!("{} {:02}:{:02}:{:02}", local.date(), local.hour(), local.minute(), local.second())
    }

    /// Formats a time in RFC 3339 with this zone's UTC offset, so that the text begins with the local business date.
    pub fn format_rfc3339(self, time: LogTime) -> String {
        let instant = timestamp(time).unwrap_or(Timestamp::MAX);
        format!("{:.3}", instant.display_with_offset(self.0.to_offset(instant))).replace("+00:00", "Z")
    }

    /// Converts a local time in this zone, encoded as if it were UTC, to an instant. Returns `None` if a clock change
    /// skips or repeats that local time.
    pub fn resolve_local_time(self, local_time: LogTime) -> Option<LogTime> {
        let clock = UTC.to_datetime(timestamp(local_time)?);
        let instant = self.0.to_ambiguous_timestamp(clock).unambiguous().ok()?.as_millisecond();
        Some(LogTime::from_unix_millis(u64::try_from(instant).unwrap_or_default()))
    }

    fn local_datetime(self, time: LogTime) -> NaiveDateTime {
        let offset = self.0.to_offset(timestamp(time).unwrap_or(Timestamp::MAX)).seconds();
        let local_time = saturating::to_i64(time.unix_millis()).saturating_add(i64::from(offset) * 1_000);
        DateTime::from_timestamp_millis(local_time).unwrap_or_default().naive_utc()
    }
}

impl From<SettlementDate> for CalendarDay {
    fn from(date: SettlementDate) -> Self {
        Self::from_unix_millis(u64::from(date.0) * DAY_MS)
    }
}

impl trades::BusinessTimeZone for DeskTimeZone {
    fn day_at(&self, unix_millis: u64) -> CalendarDay {
        self.date_at(LogTime::from_unix_millis(unix_millis)).into()
    }
}

fn timestamp(time: LogTime) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(time.unix_millis()).ok()?).ok()
}

impl FromStr for DeskTimeZone {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.trim().replace(' ', "_");
        let found = ZONES.iter().find(|(known, _)| known.eq_ignore_ascii_case(&name));
        found
            .and_then(|(name, zone)| zone.get_or_init(|| TimeZone::get(name).ok()).as_ref())
            .map(Self)
            .ok_or("must be the name of a time zone, such as Europe/Zurich, America/New_York or UTC")
    }
}

impl fmt::Display for DeskTimeZone {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.iana_name().unwrap_or("UTC"))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::model::record::format_rfc3339;

    #[test]
    fn a_day_starts_according_to_its_time_zone() {
        for (zone, date, start) in [
            ("UTC", "2027-03-28", "2027-03-28T00:00:00.000Z"),
            ("europe/zurich", "2027-03-28", "2027-03-27T23:00:00.000Z"),
            ("Europe/Zurich", "2027-03-29", "2027-03-28T22:00:00.000Z"),
            ("America/New York", "2027-01-01", "2027-01-01T05:00:00.000Z"),
            ("Asia/Kathmandu", "2027-01-01", "2026-12-31T18:15:00.000Z"),
            // Paraguay has stayed at -03:00 since 2024
            ("America/Asuncion", "2027-07-01", "2027-07-01T03:00:00.000Z"),
            // On this date, São Paulo's clocks jumped from 00:00 to 01:00.
            ("America/Sao_Paulo", "2017-10-15", "2017-10-15T03:00:00.000Z"),
        ] {
            let (zone, date): (DeskTimeZone, _) = (zone.parse().unwrap(), date.parse().unwrap());
            assert_eq!(format_rfc3339(zone.start_of_day(date)), start);
            assert_eq!(zone.date_at(zone.start_of_day(date)), date);
        }
    }

    #[test]
    fn a_date_that_could_be_misread_is_refused() {
        for text in ["03/04/2027", "27-03-04", "2027-3-4", "2027-02-30", "1969-12-31", "+12027-01-01", "", "tomorrow"] {
            assert!(text.parse::<SettlementDate>().is_err(), "{text}");
        }
    }
}
