//! Checks that the numbers in a row are consistent with the cash amount to be settled.

use super::columns::ColumnKind::{AddedAmount, Amount, Currency, DeductedAmount, Price, PriceFactor};
use super::columns::ValueInterpretation;
use super::layout::TableLayout;
use super::rows::TableRow;
use super::unmapped_columns::ColumnTopic;
use crate::conventions::FileConventions;
use crate::decimal::Decimal;
use crate::line::TextAmount;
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
    pub(super) possible_values: Vec<Decimal>,
    pub(super) is_negative: bool,
    pub(super) has_decimals: bool,
    pub(super) unit: Option<&'a str>,
}

impl<'a> NumericCell<'a> {
    pub(super) fn parse(row: &'a TableRow, index: usize, conventions: &FileConventions) -> Option<Self> {
        const SIGNS: [char; 4] = ['-', '\u{2212}', '(', ')'];
        let value = row.value(index).filter(|value| value.contains(|it: char| it.is_ascii_digit()))?;
        let (signed, unit) = number::split_unit(value.trim_matches(SIGNS));
        let text = signed.trim_matches(SIGNS).trim_start_matches('+');
        let possible_values =
            if row.is_number(index) { vec![text.to_owned()] } else { conventions.possible_numbers(text) };
        let has_decimals = possible_values.iter().any(|reading| reading.contains('.'));
        let possible_values: Vec<Decimal> =
            possible_values.iter().filter_map(|reading| Decimal::parse(reading)).collect();
        let is_negative = [value, signed].iter().any(|it| it.starts_with(SIGNS) || it.ends_with('-'));
        (!possible_values.is_empty()).then_some(Self { possible_values, is_negative, has_decimals, unit })
    }

    pub(super) fn equals(&self, number: Decimal) -> bool {
        self.possible_values.contains(&number)
    }

    pub(super) fn is_near(&self, number: Decimal, percent: u128) -> bool {
        let margin = number.times(Decimal::from_integer(percent)).and_then(|it| it.times_power_of_ten(-2));
        self.possible_values.iter().any(|it| it.abs_diff(number).is_some_and(|distance| Some(distance) <= margin))
    }
}

/// The numeric values of a valid row.
#[derive(Debug)]
pub(super) struct RowNumericValues<'a> {
    pub(super) cash: Decimal,
    pub(super) quantity: Option<Decimal>,
    pub(super) price: Option<NumericCell<'a>>,
    /// Whether the cash amount was computed as the quantity times the price.
    pub(super) is_cash_computed: bool,
    /// Whether the heading of the amount column indicates that it includes all charges.
    pub(super) is_net_amount: bool,
    /// Whether the row has a second currency besides the settlement currency, so that its numbers cannot be compared.
    pub(super) has_second_currency: bool,
    /// The possible gross amounts computed from the price, each with its rounding tolerance.
    computed_gross_amounts_with_tolerance: Vec<(Decimal, Decimal)>,
    stated_gross_amounts: Vec<Decimal>,
    charges: Vec<Decimal>,
}

impl<'a> RowNumericValues<'a> {
    pub(super) fn new(
        layout: &TableLayout,
        row: &'a TableRow,
        conventions: &FileConventions,
        cash: &TextAmount,
        quantity: Option<&TextAmount>,
    ) -> Option<Self> {
        let columns_with_topic =
            |topic| layout.unmapped_columns.iter().filter(move |it| it.topic == topic).map(|it| it.index);
        let numbers = |topic| {
            let figures = columns_with_topic(topic).filter_map(|index| NumericCell::parse(row, index, conventions));
            figures
                .flat_map(|figure| figure.possible_values)
                .filter(|number| *number != Decimal::ZERO)
                .take(CHARGES_MAX)
        };
        let numbers_in_columns = |columns: &[_]| {
            let headings = layout.mapped_columns.iter().filter(|it| columns.contains(&it.kind));
            headings
                .filter_map(|it| NumericCell::parse(row, it.index, conventions))
                .flat_map(|it| it.possible_values)
                .take(CHARGES_MAX)
                .collect::<Vec<_>>()
        };
        let price = layout
            .columns_of_kind(Price)
            .next()
            .and_then(|heading| NumericCell::parse(row, heading.index, conventions));
        let quantity = quantity.and_then(|quantity| Decimal::parse(&quantity.number));
        let factors = numbers(ColumnTopic::PriceScale)
            .chain(numbers_in_columns(&[PriceFactor]))
            .chain([Decimal::from_integer(1)]);
        let mut gross_from_price = Vec::new();
        for units in factors.filter_map(|factor| quantity?.times(factor)) {
            // Try the price both as a unit price and divided by 100, because it may be in per cent or in hundredths.
            for units in [Some(units), units.times_power_of_ten(-2)].into_iter().flatten() {
                let gross = |price: &Decimal| Some((units.times(*price)?, units.times(price.rounding_error_max(2)?)?));
                gross_from_price.extend(price.iter().flat_map(|price| &price.possible_values).filter_map(gross));
            }
        }
        let is_cash_computed = layout.cell_text(row, Amount).is_none() && quantity.is_some();
        let currencies =
            layout.columns_of_kind(Currency).map(|it| it.index).chain(columns_with_topic(ColumnTopic::Currency));
        let mut currencies = currencies.filter_map(|index| row.value(index));
        let is_other =
            |name: &str| !currency::can_refer_to_asset(currency::code_for_subunit(name).unwrap_or(name), &cash.asset);
        Some(Self {
            cash: Decimal::parse(&cash.number)?,
            quantity,
            is_cash_computed,
            is_net_amount: !is_cash_computed
                && layout
                    .preferred_heading_by_kind
                    .get(&Amount)
                    .is_some_and(|it| it.interpretation == ValueInterpretation::NetAmount),
            has_second_currency: !is_cash_computed && currencies.any(is_other),
            price,
            computed_gross_amounts_with_tolerance: gross_from_price,
            stated_gross_amounts: numbers(ColumnTopic::GrossAmount)
                .chain(numbers(ColumnTopic::RecognisedButUnused(Amount)))
                .collect(),
            charges: numbers(ColumnTopic::Charge)
                .chain(numbers_in_columns(&[AddedAmount, DeductedAmount]))
                .take(CHARGES_MAX)
                .collect(),
        })
    }

    pub(super) fn prices(&self) -> impl Iterator<Item = Decimal> {
        self.price.iter().flat_map(|price| price.possible_values.iter().copied())
    }

    pub(super) fn cash_agrees_with_price(&self) -> bool {
        let is_zero = self.price.as_ref().is_none_or(|price| price.equals(Decimal::ZERO));
        is_zero
            || self.is_cash_computed
            || self.has_second_currency
            || self
                .computed_gross_amounts_with_tolerance
                .iter()
                .any(|(gross, tolerance)| self.is_consistent_with_gross(*gross, *tolerance))
    }

    /// Whether the row's amount shows that the price is in per cent or in hundredths.
    pub(super) fn implies_percentage_price(&self) -> bool {
        let fifty_times = self.cash.times(Decimal::from_integer(50));
        let is_far_above = |price| self.quantity.and_then(|it| it.times(price)) > fifty_times;
        !self.is_cash_computed && !self.has_second_currency && self.prices().any(is_far_above)
    }

    /// Whether a number is small enough to be one of the charges in a net amount.
    pub(super) fn may_be_included_charge(&self, figure: &NumericCell<'_>) -> bool {
        let charge_max = self
            .cash
            .times(Decimal::from_integer(UNLISTED_CHARGES_PERCENT_MAX))
            .and_then(|it| it.times_power_of_ten(-2));
        let has_gross = self.price.is_some() || !self.stated_gross_amounts.is_empty();
        self.is_net_amount && has_gross && figure.possible_values.iter().all(|it| Some(*it) <= charge_max)
    }

    /// Returns whether `number` could be the row's gross amount, which is the cash amount before charges.
    pub(super) fn may_be_gross_amount(&self, number: Decimal) -> bool {
        number == self.cash
            || self.has_second_currency
            || (!self.is_cash_computed && self.is_consistent_with_gross(number, Decimal::ZERO))
    }

    /// Whether the cash amount includes the row's charges.
    pub(super) fn includes_charges(&self) -> bool {
        let mut gross = self
            .computed_gross_amounts_with_tolerance
            .iter()
            .copied()
            .chain(self.stated_gross_amounts.iter().map(|it| (*it, Decimal::ZERO)));
        let matches_with_all_charges = |(gross, tolerance): (Decimal, Decimal)| {
            self.equals_gross_with_charges(gross, tolerance, false) && gross != self.cash
        };
        self.is_net_amount || (!self.is_cash_computed && gross.any(matches_with_all_charges))
    }

    fn is_consistent_with_gross(&self, gross: Decimal, tolerance: Decimal) -> bool {
        let unlisted_charges =
            gross.times(Decimal::from_integer(UNLISTED_CHARGES_PERCENT_MAX)).and_then(|it| it.times_power_of_ten(-2));
        self.equals_gross_with_charges(
            gross,
            unlisted_charges
                .filter(|_| self.is_net_amount)
                .map_or(tolerance, |unlisted_charges| unlisted_charges.max(tolerance)),
            true,
        )
    }

    /// Whether the cash amount equals `gross` with each charge added, deducted or, if allowed, omitted.
    fn equals_gross_with_charges(&self, gross: Decimal, tolerance: Decimal, may_leave_out: bool) -> bool {
        let mut sums = vec![gross];
        for charge in &self.charges {
            let next = |sum: &Decimal| [sum.plus(*charge), sum.abs_diff(*charge), may_leave_out.then_some(*sum)];
            sums = sums.iter().flat_map(next).flatten().collect();
        }
        // Widen a non-zero tolerance, because the cash amount may be rounded or truncated to cents or to whole units.
        let unit =
            self.cash.rounding_error_max(0).and_then(|half| half.plus(half)).filter(|_| tolerance > Decimal::ZERO);
        let tolerance = unit.and_then(|unit| unit.min(Decimal::from_integer(1)).plus(tolerance)).unwrap_or(tolerance);
        sums.iter().any(|sum| sum.abs_diff(self.cash).is_some_and(|distance| distance <= tolerance))
    }
}
