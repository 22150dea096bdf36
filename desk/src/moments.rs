//! The ends of a period as people type them: a date of the desk's time zone, or a time.

use desk_engine::{SettlementFilter, time_text};
use ledger::LogTime;
use proto::Problem;
use rest::parsed_time;

use crate::desk::Desk;

/// The moment at which a period begins. A date stands for its first moment.
pub(crate) fn period_start(desk: &Desk, field: &str, text: &str) -> Result<LogTime, Problem> {
    moment(desk, field, text, 0)
}

/// The moment before which a period ends. A date is part of the period.
pub(crate) fn period_end(desk: &Desk, field: &str, text: &str) -> Result<LogTime, Problem> {
    moment(desk, field, text, 1)
}

/// Narrows a search to the period that `from` and `to` name.
pub(crate) fn within(
    desk: &Desk,
    filter: SettlementFilter,
    from: Option<&str>,
    to: Option<&str>,
) -> Result<SettlementFilter, Problem> {
    let from = from.map(|text| period_start(desk, "from", text)).transpose()?;
    let to = to.map(|text| period_end(desk, "to", text)).transpose()?;
    if from.zip(to).is_some_and(|(from, to)| to < from) {
        return Err(Problem::bad_request("to", "is before `from`"));
    }
    Ok(SettlementFilter { since: filter.since.max(from), until: filter.until.into_iter().chain(to).min(), ..filter })
}

pub(crate) fn date_text(_desk: &Desk, time: LogTime) -> String {
    time_text(time).chars().take(10).collect()
}

pub(crate) fn clock_text(_desk: &Desk, time: LogTime) -> String {
    time_text(time).replace('T', " ").chars().take(19).collect()
}

pub(crate) fn zone_name(_desk: &Desk) -> String {
    "UTC".to_owned()
}

fn moment(_desk: &Desk, field: &str, text: &str, days_later: u32) -> Result<LogTime, Problem> {
    let (time, is_date) = (parsed_time(field, text)?, parsed_time(field, &format!("{}T00", text.trim())).is_ok());
    Ok(time.plus_millis(if is_date { u64::from(days_later) * 86_400_000 } else { 0 }))
}
