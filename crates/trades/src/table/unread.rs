//! What the heading of a column that is not read says about it.

use super::columns::{ColumnHeading, TableColumn};
use super::words::{WordList, key_of};

/// A column that is not read, and that no mapping ignores.
#[derive(Debug, Clone)]
pub(super) struct UnreadColumn {
    pub(super) index: usize,
    pub(super) topic: ColumnTopic,
}

/// What a column seems to be about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnTopic {
    /// It has a known heading, but another column counts, or rows of this shape have no use for it.
    Known(TableColumn),
    /// If it is set, the row may be cancelled, held, corrected or a copy.
    Flag,
    /// If it is denied, the row may not be meant to settle.
    Approval,
    Status,
    Version,
    SettlementDate,
    Currency,
    /// How a price is quoted, or what it is multiplied by.
    Scale,
    /// Fees, taxes and accrued interest.
    Charge,
    Quantity,
    Price,
    /// An amount before charges.
    Gross,
    Amount,
    Direction,
    /// Whose row it may be.
    Owner,
    /// What only a bond has.
    BondTerm,
    /// The name of a party or a security.
    Name,
    /// Free text.
    Remark,
    /// A fact that has no bearing on a settlement.
    Harmless,
    /// Only its values can tell.
    Unknown,
}

const DATES: WordList = WordList("date dt day time by on *datum tag fecha");
const SETTLING: WordList = WordList(
    "settl* sett stl value val pay* due deliver* effective *valuta falligkeit* reglement valeur liquidacion pago",
);
const OTHER_SIDE: WordList =
    WordList("counter* cpty contra* benefici* payee creditor their to kontrahent* gegen* empfanger* contrepartie");

/// The first one that has a word of the heading counts.
const TOPICS: [(ColumnTopic, WordList); 19] = [
    (ColumnTopic::Remark, WordList("*comment remark* memo narrative *bemerkung *kommentar observacion*")),
    (
        ColumnTopic::Flag,
        WordList(
            "*cancel canc cxl void* delete* *storn annul* anula* revers* hold held onhold blocked *sperr bloque* suspend* \
             *duplic *duplik dup dupe possdup* doublon amend* correct* *korrekt rectif* replace* supersede* reject* \
             failed test dummy draft paid settled *actualsettle bezahlt exclude* skip ignore donot* stop",
        ),
    ),
    (ColumnTopic::Status, WordList("*status statut etat estado situacion lifecycle")),
    (ColumnTopic::Version, WordList("*version ver rev revision")),
    (ColumnTopic::Currency, WordList("*currency ccy *wahrung *waehrung devise divisa moneda")),
    (
        ColumnTopic::Scale,
        WordList(
            "*factor *faktor facteur multipli* mult scale scaling divisor contractsize lotsize pricetype priceunit* \
             pricebasis priceper quotation quotetype quotebasis *notierung cotation fx fxrate exchangerate *devisenkurs \
             *wechselkurs tauxdechange tipodecambio unit einheit",
        ),
    ),
    (ColumnTopic::Harmless, WordList("taxid vatid vatno interestrate zinssatz accrueddays")),
    (
        ColumnTopic::Charge,
        WordList(
            "fee fees commission* comm accrued* interest tax taxes stamp duty levy charge charges brokerage discount rebate \
             vat markup withholding *gebuhr *gebuehr *provision *zins *spesen *steuer mwst courtage frais interets \
             comision* gastos impuesto* intereses couru corrido iva tva",
        ),
    ),
    (ColumnTopic::BondTerm, WordList("maturity* coupon* kupon* cupon ytm yield rendite endfalligkeit")),
    (
        ColumnTopic::Harmless,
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
    (ColumnTopic::Gross, WordList("gross* principal notional *brutto kurswert brut bruto")),
    (ColumnTopic::Price, WordList("price px *preis *kurs prix cours precio")),
    (
        ColumnTopic::Amount,
        WordList(
            "*amount amt net netto proceeds total value consideration cost sum money cash *betrag *summe montant importe monto",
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
    (
        ColumnTopic::Owner,
        WordList(
            "account acct acc ac portfolio fund client customer owner entity behalf firm company member participant *konto \
             *depot kunde* fonds mandant compte portefeuille cuenta cartera cliente titular",
        ),
    ),
    (ColumnTopic::Name, WordList("name securitydescription *bezeichnung nom nombre")),
    (
        ColumnTopic::Remark,
        WordList(
            "note notes description desc text details purpose info message notiz* *zweck beschreibung libelle motif remarque* concepto comentario* nota notas descripcion",
        ),
    ),
];

impl UnreadColumn {
    pub(super) fn new(index: usize, name: &str, known: Option<&ColumnHeading>) -> Self {
        let by_words = || TOPICS.iter().find(|(_, words)| words.is_in(name)).map(|(topic, _)| *topic);
        let topic = match (known, by_words()) {
            (Some(known), _) => ColumnTopic::Known(known.column),
            (None, Some(topic @ (ColumnTopic::Flag | ColumnTopic::Status))) => topic,
            (None, _) if DATES.is_in(name) && SETTLING.is_in(name) && !key_of(name).contains("coupon") => {
                ColumnTopic::SettlementDate
            }
            (None, Some(ColumnTopic::Owner)) if OTHER_SIDE.is_in(name) => ColumnTopic::Name,
            (None, topic) => topic.unwrap_or(ColumnTopic::Unknown),
        };
        Self { index, topic }
    }
}
