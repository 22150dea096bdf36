//! Recognises the words that indicate whether a row is to be settled, and in which direction.

use super::words::{WordList, normalised_key, normalised_words};

const READY_STATUS_WORDS: WordList = WordList(
    "new newm newt open pending unsettled tosettle due ready released instructed booked executed filled done confirmed \
     affirmed matched agreed approved allocated verified active live valid ok neu offen bestatigt freigegeben ausgefuhrt \
     nouveau confirme valide execute nuevo nueva confirmado confirmada pendiente accepted mach confermato eseguito",
);
const HOLD_WORDS: WordList = WordList("hold onhold held gesperrt angehalten suspendu bloque retenido bloqueado");
const CANCELLATION_WORDS: WordList =
    WordList("cancel* canc cxl* void* delete* storn* annul* anulad* reverse reversed reversal");
/// Words that make a cancellation uncertain, because it may only have been requested or may have been denied.
const UNCERTAIN_CANCELLATION_WORDS: WordList = WordList("*reject *pending *request *fail *not");
/// Words that suggest that a row should not settle if they appear in an unmapped column. Words for holds and
/// cancellations have separate lists.
const DO_NOT_SETTLE_HINT_WORDS: WordList = WordList(
    "amend* correction corrected korrektur replace* modif* duplicate duplikat dup copy settled paid rejected failed draft \
     test suspended blocked stopped unconfirmed unapproved unmatched disputed expired inactive withdrawn busted rebook* \
     repo loan pledge fop free refund return returned bezahlt abgewickelt abgelehnt rejete liquidado rechazado \
     rev prea dfp rfp franco partial* uat sandbox",
);
/// Words that block settlement of a row wherever they appear in a remark.
const BLOCKING_REMARK_WORDS: WordList = WordList(
    "cancel* canc cxl* void voided deleted storn* *annul anulad* reversed reversal revoked rescinded withdrawn bust busted \
     duplicate hold onhold held suspended gesperrt suspendu sospes* отмен* *取消",
);
/// Words that make a remark conditional, as in `unless cancelled`. A word such as `cancelled` does not block settlement
/// if it follows one of these words, or directly precedes a word such as `fee` (`NON_BLOCKING_SUFFIX_WORDS`).
const CONDITIONAL_WORDS: WordList = WordList("if unless excluding excl without except wenn falls ohne sauf");
const NON_BLOCKING_SUFFIX_WORDS: WordList = WordList("fee fees charge charges policy insurance");
/// Phrases that mark a remark as blocking settlement.
const BLOCKING_PHRASES: WordList = WordList(
    "cancelled* canceled* voided* reversed* reversalof* duplicateof* onhold* holduntil* storniert* annule* anulad* \
     *donotsettle *donotpay *dontsettle *dontpay *donotprocess *donotrelease *alreadysettled *alreadypaid *nichtausfuhren \
     *nichtabwickeln *nichtzahlen *nepasregler *nepaspayer *noliquidar *nopagar *nopayment *withoutpayment *freeofpayment tradecancelled* duplicate settled",
);
const YES_WORDS: WordList = WordList("y yes true t 1 x j ja wahr oui vrai si verdadero");
const NO_WORDS: WordList = WordList("n no false f 0 00 000 none na nein falsch non faux falso");
const BUY_WORDS: WordList = WordList("buy b bought buys purchase rvp kauf achat compra");
const SELL_WORDS: WordList = WordList("sell s sold sells sale dvp verkauf vente venta");
const DEBIT_WORDS: WordList = WordList("d dr db debit dbit out outgoing outbound s soll debe cargo pay payable");
const CREDIT_WORDS: WordList = WordList(
    "c cr credit crdt in incoming inbound receipt receive received h haben gutschrift eingang haber abono rec recv rcv receivable collection",
);

/// The status that a row declares, ordered from least to most severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowStatus {
    Ready,
    Held,
    /// An unrecognised status, which may mean that the row is not to be settled.
    Unrecognised,
    Cancelled,
}

impl RowStatus {
    pub(super) fn parse(value: &str) -> Self {
        match normalised_key(value).as_str() {
            _ if is_empty_placeholder(value) => Self::Ready,
            word if READY_STATUS_WORDS.matches(word) => Self::Ready,
            _ if is_ready_status_phrase(value) => Self::Ready,
            word if HOLD_WORDS.matches(word) => Self::Held,
            word if CANCELLATION_WORDS.matches(word) && !UNCERTAIN_CANCELLATION_WORDS.matches(word) => Self::Cancelled,
            _ => Self::Unrecognised,
        }
    }
}

/// Whether a status or an action says that the row replaces an earlier one.
pub(super) fn is_amendment(value: &str) -> bool {
    WordList("amend amended amendment amnd modify modified modi correct corrected correction replace")
        .matches(&normalised_key(value))
}

/// Returns whether a multi-word status means that the row is ready to settle. For example, `Fully filled` and
/// `Ready to settle` match, but `Settlement done` does not.
fn is_ready_status_phrase(value: &str) -> bool {
    let mut words = normalised_words(value);
    let mentions_settlement = words.pop_if(|last| WordList("settle settlement pay payment").matches(last)).is_some();
    let is_agreed = |word: &String| match mentions_settlement {
        true => WordList("pending awaiting ready open due approved released").matches(word),
        false => READY_STATUS_WORDS.matches(word) && word != "pending",
    };
    words.iter().any(is_agreed)
        && words.iter().all(|word| is_agreed(word) || WordList("to for and fully trade matched").matches(word))
}

/// Whether a value consists only of dashes or dots, which are common placeholders for an empty cell.
pub(super) fn is_empty_placeholder(value: &str) -> bool {
    value.chars().all(|character| matches!(character, '-' | '–' | '—' | '.'))
}

/// Parses a yes/no value. Returns `None` if it is neither.
pub(super) fn parse_flag(value: &str) -> Option<bool> {
    parse_bool_from_word_lists(&normalised_key(value), YES_WORDS, NO_WORDS)
        .or(is_empty_placeholder(value).then_some(false))
}

pub(super) fn is_buy(value: &str) -> Option<bool> {
    parse_bool_from_word_lists(&normalised_key(value), BUY_WORDS, SELL_WORDS)
}

/// Whether a value means that the row's party pays. Returns `None` if it means neither debit nor credit.
pub(super) fn is_debit(value: &str) -> Option<bool> {
    parse_bool_from_word_lists(&normalised_key(value), DEBIT_WORDS, CREDIT_WORDS)
}

/// Returns whether a value in a debit/credit column means that the row's party pays. Accepts `P` (pay) and `R`
/// (receive) in addition to the words that [`is_debit`] accepts.
pub(super) fn is_debit_in_direction_column(value: &str) -> Option<bool> {
    is_debit(value).or_else(|| parse_bool_from_word_lists(&normalised_key(value), WordList("p"), WordList("r")))
}

fn parse_bool_from_word_lists(key: &str, yes: WordList, no: WordList) -> Option<bool> {
    yes.matches(key).then_some(true).or_else(|| no.matches(key).then_some(false))
}

/// Whether a value in an unknown column suggests that the row should not settle. Text of more than three words is
/// checked as a remark.
pub(super) fn may_block_settlement(value: &str) -> bool {
    let words = normalised_words(value);
    let is_blocking_word = |word: &String| {
        HOLD_WORDS.matches(word) || CANCELLATION_WORDS.matches(word) || DO_NOT_SETTLE_HINT_WORDS.matches(word)
    };
    (words.len() <= 3 && words.iter().any(is_blocking_word)) || is_blocking_remark(value)
}

pub(crate) fn is_blocking_remark(value: &str) -> bool {
    let key = normalised_key(value);
    BLOCKING_PHRASES.matches(&key)
        || HOLD_WORDS.matches(&key)
        || (CANCELLATION_WORDS.matches(&key) && !value.contains(' '))
        || {
            let words = normalised_words(value);
            let blocks = |(index, word): (usize, &String)| {
                let (before, next) = (&words[..index], words.get(index + 1).map_or("", String::as_str));
                BLOCKING_REMARK_WORDS.matches(word)
                    && !before.iter().any(|word| CONDITIONAL_WORDS.matches(word))
                    && !before.last().is_some_and(|word| matches!(word.as_str(), "not" | "no" | "nicht"))
                    && !NON_BLOCKING_SUFFIX_WORDS.matches(next)
                    && !words[index..].concat().contains("tomaturity")
            };
            words.iter().enumerate().any(blocks)
        }
}

/// Whether a transaction type denotes an ordinary new trade or payment. The effect of any other type is unknown.
pub(super) fn is_ordinary_transaction_type(value: &str) -> bool {
    let ordinary = WordList(
        "trade trad outright regular normal standard spot cash secondary principal agency block allocation fill execution \
         market limit mkt lmt otc equity equities stock share shares etf fund bond security securities dvp apmt against \
         versus vs delivery deliver deli receive rece short long cover to close payment pay transfer trf wire sepa swift ach \
         bacs chaps domestic international internal instant invoice supplier vendor salary payroll uberweisung zahlung virement",
    );
    let is_ordinary = |word: &String| {
        ordinary.matches(word)
            || READY_STATUS_WORDS.matches(word)
            || BUY_WORDS.matches(word)
            || SELL_WORDS.matches(word)
            || (word.len() > 1 && is_debit(word).is_some())
    };
    let is_collection = WordList("*directdebit *creditnote *debitnote").matches(&normalised_key(value));
    !is_collection && normalised_words(value).iter().all(is_ordinary)
}

/// Whether a title says that the rows below it are not to be settled.
pub(super) fn is_blocking_title(title: &str) -> bool {
    let blocking_title_words =
        WordList("settled paid draft test rejected failed duplicates copy entwurf kopie proforma specimen");
    let words = normalised_words(title);
    let blocks = |(index, word): (usize, &String)| {
        let is_qualifier = |word: &String| CONDITIONAL_WORDS.matches(word) || matches!(word.as_str(), "be" | "not");
        (HOLD_WORDS.matches(word) || blocking_title_words.matches(word)) && !words[..index].iter().any(is_qualifier)
    };
    words.iter().enumerate().any(blocks)
        || words.first().is_some_and(|it| CANCELLATION_WORDS.matches(it))
        || is_blocking_remark(title)
}
