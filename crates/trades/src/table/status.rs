//! The words that say whether a row is to be settled, and in which direction.

use super::words::{WordList, key_of, words_of};

const AGREED: WordList = WordList(
    "new newm newt open pending unsettled tosettle due ready released instructed booked executed filled done confirmed \
     affirmed matched agreed approved allocated verified active live valid ok neu offen bestatigt freigegeben ausgefuhrt \
     nouveau confirme valide execute nuevo nueva confirmado confirmada pendiente",
);
const HELD: WordList = WordList("hold onhold held gesperrt angehalten suspendu bloque retenido bloqueado");
const CANCELLED: WordList = WordList("cancel* canc cxl* void* delete* storn* annul* anulad* reverse reversed reversal");
/// They may ask for a cancellation, or deny one.
const UNCERTAIN: WordList = WordList("*reject *pending *request *fail *not");
/// Besides those, what a column that is not read may say against a row.
const DOUBTFUL: WordList = WordList(
    "amend* correction corrected korrektur replace* modif* duplicate duplikat dup copy settled paid rejected failed draft \
     test suspended blocked stopped unconfirmed unapproved unmatched disputed expired inactive withdrawn busted rebook* \
     repo loan pledge fop free refund return returned bezahlt abgewickelt abgelehnt rejete liquidado rechazado",
);
/// How a remark begins that is no plain one.
const STOPPING_REMARKS: WordList = WordList(
    "cancelled* canceled* voided* reversed* reversalof* duplicateof* onhold* holduntil* storniert* annule* anulad* \
     *donotsettle *donotpay *dontsettle *dontpay *donotprocess *donotrelease *alreadysettled *alreadypaid *nichtausfuhren \
     *nichtabwickeln *nichtzahlen *nepasregler *nepaspayer *noliquidar *nopagar tradecancelled* duplicate settled",
);
const YES: WordList = WordList("y yes true t 1 x j ja wahr oui vrai si verdadero");
const NO: WordList = WordList("n no false f 0 00 000 none na nein falsch non faux falso");
const BUYS: WordList = WordList("buy b bought buys purchase rvp kauf achat compra");
const SELLS: WordList = WordList("sell s sold sells sale dvp verkauf vente venta");
const DEBITS: WordList = WordList("d dr db debit dbit out outgoing outbound s soll debe cargo");
const CREDITS: WordList =
    WordList("c cr credit crdt in incoming inbound receipt receive received h haben gutschrift eingang haber abono");

/// From the mildest to the gravest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowStatus {
    Agreed,
    Held,
    /// Any other word. It may mean that the row is not to be settled.
    Other,
    Cancelled,
}

impl RowStatus {
    pub(super) fn of(value: &str) -> Self {
        match key_of(value).as_str() {
            _ if is_dash(value) => Self::Agreed,
            word if AGREED.has(word) => Self::Agreed,
            word if HELD.has(word) => Self::Held,
            word if CANCELLED.has(word) && !UNCERTAIN.has(word) => Self::Cancelled,
            _ => Self::Other,
        }
    }
}

/// What people write for an empty cell.
pub(super) fn is_dash(value: &str) -> bool {
    value.chars().all(|character| matches!(character, '-' | '–' | '—' | '.'))
}

/// `None` if it is neither yes nor no.
pub(super) fn flag(value: &str) -> Option<bool> {
    either(&key_of(value), YES, NO).or(is_dash(value).then_some(false))
}

pub(super) fn is_buy(value: &str) -> Option<bool> {
    either(&key_of(value), BUYS, SELLS)
}

/// Whether cash leaves the party whose row it is.
pub(super) fn is_debit(value: &str) -> Option<bool> {
    either(&key_of(value), DEBITS, CREDITS)
}

fn either(key: &str, yes: WordList, no: WordList) -> Option<bool> {
    yes.has(key).then_some(true).or_else(|| no.has(key).then_some(false))
}

/// Whether the value of an unknown column speaks against its row. A longer text is a remark.
pub(super) fn is_objection(value: &str) -> bool {
    let words = words_of(value);
    let objects = |word: &String| HELD.has(word) || CANCELLED.has(word) || DOUBTFUL.has(word);
    (words.len() <= 3 && words.iter().any(objects)) || is_stopping_remark(value)
}

pub(super) fn is_stopping_remark(value: &str) -> bool {
    let key = key_of(value);
    STOPPING_REMARKS.has(&key) || HELD.has(&key) || (CANCELLED.has(&key) && !value.contains(' '))
}

/// Whether a title says that the rows below it are not to be settled.
pub(super) fn is_stopping_title(title: &str) -> bool {
    let others = WordList("settled draft test rejected failed duplicates entwurf");
    let stops = |word: &String| HELD.has(word) || CANCELLED.has(word) || others.has(word);
    let words = words_of(title);
    (words.len() <= 3 && words.iter().any(stops) && !words.iter().any(|word| word == "be" || word == "not"))
        || words.first().is_some_and(stops)
        || is_stopping_remark(title)
}
