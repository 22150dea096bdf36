//! Detects prices without a unit that may be in per cent or in hundredths. Reading such a price as a unit price would
//! make the amount 100 times too large.

use super::columns::ColumnKind::{self, Price, Security};
use super::columns::{ColumnHeading, ValueInterpretation};
use super::facts::ParsedRow;
use super::layout::TableLayout;
use super::status::is_empty_placeholder;
use super::unmapped_columns::{ColumnTopic, UnmappedColumn};
use super::words::{WordList, normalised_key, normalised_words};
use crate::currency;
use crate::decimal::Decimal;
use crate::number::is_digits;

const BOND_HEADINGS: WordList = WordList(
    "maturity* coupon* kupon* cupon cedola ytm yield rendite endfalligkeit duration convexity calldate nominal* face* \
     nennwert* par clean dirty accrued* *zins interest* couru corrido rateo",
);
const BOND_WORDS: WordList = WordList(
    "bond bonds fixedincome govt treasury treasuries gilt gilts *anleihe renten obligation* obbligazion* bono bonos \
     debenture* pfandbrief* bund btp frn mtn tbill tbond tnote",
);
/// Codes that indicate a bond only if they are the whole value of a cell.
const BOND_CODES: WordList = WordList("corp corporate fi gov government sovereign muni municipal debt bill abs mbs");
const HUNDREDTHS_WORDS: WordList = WordList("pct prct percent* per100 prozent* pence cents gbx");
/// The maximum percentage by which accrued interest and charges are assumed to change an amount.
const ACCRUED_INTEREST_PERCENT_MAX: u128 = 10;

impl TableLayout {
    /// Returns the indices of the columns with bond-specific headings, such as `Coupon` or `Maturity`, whether or not
    /// the columns are read.
    pub(super) fn bond_column_indices(&self) -> Vec<usize> {
        let is_bond_heading = |name: &str| BOND_HEADINGS.occurs_in(name) && !normalised_key(name).contains("dividend");
        (0..self.header.len()).filter(|index| is_bond_heading(&self.header[*index])).collect()
    }
}

impl ParsedRow<'_> {
    /// Returns the price column if the cash amount is computed from the price and the row does not specify the price's
    /// scale.
    pub(super) fn unitless_price_column(&self) -> Option<&ColumnHeading> {
        let price = self
            .layout
            .columns_of_kind(Price)
            .next()
            .filter(|price| price.interpretation == ValueInterpretation::Plain)?;
        let has_sign = price.name.contains('%') || self.row.value(price.index)?.contains('%');
        (self.numeric_values.as_ref()?.is_cash_computed && !has_sign).then_some(price)
    }

    /// Whether the rest of the row suggests that the security is a bond, or that the price is not in whole currency
    /// units.
    pub(super) fn price_may_be_percentage(&self, bond_columns: &[usize]) -> bool {
        let value = |index: usize| self.row.value(index).filter(|value| !is_empty_placeholder(value));
        // An ISIN that starts with XS identifies an international debt security.
        let is_eurobond = |name: &str| name.len() == 12 && name.starts_with("XS");
        let mut names = self.layout.columns_of_kind(Security).filter_map(|heading| value(heading.index));
        bond_columns.iter().any(|index| value(*index).is_some())
            || names.any(|name| is_eurobond(name) || has_coupon(name))
            || self
                .layout
                .unmapped_columns
                .iter()
                .any(|it| value(it.index).is_some_and(|value| self.suggests_percentage(it, value)))
    }

    fn suggests_percentage(&self, column: &UnmappedColumn, value: &str) -> bool {
        use ColumnTopic::{
            BlockingFlag, Currency, PartyOrSecurityName, PriceScale, Quantity, RecognisedButUnused, Remark,
            TransactionType, Unknown, Version,
        };
        let has_topic = |topics: &[ColumnTopic]| topics.contains(&column.topic);
        let is_code = || BOND_CODES.matches(&normalised_key(value));
        let is_bond = || (BOND_WORDS.occurs_in(value) || is_code()) && !self.is_asset_symbol(value);
        !has_topic(&[BlockingFlag, Version, Quantity, RecognisedButUnused(ColumnKind::Quantity)])
            && ((has_topic(&[Currency]) && currency::code_for_subunit(value).is_some())
                || (has_topic(&[PriceScale, Unknown, TransactionType])
                    && (value == "%" || HUNDREDTHS_WORDS.matches(&normalised_key(value))))
                || (has_topic(&[PriceScale, Unknown, TransactionType, PartyOrSecurityName, Remark]) && is_bond())
                || has_coupon(value)
                || self.is_hundredth_of_cash(column))
    }

    /// Whether the column's number is about a hundredth of the cash amount. Small integers are excluded, because they
    /// may match by chance.
    fn is_hundredth_of_cash(&self, column: &UnmappedColumn) -> bool {
        let hundredth = self.numeric_values.as_ref().and_then(|row| row.cash.times_power_of_ten(-2));
        let Some((figure, hundredth)) = self.numeric_cell(column.index).zip(hundredth) else { return false };
        let is_large = hundredth >= Decimal::from_integer(100);
        let is_rounded = |decimals| hundredth.rounded(decimals).is_some_and(|it| figure.equals(it));
        match figure.has_decimals || figure.unit.is_some() {
            true => {
                figure.equals(hundredth)
                    || is_rounded(2)
                    || (is_large && figure.is_near(hundredth, ACCRUED_INTEREST_PERCENT_MAX))
            }
            false => is_large && is_rounded(0),
        }
    }
}

/// Whether a security's name contains a coupon rate and a maturity, as in `Bund 2.5% 2031` or `T 4.25 02/15/31`.
fn has_coupon(name: &str) -> bool {
    let is_rate = |word: &str| word.contains('%') || word.split_once(['.', ',']).is_some_and(|(it, _)| it.len() == 1);
    let is_maturity = |word: &str| {
        let parts = normalised_words(word);
        let is_year = |part: &String| part.len() == 4 && part.starts_with("20");
        parts.iter().all(|part| is_digits(part)) && (word.contains('/') || parts.iter().any(is_year))
    };
    let mut words = name.split_whitespace();
    words.any(|word| word.contains(|it: char| it.is_ascii_digit()) && is_rate(word)) && words.any(is_maturity)
}
