//! Verifies the totals rows of a payment file. If a total does not add up, the row may really be a payment, or other
//! rows may be missing.

use super::columns::ColumnKind::{Amount, Currency};
use super::layout::{TableContentKind, TableLayout};
use super::rows::TableRow;
use crate::decimal::Decimal;
use crate::number;

/// An amount parsed with a decimal point and with a decimal comma. An entry is `None` if that interpretation is
/// invalid.
type AmountByDecimalMark = [Option<Decimal>; 2];
const ZERO_TOTAL: AmountByDecimalMark = [Some(Decimal::ZERO); 2];

/// The running sums of a payment file in a single currency. Trades are not summed, because their totals may be gross or
/// net.
pub(super) struct RunningTotals {
    grand_total: AmountByDecimalMark,
    subtotal: AmountByDecimalMark,
    /// The currency of the first data row.
    currency: Option<String>,
    has_mixed_currencies: bool,
}

impl RunningTotals {
    pub(super) const fn new() -> Self {
        Self { grand_total: ZERO_TOTAL, subtotal: ZERO_TOTAL, currency: None, has_mixed_currencies: false }
    }

    /// Adds a data row to the running sums, or compares a totals row with them. Returns `true` if a totals row matches
    /// neither the subtotal nor the grand total.
    pub(super) fn add_row_and_detect_wrong_total(
        &mut self,
        layout: &TableLayout,
        row: &TableRow,
        is_data_row: bool,
    ) -> bool {
        let amount = layout
            .cell_text(row, Amount)
            .filter(|_| !self.has_mixed_currencies && layout.content_kind() == TableContentKind::Payments);
        let Some((digits, unit)) = amount.map(number::split_unit) else { return false };
        let amount = ['.', ','].map(|mark| Decimal::parse(&number::normalise_separators(digits, mark)?));
        if is_data_row {
            let currency = layout.cell_text(row, Currency).or(unit).unwrap_or_default();
            self.has_mixed_currencies = self.currency.get_or_insert_with(|| currency.to_owned()) != currency;
            for sums in [&mut self.grand_total, &mut self.subtotal] {
                *sums = [0, 1].map(|mark| sums[mark]?.plus(amount[mark]?));
            }
            return false;
        }
        if amount == [None; 2] || self.currency.is_none() || self.grand_total == [None; 2] {
            return false;
        }
        let sums = [self.grand_total, std::mem::replace(&mut self.subtotal, ZERO_TOTAL)];
        !sums.iter().flatten().any(|sum| sum.is_some() && amount.contains(sum))
    }
}
