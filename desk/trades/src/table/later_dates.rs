//! Detects possible future settlement dates in unmapped columns, remarks and titles.

use super::columns::ColumnKind::SettlementDate;
use super::facts::ParsedRow;
use super::unmapped_columns::{ColumnTopic, SETTLEMENT_WORDS, UnmappedColumn};
use super::words::{WordList, normalised_words};
use crate::date;
use crate::number::is_digits;

/// The maximum number of words in a date, as in `15 de enero de 2027`.
const DATE_WORDS_MAX: usize = 5;
/// The maximum number of days into the future for which a plain number, such as `270120`, is treated as a date.
const NUMERIC_DATE_DAYS_AHEAD_MAX: i64 = 60;
/// The maximum number of days ahead (half a year) for which a date without a year is treated as a future date.
const YEARLESS_DATE_DAYS_AHEAD_MAX: i64 = 183;
const PERIOD_UNITS: WordList = WordList("d day days bd tag tage tagen jour jours dia dias giorni week weeks");

/// Returns every sequence of up to `words_max` consecutive words in `text`, shortest first.
pub(super) fn word_ngrams(text: &str, words_max: usize) -> Vec<String> {
    let is_gap = |it: char| it.is_whitespace() || matches!(it, ':' | '=' | ';' | '(' | ')' | '[' | ']' | '"');
    let words: Vec<&str> = text.split(is_gap).filter(|word| !word.is_empty()).collect();
    let runs = (1..=words_max).flat_map(|length| words.windows(length));
    runs.map(|run| run.join(" ").trim_matches([',', '.']).to_owned()).collect()
}

/// Returns the sequences of words in `text` that could be dates.
pub(super) fn date_phrases(text: &str) -> Vec<String> {
    let has_digit = |text: &str| text.contains(|it: char| it.is_ascii_digit());
    if !has_digit(text) {
        return Vec::new();
    }
    let without_times: Vec<&str> = text.split_whitespace().filter(|word| !date::is_time(word)).collect();
    let mut candidates = word_ngrams(&without_times.join(" "), DATE_WORDS_MAX);
    // Exclude phrases in which numbers are separated only by spaces, because they are not dates.
    let has_date_separators = |phrase: &str| {
        phrase.contains(char::is_alphabetic) || phrase.split(' ').rev().skip(1).all(|it| it.ends_with('.'))
    };
    candidates.retain(|phrase| has_digit(phrase) && has_date_separators(phrase));
    candidates
}

/// Whether a value is a settlement period, such as `T+2` or `30 days`.
pub(super) fn is_settlement_period(value: &str) -> bool {
    let cycle = value.strip_prefix(['T', 't', 'J', 'D']).and_then(|rest| rest.trim_start().strip_prefix('+'));
    let unit = value.trim_start_matches(|it: char| it.is_ascii_digit());
    let is_count = unit.len() < value.len() && !value.starts_with('0');
    cycle.is_some_and(|days| days.trim() != "0")
        || (is_count
            && unit.starts_with(' ')
            && normalised_words(unit).last().is_some_and(|word| PERIOD_UNITS.matches(word)))
}

impl ParsedRow<'_> {
    pub(super) fn has_settlement_date(&self) -> bool {
        self.layout.cell_text(self.row, SettlementDate).is_some()
    }

    /// Returns whether a value may be a settlement date later than the row's own. Columns of other dates, such as a
    /// bond's maturity, are excluded.
    pub(super) fn may_be_later_date(&self, column: &UnmappedColumn, value: &str) -> bool {
        if column.has_non_settlement_dates || !value.contains(|it: char| it.is_ascii_digit()) {
            return false;
        }
        if let Some(is_later) = self.is_later_date(value) {
            return is_later;
        }
        let is_unknown = column.topic == ColumnTopic::Unknown && !column.has_identifiers;
        let is_in_text = || {
            value.contains(' ')
                && !value.contains('%')
                && SETTLEMENT_WORDS.occurs_in(value)
                && date_phrases(value)
                    .iter()
                    .any(|phrase| self.is_later_date(phrase) == Some(true) || self.is_period_or_partial_date(phrase))
        };
        (is_unknown && (self.is_period_or_partial_date(value) || self.is_upcoming_numeric_date(value))) || is_in_text()
    }

    /// Returns whether `value` is a settlement period such as `T+2`, or a future date without a year. Always `false` if
    /// the row has a settlement date.
    fn is_period_or_partial_date(&self, value: &str) -> bool {
        let today = self.conventions.today;
        let in_year = |year: i32| date::parse_in_both_date_orders(&format!("{value} {year}"), today).ok()?[0];
        let mut days = [today.year(), today.year() + 1].into_iter().filter_map(in_year);
        let has_month = value.contains(char::is_alphabetic) && value.len() <= "15 September".len();
        !self.has_settlement_date()
            && (is_settlement_period(value)
                || (has_month
                    && days.any(|day| day > today && day.days_between(today) <= YEARLESS_DATE_DAYS_AHEAD_MAX)))
    }

    /// Whether `value` is a date in the near future, written as `270120` or as a spreadsheet's serial number.
    fn is_upcoming_numeric_date(&self, value: &str) -> bool {
        let today = self.conventions.today;
        let day = match value.len() {
            _ if self.has_settlement_date() || !is_digits(value) => None,
            5 => value.parse().ok().and_then(date::from_spreadsheet_serial),
            6 => date::parse_in_both_date_orders(&format!("20{value}"), today).ok().and_then(|days| days[0]),
            _ => None,
        };
        day.is_some_and(|day| day > today && day.days_between(today) <= NUMERIC_DATE_DAYS_AHEAD_MAX)
    }
}
