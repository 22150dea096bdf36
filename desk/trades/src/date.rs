//! Parses dates in the formats that people commonly type.

use std::fmt;

use chrono::{DateTime, Datelike, NaiveDate};

use crate::number::is_digits;

/// Each month's English name, with the prefixes of its names in English, German, French, Spanish, Italian and Dutch.
const MONTHS: [(&str, &[&str]); 12] = [
    ("January", &["jan", "jän", "ene", "gen"]),
    ("February", &["feb", "fév", "fev"]),
    ("March", &["mar", "mär", "mrz", "maa", "mrt"]),
    ("April", &["apr", "avr", "abr"]),
    ("May", &["may", "mai", "mag", "mei"]),
    ("June", &["jun", "juin", "giu"]),
    ("July", &["jul", "juil", "lug"]),
    ("August", &["aug", "aoû", "aou", "ago"]),
    ("September", &["sep", "set"]),
    ("October", &["oct", "okt", "ott"]),
    ("November", &["nov"]),
    ("December", &["dec", "dez", "déc", "dic"]),
];
/// Words that are ignored in a date. Weekdays, recognised by their first three letters, are ignored too.
const FILLER_WORDS: [&str; 8] = ["st", "nd", "rd", "th", "of", "de", "er", "the"];
const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

/// A day, without a time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CalendarDay(NaiveDate);

impl CalendarDay {
    /// Returns the UTC date of a timestamp given in milliseconds since the Unix epoch.
    #[must_use]
    pub fn from_unix_millis(unix_millis: u64) -> Self {
        let time = i64::try_from(unix_millis).ok().and_then(DateTime::from_timestamp_millis);
        Self(time.map_or(NaiveDate::MAX, |time| time.date_naive()))
    }

    /// Formats the date unambiguously, such as `3 April 2027`.
    pub(crate) fn format_with_month_name(self) -> String {
        let month = (1..).zip(MONTHS).find(|(number, _)| *number == self.0.month()).map_or("", |(_, (name, _))| name);
        format!("{} {month} {}", self.0.day(), self.0.year())
    }

    fn from_parts(year: &str, month: &str, day: &str) -> Option<Self> {
        let year = match year.len() {
            2 => 2000 + year.parse::<i32>().ok()?,
            4 => year.parse().ok().filter(|year| *year >= 1970)?,
            _ => return None,
        };
        NaiveDate::from_ymd_opt(year, month.parse().ok()?, day.parse().ok()?).map(Self)
    }

    /// Returns the start of the day in UTC, in milliseconds since the Unix epoch.
    pub(crate) fn utc_start_unix_millis(self) -> i64 {
        self.0.and_time(chrono::NaiveTime::MIN).and_utc().timestamp_millis()
    }

    pub(crate) fn year(self) -> i32 {
        self.0.year()
    }

    pub(crate) fn days_between(self, other: Self) -> i64 {
        (self.0 - other.0).num_days().abs()
    }
}

impl fmt::Display for CalendarDay {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Parses a date as day-first and as month-first. The two results are equal if the format is unambiguous.
pub(crate) fn parse_in_both_date_orders(
    text: &str,
    today: CalendarDay,
) -> Result<[Option<CalendarDay>; 2], &'static str> {
    let text = without_time(text).to_lowercase();
    let is_filler = |word: &&str| FILLER_WORDS.contains(word) || WEEKDAYS.iter().any(|day| word.starts_with(day));
    let numbers: Vec<&str> =
        text.split(|character: char| !character.is_ascii_digit()).filter(|part| !part.is_empty()).collect();
    let words =
        text.split(|character: char| !character.is_alphabetic()).filter(|word| !word.is_empty() && !is_filler(word));
    let words: Vec<&str> = words.collect();
    let found = match (numbers.as_slice(), words.as_slice()) {
        ([serial], []) if serial.len() == 5 => {
            return Err("is a spreadsheet date serial number: format the column as a date");
        }
        ([digits], []) if digits.len() == 8 => [CalendarDay::from_parts(&digits[..4], &digits[4..6], &digits[6..]); 2],
        ([year, month, day], []) if year.len() == 4 => [CalendarDay::from_parts(year, month, day); 2],
        ([first, second, year], []) => {
            let found = [CalendarDay::from_parts(year, second, first), CalendarDay::from_parts(year, first, second)];
            let is_likelier = |year_first: CalendarDay| {
                found.iter().flatten().all(|other| year_first.days_between(today) < other.days_between(today))
            };
            if CalendarDay::from_parts(first, second, year).is_some_and(is_likelier) {
                return Err("may begin with the year: write the year with four digits");
            }
            found
        }
        ([year, day], [month]) if year.len() == 4 => [parse_with_month_name(year, month, day); 2],
        ([day, year], [month]) => [parse_with_month_name(year, month, day); 2],
        _ => [None; 2],
    };
    if found == [None; 2] { Err("is not a date: write it as 2027-04-03") } else { Ok(found) }
}

/// Parses an XML date or date-time. For a time with a zone, returns its UTC day and the instant in Unix milliseconds.
pub(crate) fn parse_xml_date_time(text: &str) -> Option<(CalendarDay, Option<u64>)> {
    let (date, rest) = text.split_at_checked("2027-04-03".len())?;
    let day = date.parse().ok().filter(|day: &NaiveDate| day.year() >= 1970).map(CalendarDay)?;
    let instant = |text: &str| u64::try_from(DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis()).ok();
    // Convert `24:00:00`, which XML allows for the end of a day, to midnight of the next day.
    let end_of_day = rest.strip_prefix("T24:00:00").zip(day.0.succ_opt());
    if let Some((zone, next)) = end_of_day {
        return parse_xml_date_time(&format!("{next}T00:00:00{zone}"));
    }
    if let Some(instant) = instant(text) {
        return Some((CalendarDay::from_unix_millis(instant), Some(instant)));
    }
    let is_day = rest.is_empty()
        || instant(&format!("{text}Z")).or_else(|| instant(&format!("{date}T23:59:59{rest}"))).is_some();
    is_day.then_some((day, None))
}

/// Converts a spreadsheet's date serial number to a day.
pub(crate) fn from_spreadsheet_serial(days: u64) -> Option<CalendarDay> {
    NaiveDate::from_ymd_opt(1899, 12, 30)?.checked_add_days(chrono::Days::new(days)).map(CalendarDay)
}

fn parse_with_month_name(year: &str, name: &str, day: &str) -> Option<CalendarDay> {
    let month = MONTHS.iter().position(|(_, starts)| starts.iter().any(|start| name.starts_with(start)))?;
    CalendarDay::from_parts(year, &(month + 1).to_string(), day)
}

/// Returns whether `text` starts with a time of day, such as `9:30`.
pub(crate) fn is_time(text: &str) -> bool {
    text.split_once(':').is_some_and(|(hour, _)| is_digits(hour) && hour.len() <= 2)
}

fn without_time(text: &str) -> &str {
    let before_minutes = text.split_once(':').and_then(|(before, _)| before.rsplit_once([' ', 'T']));
    before_minutes.filter(|(_, hour)| is_digits(hour)).map_or(text, |(date, _)| date)
}
