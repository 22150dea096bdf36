//! Writes the response to an instruction: sese.025.001.11 if it has settled, and sese.024.001.12 otherwise.

use quick_xml::escape::escape;

use super::instruction::{COMMON_ID_PATH, FACE_AMOUNT_PATH, MOVEMENT_TYPE_PATH, PAYMENT_TYPE_PATH, TOKEN_UNITS_PATH};
use super::messages::{CANCELLATION_ROOT_ELEMENT, IsoMessage};
use crate::date::CalendarDay;
use crate::line::TextAmount;
use crate::mapping::FieldMappingReport;
use crate::outcome::{LineOutcome, LineStatus, QueuedOutcome, QueuedStatus, TradeDifference, UnsettledReason};

/// The maximum length of an id, in characters (ISO 20022 type `Max35Text`).
pub(super) const ID_CHARACTERS_MAX: usize = 35;
const REASON_CHARACTERS_MAX: usize = 210;
pub(super) const DETAILS_CHARACTERS_MAX: usize = 350;
/// The warning added to a confirmation if the settlement may be a duplicate. The text must fit in one XML element
/// together with the transaction id.
const DUPLICATE_WARNING: &str =
    ". WARNING: the ledger has pruned references, and this one may have settled before. Check your own books";
const CODE_CHARACTERS_MAX: usize = 4;
/// The maximum number of digits in the schema's amounts and units.
pub(super) const DIGITS_MAX: usize = 18;
pub(super) const AMOUNT_DECIMALS_MAX: usize = 5;

/// Returns the start of an XML response file. A file with several messages gets a non-standard `Messages` root element.
/// The report of which elements were read is written as an XML comment, because ISO 20022 has no field for it.
pub(crate) fn response_prologue(message_count: u64, reading: Option<&FieldMappingReport>) -> String {
    let comment = reading.map(|reading| format!("<!-- {reading} -->\n")).unwrap_or_default();
    let root = if message_count == 1 { "" } else { "<Messages>\n" };
    format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{comment}{root}")
}

pub(crate) const fn response_epilogue(message_count: u64) -> &'static str {
    if message_count == 1 { "" } else { "</Messages>\n" }
}

impl IsoMessage {
    /// Returns the response to this message as a `Document` element on one line.
    pub(crate) fn response_xml(&self, outcome: &LineOutcome, today: CalendarDay) -> String {
        let (version, body) =
            match outcome.status == LineStatus::Settled && self.root_element_name != CANCELLATION_ROOT_ELEMENT {
                true => ("025.001.11", wrap_in_path("SctiesSttlmTxConf", &self.confirmation_xml(outcome, today))),
                false => ("024.001.12", wrap_in_path("SctiesSttlmTxStsAdvc", &self.status_advice_xml(outcome))),
            };
        format!("<Document xmlns=\"urn:iso:std:iso:20022:tech:xsd:sese.{version}\">{body}</Document>\n")
    }

    fn status_advice_xml(&self, outcome: &LineOutcome) -> String {
        let detail =
            outcome.error_code.map_or_else(|| outcome.detail.clone(), |code| format!("{code} {}", outcome.detail));
        let detail = text_element("AddtlRsnInf", &truncate_middle(&detail), REASON_CHARACTERS_MAX);
        let reason = |path, code| wrap_in_path(path, &(wrap_in_path("Cd/Cd", code) + &detail));
        let accepted_status = wrap_in_path("PrcgSts/AckdAccptd/NoSpcfdRsn", "NORE");
        let (unmatched, pending) =
            (|code| reason("MtchgSts/Umtchd/Rsn", code), |code| reason("SttlmSts/Pdg/Rsn", code));
        let by_direction = |delivering, receiving| {
            if self.text_at(MOVEMENT_TYPE_PATH) == Some("DELI") { delivering } else { receiving }
        };
        let code_of = |difference| match difference {
            TradeDifference::Counterparty => "ICAG",
            TradeDifference::PaymentType => "FRAP",
            TradeDifference::Direction => "DELN",
            TradeDifference::DeliveredAsset => by_direction("DSEC", "NCRR"),
            TradeDifference::ReceivedAsset => by_direction("NCRR", "DSEC"),
            TradeDifference::DeliveredQuantity => by_direction("DQUA", "DMON"),
            TradeDifference::ReceivedQuantity => by_direction("DMON", "DQUA"),
            TradeDifference::BothQuantities | TradeDifference::UnitsVersusFaceAmount => "DQUA",
            TradeDifference::SettlementDate => "DDAT",
        };
        let identification = wrap_in_path(
            "TxId",
            &(self.owner_transaction_id_element() + &self.copy_element_as_xml(COMMON_ID_PATH, "CmonId")),
        );
        let proprietary = |code: &str| {
            wrap_in_path(
                "PrcgSts/Prtry",
                &(wrap_in_path("PrtrySts", &format!("<Id>{code}</Id><Issr>Seriatim</Issr>"))
                    + &wrap_in_path("PrtryRsn", &detail)),
            )
        };
        if self.root_element_name == CANCELLATION_ROOT_ELEMENT && outcome.settled_amounts.is_some() {
            // Respond with `DSET`, the sese.027 code for denying a cancellation because the instruction has already
            // settled.
            return identification + &proprietary("DSET");
        }
        if self.root_element_name == CANCELLATION_ROOT_ELEMENT
            && outcome.status == LineStatus::Failed
            && !outcome.is_outcome_unknown
            && outcome.reason.is_none()
        {
            // Reject the cancellation request with `NONREF` in place of the instruction's id. With the real id, the
            // status advice would report the instruction itself as rejected, although it can still settle.
            return wrap_in_path("TxId/AcctOwnrTxId", "NONREF") + &reason("PrcgSts/Rjctd/Rsn", "OTHR");
        }
        if let Some(QueuedOutcome { status, is_matched, is_caused_by_counterparty: is_counterpartys }) =
            outcome.queued_outcome
        {
            let matching_status = match (is_matched, outcome.reason) {
                (None, _) => String::new(),
                (Some(true), _) => wrap_in_path("MtchgSts/Mtchd", ""),
                (Some(false), Some(UnsettledReason::TermsMismatch(difference))) => unmatched(code_of(difference)),
                (Some(false), Some(UnsettledReason::ReferenceMismatch)) => unmatched("IIND"),
                (Some(false), _) => unmatched("CMIS"),
            };
            let waits = |code| format!("{accepted_status}{matching_status}{}", pending(code));
            return identification
                + &match (status, is_counterpartys) {
                    (QueuedStatus::AwaitingApproval, false) => reason("PrcgSts/PdgPrcg/Rsn", "OTHR"),
                    (QueuedStatus::OnHold, false) => waits("PREA"),
                    (QueuedStatus::AwaitingApproval | QueuedStatus::OnHold, true) => waits("PRCY"),
                    (QueuedStatus::NotDue, _) => waits("FUTU"),
                    (QueuedStatus::Unmatched, _) => format!("{accepted_status}{matching_status}"),
                    (QueuedStatus::InsufficientFunds, false) => waits(by_direction("LACK", "MONY")),
                    (QueuedStatus::InsufficientFunds, true) => waits(by_direction("CMON", "CLAC")),
                    (QueuedStatus::Settling, _) => waits("OTHR"),
                    (QueuedStatus::Cancelled, _) => reason("PrcgSts/Canc/Rsn", "CANI"),
                    (QueuedStatus::Expired, _) => reason("PrcgSts/Canc/Rsn", "CANS"),
                };
        }
        let status = match (outcome.status, outcome.reason) {
            // Use a proprietary status code, because ISO 20022 has none for a dry run.
            (LineStatus::DryRunPassed | LineStatus::Settled, _) => proprietary("DRYR"),
            (LineStatus::Failed, _) if outcome.is_outcome_unknown => reason("PrcgSts/PdgPrcg/Rsn", "OTHR"),
            (_, Some(UnsettledReason::PartyInsufficientFunds)) => pending(by_direction("LACK", "MONY")),
            (_, Some(UnsettledReason::CounterpartyInsufficientFunds)) => {
                accepted_status + &pending(by_direction("CMON", "CLAC"))
            }
            (_, Some(UnsettledReason::TermsMismatch(difference))) => unmatched(code_of(difference)),
            (LineStatus::AwaitingCounterparty, Some(UnsettledReason::ReferenceMismatch)) => {
                let reasons = reason("Rsn", "IIND") + &wrap_in_path("Rsn/Cd/Cd", "CMIS");
                accepted_status + &wrap_in_path("MtchgSts/Umtchd", &reasons)
            }
            (LineStatus::AwaitingCounterparty, _) => accepted_status + &unmatched("CMIS"),
            (_, Some(UnsettledReason::Cancelled)) => reason("PrcgSts/Canc/Rsn", "CANI"),
            (LineStatus::NotDue, Some(UnsettledReason::Held)) => pending("PREA"),
            (LineStatus::NotDue, _) => pending("FUTU"),
            (LineStatus::Failed, Some(UnsettledReason::InvalidReference)) => reason("PrcgSts/Rjctd/Rsn", "REFE"),
            (LineStatus::Failed, _) => reason("PrcgSts/Rjctd/Rsn", "OTHR"),
        };
        identification + &status
    }

    fn confirmation_xml(&self, outcome: &LineOutcome, today: CalendarDay) -> String {
        let identification = [
            self.owner_transaction_id_element(),
            self.copy_element_as_xml(MOVEMENT_TYPE_PATH, "SctiesMvmntTp"),
            self.copy_element_as_xml(PAYMENT_TYPE_PATH, "Pmt"),
            self.copy_element_as_xml(COMMON_ID_PATH, "CmonId"),
        ];
        let [securities, cash] = self.settled_securities_and_cash(outcome);
        let amount = cash.as_ref().and_then(|cash| self.settled_amount_element(cash));
        let cash_note = cash.filter(|_| amount.is_none()).map(|cash| format!(", against {cash}")).unwrap_or_default();
        let warning = if outcome.may_be_duplicate { DUPLICATE_WARNING } else { "" };
        // A transaction id is too long for the standard's id elements, so it goes in the additional details.
        let details = match &outcome.transaction_id_and_time {
            Some((id, time)) => {
                text_element("FctvSttlmDt/Dt/DtTm", time, ID_CHARACTERS_MAX)
                    + &text_element(
                        "SttlmInstrPrcgAddtlDtls",
                        &format!("transaction {id}{cash_note}{warning}"),
                        DETAILS_CHARACTERS_MAX,
                    )
            }
            None => wrap_in_path("FctvSttlmDt/Dt/Dt", &today.to_string()),
        };
        let (quantity, symbol) = securities.map(|it| (it.number, it.asset)).unwrap_or_default();
        let is_as_stated =
            |id: &str| self.text_at("FinInstrmId/ISIN").is_none() && id.split('@').next() == Some(&symbol);
        let security =
            match (!self.text_at("FinInstrmId/OthrId/Id").is_some_and(is_as_stated)).then_some(symbol.as_str()) {
                Some(isin) if is_isin(isin) => wrap_in_path("ISIN", isin),
                Some(symbol) => wrap_in_path(
                    "OthrId",
                    &(text_element("Id", symbol, ID_CHARACTERS_MAX) + "<Tp><Prtry>Seriatim</Prtry></Tp>"),
                ),
                None => {
                    let code = self
                        .text_at("FinInstrmId/OthrId/Tp/Cd")
                        .map(|code| text_element("Tp/Cd", code, CODE_CHARACTERS_MAX));
                    let source = self.text_at("FinInstrmId/OthrId/Tp/Prtry").unwrap_or("Seriatim");
                    let source = code.unwrap_or_else(|| text_element("Tp/Prtry", source, ID_CHARACTERS_MAX));
                    wrap_in_path("OthrId", &(self.copy_element_as_xml("FinInstrmId/OthrId/Id", "Id") + &source))
                }
            };
        let quantity_path = self.quantity_path();
        let fits = fits_digit_limits(
            &quantity,
            if quantity_path == FACE_AMOUNT_PATH { AMOUNT_DECIMALS_MAX } else { DIGITS_MAX - 1 },
        );
        let element = if fits { quantity_path } else { TOKEN_UNITS_PATH }.rsplit('/').next().unwrap_or_default();
        let holding = wrap_in_path(&format!("SttldQty/Qty/{element}"), &quantity)
            + &self.copy_element_as_xml("QtyAndAcctDtls/SfkpgAcct/Id", "SfkpgAcct/Id");
        let kind = self.text_at("SttlmParams/SctiesTxTp/Cd").unwrap_or("TRAD");
        [
            wrap_in_path("TxIdDtls", &identification.concat()),
            wrap_in_path("TradDtls", &details),
            wrap_in_path("FinInstrmId", &security),
            wrap_in_path("QtyAndAcctDtls", &holding),
            text_element("SttlmParams/SctiesTxTp/Cd", kind, ID_CHARACTERS_MAX),
            amount.unwrap_or_default(),
        ]
        .concat()
    }

    /// Returns the securities and cash that settled. A tolerance or an amendment can make them differ from the
    /// message's amounts.
    fn settled_securities_and_cash(&self, outcome: &LineOutcome) -> [Option<TextAmount>; 2] {
        let crate::SettledAmounts { delivered: given, received } = outcome.settled_amounts.clone().unwrap_or_default();
        if self.text_at(MOVEMENT_TYPE_PATH) == Some("DELI") { [given, received] } else { [received, given] }
    }

    /// Returns the `SttldAmt` element, or `None` if the standard cannot represent the amount or currency.
    fn settled_amount_element(&self, TextAmount { number, asset: currency }: &TextAmount) -> Option<String> {
        let currency = currency.to_ascii_uppercase();
        let is_currency = currency.len() == 3 && currency.bytes().all(|byte| byte.is_ascii_uppercase());
        if !is_currency || !fits_digit_limits(number, AMOUNT_DECIMALS_MAX) {
            return None;
        }
        let direction =
            wrap_in_path("CdtDbtInd", if self.text_at(MOVEMENT_TYPE_PATH) == Some("DELI") { "CRDT" } else { "DBIT" });
        Some(wrap_in_path("SttldAmt", &format!("<Amt Ccy=\"{currency}\">{number}</Amt>{direction}")))
    }

    /// Returns the `AcctOwnrTxId` element, with the standard value `NONREF` if the reference is missing.
    fn owner_transaction_id_element(&self) -> String {
        text_element("AcctOwnrTxId", self.instruction_id().unwrap_or("NONREF"), ID_CHARACTERS_MAX)
    }

    fn copy_element_as_xml(&self, from: &str, to: &str) -> String {
        self.text_at(from).map(|text| text_element(to, text, ID_CHARACTERS_MAX)).unwrap_or_default()
    }
}

/// Truncates a long reason in the middle, because its start names the problem and its end gives the remedy.
fn truncate_middle(text: &str) -> String {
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

pub(super) fn fits_digit_limits(number: &str, decimals_max: usize) -> bool {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let decimals = fraction.trim_end_matches('0').len();
    decimals <= decimals_max && whole.trim_start_matches('0').len() + decimals <= DIGITS_MAX
}

pub(super) fn text_element(path: &str, text: &str, characters_max: usize) -> String {
    let is_allowed = |character: &char| !character.is_control() && !matches!(character, '\u{fffe}' | '\u{ffff}');
    let text: String = text.chars().filter(is_allowed).take(characters_max).collect();
    wrap_in_path(path, &escape(if text.is_empty() { "-" } else { &text }))
}

/// Wraps `markup` in the nested elements named by a slash-separated path.
pub(super) fn wrap_in_path(path: &str, markup: &str) -> String {
    path.rsplit('/').fold(markup.to_owned(), |inner, name| format!("<{name}>{inner}</{name}>"))
}
