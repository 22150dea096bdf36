//! Interprets the unit or currency sign next to a number.

use super::columns::{ColumnHeading, ValueInterpretation};
use super::meaning::RowReader;
use crate::conventions::LocatedValue;
use crate::currency;
use crate::fault::{LineFault, cell_name, quoted};

/// Units that count individual securities. Lots and contracts are excluded because they contain several units.
const QUANTITY_UNITS: &str = "share shares share(s) sh shs shrs unit units pc pcs piece pieces bonds st stk stck stück aktien anteile \
    actions titres parts acciones títulos azioni pz ações stuks aandelen aktier szt ks db шт 株 股 주";
const CENT_UNITS: &str = "¢ c ct cts cent cents";

impl RowReader<'_> {
    /// Returns the asset indicated by the unit next to a number. `stated` is the asset given by the heading or the
    /// row's other cells. Returns `None` if the unit adds no information to `stated`.
    pub(super) fn asset_of_unit<'u>(
        &self,
        heading: &ColumnHeading,
        value: LocatedValue<'_>,
        unit: &'u str,
        stated: Option<&str>,
    ) -> Result<Option<&'u str>, LineFault> {
        if stated.is_some_and(|asset| currency::can_refer_to_asset(unit, asset)) {
            // The unit agrees with the row's asset. Return it anyway, because it may add an issuer or indicate
            // hundredths. A local currency name is dropped.
            return Ok(currency::codes_for_local_name(unit).is_empty().then_some(unit));
        }
        if self.resolve_asset(unit).is_some() || unit.contains('@') {
            return Ok(Some(unit));
        }
        let word = unit.trim_end_matches('.').to_lowercase();
        let is_among = |words: &str| words.split(' ').any(|it| it == word);
        let symbol = stated.and_then(|asset| asset.split('@').next());
        match currency::codes_for_local_name(unit)[..] {
            _ if matches!(unit, "p" | "pence") => Ok(Some("GBp")),
            _ if is_among(CENT_UNITS) && heading.interpretation == ValueInterpretation::Hundredths => Ok(None),
            _ if is_among(CENT_UNITS) => Err(self.currency_subunit_fault(heading, value, unit)),
            _ if is_among(QUANTITY_UNITS) && symbol.is_some_and(|it| !currency::is_well_known_currency(it)) => Ok(None),
            // Return an unknown unit in a text cell as the asset name, because it may be a mistyped symbol.
            _ if !self.row.is_number(heading.index) => Ok(Some(unit)),
            [code] if word.len() > 1 || stated.is_some() => Ok(Some(code)),
            _ if currency::is_currency(unit) || (stated.is_none() && unit.len() > 2 && unit == unit.to_uppercase()) => {
                Ok(Some(unit))
            }
            _ => Err(self.unknown_format_fault(heading, value, unit)),
        }
    }

    pub(super) fn unknown_format_fault(
        &self,
        heading: &ColumnHeading,
        value: LocatedValue<'_>,
        shown: &str,
    ) -> LineFault {
        let reason = format!(
            "has a number format that shows {}, which is not understood as a unit: enter the full number, and format it plainly or with its currency",
            quoted(shown)
        );
        self.cell_fault(
            heading,
            LocatedValue { text: value.text.split(' ').next().unwrap_or_default(), ..value },
            &reason,
        )
    }

    pub(super) fn currency_subunit_fault(
        &self,
        heading: &ColumnHeading,
        value: LocatedValue<'_>,
        unit: &str,
    ) -> LineFault {
        let suggestion = self.layout.format_column_mapping(heading.index, "price_in_hundredths");
        let suggestion = if heading.kind == super::columns::ColumnKind::Price {
            format!(", or answer columns={suggestion}")
        } else {
            String::new()
        };
        self.cell_fault(
            heading,
            value,
            &format!("is in {unit}, which means hundredths: state it in whole units of the currency{suggestion}"),
        )
    }

    /// Builds a fault that includes the cell's address if the file is a workbook.
    pub(super) fn cell_fault(&self, heading: &ColumnHeading, value: LocatedValue<'_>, reason: &str) -> LineFault {
        match u64::try_from(heading.index).ok().filter(|_| !self.row.cell_kinds.is_empty()) {
            Some(column) => value.fault(&format!("in cell {} {reason}", cell_name(column, self.row.line))),
            None => value.fault(reason),
        }
    }
}
