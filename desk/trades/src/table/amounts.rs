//! Reads the amounts in a table row and determines their assets.

use super::columns::ColumnKind::{
    self, AddedAmount, Amount, Currency, DeductedAmount, Price, PriceFactor, Quantity, Security,
};
use super::columns::{ColumnHeading, ValueInterpretation};
use super::layout::TableContentKind;
use super::meaning::RowReader;
use super::status::{is_buy, is_debit, is_empty_placeholder};
use super::words::normalised_key;
use crate::conventions::LocatedValue;
use crate::decimal::Decimal;
use crate::fault::LineFault;
use crate::line::TextAmount;
use crate::{currency, number};

const TOO_MANY_DIGITS_MESSAGE: &str = "results in an amount with too many digits";

impl<'a> RowReader<'a> {
    pub(super) fn parse_amount(
        &mut self,
        column: ColumnKind,
        asset_column: Option<ColumnKind>,
    ) -> Result<TextAmount, LineFault> {
        let (heading, value) = (self.heading(column)?, self.required_cell(column)?);
        let (mut number, unit) = self.parse_number_and_unit(heading, value)?;
        if heading.interpretation == ValueInterpretation::Thousands {
            number = number::multiply_and_scale_down(&number, "1000", 0)
                .ok_or_else(|| value.fault(TOO_MANY_DIGITS_MESSAGE))?;
        }
        let asset = self.determine_asset(heading, value, [unit, heading.unit.as_deref()], asset_column)?;
        Ok(TextAmount { number, asset })
    }

    /// Returns the row's cash amount including charges. Without an amount cell, uses the quantity times the price.
    pub(super) fn cash_amount(&mut self, quantity: &str) -> Result<TextAmount, LineFault> {
        let cash = match self.cell(Amount).is_none() && self.layout.has_column(Price) {
            true => self.quantity_times_price(quantity)?,
            false => self.parse_amount(Amount, Some(Currency))?,
        };
        self.apply_charges(cash)
    }

    /// Adjusts `cash` by the columns that are mapped as added or deducted amounts.
    pub(super) fn apply_charges(&mut self, mut cash: TextAmount) -> Result<TextAmount, LineFault> {
        let layout = self.layout;
        for heading in layout.columns_of_kind(AddedAmount).chain(layout.columns_of_kind(DeductedAmount)) {
            let is_zero_or_dash = |text: &str| {
                is_empty_placeholder(text) || number::is_zero(&number::split_unit(text).0.replace(',', ""))
            };
            let Some(value) = self.cell_under_heading(heading).filter(|value| !is_zero_or_dash(value.text)) else {
                continue;
            };
            let (charge, unit) = self.parse_number_and_unit(heading, value)?;
            if [unit, heading.unit.as_deref()]
                .into_iter()
                .flatten()
                .any(|unit| !currency::can_refer_to_asset(unit, &cash.asset))
            {
                return Err(self.cell_fault(heading, value, &format!("is not in {}", cash.asset)));
            }
            let is_added = match (heading.interpretation, layout.content_kind()) {
                (ValueInterpretation::ChargePaidByParty, TableContentKind::Trades) if layout.has_buyer_and_seller() => {
                    return Err(
                        value.fault("does not specify which party pays it: map it as added_amount or deducted_amount")
                    );
                }
                (ValueInterpretation::ChargePaidByParty, TableContentKind::Trades) => {
                    layout.cell_text(self.row, layout.side_column()).and_then(is_buy) != Some(false)
                }
                _ => heading.kind == AddedAmount,
            };
            let pair = Decimal::parse(&cash.number).zip(Decimal::parse(&charge));
            let sum = match pair.ok_or_else(|| value.fault(TOO_MANY_DIGITS_MESSAGE))? {
                (sum, charge) if is_added => sum.plus(charge),
                (sum, charge) if sum > charge => sum.abs_diff(charge),
                _ => return Err(value.fault("reduces the amount to zero or less")),
            };
            let sum = sum.ok_or_else(|| value.fault(TOO_MANY_DIGITS_MESSAGE))?.to_string();
            // Keep a decimal point if either operand had one, so that the result is not mistaken for minor units.
            let needs_decimal_point = (cash.number.contains('.') || charge.contains('.')) && !sum.contains('.');
            cash.number = if needs_decimal_point { sum + ".0" } else { sum };
        }
        Ok(cash)
    }

    fn quantity_times_price(&mut self, quantity: &str) -> Result<TextAmount, LineFault> {
        let (layout, heading, value) = (self.layout, self.heading(Price)?, self.required_cell(Price)?);
        let (mut price, unit) = self.parse_number_and_unit(heading, value)?;
        let units = [unit, heading.unit.as_deref()];
        let is_percentage = units.contains(&Some("%")) || heading.interpretation == ValueInterpretation::Percent;
        if !is_percentage
            && heading.interpretation == ValueInterpretation::Plain
            && self.heading(Quantity)?.is_face_value()
        {
            let [percent, per_unit] =
                ["price_in_percent", "price_per_unit"].map(|it| layout.format_column_mapping(heading.index, it));
            return Err(value.fault(&format!(
                "may be a percentage of the face value: add a % sign, specify the amount, or answer \
                 columns={percent} or {per_unit}"
            )));
        }
        for heading in layout.columns_of_kind(PriceFactor) {
            let factor = self.cell_under_heading(heading).ok_or_else(|| LineFault::new(&heading.name, "is empty"))?;
            let (number, None) = self.parse_number_and_unit(heading, factor)? else {
                return Err(factor.fault("is not a number"));
            };
            price = number::multiply_and_scale_down(&price, &number, 0)
                .ok_or_else(|| factor.fault(TOO_MANY_DIGITS_MESSAGE))?;
        }
        let shift = if is_percentage || heading.interpretation == ValueInterpretation::Hundredths { 2 } else { 0 };
        Ok(TextAmount {
            number: number::multiply_and_scale_down(quantity, &price, shift)
                .ok_or_else(|| value.fault("times the quantity has too many digits"))?,
            asset: self.determine_asset(
                heading,
                value,
                units.map(|unit| unit.filter(|unit| *unit != "%")),
                Some(Currency),
            )?,
        })
    }

    /// Parses a cell into a number and an optional unit.
    fn parse_number_and_unit(
        &mut self,
        heading: &ColumnHeading,
        value: LocatedValue<'a>,
    ) -> Result<(String, Option<&'a str>), LineFault> {
        if let Some(corruption) = number::describe_corruption(value.text) {
            return Err(value.fault(corruption));
        }
        // Replace trailing dashes with zeros, because the Swiss notation `5.-` means `5.00`.
        let with_zeros = [".--", ",--", ".-", ".–", ",-", ",–"]
            .iter()
            .find_map(|end| Some(format!("{}{}00", value.text.strip_suffix(end)?, &end[..1])));
        let (text, unit) = number::split_unit(value.text);
        if let Some(shown) = unit.and_then(|unit| unit.strip_prefix('[')?.strip_suffix(']')) {
            return Err(self.unknown_format_fault(heading, value, shown));
        }
        if unit.is_some_and(|unit| {
            unit.len() > 1
                && !unit.contains(currency::is_currency_sign)
                && is_debit(unit).is_some()
                && !currency::is_currency(unit)
                && self.resolve_asset(unit).is_none()
        }) {
            return Err(value
                .fault("has a debit or credit marker: remove it, because the other columns determine the direction"));
        }
        let text = with_zeros.as_deref().filter(|_| unit.is_none()).unwrap_or(text);
        let digits = LocatedValue { text, ..value };
        let number = match self.row.is_number(heading.index) {
            true => digits.parse_exact_number()?,
            false => self.conventions.parse_number(digits)?,
        };
        Ok((number, unit))
    }

    /// Determines the asset of an amount. The cell, its heading and other columns may each name the asset, and must
    /// agree.
    fn determine_asset(
        &self,
        heading: &ColumnHeading,
        value: LocatedValue<'_>,
        units: [Option<&str>; 2],
        column: Option<ColumnKind>,
    ) -> Result<String, LineFault> {
        let in_column = match column {
            Some(Security) => self.select_security_cell()?.map(|(_, value)| value),
            other => other.and_then(|column| self.cell(column)),
        };
        if let Some((asset, corruption)) =
            in_column.and_then(|asset| Some((asset, number::describe_corruption(asset.text)?)))
        {
            return Err(asset.fault(corruption));
        }
        // The settlement currency column overrides other currency columns only if the amount's heading also says
        // "settlement".
        let mentions_settlement = |heading: &ColumnHeading| normalised_key(&heading.name).contains("settlement");
        let is_overridden = |other: &ColumnHeading| {
            mentions_settlement(heading)
                && !mentions_settlement(other)
                && self.layout.preferred_heading_by_kind.get(&Currency).is_some_and(mentions_settlement)
        };
        let currency_columns =
            self.layout.columns_of_kind(Currency).filter(|other| column == Some(Currency) && !is_overridden(other));
        let stated_asset = in_column.map(|asset| asset.text).or(units[1]).map(currency::code_for_sign);
        let units = [
            units[0].map(|unit| self.asset_of_unit(heading, value, unit, stated_asset)).transpose()?.flatten(),
            units[1],
        ];
        let candidates = in_column.map(|asset| asset.text).into_iter().chain(units.into_iter().flatten());
        let candidates = candidates
            .chain(currency_columns.filter_map(|other| self.row.value(other.index)))
            .map(currency::code_for_sign);
        let in_whole_units = |name| match currency::code_for_subunit(name) {
            Some(whole) if heading.interpretation == ValueInterpretation::Hundredths => Ok(whole),
            // Refuse a subunit code such as `GBX` (pence), unless it is the symbol of a known asset.
            Some(_) if name != name.to_ascii_uppercase() || self.resolve_asset(name).is_none() => {
                Err(self.currency_subunit_fault(heading, value, name))
            }

            Some(_) | None => Ok(name),
        };
        let candidates: Vec<&str> = candidates.map(in_whole_units).collect::<Result<_, _>>()?;
        let Some(asset) = candidates.iter().find(|name| !currency::is_ambiguous_currency_sign(name)) else {
            return Err(match column.filter(|column| self.layout.has_column(*column)) {
                Some(column) if in_column.is_none() => self.missing_value_fault(column),
                Some(_) | None => value.fault("does not specify an asset: write it as in 1000.50 USD"),
            });
        };
        let asset = candidates
            .iter()
            .find(|name| name.contains('@') && currency::can_refer_to_asset(name, asset))
            .unwrap_or(asset);
        match candidates.iter().find(|name| !currency::can_refer_to_asset(name, asset)) {
            Some(other) => Err(self.cell_fault(heading, value, &format!("is given both in {other} and in {asset}"))),
            None => Ok((*asset).to_owned()),
        }
    }

    /// Chooses the cell that identifies the row's security: the first security column with a name in the address book,
    /// or else the first non-empty security column. Fails if two columns identify different assets.
    pub(super) fn select_security_cell(&self) -> Result<Option<(&'a ColumnHeading, LocatedValue<'a>)>, LineFault> {
        let candidates = self
            .layout
            .columns_of_kind(Security)
            .filter_map(|heading| Some((heading, self.cell_under_heading(heading)?)));
        let candidates: Vec<_> = candidates.collect();
        if candidates.len() < 2 {
            return Ok(candidates.first().copied());
        }
        let conflict = |one: LocatedValue<'_>, other: LocatedValue<'_>| {
            one.fault(&format!(
                "and {} are different assets: correct one of them",
                other.fault("").to_string().trim_end()
            ))
        };
        let in_column = |key: &str| {
            candidates.iter().find(|(heading, _)| normalised_key(&heading.name) == key).map(|(_, value)| *value)
        };
        // A US ISIN contains the CUSIP, so report a conflict if this ISIN does not.
        if let Some((isin, cusip)) = in_column("isin").zip(in_column("cusip"))
            && (isin.text.starts_with("US") && cusip.text.len() == 9 && !isin.text.contains(cusip.text))
        {
            return Err(conflict(isin, cusip));
        }
        let mut known_assets = candidates.iter().filter_map(|it| Some((it, self.resolve_asset(it.1.text)?)));
        let Some((first, asset)) = known_assets.next() else { return Ok(candidates.first().copied()) };
        match known_assets.find(|(_, other)| *other != asset) {
            Some((other, _)) => Err(conflict(first.1, other.1)),
            None => Ok(Some(*first)),
        }
    }

    pub(super) fn resolve_asset(&self, asset: &str) -> Option<String> {
        self.layout.name_resolver.as_ref()?.resolve_asset(asset)
    }
}
