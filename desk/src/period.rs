//! Parses the start and end of a period, each given as a time or as a date in the desk's time zone.

use desk_engine::{DeskTimeZone, SettlementFilter};
use ledger::LogTime;
use proto::Problem;
use rest::parse_time;

use crate::desk::Desk;

const DAY_MS: u64 = 86_400_000;

/// Parses the inclusive start of a period. A date means the start of that day.
pub(crate) fn parse_period_start(desk: &Desk, field: &str, text: &str) -> Result<LogTime, Problem> {
    parse_boundary(desk, field, text, 0)
}

/// Parses the exclusive end of a period. A date means the end of that day.
pub(crate) fn parse_period_end(desk: &Desk, field: &str, text: &str) -> Result<LogTime, Problem> {
    parse_boundary(desk, field, text, 1)
}

/// Restricts a settlement filter to the period between `from` and `to`, each of which is a date or a time.
pub(crate) fn restrict_to_period(
    desk: &Desk,
    filter: SettlementFilter,
    from: Option<&str>,
    to: Option<&str>,
) -> Result<SettlementFilter, Problem> {
    let from = from.map(|text| parse_period_start(desk, "from", text)).transpose()?;
    let to = to.map(|text| parse_period_end(desk, "to", text)).transpose()?;
    if from.zip(to).is_some_and(|(from, to)| to < from) {
        return Err(Problem::bad_request("to", "is before `from`"));
    }
    Ok(SettlementFilter {
        start_time: filter.start_time.max(from),
        end_time: filter.end_time.into_iter().chain(to).min(),
        ..filter
    })
}

/// Formats the date of `time` in the desk's time zone.
pub(crate) fn date_text(desk: &Desk, time: LogTime) -> String {
    desk.engine.instruction_service().time_zone().date_at(time).to_string()
}

fn parse_boundary(desk: &Desk, field: &str, text: &str, days_later: u32) -> Result<LogTime, Problem> {
    let (zone, time) = (desk.engine.instruction_service().time_zone(), parse_time(field, text)?);
    let parses_with_suffix = |part: &str| parse_time(field, &format!("{}{part}", text.trim())).is_ok();
    if parses_with_suffix("T00") {
        return Ok(zone.start_of_day(DeskTimeZone::default().date_at(time).plus_days(days_later)));
    }
    if !parses_with_suffix("Z") {
        let is_date_with_offset = !text.trim().contains(['T', 't', ' ']);
        return Ok(time.plus_millis(if is_date_with_offset { u64::from(days_later) * DAY_MS } else { 0 }));
    }
    let reason = || format!("is skipped or repeated by a clock change in {zone}: add an offset, such as +01:00");
    zone.resolve_local_time(time).ok_or_else(|| Problem::bad_request(field, reason()))
}
