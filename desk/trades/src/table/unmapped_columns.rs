//! Classifies unmapped columns by their headings.

use super::columns::{ColumnHeading, ColumnKind};
use super::words::{WordList, normalised_key, normalised_words};

/// A column that is neither read nor explicitly ignored by the user.
#[derive(Debug, Clone)]
pub(super) struct UnmappedColumn {
    pub(super) index: usize,
    pub(super) topic: ColumnTopic,
    /// Whether the column contains dates that are unrelated to settlement, such as maturity or expiry dates.
    pub(super) has_non_settlement_dates: bool,
    /// Whether the column's numbers are identifiers instead of amounts.
    pub(super) has_identifiers: bool,
}

/// The likely subject of a column, inferred from its heading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnTopic {
    /// The heading is recognised, but the column is not read, because another column takes precedence or it does not
    /// apply to this kind of record.
    RecognisedButUnused(ColumnKind),
    /// A flag that may mark the row as cancelled, held, corrected or duplicated.
    BlockingFlag,
    /// An approval flag. If it is false, the row may not be meant to settle.
    Approval,
    Status,
    Version,
    /// The kind of transaction.
    TransactionType,
    /// The reference of an earlier row that this row may correct.
    OriginalReference,
    SettlementDate,
    Currency,
    /// How a price is quoted, or what it is multiplied by.
    PriceScale,
    /// Fees, taxes and accrued interest.
    Charge,
    Quantity,
    Price,
    /// An amount before charges.
    GrossAmount,
    Amount,
    Direction,
    /// The account or party that the row may belong to.
    Owner,
    /// An attribute of a bond, such as its coupon or maturity.
    BondAttribute,
    /// The name of a party or a security.
    PartyOrSecurityName,
    /// Free text.
    Remark,
    /// Information that does not affect settlement.
    Irrelevant,
    /// The heading gives no hint, so only the column's values are checked.
    Unknown,
}

const DATE_WORDS: WordList = WordList("date dt day time by on *datum tag fecha data");
const PERIOD_WORDS: WordList = WordList("days cycle period lag offset tage");
/// Words that denote a settlement date if they are the whole heading.
const DUE_DATE_HEADINGS: WordList = WordList("isd csd sd vd due settles fallig termin echeance scadenza vencimiento");
pub(super) const SETTLEMENT_WORDS: WordList = WordList(
    "settl* sett stl value val pay* due deliver* effective release* *valuta fallig* *zahlung wertstellung reglement valeur \
     liquidacion pago regolamento",
);
pub(super) const NON_SETTLEMENT_DATE_WORDS: WordList = WordList(
    "matur* mty coupon* kupon* cupon endfalligkeit redemption call put reset expir* *validuntil *goodtill *verfall dividend",
);
const PAY_RECEIVE_HEADINGS: WordList = WordList("payrec* payorrec* recpay* receivepay* payablerec* pr");
const IDENTIFIER_WORDS: WordList = WordList("id no nr num *nummer number ref reference code row line seq* account zip");
const ORIGINAL_REFERENCE_WORDS: WordList = WordList("orig* prev* prior old former linked ursprung*");
const TYPE_WORDS: WordList = WordList("type typ kind art tipo function event activity movement operation");
const TRANSACTION_WORDS: WordList =
    WordList("trans transaction txn tran tx trade deal instruction record entry payment exec");
pub(super) const OWNER_WORDS: WordList = WordList(
    "account acct acc ac portfolio fund client customer owner entity behalf firm company member participant *konto \
     *depot kunde* fonds mandant compte portefeuille cuenta cartera cliente titular conto portafoglio rekening",
);
pub(super) const COUNTERPARTY_WORDS: WordList =
    WordList("counter* cpty contra* benefici* payee creditor their to kontrahent* gegen* empfanger* contrepartie");

/// The heading keywords that identify each column topic, such as charges or currency. The first topic with a keyword in
/// the heading applies.
const TOPIC_KEYWORDS: [(ColumnTopic, WordList); 22] = [
    (ColumnTopic::Remark, WordList("*comment remark* memo narrative *bemerkung *kommentar observacion*")),
    (
        ColumnTopic::BlockingFlag,
        WordList(
            "*cancel canc cxl void* delete* *storn annul* anula* revers* hold held onhold blocked *sperr bloque* suspend* \
             *duplic *duplik dup dupe possdup* doublon amend* correct* *korrekt rectif* replace* supersede* reject* \
             failed test dummy draft paid settled *actualsettle bezahlt exclude* skip ignore donot* stop",
        ),
    ),
    (
        ColumnTopic::Status,
        WordList("*status statut etat estado situacion lifecycle stato situacao toestand статус *状態 *状态"),
    ),
    (ColumnTopic::Version, WordList("*version ver rev revision")),
    (ColumnTopic::PriceScale, WordList("currencyrate ccyrate")),
    (ColumnTopic::Amount, WordList("balancedue")),
    (ColumnTopic::Currency, WordList("*currency ccy *wahrung *waehrung devise divisa moneda")),
    (
        ColumnTopic::PriceScale,
        WordList(
            "*factor *faktor facteur multipli* mult scale scaling divisor contractsize lotsize pricetype priceunit* \
             pricebasis priceper quotation quotetype quotebasis *notierung cotation fx fxrate exchangerate *devisenkurs \
             *wechselkurs tauxdechange tipodecambio unit einheit decimals decimalplaces exponent",
        ),
    ),
    (
        ColumnTopic::Irrelevant,
        WordList("taxid vatid vatno interestrate zinssatz accrueddays openclose *solicited capacity liquidity"),
    ),
    (
        ColumnTopic::Charge,
        WordList(
            "fee fees commission* comm accrued* interest tax taxes stamp duty levy charge charges brokerage discount rebate \
             vat markup withholding *gebuhr *gebuehr *provision *zins *spesen *steuer mwst courtage frais interets \
             comision* gastos impuesto* intereses couru corrido iva tva ttf ftt",
        ),
    ),
    (
        ColumnTopic::BondAttribute,
        WordList("maturity* coupon* kupon* cupon ytm yield rendite endfalligkeit duration convexity"),
    ),
    (
        ColumnTopic::Irrelevant,
        WordList(
            "trader* dealer handler haendler salesperson user* operator author manager by venue exchange market mic borse* \
             handelsplatz bourse mercado email phone street city country sector industry rating spread issuer emittent \
             strategy rate days expiry expiration created updated modified timestamp balance center centre",
        ),
    ),
    (
        ColumnTopic::Quantity,
        WordList("qty quantity nominal* face par shares units volume stuck* menge quantite cantidad"),
    ),
    (ColumnTopic::GrossAmount, WordList("gross* principal notional *brutto kurswert brut bruto")),
    (ColumnTopic::Price, WordList("price px *preis *kurs prix cours precio")),
    (
        ColumnTopic::Amount,
        WordList(
            "*amount amt net netto proceeds total value consideration cost sum money cash *betrag *summe montant importe monto \
             importo payable receivable gegenwert controvalore countervalue",
        ),
    ),
    (
        ColumnTopic::Direction,
        WordList("sign dr cr drcr crdr dc cd debit credit cdtdbtind soll haben sh inout vorzeichen debe haber"),
    ),
    (
        ColumnTopic::Approval,
        WordList(
            "approv* confirmed affirmed release* authori* matched active valid verified settle pay freig* valide aprobado",
        ),
    ),
    (ColumnTopic::Owner, OWNER_WORDS),
    (ColumnTopic::Quantity, WordList("filled remaining outstanding unsettled")),
    (ColumnTopic::PartyOrSecurityName, WordList("name securitydescription *bezeichnung nom nombre")),
    (
        ColumnTopic::Remark,
        WordList(
            "note notes description desc text details purpose info message notiz* *zweck beschreibung libelle motif remarque* concepto comentario* nota notas descripcion",
        ),
    ),
];

impl UnmappedColumn {
    pub(super) fn new(index: usize, name: &str, known: Option<&ColumnHeading>) -> Self {
        let by_words = || TOPIC_KEYWORDS.iter().find(|(_, words)| words.occurs_in(name)).map(|(topic, _)| *topic);
        let topic = match (known, by_words()) {
            (Some(known), _) => ColumnTopic::RecognisedButUnused(known.kind),
            (None, Some(topic @ (ColumnTopic::BlockingFlag | ColumnTopic::Status))) => topic,
            (None, _)
                if DATE_WORDS.occurs_in(name)
                    && SETTLEMENT_WORDS.occurs_in(name)
                    && !normalised_key(name).contains("coupon") =>
            {
                ColumnTopic::SettlementDate
            }
            (None, _)
                if DUE_DATE_HEADINGS.matches(&normalised_key(name))
                    || (PERIOD_WORDS.occurs_in(name) && SETTLEMENT_WORDS.occurs_in(name)) =>
            {
                ColumnTopic::SettlementDate
            }
            (None, _)
                if ORIGINAL_REFERENCE_WORDS.occurs_in(name)
                    && IDENTIFIER_WORDS.occurs_in(name)
                    && !WordList("originat* order").occurs_in(name) =>
            {
                ColumnTopic::OriginalReference
            }
            (None, _) if PAY_RECEIVE_HEADINGS.matches(&normalised_key(name)) => ColumnTopic::Direction,
            (None, _) if is_transaction_type_heading(name) => ColumnTopic::TransactionType,
            (None, Some(ColumnTopic::Owner)) if COUNTERPARTY_WORDS.occurs_in(name) => ColumnTopic::PartyOrSecurityName,
            (None, topic) => topic.unwrap_or(ColumnTopic::Unknown),
        };
        let has_non_settlement_dates =
            NON_SETTLEMENT_DATE_WORDS.occurs_in(name) && topic != ColumnTopic::SettlementDate;
        Self { index, topic, has_non_settlement_dates, has_identifiers: IDENTIFIER_WORDS.occurs_in(name) }
    }

    /// Returns a sort key for suggesting `meaning` for this column. More likely suggestions sort first.
    pub(super) fn mapping_suggestion_sort_key(&self, name: &str, meaning: &str) -> (bool, bool) {
        let meanings = [
            (ColumnTopic::Price, "price*"),
            (ColumnTopic::PriceScale, "price*"),
            (ColumnTopic::Amount, "amount*"),
            (ColumnTopic::GrossAmount, "amount*"),
            (ColumnTopic::Quantity, "quantity*"),
            (ColumnTopic::TransactionType, "side action"),
            (ColumnTopic::Direction, "side action"),
        ];
        let fits_topic = meanings.iter().any(|(topic, names)| *topic == self.topic && WordList(names).matches(meaning))
            || (self.has_identifiers && matches!(meaning, "reference" | "security"));
        let form = if WordList("p pence gbx cents c").occurs_in(name) && meaning.starts_with("price") {
            "hundredths"
        } else if name.contains('%') || WordList("pct percent* 100 clean dirty").occurs_in(name) {
            "percent"
        } else if WordList("000 000s k thousand* tsd teur").occurs_in(name) {
            "thousands"
        } else {
            ""
        };
        (!fits_topic, !meaning.ends_with(form))
    }
}

/// Returns whether a heading denotes the transaction type. For example, `Type`, `Event Type` and `Trans Code` match,
/// but `Order Type` does not.
fn is_transaction_type_heading(name: &str) -> bool {
    let words = normalised_words(name);
    let is_code = words.len() == 2 && words[1] == "code" && words[0].starts_with("tran");
    is_code
        || (words.iter().any(|it| TYPE_WORDS.matches(it))
            && words.iter().all(|it| TYPE_WORDS.matches(it) || TRANSACTION_WORDS.matches(it)))
}
