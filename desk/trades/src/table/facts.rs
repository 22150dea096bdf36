//! Collects the parties, amounts and due date of a parsed row, so that values in unmapped columns can be checked for
//! contradictions.

use super::figures::RowNumericValues;
use super::layout::{TableContentKind, TableLayout};
use super::rows::TableRow;
use super::status::is_buy;
use crate::conventions::FileConventions;
use crate::line::{DueStatus, FileLine, LineOperation, TextAmount};

pub(super) struct ParsedRow<'a> {
    pub(super) layout: &'a TableLayout,
    pub(super) row: &'a TableRow,
    pub(super) conventions: &'a FileConventions,
    pub(super) due_status: DueStatus,
    /// The row's party followed by its counterparty. If the row names a buyer and a seller, the seller is first. Empty
    /// if the row is invalid.
    pub(super) parties: Vec<&'a str>,
    pub(super) amounts: Vec<&'a TextAmount>,
    /// Whether the row's own party, rather than its counterparty, pays the cash. `None` if the direction is unknown.
    pub(super) party_pays_cash: Option<bool>,
    pub(super) cash: Option<&'a TextAmount>,
    pub(super) numeric_values: Option<RowNumericValues<'a>>,
}

impl<'a> ParsedRow<'a> {
    pub(super) fn new(
        layout: &'a TableLayout,
        row: &'a TableRow,
        line: &'a FileLine,
        conventions: &'a FileConventions,
    ) -> Self {
        let (parties, amounts) = match &line.operation {
            Ok(LineOperation::Trade(it)) => {
                (vec![&*it.party, &*it.counterparty], vec![&it.amount_to_deliver, &it.amount_to_receive])
            }
            Ok(LineOperation::Instruction(it)) => (
                [&*it.party].into_iter().chain(it.counterparty.as_deref()).collect(),
                it.amount_to_deliver.iter().chain(&it.amount_to_receive).collect(),
            ),
            Ok(_) | Err(_) => (Vec::new(), Vec::new()),
        };
        let pays = match layout.content_kind() {
            TableContentKind::Trades if layout.has_buyer_and_seller() => Some(false),
            TableContentKind::Trades => layout.cell_text(row, layout.side_column()).and_then(is_buy),
            TableContentKind::Payments => Some(true),
            TableContentKind::Instructions => (amounts.len() == 1).then_some(true),
        };
        let (cash, quantity) = match pays {
            Some(pays) => (amounts.get(usize::from(!pays)).copied(), amounts.get(usize::from(pays)).copied()),
            None => (None, None),
        };
        let figures = cash.and_then(|cash| RowNumericValues::new(layout, row, conventions, cash, quantity));
        Self {
            layout,
            row,
            conventions,
            due_status: line.due_status,
            parties,
            amounts,
            party_pays_cash: pays,
            cash,
            numeric_values: figures,
        }
    }

    /// Whether `value` may be a date after the row's settlement day. Returns `None` if it is not a date.
    pub(super) fn is_later_date(&self, value: &str) -> Option<bool> {
        let day = if let DueStatus::OnDate(day) = self.due_status { day } else { self.conventions.today };
        let days = self.conventions.possible_days(value);
        (!days.is_empty()).then(|| days.iter().any(|other| *other > day))
    }

    pub(super) fn resolve_party(&self, name: &str) -> Option<String> {
        self.layout.name_resolver.as_ref()?.resolve_party(name)
    }

    pub(super) fn resolve_asset(&self, name: &str) -> Option<String> {
        self.layout.name_resolver.as_ref()?.resolve_asset(name)
    }

    pub(super) fn is_same_party(&self, one: &str, other: &str) -> bool {
        one.eq_ignore_ascii_case(other)
            || self.resolve_party(one).is_some_and(|party| Some(party) == self.resolve_party(other))
    }
}
