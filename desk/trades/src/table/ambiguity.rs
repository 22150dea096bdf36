//! Decides whether a value in an unmapped column could change the meaning of its row. The value is harmless if it
//! agrees with the mapped columns or is irrelevant to them. An invalid row settles nothing, so its values are not
//! compared.

use super::columns::ColumnKind::{
    self, Action, AddedAmount, Amount, AmountToDeliver, AmountToReceive, Buyer, CancelledFlag, Counterparty,
    CounterpartyReference, Currency, DebitCredit, DeductedAmount, ExpiresIn, HoldFlag, LastSettlementDay, Party, Payee,
    Payer, Price, PriceFactor, Priority, Quantity, Reference, Security, Seller, SettlementDate, Side, Status, Terms,
    TradeDate,
};
use super::columns::{ColumnHeading, ValueInterpretation};
use super::facts::ParsedRow;
use super::figures::{NumericCell, RowNumericValues};
use super::later_dates::is_settlement_period;
use super::layout::TableContentKind;
use super::status::{
    RowStatus, is_blocking_remark, is_buy, is_debit, is_debit_in_direction_column, is_empty_placeholder,
    is_ordinary_transaction_type, may_block_settlement, parse_flag,
};
use super::titles::{MINOR_UNIT_WORDS, THOUSANDS_WORDS};
use super::unmapped_columns::{ColumnTopic, OWNER_WORDS, UnmappedColumn};
use super::words::{WordList, normalised_key, normalised_words};
use crate::decimal::Decimal;
use crate::line::TextAmount;
use crate::{currency, number};

/// Headings of amount columns in which zero means that nothing is left to settle.
const OUTSTANDING_AMOUNT_HEADINGS: WordList =
    WordList("open remaining unsettled outstanding pending due payable net total settl*");
const SETTLEMENT_HEADINGS: WordList = WordList("settl* sett payment cash *abrechnung reglement liquidacion");
/// Headings of currency columns that apply to something other than the settlement amount.
const OTHER_CURRENCY_HEADINGS: WordList = WordList("price fee commission base report* *kurs prix precio");
const ONE: Decimal = Decimal::from_integer(1);

/// An ambiguity in a cell's value, as `(explanation, column meanings to offer the user as choices)`.
pub(super) type Ambiguity = (&'static str, &'static [&'static str]);

pub(super) const LATER_SETTLEMENT_DATE: Ambiguity = ("may be a later settlement date", &["settlement_date"]);
pub(super) const DUPLICATE_COLUMN_DIFFERS: Ambiguity =
    ("disagrees with another column, although the two mean the same", &[]);
const CONFLICTING_REFERENCE: Ambiguity = (
    "differs from the reference that is read. Always choose the same column, because a row sent under two \
     references settles twice",
    &["ignore", "reference"],
);
const MAY_CONTRADICT_ROW: Ambiguity = ("may contradict the columns that are read", &[]);
const MAY_BLOCK_SETTLEMENT: Ambiguity = ("may mean that the row is not to be settled", &[]);
const POSSIBLE_BLOCKING_STATUS: Ambiguity = (MAY_BLOCK_SETTLEMENT.0, &["status"]);
const POSSIBLE_HOLD_OR_CANCEL_FLAG: Ambiguity =
    ("may mean that the row is not to be settled as a new one", &["hold", "cancelled"]);
const MAY_REPLACE_EARLIER_ROW: Ambiguity = ("may mean that the row replaces an earlier one", &[]);
const UNUSUAL_TRANSACTION_TYPE: Ambiguity = ("may mean that the row is not an ordinary trade or payment", &[]);
const FOREIGN_LANGUAGE_STATUS: Ambiguity = ("may be a status in an unrecognised language", &["ignore", "status"]);
const SPREADSHEET_ERROR: Ambiguity = ("is a spreadsheet error, so its intended value is unknown", &[]);
const POSSIBLE_ROW_OWNER: Ambiguity = ("may be the party that the row belongs to", &["party"]);
const CONFLICTING_PARTY: Ambiguity = ("may be a party other than the row's parties", &["party", "counterparty"]);
const CONFLICTING_ASSET: Ambiguity = ("may be an asset other than the row's assets", &["security", "currency"]);
const CONFLICTING_CURRENCY: Ambiguity = ("may be the currency of the amount or the price", &["currency"]);
const CONFLICTING_AMOUNT: Ambiguity = ("is not the amount that would settle", &["net_amount"]);
pub(super) const POSSIBLE_AMOUNT: Ambiguity =
    (CONFLICTING_AMOUNT.0, &["net_amount", "added_amount", "deducted_amount"]);
const NUMBER_FAR_FROM_AMOUNT: Ambiguity =
    (CONFLICTING_AMOUNT.0, &["ignore", "charge", "added_amount", "deducted_amount", "net_amount"]);
const NOTHING_LEFT_TO_SETTLE: Ambiguity = ("may mean that nothing is left to settle", &[]);
const CONFLICTING_QUANTITY: Ambiguity = ("is not the quantity that would settle", &["quantity"]);
const CONFLICTING_PRICE: Ambiguity = ("is not the price that would settle", &["price"]);
const CONFLICTING_DIRECTION: Ambiguity = ("may mean the opposite direction", &["debit_credit", "side"]);
const POSSIBLE_CHARGE: Ambiguity =
    ("may not be part of the amount that would settle", &["charge", "added_amount", "deducted_amount"]);
/// The ambiguity reported for a column that may contain accrued interest. The user cannot choose to read the column as
/// a `charge` borne by the row's party, because the buyer always pays the interest to the seller.
const POSSIBLE_ACCRUED_INTEREST: Ambiguity = (POSSIBLE_CHARGE.0, &["added_amount", "deducted_amount"]);
const POSSIBLE_SCALE_FACTOR: Ambiguity = ("may change what the numbers of the row mean", &[]);
const POSSIBLE_PRICE_FACTOR: Ambiguity = (POSSIBLE_SCALE_FACTOR.0, &["price_factor"]);

fn ambiguous_unless(is_harmless: bool, ambiguity: Ambiguity) -> Option<Ambiguity> {
    (!is_harmless).then_some(ambiguity)
}

impl ParsedRow<'_> {
    pub(super) fn find_ambiguity(&self, column: &UnmappedColumn, value: &str) -> Option<Ambiguity> {
        use ColumnTopic::RecognisedButUnused;
        let (index, heading) = (column.index, &*self.layout.header[column.index]);
        let is_zero = || self.numeric_cell(index).is_some_and(|it| it.equals(Decimal::ZERO));
        match column.topic {
            ColumnTopic::BlockingFlag => ambiguous_unless(
                parse_flag(value) == Some(false) || RowStatus::parse(value) == RowStatus::Ready,
                POSSIBLE_HOLD_OR_CANCEL_FLAG,
            ),
            RecognisedButUnused(SettlementDate | TradeDate) if self.is_later_date(value) == Some(true) => {
                Some(LATER_SETTLEMENT_DATE)
            }
            _ if !matches!(column.topic, RecognisedButUnused(_)) && self.may_be_later_date(column, value) => {
                Some(LATER_SETTLEMENT_DATE)
            }
            ColumnTopic::OriginalReference => {
                let is_own_reference = self.layout.cell_text(self.row, Reference) == Some(value);
                ambiguous_unless(is_own_reference || parse_flag(value) == Some(false), MAY_REPLACE_EARLIER_ROW)
            }
            ColumnTopic::TransactionType => self
                .find_ambiguity_by_content(index, value)
                .or_else(|| ambiguous_unless(is_ordinary_transaction_type(value), UNUSUAL_TRANSACTION_TYPE)),
            ColumnTopic::Quantity | RecognisedButUnused(Quantity | Amount) | ColumnTopic::Amount if is_zero() => {
                let is_other = column.topic == ColumnTopic::Amount && !OUTSTANDING_AMOUNT_HEADINGS.occurs_in(heading);
                ambiguous_unless(
                    self.amounts.is_empty() || is_other || normalised_key(heading).contains("leaves"),
                    NOTHING_LEFT_TO_SETTLE,
                )
            }
            ColumnTopic::Approval => match parse_flag(value) {
                Some(is_set) => ambiguous_unless(is_set, MAY_BLOCK_SETTLEMENT),
                None => ambiguous_unless(!may_block_settlement(value), MAY_BLOCK_SETTLEMENT)
                    .or_else(|| self.direction_ambiguity(index, value)),
            },
            ColumnTopic::Status => {
                ambiguous_unless(RowStatus::parse(value) == RowStatus::Ready, POSSIBLE_BLOCKING_STATUS)
            }
            ColumnTopic::Version => {
                let is_first = matches!(normalised_key(value).trim_start_matches(['v', '0']), "" | "1");
                ambiguous_unless(
                    is_first || self.numeric_cell(index).is_some_and(|it| it.equals(ONE)),
                    MAY_REPLACE_EARLIER_ROW,
                )
            }
            ColumnTopic::SettlementDate | RecognisedButUnused(SettlementDate) => self.date_ambiguity(index, value),
            ColumnTopic::Currency | RecognisedButUnused(Currency) => self.currency_ambiguity(heading, value),
            ColumnTopic::PriceScale
                if THOUSANDS_WORDS.occurs_in(value) || matches!(value, "000" | "'000" | "k" | "K") =>
            {
                Some(POSSIBLE_SCALE_FACTOR)
            }
            ColumnTopic::PriceScale if self.indicates_minor_units(heading, value) => Some(POSSIBLE_SCALE_FACTOR),
            ColumnTopic::PriceScale => self.number_ambiguity(index, value, POSSIBLE_PRICE_FACTOR, |row, it| {
                it.equals(ONE) || (!row.is_cash_computed && (row.price.is_some() || row.is_net_amount))
            }),
            ColumnTopic::Charge => {
                let ambiguity =
                    self.number_ambiguity(index, value, POSSIBLE_CHARGE, |row, _| row.includes_charges())?;
                let is_interest = WordList("accrued* interes* interets *zins couru corrido").occurs_in(heading);
                Some(if ambiguity == POSSIBLE_CHARGE && is_interest { POSSIBLE_ACCRUED_INTEREST } else { ambiguity })
            }
            ColumnTopic::Quantity | RecognisedButUnused(Quantity) => {
                self.number_ambiguity(index, value, CONFLICTING_QUANTITY, |row, it| {
                    it.equals(row.quantity.unwrap_or(row.cash))
                        && !(it.is_negative && self.party_pays_cash == Some(true))
                })
            }
            ColumnTopic::Price | RecognisedButUnused(Price) => {
                self.number_ambiguity(index, value, CONFLICTING_PRICE, |row, it| {
                    row.prices().any(|price| it.equals(price)) || (!row.is_cash_computed && row.quantity.is_some())
                })
            }
            ColumnTopic::GrossAmount | ColumnTopic::Amount | RecognisedButUnused(Amount) => {
                self.amount_ambiguity(column, value)
            }
            ColumnTopic::Direction => {
                let is_debit = is_debit_in_direction_column(value).filter(|_| !self.layout.has_buyer_and_seller());
                ambiguous_unless(
                    self.amounts.is_empty() || is_zero() || (is_debit.is_some() && is_debit == self.party_pays_cash),
                    CONFLICTING_DIRECTION,
                )
            }
            ColumnTopic::Owner => self.owner_ambiguity(value),
            RecognisedButUnused(Terms) => self.find_ambiguity_by_content(index, value),
            RecognisedButUnused(known) if self.agrees_with_row(known, heading, value) => None,
            RecognisedButUnused(Reference) => Some(CONFLICTING_REFERENCE),
            RecognisedButUnused(known) => Some(if self.layout.columns_of_kind(known).next().is_some() {
                DUPLICATE_COLUMN_DIFFERS
            } else {
                MAY_CONTRADICT_ROW
            }),
            ColumnTopic::PartyOrSecurityName => self.party_or_asset_ambiguity(value),
            ColumnTopic::Remark | ColumnTopic::Irrelevant => {
                ambiguous_unless(!is_blocking_remark(value), MAY_BLOCK_SETTLEMENT).or_else(|| {
                    is_debit(value).filter(|_| value.len() > 3).and_then(|_| self.direction_ambiguity(index, value))
                })
            }
            ColumnTopic::BondAttribute => None,
            // Treat a `book` column as the row's owning party only if the value looks like an account name, because the
            // column usually names a trading book.
            ColumnTopic::Unknown if normalised_key(heading) == "book" && OWNER_WORDS.occurs_in(value) => {
                self.owner_ambiguity(value)
            }
            ColumnTopic::Unknown if column.has_non_settlement_dates && self.is_later_date(value).is_some() => None,
            ColumnTopic::Unknown => self.find_ambiguity_by_content(index, value).or_else(|| {
                let is_foreign = |text: &str| {
                    text.contains(|it: char| {
                        it.is_alphabetic() && it >= '\u{370}' && !('\u{1e00}'..='\u{1eff}').contains(&it)
                    })
                };
                ambiguous_unless(
                    !is_foreign(heading) || !is_foreign(value) || self.resolve_party(value).is_some(),
                    FOREIGN_LANGUAGE_STATUS,
                )
            }),
        }
    }

    /// Returns the reason why a value could change its row's meaning, based only on the value's content. Used for a
    /// column whose heading gives no hint.
    fn find_ambiguity_by_content(&self, index: usize, value: &str) -> Option<Ambiguity> {
        if value.starts_with('#') && number::describe_corruption(value).is_some() {
            Some(SPREADSHEET_ERROR)
        } else if may_block_settlement(value) {
            Some(POSSIBLE_BLOCKING_STATUS)
        } else if parse_flag(value) == Some(true) && !matches!(value, "1" | "T") {
            Some(POSSIBLE_HOLD_OR_CANCEL_FLAG)
        } else if self.direction_ambiguity(index, value).is_some() {
            Some(CONFLICTING_DIRECTION)
        } else if self.is_later_date(value) == Some(true)
            || (is_settlement_period(value) && !self.has_settlement_date())
        {
            Some(LATER_SETTLEMENT_DATE)
        } else if THOUSANDS_WORDS.matches(&normalised_key(value))
            || self.indicates_minor_units(&self.layout.header[index], value)
        {
            Some(POSSIBLE_SCALE_FACTOR)
        } else {
            self.numeric_cell(index)
                .and_then(|figure| self.unknown_column_number_ambiguity(&figure))
                .or_else(|| self.party_or_asset_ambiguity(value))
        }
    }

    /// Returns whether a cell indicates that the amount is in minor units, such as cents. Returns `false` if the row
    /// has a price, because the price confirms the amount.
    fn indicates_minor_units(&self, heading: &str, value: &str) -> bool {
        let is_decimals = || WordList("decimal* exponent").occurs_in(heading) && !number::is_zero(value);
        self.numeric_values.as_ref().is_some_and(|row| row.price.is_none())
            && (MINOR_UNIT_WORDS.matches(&normalised_key(value)) || is_decimals())
    }

    fn direction_ambiguity(&self, index: usize, value: &str) -> Option<Ambiguity> {
        let pays = self.party_pays_cash.filter(|_| !self.layout.has_buyer_and_seller() && !self.amounts.is_empty())?;
        ambiguous_unless(self.indicates_party_pays(index, value) != Some(!pays), CONFLICTING_DIRECTION)
    }

    /// Whether a value indicates that the row's party pays the cash. Returns `None` if it indicates no direction.
    fn indicates_party_pays(&self, index: usize, value: &str) -> Option<bool> {
        let (key, words) = (normalised_key(value), normalised_words(value));
        let refers_to_securities = self.layout.content_kind() == TableContentKind::Trades
            && !WordList("cash pay*").occurs_in(&self.layout.header[index]);
        let is_side = |word: &&String| word.len() > 2 && *word != "dvp";
        match key.as_str() {
            // Infer no direction from `DVP`, which usually only means delivery versus payment.
            "h" | "dvp" => None,
            "deli" | "deliver" if refers_to_securities => Some(false),
            "rece" | "receive" if refers_to_securities => Some(true),
            _ if words.len() > 3 => None,
            _ => is_buy(value)
                .or_else(|| is_debit(value))
                .or_else(|| words.iter().filter(is_side).find_map(|it| is_buy(it))),
        }
    }

    fn date_ambiguity(&self, index: usize, value: &str) -> Option<Ambiguity> {
        let is_time = value.contains(':') && value.len() <= "12:00:00 AM".len();
        match self.is_later_date(value) {
            Some(is_later) => ambiguous_unless(!is_later, LATER_SETTLEMENT_DATE),
            None if is_settlement_period(value)
                || (number::is_digits(value) && value.len() <= 3 && !number::is_zero(value)) =>
            {
                ambiguous_unless(self.has_settlement_date(), LATER_SETTLEMENT_DATE)
            }
            None if is_time || number::is_zero(value) || !value.contains(|it: char| it.is_ascii_digit()) => {
                self.find_ambiguity_by_content(index, value)
            }
            None => Some(LATER_SETTLEMENT_DATE),
        }
    }

    /// Returns `ambiguity` if a non-zero number in an unmapped column fails the `is_harmless` test. A non-numeric value
    /// is checked by its content, as in an unknown column.
    fn number_ambiguity(
        &self,
        index: usize,
        value: &str,
        ambiguity: Ambiguity,
        is_harmless: impl Fn(&RowNumericValues<'_>, &NumericCell<'_>) -> bool,
    ) -> Option<Ambiguity> {
        let Some(figure) = self.numeric_cell(index) else {
            let is_mangled = value.starts_with(|it: char| it.is_ascii_digit()) && self.is_later_date(value).is_none();
            return self
                .find_ambiguity_by_content(index, value)
                .or(ambiguous_unless(!is_mangled || self.amounts.is_empty(), ambiguity));
        };
        let is_harmless = self.numeric_values.as_ref().is_some_and(|row| is_harmless(row, &figure));
        ambiguous_unless(self.amounts.is_empty() || figure.equals(Decimal::ZERO) || is_harmless, ambiguity)
    }

    fn amount_ambiguity(&self, column: &UnmappedColumn, value: &str) -> Option<Ambiguity> {
        let (index, name) = (column.index, &self.layout.header[column.index]);
        let is_negative = self.numeric_cell(index).is_some_and(|it| it.is_negative && !it.equals(Decimal::ZERO));
        if is_negative && self.layout.content_kind() == TableContentKind::Payments {
            return Some(CONFLICTING_DIRECTION);
        }
        let is_gross = |row: &RowNumericValues<'_>, it: &NumericCell<'_>| {
            it.possible_values.iter().any(|number| row.may_be_gross_amount(*number))
        };
        match ColumnHeading::recognise(index, name) {
            // Accept a gross amount that is consistent with the row's cash amount, or a notional amount that equals the
            // quantity.
            _ if column.topic == ColumnTopic::GrossAmount => {
                self.number_ambiguity(index, value, CONFLICTING_AMOUNT, |row, it| {
                    is_gross(row, it)
                        || (!row.is_cash_computed && row.quantity.is_some_and(|quantity| it.equals(quantity)))
                })
            }
            Some(known)
                if known.interpretation != ValueInterpretation::NetAmount
                    && self.layout.has_column(Amount)
                    && self.layout.uses_column(Amount) =>
            {
                self.number_ambiguity(index, value, DUPLICATE_COLUMN_DIFFERS, |row, it| {
                    it.equals(row.cash) || (row.is_net_amount && is_gross(row, it))
                })
            }
            Some(_) | None => self.number_ambiguity(index, value, CONFLICTING_AMOUNT, |row, it| {
                it.equals(row.cash) || (row.is_net_amount && row.has_second_currency)
            }),
        }
    }

    /// Checks whether a number in an unknown column may be an amount. An integer without a unit is assumed to be a
    /// code, and a percentage to be a rate.
    fn unknown_column_number_ambiguity(&self, figure: &NumericCell<'_>) -> Option<Ambiguity> {
        let is_asset = |unit: &str| {
            currency::is_currency(unit)
                || (unit.starts_with('[') && unit.contains(currency::is_currency_sign))
                || self.is_asset_symbol(unit)
        };
        let is_money = figure.unit.map_or(figure.has_decimals || figure.is_negative, is_asset);
        if !is_money || self.amounts.is_empty() || figure.equals(Decimal::ZERO) {
            return None;
        }
        let amounts = self.amounts.iter().filter_map(|amount| Decimal::parse(&amount.number));
        match amounts
            .chain(self.numeric_values.iter().flat_map(RowNumericValues::prices))
            .any(|number| figure.equals(number))
        {
            true => ambiguous_unless(
                !figure.is_negative || self.layout.content_kind() == TableContentKind::Trades,
                CONFLICTING_DIRECTION,
            ),
            false if self.numeric_values.as_ref().is_some_and(|row| row.may_be_included_charge(figure)) => None,
            false if self.numeric_values.as_ref().is_some_and(|row| !figure.is_near(row.cash, 50)) => {
                Some(NUMBER_FAR_FROM_AMOUNT)
            }
            false => Some(POSSIBLE_AMOUNT),
        }
    }

    fn party_or_asset_ambiguity(&self, value: &str) -> Option<Ambiguity> {
        if self.parties.is_empty() {
            return None;
        }
        if self.resolve_party(value).is_some() && !self.parties.iter().any(|party| self.is_same_party(party, value)) {
            return Some(CONFLICTING_PARTY);
        }
        ambiguous_unless(
            !self.is_asset_symbol(value) || self.amounts.iter().any(|amount| self.is_asset_of(amount, value)),
            CONFLICTING_ASSET,
        )
    }

    fn owner_ambiguity(&self, value: &str) -> Option<Ambiguity> {
        let row_party = self.parties.first()?;
        if self.layout.has_buyer_and_seller() || self.layout.has_column(Party) || self.layout.has_column(Payer) {
            return self.party_or_asset_ambiguity(value);
        }
        ambiguous_unless(is_empty_placeholder(value) || self.is_same_party(row_party, value), POSSIBLE_ROW_OWNER)
    }

    fn currency_ambiguity(&self, heading: &str, value: &str) -> Option<Ambiguity> {
        let Some((figures, cash)) = self.numeric_values.as_ref().zip(self.cash) else {
            // Check the currency even though the row has no usable cash amount, because this unmapped currency column
            // may be the reason why the row is invalid.
            let has_other = self.amounts.is_empty()
                && (self.layout.has_column(Currency) || self.layout.has_column(AmountToDeliver));
            let matches_row = self.amounts.iter().any(|amount| currency::can_refer_to_asset(value, &amount.asset));
            return ambiguous_unless(has_other || matches_row || is_empty_placeholder(value), CONFLICTING_CURRENCY);
        };
        let in_hundredths =
            self.layout.columns_of_kind(Price).any(|price| price.interpretation == ValueInterpretation::Hundredths);
        let agrees = match currency::code_for_subunit(value) {
            Some(whole) => in_hundredths && currency::can_refer_to_asset(whole, &cash.asset),
            None => currency::can_refer_to_asset(value, &cash.asset),
        };
        let mentions_settlement = |column| {
            self.layout.preferred_heading_by_kind.get(&column).is_some_and(|it| SETTLEMENT_HEADINGS.occurs_in(&it.name))
        };
        let applies_to_other_number = OTHER_CURRENCY_HEADINGS.occurs_in(heading)
            || (mentions_settlement(Amount) && mentions_settlement(Currency));
        ambiguous_unless(
            agrees
                || is_empty_placeholder(value)
                || (!figures.is_cash_computed && applies_to_other_number && !SETTLEMENT_HEADINGS.occurs_in(heading)),
            CONFLICTING_CURRENCY,
        )
    }

    /// Returns whether a value agrees with the rest of its row. The value comes from a column whose heading is
    /// recognised but which is not read.
    fn agrees_with_row(&self, column: ColumnKind, heading: &str, value: &str) -> bool {
        let [own, other] = [0, 1].map(|index| self.parties.get(index).is_some_and(|it| self.is_same_party(it, value)));
        let primary_value =
            self.layout.columns_of_kind(column).next().and_then(|heading| self.row.value(heading.index));
        let names_both = self.layout.has_buyer_and_seller();
        // Accept an unknown value in a name column, because files often give a party's full name next to its code.
        let is_spelled_out = || self.resolve_party(value).is_none() && normalised_key(heading).ends_with("name");
        match column {
            _ if self.parties.is_empty() || is_empty_placeholder(value) || primary_value == Some(value) => true,
            // Allow an `id` or `ticket` column to differ from the reference, because files often contain both.
            Reference => matches!(&*normalised_key(heading), "id" | "ticket"),
            TradeDate => self.is_later_date(value) != Some(true),
            Party | Counterparty if names_both => own || other,
            Party => own,
            Counterparty => other || is_spelled_out(),
            Buyer | Payer | Seller | Payee => {
                is_spelled_out()
                    || if self.party_pays_cash.unwrap_or(true) == matches!(column, Buyer | Payer) { own } else { other }
            }
            Side if names_both => is_buy(value).is_some_and(|buys| self.is_side_consistent(buys)),
            Side => is_buy(value).is_some() && is_buy(value) == self.party_pays_cash,
            Security => self.amounts.iter().any(|amount| self.is_asset_of(amount, value)),
            CounterpartyReference => self.layout.content_kind() == TableContentKind::Payments,
            Action | AmountToDeliver | AmountToReceive | Quantity | Amount | Price | Currency | SettlementDate
            | ExpiresIn | Terms | Priority | LastSettlementDay | Status | HoldFlag | CancelledFlag | DebitCredit
            | AddedAmount | DeductedAmount | PriceFactor => false,
        }
    }

    /// Whether a buy or sell side is consistent with the row's buyer and seller. Returns `true` if it is unknown which
    /// party the side refers to.
    fn is_side_consistent(&self, buys: bool) -> bool {
        let [seller, buyer] = self.parties[..] else { return true };
        let (own, other) = if buys { (buyer, seller) } else { (seller, buyer) };
        let party_in_column = |column| self.layout.cell_text(self.row, column);
        party_in_column(Party)
            .or(self.conventions.sole_default_party())
            .is_none_or(|party| !self.is_same_party(party, other))
            && party_in_column(Counterparty).is_none_or(|party| !self.is_same_party(party, own))
    }

    pub(super) fn numeric_cell(&self, index: usize) -> Option<NumericCell<'_>> {
        NumericCell::parse(self.row, index, self.conventions)
    }

    /// Whether a value is a currency or asset symbol. Case matters: `BOND` may be a symbol, but `Bond` is a kind of
    /// security.
    pub(super) fn is_asset_symbol(&self, value: &str) -> bool {
        currency::is_well_known_currency(value)
            || (!value.contains(char::is_lowercase) && self.resolve_asset(value).is_some())
    }

    fn is_asset_of(&self, amount: &TextAmount, name: &str) -> bool {
        currency::can_refer_to_asset(name, &amount.asset)
            || self.resolve_asset(name).is_some_and(|it| Some(it) == self.resolve_asset(&amount.asset))
    }
}
