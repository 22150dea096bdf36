//! Parses ISO 8601 times in query parameters, with any UTC offset.

use chrono::NaiveDate;
use ledger::LogTime;
use proto::Problem;

const INVALID_TIME_MESSAGE: &str = "is not a valid date or time: use a format such as 2026-12-24, 2026-12-24T17:00:00Z or \
     2026-12-24T21:00:00.000+04:00";

/// Parses a date or time into a log time, rounded up to the millisecond. The default time zone is UTC.
///
/// # Errors
/// If any part of the text cannot be parsed.
pub fn parse_time(field: &str, text: &str) -> Result<LogTime, Problem> {
    let text = text.trim().to_ascii_uppercase().replace('\u{2212}', "-");
    let millis =
        parse_unix_millis(&mut TimeParser(&text)).ok_or_else(|| Problem::bad_request(field, INVALID_TIME_MESSAGE))?;
    Ok(LogTime::from_unix_millis(u64::try_from(millis).unwrap_or(0)))
}

fn parse_unix_millis(text: &mut TimeParser<'_>) -> Option<i64> {
    let year = text.parse_digits(4)?.into();
    let has_dashes = text.skip_prefix("-");
    let month = text.parse_digits(2)?.into();
    (text.skip_prefix("-") == has_dashes).then_some(())?;
    let day = NaiveDate::from_ymd_opt(year, month, text.parse_digits(2)?.into())?;
    let before_time = text.0;
    let time = if text.skip_prefix("T") || text.skip_prefix(" ") { text.parse_time_of_day_millis()? } else { 0 };
    // Refuse `2026-12-24 04:00` as ambiguous, because it may be `2026-12-24+04:00` with a plus sign that URL decoding
    // turned into a space.
    if before_time.starts_with(' ') && before_time.len() <= " 04:00".len() && text.0.is_empty() {
        return None;
    }
    Some(day.and_hms_opt(0, 0, 0)?.and_utc().timestamp_millis() + time - text.parse_utc_offset_millis()?)
}

/// A parser for times, which holds the remaining input.
struct TimeParser<'a>(&'a str);

impl TimeParser<'_> {
    fn skip_prefix(&mut self, prefix: &str) -> bool {
        self.0.strip_prefix(prefix).map(|rest| self.0 = rest).is_some()
    }

    fn parse_digits(&mut self, digits: usize) -> Option<u16> {
        let (number, rest) = self.0.split_at_checked(digits)?;
        number.bytes().all(|byte| byte.is_ascii_digit()).then(|| self.0 = rest)?;
        number.parse().ok()
    }

    /// Parses the next two-digit component (minutes or seconds), with or without a leading colon.
    fn parse_minutes_or_seconds(&mut self) -> Option<i64> {
        let mut after = Self(self.0);
        after.skip_prefix(":");
        let part = after.parse_digits(2)?;
        self.0 = after.0;
        Some(part.into())
    }

    /// Parses a time of day into milliseconds since midnight, rounded up.
    fn parse_time_of_day_millis(&mut self) -> Option<i64> {
        let hour = i64::from(self.parse_digits(2)?);
        let minute = self.parse_minutes_or_seconds();
        let second = minute.and_then(|_| self.parse_minutes_or_seconds());
        let mut millis = 0;
        if second.is_some() && (self.skip_prefix(".") || self.skip_prefix(",")) {
            let (digits, rest) = self.0.split_at(self.0.bytes().take_while(u8::is_ascii_digit).count());
            let rounds_up = digits.bytes().skip(3).any(|digit| digit != b'0');
            (!digits.is_empty()).then(|| self.0 = rest)?;
            millis = format!("{digits:0<3.3}").parse::<i64>().ok()? + i64::from(rounds_up);
        }
        let (minute, second) = (minute.unwrap_or(0), second.unwrap_or(0));
        let time = ((hour * 60 + minute) * 60 + second) * 1_000 + millis;
        // Allow a leap second, and 24:00:00 for the end of a day.
        (minute < 60 && second <= 60 && (hour < 24 || time == 86_400_000)).then_some(time)
    }

    /// Parses the remaining input as a UTC offset, in milliseconds ahead of UTC.
    fn parse_utc_offset_millis(&mut self) -> Option<i64> {
        if ["", "Z", "UTC", "GMT"].contains(&self.0.trim_start()) {
            return Some(0);
        }
        // Treat a leading space as a plus sign, because URL decoding turns an unescaped plus sign into a space.
        let has_space = self.0.starts_with(' ');
        self.0 = self.0.trim_start_matches(' ');
        let sign = if self.skip_prefix("-") { -1 } else { (self.skip_prefix("+") || has_space).then_some(1)? };
        let (hours, minutes) = (i64::from(self.parse_digits(2)?), self.parse_minutes_or_seconds().unwrap_or(0));
        (self.0.is_empty() && hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes) * 60_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test time 2026-12-24T07:02:26Z, in Unix milliseconds.
    const TEST_TIME_MS: u64 = 1_798_095_746_000;
    const MIDNIGHT_MS: u64 = TEST_TIME_MS - (7 * 3_600 + 2 * 60 + 26) * 1_000;

    #[test]
    fn equivalent_times_in_different_zones_parse_to_the_same_instant() {
        for (text, millis) in [
            ("2026-12-24T07:02:26Z", TEST_TIME_MS),
            ("2026-12-24T11:02:26.000+04:00", TEST_TIME_MS),
            ("2026-12-24T11:02:26.000 04:00", TEST_TIME_MS),
            ("2026-12-24 11:02:26 +0400", TEST_TIME_MS),
            ("2026-12-24 11:02:26  0400", TEST_TIME_MS),
            ("2026-12-24T11:02:26+04", TEST_TIME_MS),
            ("20261224T123226+0530", TEST_TIME_MS),
            ("2026-12-23T23:32:26,0-07:30", TEST_TIME_MS),
            ("2026-12-24T02:02:26\u{2212}05:00", TEST_TIME_MS),
            (" 2026-12-24t07:02:26z ", TEST_TIME_MS),
            ("2026-12-24 07:02:26", TEST_TIME_MS),
            ("2026-12-24 07:02:26 UTC", TEST_TIME_MS),
            ("2026-12-24T07:02:26.5", TEST_TIME_MS + 500),
            ("2026-12-24T07:02:26.123000000Z", TEST_TIME_MS + 123),
            ("2026-12-24T07:02:26.1230001Z", TEST_TIME_MS + 124),
            ("2026-12-24T11:02 04:00", TEST_TIME_MS - 26_000),
            ("2026-12-24", MIDNIGHT_MS),
            ("2026-12-24+04:00", MIDNIGHT_MS - 4 * 3_600_000),
            ("2026-12-23T24:00:00Z", MIDNIGHT_MS),
            ("2026-12-23T23:59:60Z", MIDNIGHT_MS),
            ("0001-01-01T00:00:00", 0),
        ] {
            assert_eq!(parse_time("since", text).map(LogTime::unix_millis), Ok(millis), "{text}");
        }
    }

    #[test]
    fn malformed_times_and_trailing_text_are_refused() {
        let suffixes =
            ["x", ".", ".000x", ".000 CET", "Z+04:00", "+4", "+04:0", "+24:00", "+04:60", "+04:00Z", " PM", ":"];
        let others = ["", "yesterday", "1798095746", "2026-02-30", "2026-1224", "24.12.2026", "2026-12-24 04:00"];
        let times = ["25:00:00", "24:00:01", "07:60:00", "07:02.5", "7:02:26", ""].map(|it| format!("2026-12-24T{it}"));
        let suffixes = suffixes.map(|end| format!("2026-12-24T07:02:26{end}"));
        for text in suffixes.iter().chain(&times).map(String::as_str).chain(others) {
            assert!(parse_time("since", text).is_err(), "{text}");
        }
    }
}
