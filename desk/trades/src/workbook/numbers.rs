//! Converts a floating-point cell value and its format to an exact decimal, a date or an identifier. Shared by all
//! workbook formats.

use chrono::{Days, NaiveDate};

use super::format::NumberFormat;
use super::sheets::{CellKind, SheetCell};
use crate::decimal::Decimal;

/// The magnitude from which a cell's value may have lost precision, because spreadsheets store only 15 significant
/// digits.
const PRECISION_LOSS_THRESHOLD: f64 = 1e15;
const SECONDS_PER_DAY: u64 = 86_400;

/// The epoch of a workbook's date serial numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DateSystem {
    From1900,
    From1904,
}

/// Converts a numeric value and its format to a cell. `currency` is the currency that the cell declares, if any.
pub(super) fn number_cell(value: f64, format: &NumberFormat, system: DateSystem, currency: Option<&str>) -> SheetCell {
    // Use the format section for positive values, because the sections for zero and negative values add only dashes and
    // signs.
    let section = format.section_for_value(value.abs().max(f64::MIN_POSITIVE));
    if section.is_date {
        return date_text(value, system).map_or_else(|| SheetCell::text("#NO DATE!"), |it| SheetCell::date(&it));
    }
    let Some(stored) = exact_decimal(value, section.is_percentage) else { return scientific_cell(value) };
    let scaled_value = stored.times_power_of_ten(-3 * i64::from(section.scaling_comma_count));
    let displayed_value =
        section.decimals.map_or(scaled_value, |decimals| scaled_value?.rounded(decimals)).unwrap_or(Decimal::ZERO);
    let label = format.section_for_value(value).text_replacing_number().or_else(|| {
        section.format_as_identifier(&stored.to_string()).filter(|_| displayed_value == stored && value >= 0.0)
    });

    let decimals = section.decimals.unwrap_or(0);
    let (unit, decimals) = match section.unit() {
        Some(unit) => (unit.name, if unit.has_dashes_for_decimals { decimals.max(2) } else { decimals }),
        None => (
            format!("[{}]", section.fill_placeholders(&displayed_value.format_with_decimals(decimals)).trim()),
            decimals,
        ),
    };
    let unit = currency.filter(|_| unit.is_empty()).unwrap_or(&unit);
    // Keep the displayed decimal places, as a CSV export does, so that the amount is not mistaken for minor units.
    let sign = if value < 0.0 { "-" } else { "" };
    let format_number =
        |number: Decimal| format!("{sign}{} {unit}", number.format_with_decimals(decimals)).trim_end().to_owned();
    // Treat a tiny difference between the displayed and stored values as floating-point error. Subtracting two large
    // numbers can leave such an error within the 15 significant digits.
    let is_float_error = displayed_value
        .abs_diff(stored)
        .and_then(|it| it.times_power_of_ten(9))
        .is_some_and(|it| it <= stored && it <= Decimal::from_integer(10));
    let kind = CellKind::Number {
        displayed_text: (!is_float_error).then(|| format_number(displayed_value)),
        identifier_text: label,
        locale_currency: currency.or(section.locale_currency).map(str::to_owned),
    };
    SheetCell { text: format_number(if is_float_error { displayed_value } else { stored }), kind: Some(kind) }
}

/// Recovers the intended absolute decimal value, discarding floating-point error beyond the 15th digit.
pub(super) fn exact_decimal(value: f64, is_percentage: bool) -> Option<Decimal> {
    let value = Some(value.abs()).filter(|value| *value < PRECISION_LOSS_THRESHOLD)?;
    let with_digits = |digits: usize| format!("{value:.*e}", digits - 1).parse::<f64>().ok();
    // Discard the digits after the 15th as floating-point error, but only if rounding to 13 and to 15 digits gives the
    // same value.
    let intended_value = with_digits(15).filter(|rounded| Some(*rounded) == with_digits(13)).unwrap_or(value);
    Decimal::parse(&intended_value.to_string())?.times_power_of_ten(if is_percentage { 2 } else { 0 })
}

/// Creates a text cell with the value in scientific notation, so that the value is refused with the same error as in a
/// CSV export.
fn scientific_cell(value: f64) -> SheetCell {
    let text = format!("{value:.14E}");
    SheetCell::text(if text.contains("E-") { text } else { text.replace('E', "E+") })
}

fn date_text(days: f64, system: DateSystem) -> Option<String> {
    let seconds: u64 = format!("{:.0}", days * 86_400.0).parse().ok()?;
    let (days, time) = (seconds / SECONDS_PER_DAY, seconds % SECONDS_PER_DAY);
    let time = format!("{:02}:{:02}:{:02}", time / 3_600, time / 60 % 60, time % 60);
    let start = match system {
        // Count from 30 December 1899 instead of the 31st, because Excel wrongly treats 1900 as a leap year.
        DateSystem::From1900 => NaiveDate::from_ymd_opt(1899, 12, 30),
        DateSystem::From1904 => NaiveDate::from_ymd_opt(1904, 1, 1),
    };
    Some(if days == 0 { time } else { format!("{}T{time}", start?.checked_add_days(Days::new(days))?) })
}
