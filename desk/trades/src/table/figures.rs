//! Checks that the numbers in a row are consistent with the cash amount to be settled.

use super::columns::TableColumn::{Added, Amount, Currency, Deducted, Factor, Price};
use super::columns::ValueForm;
use super::layout::TableLayout;
use super::rows::TableRow;
use super::unmapped_columns::ColumnTopic;
use crate::conventions::Conventions;
use crate::decimal::Decimal;
use crate::line::WrittenAmount;
use crate::{currency, number};

/// The maximum number of charges considered per row. Each may be added, deducted or omitted, so the combinations grow
/// exponentially.
const CHARGES_MAX: usize = 6;
/// The percentage by which a net amount may differ from the gross amount because of charges that the file does not
/// list.
const UNLISTED_CHARGES_PERCENT_MAX: u128 = 3;

/// A cell parsed as a number.
#[derive(Debug, Clone)]
pub(super) struct NumericCell<'a> {
    /// The possible absolute values. There are two if the decimal mark is ambiguous.
    pub(super) readings: Vec<Decimal>,
    pub(super) is_negative: bool,
    pub(super) has_decimals: bool,
    pub(super) unit: Option<&'a str>,
}

impl<'a> NumericCell<'a> {
    pub(super) fn of(row: &'a TableRow, index: usize, conventions: &Conventions) -> Option<Self> {
        const SIGNS: [char; 4] = ['-', '\u{2212}', '(', ')'];
        let value = row.value(index).filter(|value| value.contains(|it: char| it.is_ascii_digit()))?;
        let (signed, unit) = number::split_unit(value.trim_matches(SIGNS));
        let text = signed.trim_matches(SIGNS).trim_start_matches('+');
        let readings = if row.is_number(index) { vec![text.to_owned()] } else { conventions.possible_numbers(text) };
        let has_decimals = readings.iter().any(|reading| reading.contains('.'));
        let readings: Vec<Decimal> = readings.iter().filter_map(|reading| Decimal::parse(reading)).collect();
        let is_negative = [value, signed].iter().any(|it| it.starts_with(SIGNS) || it.ends_with('-'));
        (!readings.is_empty()).then_some(Self { readings, is_negative, has_decimals, unit })
    }

    pub(super) fn is(&self, number: Decimal) -> bool {
        self.readings.contains(&number)
    }

    pub(super) fn is_near(&self, number: Decimal, percent: u128) -> bool {
        let margin = number.times(Decimal::whole(percent)).and_then(|it| it.shifted(-2));
        self.readings.iter().any(|it| it.distance(number).is_some_and(|distance| Some(distance) <= margin))
    }
}

/// The numeric values of a valid row.
#[derive(Debug)]
pub(super) struct RowFigures<'a> {
    pub(super) cash: Decimal,
    pub(super) quantity: Option<Decimal>,
    pub(super) price: Option<NumericCell<'a>>,
    /// Whether the cash amount was computed as the quantity times the price.
    pub(super) is_computed: bool,
    /// Whether the heading of the amount column indicates that it includes all charges.
    pub(super) is_net: bool,
    /// Whether the row has a second currency besides the settlement currency, so that its numbers cannot be compared.
    pub(super) is_converted: bool,
    /// The possible gross amounts computed from the price, each with its rounding tolerance.
    by_price: Vec<(Decimal, Decimal)>,
    stated_gross: Vec<Decimal>,
    charges: Vec<Decimal>,
}

impl<'a> RowFigures<'a> {
    pub(super) fn new(
        layout: &TableLayout,
        row: &'a TableRow,
        conventions: &Conventions,
        cash: &WrittenAmount,
        quantity: Option<&WrittenAmount>,
    ) -> Option<Self> {
        let of_topic = |topic| layout.unread.iter().filter(move |it| it.topic == topic).map(|it| it.index);
        let numbers = |topic| {
            let figures = of_topic(topic).filter_map(|index| NumericCell::of(row, index, conventions));
            figures.flat_map(|figure| figure.readings).filter(|number| *number != Decimal::ZERO).take(CHARGES_MAX)
        };
        let mapped = |columns: &[_]| {
            let headings = layout.read.iter().filter(|it| columns.contains(&it.column));
            headings
                .filter_map(|it| NumericCell::of(row, it.index, conventions))
                .flat_map(|it| it.readings)
                .take(CHARGES_MAX)
                .collect::<Vec<_>>()
        };
        let price = layout.all(Price).next().and_then(|heading| NumericCell::of(row, heading.index, conventions));
        let quantity = quantity.and_then(|quantity| Decimal::parse(&quantity.number));
        let factors = numbers(ColumnTopic::Scale).chain(mapped(&[Factor])).chain([Decimal::whole(1)]);
        let mut by_price = Vec::new();
        for units in factors.filter_map(|factor| quantity?.times(factor)) {
            // The price may be per unit, or in per cent or hundredths.
            for units in [Some(units), units.shifted(-2)].into_iter().flatten() {
                let gross = |price: &Decimal| Some((units.times(*price)?, units.times(price.rounding_error(2)?)?));
                by_price.extend(price.iter().flat_map(|price| &price.readings).filter_map(gross));
            }
        }
        let is_computed = layout.value(row, Amount).is_none() && quantity.is_some();
        let currencies = layout.all(Currency).map(|it| it.index).chain(of_topic(ColumnTopic::Currency));
        let mut currencies = currencies.filter_map(|index| row.value(index));
        let is_other = |name: &str| !currency::agrees(currency::of_hundredths(name).unwrap_or(name), &cash.asset);
        Some(Self {
            cash: Decimal::parse(&cash.number)?,
            quantity,
            is_computed,
            is_net: !is_computed && layout.headings.get(&Amount).is_some_and(|it| it.form == ValueForm::Net),
            is_converted: !is_computed && currencies.any(is_other),
            price,
            by_price,
            stated_gross: numbers(ColumnTopic::Gross).chain(numbers(ColumnTopic::Known(Amount))).collect(),
            charges: numbers(ColumnTopic::Charge).chain(mapped(&[Added, Deducted])).take(CHARGES_MAX).collect(),
        })
    }

    pub(super) fn prices(&self) -> impl Iterator<Item = Decimal> {
        self.price.iter().flat_map(|price| price.readings.iter().copied())
    }

    pub(super) fn agrees_with_price(&self) -> bool {
        let is_zero = self.price.as_ref().is_none_or(|price| price.is(Decimal::ZERO));
        is_zero
            || self.is_computed
            || self.is_converted
            || self.by_price.iter().any(|(gross, error)| self.follows_from(*gross, *error))
    }

    /// Whether the row's amount shows that the price is in per cent or in hundredths.
    pub(super) fn shows_percentage(&self) -> bool {
        let fifty_times = self.cash.times(Decimal::whole(50));
        let is_far_above = |price| self.quantity.and_then(|it| it.times(price)) > fifty_times;
        !self.is_computed && !self.is_converted && self.prices().any(is_far_above)
    }

    /// Whether a number is small enough to be one of the charges in a net amount.
    pub(super) fn may_include(&self, figure: &NumericCell<'_>) -> bool {
        let most = self.cash.times(Decimal::whole(UNLISTED_CHARGES_PERCENT_MAX)).and_then(|it| it.shifted(-2));
        let has_gross = self.price.is_some() || !self.stated_gross.is_empty();
        self.is_net && has_gross && figure.readings.iter().all(|it| Some(*it) <= most)
    }

    /// Whether a number can be the amount before its charges.
    pub(super) fn is_gross(&self, number: Decimal) -> bool {
        number == self.cash || self.is_converted || (!self.is_computed && self.follows_from(number, Decimal::ZERO))
    }

    /// Whether the cash amount includes the row's charges.
    pub(super) fn includes_charges(&self) -> bool {
        let mut gross = self.by_price.iter().copied().chain(self.stated_gross.iter().map(|it| (*it, Decimal::ZERO)));
        let with_all = |(gross, error): (Decimal, Decimal)| self.is_sum(gross, error, false) && gross != self.cash;
        self.is_net || (!self.is_computed && gross.any(with_all))
    }

    fn follows_from(&self, gross: Decimal, error: Decimal) -> bool {
        let unshown = gross.times(Decimal::whole(UNLISTED_CHARGES_PERCENT_MAX)).and_then(|it| it.shifted(-2));
        self.is_sum(gross, unshown.filter(|_| self.is_net).map_or(error, |unshown| unshown.max(error)), true)
    }

    /// Whether the cash amount equals `gross` with each charge added, deducted or, if allowed, omitted.
    fn is_sum(&self, gross: Decimal, error: Decimal, may_leave_out: bool) -> bool {
        let mut sums = vec![gross];
        for charge in &self.charges {
            let next = |sum: &Decimal| [sum.plus(*charge), sum.distance(*charge), may_leave_out.then_some(*sum)];
            sums = sums.iter().flat_map(next).flatten().collect();
        }
        // The cash amount may be rounded or truncated to cents or to whole units.
        let unit = self.cash.rounding_error(0).and_then(|half| half.plus(half)).filter(|_| error > Decimal::ZERO);
        let error = unit.and_then(|unit| unit.min(Decimal::whole(1)).plus(error)).unwrap_or(error);
        sums.iter().any(|sum| sum.distance(self.cash).is_some_and(|distance| distance <= error))
    }
}
