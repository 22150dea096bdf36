//! From a binary number and its format to exact decimals, dates and names.

use std::collections::BTreeMap;

use chrono::{Days, NaiveDate};

use super::sheets::{CellKind, SheetCell};
use super::{damaged, too_large};
use crate::decimal::Decimal;
use crate::fault::UnreadableFile;

/// A spreadsheet keeps 15 digits, so from here on a whole number may have lost some.
const EXACT_MAX: f64 = 1e15;
/// As in Excel.
const CODE_CHARACTERS_MAX: usize = 255;
/// Excel has at most 65,490 styles, and some 250 formats of numbers.
const STYLES_MAX: usize = 65_536;
const FORMATS_MAX: usize = 4_096;
const SECONDS_PER_DAY: u64 = 86_400;

/// The day from which a workbook counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DateSystem {
    From1900,
    From1904,
}

/// The formats of numbers, by the style of a cell.
#[derive(Default)]
pub(super) struct CellStyles {
    formats: BTreeMap<u32, NumberFormat>,
    styles: Vec<u32>,
}

impl CellStyles {
    pub(super) fn add_format(&mut self, id: u32, code: &str) -> Result<(), UnreadableFile> {
        self.formats.insert(id, NumberFormat::parse(code));
        self.check_size()
    }

    pub(super) fn add_style(&mut self, format: u32) -> Result<(), UnreadableFile> {
        self.formats.entry(format).or_insert_with(|| NumberFormat::built_in(format));
        self.styles.push(format);
        self.check_size()
    }

    pub(super) fn cell(&self, style: usize, value: f64, system: DateSystem) -> Result<SheetCell, UnreadableFile> {
        match self.styles.get(style).and_then(|format| self.formats.get(format)) {
            Some(format) => Ok(format.cell(value, system)),
            None if style == 0 => Ok(NumberFormat::default().cell(value, system)),
            None => Err(damaged("the style of a cell is missing")),
        }
    }

    fn check_size(&self) -> Result<(), UnreadableFile> {
        match self.formats.len() > FORMATS_MAX || self.styles.len() > STYLES_MAX {
            true => Err(too_large("it has too many styles")),
            false => Ok(()),
        }
    }
}

/// What a format such as `#,##0.00 "EUR"` does to a positive number.
#[derive(Debug, Clone, Default)]
struct NumberFormat {
    is_date: bool,
    is_percentage: bool,
    /// `None` shows all.
    decimals: Option<u32>,
    /// Each comma after the digits divides by a thousand.
    thousands: u32,
    /// The digits before the point, with the text around and between them; `None` is a place for a digit, `Some` text.
    pattern: Vec<Option<char>>,
    /// How many digits are shown at least.
    zeros: usize,
    /// Whether it has groups, decimals, an exponent or conditions.
    depends_on_country: bool,
}

impl NumberFormat {
    /// One that Excel knows by its number.
    fn built_in(id: u32) -> Self {
        Self::parse(match id {
            1 => "0",
            2 => "0.00",
            3 | 5 | 6 | 37 | 38 | 41 | 42 => "#,##0",
            4 | 7 | 8 | 39 | 40 | 43 | 44 => "#,##0.00",
            9 => "0%",
            10 => "0.00%",
            11..=13 | 48 => "0.00E+00",
            14..=22 | 27..=36 | 45..=47 | 50..=58 => "yyyy",
            _ => "General",
        })
    }

    fn parse(code: &str) -> Self {
        let code: String = code.chars().take(CODE_CHARACTERS_MAX).collect();
        let code = code.replace("General", "@").replace("GENERAL", "@").replace("general", "@");
        let (mut format, mut characters) = (Self::default(), code.chars());
        let (mut is_fraction, mut shows_all) = (false, false);
        while let Some(character) = characters.next() {
            match character {
                ';' => break,
                '"' => format.pattern.extend(characters.by_ref().take_while(|it| *it != '"').map(Some)),
                '\\' => format.pattern.extend(characters.next().map(Some)),
                '_' | '*' => drop(characters.next()),
                '[' => {
                    let inner: String = characters.by_ref().take_while(|it| *it != ']').collect();
                    let currency = inner.strip_prefix('$').and_then(|rest| rest.split('-').next());
                    format.pattern.extend(currency.unwrap_or_default().chars().map(Some));
                    format.depends_on_country |= inner.starts_with(['<', '>', '=']);
                }
                '0' | '#' | '?' if is_fraction => format.decimals = format.decimals.map(|decimals| decimals + 1),
                '0' | '#' | '?' => {
                    format.zeros += usize::from(character == '0');
                    (format.decimals, format.thousands) = (Some(0), 0);
                    format.pattern.push(None);
                }
                '@' => format.pattern.push(None),
                '.' => (is_fraction, format.decimals, format.depends_on_country) = (true, Some(0), true),
                ',' => (format.thousands, format.depends_on_country) = (format.thousands + 1, true),
                '%' => (format.is_percentage, format.depends_on_country) = (true, true),
                'E' | 'e' | '/' => (shows_all, format.depends_on_country) = (true, true),
                'd' | 'm' | 'y' | 'h' | 's' | 'D' | 'M' | 'Y' | 'H' | 'S' => format.is_date = true,
                other => format.pattern.push(Some(other)),
            }
        }
        if shows_all {
            (format.decimals, format.pattern) = (None, Vec::new());
        }
        format
    }

    fn cell(&self, value: f64, system: DateSystem) -> SheetCell {
        if self.is_date {
            return date_text(value, system).map_or_else(|| SheetCell::text("#NO DATE!"), |it| SheetCell::date(&it));
        }
        let Some(stored) = exact(value, self.is_percentage) else { return inexact(value) };
        let shown =
            self.decimals.and_then(|decimals| stored.shifted(-3 * i64::from(self.thousands))?.rounded(decimals));
        let text: String = self.pattern.iter().flatten().collect();
        let unit = text.trim_matches(|it: char| it.is_whitespace() || matches!(it, '(' | ')' | '+'));
        let label = (!self.depends_on_country && shown.is_none_or(|shown| shown == stored) && value >= 0.0)
            .then(|| self.label(&stored.to_string()));
        let unit = if self.is_percentage { "%" } else { unit };
        number_cell(value, stored, shown.zip(self.decimals), unit, label)
    }

    /// Fills the places from the right. The first one takes all digits that are left.
    fn label(&self, digits: &str) -> String {
        let mut digits: Vec<char> = format!("{digits:0>width$}", width = self.zeros).chars().collect();
        let Some(first) = self.pattern.iter().position(Option::is_none) else { return digits.into_iter().collect() };
        let mut reversed = Vec::new();
        for (index, place) in self.pattern.iter().enumerate().rev() {
            match place {
                Some(character) => reversed.push(*character),
                None if index == first => reversed.extend(digits.drain(..).rev()),
                None => reversed.extend(digits.pop()),
            }
        }
        reversed.into_iter().rev().collect()
    }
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
pub(super) fn inexact(value: f64) -> SheetCell {
    let text = format!("{value:.14E}");
    SheetCell::text(if text.contains("E-") { text } else { text.replace('E', "E+") })
}

/// `shown` has the number of decimals that the sheet shows.
pub(super) fn number_cell(
    value: f64,
    stored: Decimal,
    shown: Option<(Decimal, u32)>,
    unit: &str,
    label: Option<String>,
) -> SheetCell {
    let (shown, decimals) = shown.unzip();
    let written = |number: Decimal| {
        // as in CSV, a point that is shown says that these are no minor units
        let sign = if value < 0.0 { "-" } else { "" };
        format!("{sign}{} {unit}", number.with_decimals(decimals.unwrap_or(0))).trim_end().to_owned()
    };
    // a difference of two large numbers has its noise in earlier digits
    let is_noise = |shown: &Decimal| {
        let distance = shown.distance(stored);
        distance.and_then(|it| it.shifted(9)).is_some_and(|it| it <= stored && it <= Decimal::whole(10))
    };
    let stored = shown.filter(is_noise).unwrap_or(stored);
    let shown = shown.filter(|shown| *shown != stored).map(written);
    SheetCell { text: written(stored), kind: Some(CellKind::Number { shown, label }) }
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
