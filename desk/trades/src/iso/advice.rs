//! Writes the response to an instruction: sese.025.001.11 if it has settled, and sese.024.001.12 otherwise.

use quick_xml::escape::escape;

use super::instruction::{COMMON_ID, FACE_AMOUNT, MOVEMENT, PAYMENT, TOKEN_UNITS};
use super::messages::{CANCELLATION, IsoMessage};
use crate::date::CalendarDay;
use crate::line::WrittenAmount;
use crate::mapping::ReadingReport;
use crate::outcome::{LineOutcome, LineReason, LineStatus, QueuedOutcome, QueuedStatus, TradeDifference};

/// The lengths of the schema's `Max35Text`, `Max210Text` and `Max350Text`.
pub(super) const ID_CHARACTERS_MAX: usize = 35;
const REASON_CHARACTERS_MAX: usize = 210;
pub(super) const DETAILS_CHARACTERS_MAX: usize = 350;
/// The warning about a possible duplicate. It is short enough to share an element with a transaction id.
const DUPLICATE_WARNING: &str =
    ". WARNING: the ledger has pruned references, and this one may have settled before. Check your own books";
const CODE_CHARACTERS_MAX: usize = 4;
/// The maximum number of digits in the schema's amounts and units.
pub(super) const DIGITS_MAX: usize = 18;
pub(super) const AMOUNT_DECIMALS_MAX: usize = 5;

/// Returns the start of a response file. Several messages are wrapped in a non-standard root element. The list of
/// elements read goes in an XML comment, because the standard has no field for it.
pub(crate) fn answer_start(messages: u64, reading: Option<&ReadingReport>) -> String {
    let comment = reading.map(|reading| format!("<!-- {reading} -->\n")).unwrap_or_default();
    let root = if messages == 1 { "" } else { "<Messages>\n" };
    format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{comment}{root}")
}

pub(crate) const fn answer_end(messages: u64) -> &'static str {
    if messages == 1 { "" } else { "</Messages>\n" }
}

impl IsoMessage {
    /// Returns the response to this message as a `Document` element on one line.
    pub(crate) fn answer(&self, outcome: &LineOutcome, today: CalendarDay) -> String {
        let (version, body) = match outcome.status == LineStatus::Settled && self.name != CANCELLATION {
            true => ("025.001.11", nested("SctiesSttlmTxConf", &self.confirmation(outcome, today))),
            false => ("024.001.12", nested("SctiesSttlmTxStsAdvc", &self.status_advice(outcome))),
        };
        format!("<Document xmlns=\"urn:iso:std:iso:20022:tech:xsd:sese.{version}\">{body}</Document>\n")
    }

    fn status_advice(&self, outcome: &LineOutcome) -> String {
        let detail = outcome.code.map_or_else(|| outcome.detail.clone(), |code| format!("{code} {}", outcome.detail));
        let detail = leaf("AddtlRsnInf", &shortened(&detail), REASON_CHARACTERS_MAX);
        let reason = |path, code| nested(path, &(nested("Cd/Cd", code) + &detail));
        let accepted = nested("PrcgSts/AckdAccptd/NoSpcfdRsn", "NORE");
        let (unmatched, pending) =
            (|code| reason("MtchgSts/Umtchd/Rsn", code), |code| reason("SttlmSts/Pdg/Rsn", code));
        let by_direction =
            |delivering, receiving| if self.first(MOVEMENT) == Some("DELI") { delivering } else { receiving };
        let code_of = |difference| match difference {
            TradeDifference::Counterparty => "ICAG",
            TradeDifference::Payment => "FRAP",
            TradeDifference::Direction => "DELN",
            TradeDifference::GivenAsset => by_direction("DSEC", "NCRR"),
            TradeDifference::ReceivedAsset => by_direction("NCRR", "DSEC"),
            TradeDifference::GivenQuantity => by_direction("DQUA", "DMON"),
            TradeDifference::ReceivedQuantity => by_direction("DMON", "DQUA"),
            TradeDifference::BothQuantities | TradeDifference::QuantityKind => "DQUA",
            TradeDifference::Date => "DDAT",
        };
        let identification = nested("TxId", &(self.owner_id() + &self.copied(COMMON_ID, "CmonId")));
        let proprietary = |code: &str| {
            nested(
                "PrcgSts/Prtry",
                &(nested("PrtrySts", &format!("<Id>{code}</Id><Issr>Seriatim</Issr>")) + &nested("PrtryRsn", &detail)),
            )
        };
        if self.name == CANCELLATION && outcome.settled.is_some() {
            // the code with which sese.027 denies a cancellation because the instruction has settled
            return identification + &proprietary("DSET");
        }
        if self.name == CANCELLATION
            && outcome.status == LineStatus::Failed
            && !outcome.is_unknown
            && outcome.reason.is_none()
        {
            // Omit the instruction's id, which would report it as rejected although it can still settle.
            return nested("TxId/AcctOwnrTxId", "NONREF") + &reason("PrcgSts/Rjctd/Rsn", "OTHR");
        }
        if let Some(QueuedOutcome { status, is_matched, is_counterpartys }) = outcome.kept {
            let matching = match (is_matched, outcome.reason) {
                (None, _) => String::new(),
                (Some(true), _) => nested("MtchgSts/Mtchd", ""),
                (Some(false), Some(LineReason::Mismatch(difference))) => unmatched(code_of(difference)),
                (Some(false), Some(LineReason::OtherReference)) => unmatched("IIND"),
                (Some(false), _) => unmatched("CMIS"),
            };
            let waits = |code| format!("{accepted}{matching}{}", pending(code));
            return identification
                + &match (status, is_counterpartys) {
                    (QueuedStatus::AwaitingApproval, false) => reason("PrcgSts/PdgPrcg/Rsn", "OTHR"),
                    (QueuedStatus::OnHold, false) => waits("PREA"),
                    (QueuedStatus::AwaitingApproval | QueuedStatus::OnHold, true) => waits("PRCY"),
                    (QueuedStatus::NotDue, _) => waits("FUTU"),
                    (QueuedStatus::Unmatched, _) => format!("{accepted}{matching}"),
                    (QueuedStatus::InsufficientFunds, false) => waits(by_direction("LACK", "MONY")),
                    (QueuedStatus::InsufficientFunds, true) => waits(by_direction("CMON", "CLAC")),
                    (QueuedStatus::Settling, _) => waits("OTHR"),
                    (QueuedStatus::Cancelled, _) => reason("PrcgSts/Canc/Rsn", "CANI"),
                    (QueuedStatus::Expired, _) => reason("PrcgSts/Canc/Rsn", "CANS"),
                };
        }
        let status = match (outcome.status, outcome.reason) {
            // The standard has no status code for a dry run.
            (LineStatus::Understood | LineStatus::Settled, _) => proprietary("DRYR"),
            (LineStatus::Failed, _) if outcome.is_unknown => reason("PrcgSts/PdgPrcg/Rsn", "OTHR"),
            (_, Some(LineReason::PartyInsufficientFunds)) => pending(by_direction("LACK", "MONY")),
            (_, Some(LineReason::CounterpartyInsufficientFunds)) => accepted + &pending(by_direction("CMON", "CLAC")),
            (_, Some(LineReason::Mismatch(difference))) => unmatched(code_of(difference)),
            (LineStatus::Open, Some(LineReason::OtherReference)) => {
                let reasons = reason("Rsn", "IIND") + &nested("Rsn/Cd/Cd", "CMIS");
                accepted + &nested("MtchgSts/Umtchd", &reasons)
            }
            (LineStatus::Open, _) => accepted + &unmatched("CMIS"),
            (_, Some(LineReason::Cancelled)) => reason("PrcgSts/Canc/Rsn", "CANI"),
            (LineStatus::NotDue, Some(LineReason::Held)) => pending("PREA"),
            (LineStatus::NotDue, _) => pending("FUTU"),
            (LineStatus::Failed, Some(LineReason::Reference)) => reason("PrcgSts/Rjctd/Rsn", "REFE"),
            (LineStatus::Failed, _) => reason("PrcgSts/Rjctd/Rsn", "OTHR"),
        };
        identification + &status
    }

    fn confirmation(&self, outcome: &LineOutcome, today: CalendarDay) -> String {
        let identification = [
            self.owner_id(),
            self.copied(MOVEMENT, "SctiesMvmntTp"),
            self.copied(PAYMENT, "Pmt"),
            self.copied(COMMON_ID, "CmonId"),
        ];
        let [securities, cash] = self.settled_legs(outcome);
        let amount = cash.as_ref().and_then(|cash| self.settled_amount(cash));
        let unwritten = cash.filter(|_| amount.is_none()).map(|cash| format!(", against {cash}")).unwrap_or_default();
        let warning = if outcome.may_repeat { DUPLICATE_WARNING } else { "" };
        // A transaction id is too long for the standard's id elements, so it goes in the additional details.
        let details = match &outcome.transaction {
            Some((id, time)) => {
                leaf("FctvSttlmDt/Dt/DtTm", time, ID_CHARACTERS_MAX)
                    + &leaf(
                        "SttlmInstrPrcgAddtlDtls",
                        &format!("transaction {id}{unwritten}{warning}"),
                        DETAILS_CHARACTERS_MAX,
                    )
            }
            None => nested("FctvSttlmDt/Dt/Dt", &today.to_string()),
        };
        let (quantity, symbol) = securities.map(|it| (it.number, it.asset)).unwrap_or_default();
        let is_as_stated = |id: &str| self.first("FinInstrmId/ISIN").is_none() && id.split('@').next() == Some(&symbol);
        let security = match Some(symbol.as_str())
            .filter(|_| !self.first("FinInstrmId/OthrId/Id").is_some_and(is_as_stated))
        {
            Some(isin) if is_isin(isin) => nested("ISIN", isin),
            Some(symbol) => {
                nested("OthrId", &(leaf("Id", symbol, ID_CHARACTERS_MAX) + "<Tp><Prtry>Seriatim</Prtry></Tp>"))
            }
            None => {
                let code = self.first("FinInstrmId/OthrId/Tp/Cd").map(|code| leaf("Tp/Cd", code, CODE_CHARACTERS_MAX));
                let source = self.first("FinInstrmId/OthrId/Tp/Prtry").unwrap_or("Seriatim");
                let source = code.unwrap_or_else(|| leaf("Tp/Prtry", source, ID_CHARACTERS_MAX));
                nested("OthrId", &(self.copied("FinInstrmId/OthrId/Id", "Id") + &source))
            }
        };
        let given = self.quantity_path();
        let fits = has_digits(&quantity, if given == FACE_AMOUNT { AMOUNT_DECIMALS_MAX } else { DIGITS_MAX - 1 });
        let element = if fits { given } else { TOKEN_UNITS }.rsplit('/').next().unwrap_or_default();
        let holding = nested(&format!("SttldQty/Qty/{element}"), &quantity)
            + &self.copied("QtyAndAcctDtls/SfkpgAcct/Id", "SfkpgAcct/Id");
        let kind = self.first("SttlmParams/SctiesTxTp/Cd").unwrap_or("TRAD");
        [
            nested("TxIdDtls", &identification.concat()),
            nested("TradDtls", &details),
            nested("FinInstrmId", &security),
            nested("QtyAndAcctDtls", &holding),
            leaf("SttlmParams/SctiesTxTp/Cd", kind, ID_CHARACTERS_MAX),
            amount.unwrap_or_default(),
        ]
        .concat()
    }

    /// Returns the securities and cash that settled. A tolerance or an amendment can make them differ from the
    /// message's amounts.
    fn settled_legs(&self, outcome: &LineOutcome) -> [Option<WrittenAmount>; 2] {
        let crate::SettledAmounts { given, received } = outcome.settled.clone().unwrap_or_default();
        if self.first(MOVEMENT) == Some("DELI") { [given, received] } else { [received, given] }
    }

    /// Returns the `SttldAmt` element, or `None` if the standard cannot represent the amount or currency.
    fn settled_amount(&self, WrittenAmount { number, asset: currency }: &WrittenAmount) -> Option<String> {
        let currency = currency.to_ascii_uppercase();
        let is_currency = currency.len() == 3 && currency.bytes().all(|byte| byte.is_ascii_uppercase());
        if !is_currency || !has_digits(number, AMOUNT_DECIMALS_MAX) {
            return None;
        }
        let direction = nested("CdtDbtInd", if self.first(MOVEMENT) == Some("DELI") { "CRDT" } else { "DBIT" });
        Some(nested("SttldAmt", &format!("<Amt Ccy=\"{currency}\">{number}</Amt>{direction}")))
    }

    /// Returns the `AcctOwnrTxId` element, with the standard value `NONREF` if the reference is missing.
    fn owner_id(&self) -> String {
        leaf("AcctOwnrTxId", self.instruction_id().unwrap_or("NONREF"), ID_CHARACTERS_MAX)
    }

    fn copied(&self, from: &str, to: &str) -> String {
        self.first(from).map(|text| leaf(to, text, ID_CHARACTERS_MAX)).unwrap_or_default()
    }
}

/// Truncates a long reason in the middle, because its start names the problem and its end gives the remedy.
fn shortened(text: &str) -> String {
    let (length, half) = (text.chars().count(), REASON_CHARACTERS_MAX / 2);
    if length <= REASON_CHARACTERS_MAX {
        return text.to_owned();
    }
    text.chars().take(half - 1).chain(['…']).chain(text.chars().skip(length - half)).collect()
}

pub(super) fn is_isin(text: &str) -> bool {
    matches!(text.as_bytes(), [b'A'..=b'Z', b'A'..=b'Z', middle @ .., b'0'..=b'9']
        if middle.len() == 9 && middle.iter().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit()))
}

pub(super) fn has_digits(number: &str, decimals_max: usize) -> bool {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let decimals = fraction.trim_end_matches('0').len();
    decimals <= decimals_max && whole.trim_start_matches('0').len() + decimals <= DIGITS_MAX
}

pub(super) fn leaf(path: &str, text: &str, characters_max: usize) -> String {
    let is_allowed = |character: &char| !character.is_control() && !matches!(character, '\u{fffe}' | '\u{ffff}');
    let text: String = text.chars().filter(is_allowed).take(characters_max).collect();
    nested(path, &escape(if text.is_empty() { "-" } else { &text }))
}

/// Wraps `markup` in the nested elements named by a slash-separated path.
pub(super) fn nested(path: &str, markup: &str) -> String {
    path.rsplit('/').fold(markup.to_owned(), |inner, name| format!("<{name}>{inner}</{name}>"))
}
