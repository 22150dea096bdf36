//! Defines the kinds of column in a trade file, their standard headings, and the meanings that a user can assign to
//! columns with other headings.

use std::str::FromStr;

use super::words::{WordList, normalised_key};
use crate::currency;

/// The kind of data in a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ColumnKind {
    Reference,
    Action,
    Side,
    Party,
    Counterparty,
    Buyer,
    Seller,
    Payer,
    Payee,
    AmountToDeliver,
    AmountToReceive,
    Quantity,
    Security,
    Amount,
    Price,
    Currency,
    SettlementDate,
    /// The trade date, which helps to infer whether dates have the day or the month first.
    TradeDate,
    ExpiresIn,
    CounterpartyReference,
    Terms,
    /// The row's status, such as `confirmed`. Like `HoldFlag`, `CancelledFlag` and `DebitCredit`, this column can
    /// prevent settlement but never changes the amounts or parties.
    Status,
    HoldFlag,
    CancelledFlag,
    DebitCredit,
    /// An amount that is added to the cash amount. This kind has no standard heading, so the user must assign it in a
    /// column mapping. The same applies to `DeductedAmount` and `PriceFactor`.
    AddedAmount,
    DeductedAmount,
    PriceFactor,
    /// The funding priority of a queued line. The headings for this column and for `LastSettlementDay` are recognised
    /// only in queued files.
    Priority,
    LastSettlementDay,
}

/// How the values of a column are interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueInterpretation {
    Plain,
    /// An amount that includes all charges.
    NetAmount,
    Thousands,
    /// A charge borne by the row's party, which pays more when buying and receives less when selling.
    ChargePaidByParty,
    Percent,
    /// A price in hundredths of the currency, such as pence.
    Hundredths,
    PerUnit,
    /// A reference that is accepted even though it looks as if a spreadsheet altered it.
    ReferenceAsWritten,
}

/// The meaning that a mapping assigns to a column. [`Self::names`] lists the valid meanings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColumnMeaning {
    name: &'static str,
    /// How the column is read, or `None` if it is ignored.
    pub(super) kind_and_interpretation: Option<(ColumnKind, ValueInterpretation)>,
}

/// The known columns, as `(kind, name in mappings, standard headings)`. The headings are normalised by
/// [`normalised_key`]. If a file has several headings of one kind, the heading listed first is used. Add new reference
/// headings at the end, so that existing files keep their references.
const KNOWN_COLUMNS: [(ColumnKind, &str, &str); 30] = [
    (
        ColumnKind::Reference,
        "reference",
        "commonreference commonid reference ref tradereference traderef tradeid tradeno tradenumber paymentreference \
         paymentid ourreference ourref referenceno referencenumber refno transactionreference transactionid txid dealid \
         dealno dealnumber ticket referenz id referencia referenznummer geschaftsnummer geschaeftsnummer",
    ),
    (ColumnKind::Action, "action", "action aktion accion"),
    (
        ColumnKind::Side,
        "side",
        "side buysell bs direction kaufverkauf sens achatvente compraventa sentido",
    ),
    (ColumnKind::Party, "party", "party ourparty accountowner partei"),
    (
        ColumnKind::Counterparty,
        "counterparty",
        "counterparty counterpartyname cpty ctpy cp contraparty kontrahent gegenpartei contrepartie contraparte \
         contrapartida",
    ),
    (
        ColumnKind::Buyer,
        "buyer",
        "buyer buyername buyingparty purchaser kaufer kaeufer acheteur comprador",
    ),
    (ColumnKind::Seller, "seller", "seller sellername sellingparty verkaufer verkaeufer vendeur vendedor"),
    (
        ColumnKind::Payer,
        "payer",
        "payer debtor sender from zahler auftraggeber von payeur pagador ordenante",
    ),
    (
        ColumnKind::Payee,
        "payee",
        "payee creditor beneficiary recipient receiver to empfanger empfaenger beneficiaire an beneficiario",
    ),
    (ColumnKind::AmountToDeliver, "deliver", "deliver delivers"),
    (ColumnKind::AmountToReceive, "receive", "receive receives"),
    (
        ColumnKind::Quantity,
        "quantity",
        "quantity qty units shares stuck stueck stuckzahl menge anzahl quantite cantidad nominal nominalamount \
         faceamount facevalue face nennwert nominale",
    ),
    (
        ColumnKind::Security,
        "security",
        "isin isincode codeisin symbol ticker security securityid instrument asset cusip sedol wkn wertpapier titre",
    ),
    (
        ColumnKind::Amount,
        "amount",
        "settlementamount netsettlementamount netamount netconsideration netmoney netcash netproceeds nettobetrag \
         ausmachenderbetrag abrechnungsbetrag montantnet importeneto amount cashamount consideration amt cash betrag \
         montant importe totalamount total",
    ),
    (ColumnKind::Price, "price", "price unitprice tradeprice px preis kurs prix cours precio"),
    (
        ColumnKind::Currency,
        "currency",
        "settlementcurrency currency ccy curr cur wahrung waehrung devise divisa moneda",
    ),
    (
        ColumnKind::SettlementDate,
        "settlement_date",
        "settlementdate settledate settldate intendedsettlementdate contractualsettlementdate valuedate paymentdate \
         duedate executiondate valuta valutadatum valutatag wertstellung erfullungstag datedevaleur datedereglement \
         fechavalor fechadevalor fechadeliquidacion settleson settlement date datum fecha",
    ),
    (
        ColumnKind::TradeDate,
        "trade_date",
        "tradedate dealdate handelstag handelsdatum schlusstag datedenegociation",
    ),
    (ColumnKind::ExpiresIn, "expires_in", "expiresin"),
    (
        ColumnKind::CounterpartyReference,
        "counterparty_reference",
        "counterpartyreference counterpartyref theirreference theirref",
    ),
    (ColumnKind::Terms, "terms", "terms"),
    (
        ColumnKind::Status,
        "status",
        "tradestatus status state settlementstatus paymentstatus statut estado",
    ),
    (ColumnKind::HoldFlag, "hold", "hold onhold held holdflag holdindicator"),
    (
        ColumnKind::CancelledFlag,
        "cancelled",
        "cancelled canceled cancelflag cancelledflag iscancelled storniert",
    ),
    (ColumnKind::DebitCredit, "debit_credit", ""),
    (ColumnKind::AddedAmount, "added_amount", ""),
    (ColumnKind::DeductedAmount, "deducted_amount", ""),
    (ColumnKind::PriceFactor, "price_factor", ""),
    (ColumnKind::Priority, "priority", ""),
    (ColumnKind::LastSettlementDay, "last_day", ""),
];
/// Additional headings that are recognised in a queued file, each with its meaning.
pub(super) const QUEUED_FILE_HEADINGS: [(&str, &str); 4] = [
    ("priority", "priority"),
    ("settlementpriority", "priority"),
    ("lastday", "last_day"),
    ("lastsettlementdate", "last_day"),
];
const MEANINGS_WITH_VALUE_INTERPRETATION: [(&str, ColumnKind, ValueInterpretation); 8] = [
    ("reference_as_written", ColumnKind::Reference, ValueInterpretation::ReferenceAsWritten),
    ("net_amount", ColumnKind::Amount, ValueInterpretation::NetAmount),
    ("amount_in_thousands", ColumnKind::Amount, ValueInterpretation::Thousands),
    ("quantity_in_thousands", ColumnKind::Quantity, ValueInterpretation::Thousands),
    ("charge", ColumnKind::AddedAmount, ValueInterpretation::ChargePaidByParty),
    ("price_per_unit", ColumnKind::Price, ValueInterpretation::PerUnit),
    ("price_in_percent", ColumnKind::Price, ValueInterpretation::Percent),
    ("price_in_hundredths", ColumnKind::Price, ValueInterpretation::Hundredths),
];
const NET_AMOUNT_HEADINGS: WordList = WordList("settlement* net* ausmachend* abrechnung* montantnet* importeneto*");

impl ColumnKind {
    pub(super) fn name(self) -> &'static str {
        KNOWN_COLUMNS.iter().find(|(column, ..)| *column == self).map_or("", |(_, name, _)| name)
    }

    /// Returns whether several columns of this kind can be read from one table. If not, only one column is read, and
    /// its duplicates must agree with it.
    pub(super) const fn may_repeat(self) -> bool {
        use ColumnKind::{
            AddedAmount, CancelledFlag, Currency, DeductedAmount, HoldFlag, PriceFactor, Security, Status,
        };
        matches!(
            self,
            Security | Currency | Status | HoldFlag | CancelledFlag | AddedAmount | DeductedAmount | PriceFactor
        )
    }

    pub(super) const fn has_numbers(self) -> bool {
        use ColumnKind::{
            AddedAmount, Amount, AmountToDeliver, AmountToReceive, DeductedAmount, Price, PriceFactor, Quantity,
        };
        matches!(
            self,
            AmountToDeliver | AmountToReceive | Quantity | Amount | Price | AddedAmount | DeductedAmount | PriceFactor
        )
    }
}

impl ColumnMeaning {
    fn all() -> impl Iterator<Item = Self> {
        let standard = KNOWN_COLUMNS.into_iter().map(|(column, name, _)| (name, column, ValueInterpretation::Plain));
        let read = standard
            .chain(MEANINGS_WITH_VALUE_INTERPRETATION)
            .map(|(name, column, form)| Self { name, kind_and_interpretation: Some((column, form)) });
        read.chain([Self { name: "ignore", kind_and_interpretation: None }])
    }

    /// Returns the names of all column meanings that a mapping can assign.
    pub fn names() -> impl Iterator<Item = &'static str> {
        Self::all().map(Self::name)
    }

    /// Returns the name that a mapping uses for this meaning.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }
}

impl FromStr for ColumnMeaning {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let key = normalised_key(text);
        Self::all().find(|meaning| normalised_key(meaning.name) == key).ok_or_else(|| {
            format!("{} is not one of {}", crate::fault::quoted(text), Self::names().collect::<Vec<_>>().join(", "))
        })
    }
}

/// A recognised column heading.
#[derive(Debug, Clone)]
pub(crate) struct ColumnHeading {
    pub(crate) kind: ColumnKind,
    pub(crate) interpretation: ValueInterpretation,
    /// The heading's precedence among columns of the same kind. The lowest rank wins, and rank 0 means that the user
    /// assigned the column's meaning explicitly.
    pub(crate) precedence_rank: usize,
    pub(crate) index: usize,
    /// The heading as written in the file.
    pub(crate) name: String,
    /// The unit given in the heading, such as `USD` in `Amount (USD)` or `%` in `Price %`.
    pub(crate) unit: Option<String>,
}

impl ColumnHeading {
    pub(crate) fn recognise(index: usize, name: &str) -> Option<Self> {
        let look_up = |text: &str, unit: Option<&str>| {
            let key = Some(normalised_key(text)).filter(|key| !key.is_empty())?;
            let (column, rank) = KNOWN_COLUMNS.iter().find_map(|(column, _, names)| {
                names.split(' ').position(|name| name == key).map(|rank| (*column, rank + 1))
            })?;
            let is_net = column == ColumnKind::Amount && NET_AMOUNT_HEADINGS.matches(&key);
            let form = if is_net { ValueInterpretation::NetAmount } else { ValueInterpretation::Plain };
            Some(Self {
                kind: column,
                interpretation: form,
                precedence_rank: rank,
                index,
                name: name.to_owned(),
                unit: unit.map(str::to_owned),
            })
        };
        look_up(name, find_unit_sign(name)).or_else(|| {
            let (before, code) = split_currency_code(name)?;
            let heading = look_up(before.trim().trim_end_matches(" in"), Some(code))?;
            matches!(heading.kind, ColumnKind::Amount | ColumnKind::Price).then_some(heading)
        })
    }

    pub(super) fn from_mapping(index: usize, name: &str, (column, form): (ColumnKind, ValueInterpretation)) -> Self {
        let standard = Self::recognise(index, name).filter(|standard| standard.kind == column);
        let form =
            standard.filter(|_| form == ValueInterpretation::Plain).map_or(form, |standard| standard.interpretation);
        let unit = find_unit_sign(name)
            .or(split_currency_code(name).map(|(_, code)| code).filter(|code| currency::is_well_known_currency(code)));
        let unit = unit.filter(|_| column.has_numbers()).map(str::to_owned);
        Self { kind: column, interpretation: form, precedence_rank: 0, index, name: name.to_owned(), unit }
    }

    pub(super) fn meaning_name(&self) -> &'static str {
        let form = MEANINGS_WITH_VALUE_INTERPRETATION
            .iter()
            .find(|(_, column, form)| (*column, *form) == (self.kind, self.interpretation));
        form.map_or_else(|| self.kind.name(), |(name, ..)| name)
    }

    /// Whether the column contains the face value of a bond, whose price is usually a percentage.
    pub(crate) fn is_face_value(&self) -> bool {
        WordList("nominal* face* nennwert* par").occurs_in(&self.name)
    }

    /// Whether the column contains globally unique security identifiers, such as ISINs, as opposed to tickers.
    pub(super) fn is_global_security_id(&self) -> bool {
        WordList("*isin cusip sedol wkn").matches(&normalised_key(&self.name))
    }
}

fn find_unit_sign(name: &str) -> Option<&str> {
    name.matches(|sign| matches!(sign, '%' | '‰') || currency::is_currency_sign(sign)).next()
}

/// Splits a heading that ends with a currency code into the preceding text and the code.
fn split_currency_code(name: &str) -> Option<(&str, &str)> {
    let (before, code) = name.trim_end_matches([')', ']']).rsplit_once([' ', '(', '[', '_'])?;
    let is_code = code.len() == 3 && code.bytes().all(|letter| letter.is_ascii_uppercase());
    (is_code || currency::is_well_known_currency(code)).then_some((before, code))
}
