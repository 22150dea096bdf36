//! From a binary number and its format to exact decimals, dates and names. All kinds of workbook share it.

use chrono::{Days, NaiveDate};

use super::format::NumberFormat;
use super::sheets::{CellKind, SheetCell};
use crate::decimal::Decimal;

/// A spreadsheet keeps 15 digits, so from here on a whole number may have lost some.
const EXACT_MAX: f64 = 1e15;
const SECONDS_PER_DAY: u64 = 86_400;

/// The day from which a workbook counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DateSystem {
    From1900,
    From1904,
}

/// `currency` is the one that the cell declares, if any.
pub(super) fn number_cell(value: f64, format: &NumberFormat, system: DateSystem, currency: Option<&str>) -> SheetCell {
    // the sections for zero and for negative values add only dashes and signs
    let section = format.section(value.abs().max(f64::MIN_POSITIVE));
    if section.is_date {
        return date_text(value, system).map_or_else(|| SheetCell::text("#NO DATE!"), |it| SheetCell::date(&it));
    }
    let Some(stored) = exact(value, section.is_percentage) else { return inexact(value) };
    let scaled = stored.shifted(-3 * i64::from(section.thousands));
    let shown = section.decimals.map_or(scaled, |decimals| scaled?.rounded(decimals)).unwrap_or(Decimal::ZERO);
    let label = format
        .section(value)
        .replacement()
        .or_else(|| section.label(&stored.to_string()).filter(|_| shown == stored && value >= 0.0));

    let decimals = section.decimals.unwrap_or(0);
    let (unit, decimals) = match section.unit() {
        Some(unit) => (unit.name, if unit.has_dashes { decimals.max(2) } else { decimals }),
        None => (format!("[{}]", section.filled(&shown.with_decimals(decimals)).trim()), decimals),
    };
    let unit = currency.filter(|_| unit.is_empty()).unwrap_or(&unit);
    // as in CSV, a point that is shown says that these are no minor units
    let sign = if value < 0.0 { "-" } else { "" };
    let written = |number: Decimal| format!("{sign}{} {unit}", number.with_decimals(decimals)).trim_end().to_owned();
    // a difference of two large numbers has its noise in earlier digits
    let is_noise =
        shown.distance(stored).and_then(|it| it.shifted(9)).is_some_and(|it| it <= stored && it <= Decimal::whole(10));
    let kind = CellKind::Number {
        shown: (!is_noise).then(|| written(shown)),
        label,
        local_currency: currency.or(section.local_currency).map(str::to_owned),
    };
    SheetCell { text: written(if is_noise { shown } else { stored }), kind: Some(kind) }
}

/// The decimal number that was meant, without its sign. What binary arithmetic has added beyond the 15th digit is dropped.
pub(super) fn exact(value: f64, is_percentage: bool) -> Option<Decimal> {
    let value = Some(value.abs()).filter(|value| *value < EXACT_MAX)?;
    let with_digits = |digits: usize| format!("{value:.*e}", digits - 1).parse::<f64>().ok();
    // noise is followed by no digit of its own, so two digits fewer give the same
    let meant = with_digits(15).filter(|rounded| Some(*rounded) == with_digits(13)).unwrap_or(value);
    Decimal::parse(&meant.to_string())?.shifted(if is_percentage { 2 } else { 0 })
}

/// As a spreadsheet writes it into CSV, where it is refused by name.
fn inexact(value: f64) -> SheetCell {
    let text = format!("{value:.14E}");
    SheetCell::text(if text.contains("E-") { text } else { text.replace('E', "E+") })
}

fn date_text(days: f64, system: DateSystem) -> Option<String> {
    let seconds: u64 = format!("{:.0}", days * 86_400.0).parse().ok()?;
    let (days, time) = (seconds / SECONDS_PER_DAY, seconds % SECONDS_PER_DAY);
    let time = format!("{:02}:{:02}:{:02}", time / 3_600, time / 60 % 60, time % 60);
    let start = match system {
        // Excel counts a 29 February 1900
        DateSystem::From1900 => NaiveDate::from_ymd_opt(1899, 12, 30),
        DateSystem::From1904 => NaiveDate::from_ymd_opt(1904, 1, 1),
    };
    Some(if days == 0 { time } else { format!("{}T{time}", start?.checked_add_days(Days::new(days))?) })
}
