//! Parses the time and time zone that follow a date in a cell.

use crate::conventions::FileConventions;
use crate::date::CalendarDay;
use crate::line::DueStatus;

/// Unambiguous time zone abbreviations, with their offsets in minutes east of UTC.
const TIME_ZONE_OFFSETS_MINUTES: [(&str, i64); 19] = [
    ("Z", 0),
    ("UTC", 0),
    ("GMT", 0),
    ("WET", 0),
    ("BST", 60),
    ("CET", 60),
    ("MEZ", 60),
    ("CEST", 120),
    ("MESZ", 120),
    ("EET", 120),
    ("EEST", 180),
    ("HKT", 480),
    ("SGT", 480),
    ("JST", 540),
    ("EDT", -240),
    ("EST", -300),
    ("CDT", -300),
    ("PDT", -420),
    ("PST", -480),
];
const MILLIS_PER_DAY: i64 = 86_400_000;
const INVALID_TIME_MESSAGE: &str = "has a time or zone that is not understood: write it as 2027-04-03T16:00:00+02:00";

/// Determines when a row is due from its settlement date cell. A time counts only if it has a time zone.
pub(super) fn due_status(
    text: &str,
    day: CalendarDay,
    conventions: &FileConventions,
) -> Result<DueStatus, &'static str> {
    let today = conventions.today;
    let due_on = |day| if day > today { DueStatus::OnDate(day) } else { DueStatus::Now };
    match parse_time_to_unix_millis(text, day) {
        Ok(None) => Ok(due_on(day)),
        Ok(Some(instant)) if conventions.day_at(instant) == today => Ok(DueStatus::AtTime(instant)),
        Ok(Some(instant)) => Ok(due_on(conventions.day_at(instant))),
        // Ignore an invalid time if the date is more than a day from today, because no time zone offset could then
        // change whether the row is due.
        Err(_) if (day.utc_start_unix_millis() - today.utc_start_unix_millis()).abs() > MILLIS_PER_DAY => {
            Ok(due_on(day))
        }
        Err(reason) => Err(reason),
    }
}

/// Returns the cell's time on `day` in milliseconds since the Unix epoch, or `None` unless it has a time and a zone.
pub(super) fn parse_time_to_unix_millis(text: &str, day: CalendarDay) -> Result<Option<u64>, &'static str> {
    let Some((before, after)) = text.split_once(':') else { return Ok(None) };
    let rest = after.trim_start_matches(|it: char| it.is_ascii_digit() || matches!(it, ':' | '.' | ','));
    let clock = &after[..after.len() - rest.len()];
    let rest = rest.to_ascii_uppercase().replace([' ', '.', '(', ')', '\u{202f}'], "").replace("UHR", "");
    let (meridiem, zone) =
        rest.split_at_checked(2).filter(|(meridiem, _)| matches!(*meridiem, "AM" | "PM")).unwrap_or(("", &rest));
    if zone.is_empty() {
        return Ok(None);
    }
    let hour = before.rsplit([' ', 'T']).next().unwrap_or_default();
    let seconds = seconds_since_midnight(hour, clock, meridiem)
        .zip(utc_offset_minutes(zone))
        .map(|(seconds, east)| seconds - 60 * east);
    seconds
        .and_then(|seconds| u64::try_from(day.utc_start_unix_millis() + 1_000 * seconds).ok())
        .map(Some)
        .ok_or(INVALID_TIME_MESSAGE)
}

fn seconds_since_midnight(hour: &str, clock: &str, meridiem: &str) -> Option<i64> {
    let number = |text: &str| text.parse::<u8>().ok().map(i64::from);
    let mut parts = clock.split([':', '.', ',']);
    let (hour, minute, second) = (number(hour)?, number(parts.next()?)?, parts.next().map_or(Some(0), number)?);
    let hour = if meridiem.is_empty() { hour } else { hour % 12 + if meridiem == "PM" { 12 } else { 0 } };
    (hour <= 24 && minute < 60).then_some(3_600 * hour + 60 * minute + second)
}

fn utc_offset_minutes(zone: &str) -> Option<i64> {
    if let Some((_, minutes)) = TIME_ZONE_OFFSETS_MINUTES.iter().find(|(name, _)| *name == zone) {
        return Some(*minutes);
    }
    let offset = zone.trim_start_matches("UTC").trim_start_matches("GMT").replace(':', "");
    let number = i64::from(offset.parse::<i16>().ok().filter(|_| offset.starts_with(['+', '-']))?);
    let minutes = if offset.len() <= 3 { number * 60 } else { number / 100 * 60 + number % 100 };
    (minutes.abs() <= 14 * 60).then_some(minutes)
}
