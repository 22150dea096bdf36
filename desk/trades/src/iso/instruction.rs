//! Interprets an ISO 20022 message as a settlement instruction.

use super::messages::{CANCELLATION_ROOT_ELEMENT, INSTRUCTION_ROOT_ELEMENT, IsoMessage};
use crate::conventions::FileConventions;
use crate::date::{self, CalendarDay};
use crate::fault::{LineFault, quoted};
use crate::line::{
    AdditionalIdentifier, DueStatus, FileLine, IdentifierRole, InstructedSides, IsoMessageDetails, LineOperation,
    ParsedInstruction, ParsedTrade, QueueingOptions, TextAmount,
};
use crate::number;

pub(super) const COMMON_ID_PATH: &str = "SttlmTpAndAddtlParams/CmonId";
pub(super) const MOVEMENT_TYPE_PATH: &str = "SttlmTpAndAddtlParams/SctiesMvmntTp";
pub(super) const PAYMENT_TYPE_PATH: &str = "SttlmTpAndAddtlParams/Pmt";
pub(super) const CURRENCY_PATH: &str = "SttlmAmt/Amt/@Ccy";
pub(super) const QUANTITY_PATHS: [&str; 3] = ["QtyAndAcctDtls/SttlmQty/Qty/Unit", FACE_AMOUNT_PATH, TOKEN_UNITS_PATH];
pub(super) const FACE_AMOUNT_PATH: &str = "QtyAndAcctDtls/SttlmQty/Qty/FaceAmt";
pub(super) const TOKEN_UNITS_PATH: &str = "QtyAndAcctDtls/SttlmQty/Qty/DgtlTknUnit";
const HOLD_PATH: &str = "SttlmParams/HldInd/Ind";
/// The paths of a party's identification, relative to the party's element.
const PARTY_NAME_PATHS: [&str; 3] = ["/Id/AnyBIC", "/Id/PrtryId/Id", "/Id/NmAndAdr/Nm"];
/// The relative paths of other identifiers that may name a party, such as its LEI or accounts.
const ACCOUNT_PATHS: [&str; 4] = ["/LEI", "/SfkpgAcct/Id", "/CshAcct/IBAN", "/CshAcct/Prtry"];
const WALLET_PATH: &str = "/BlckChainAdrOrWllt/Id";

impl IsoMessage {
    pub(crate) fn to_file_line(&self, conventions: &mut FileConventions) -> FileLine {
        let mut line = match self.root_element_name.as_str() {
            INSTRUCTION_ROOT_ELEMENT if self.is_in_namespace("sese.023") => self.parse_instruction(conventions),
            CANCELLATION_ROOT_ELEMENT if self.is_in_namespace("sese.020") => self.parse_cancellation(),
            _ => self.refuse_unsupported_message(),
        };
        if let Some(code) = &self.copy_duplicate_code {
            let reason =
                format!("{} marks this message as a copy for information: send the original message", quoted(code));
            // Clear the reference of a message that is marked as a copy, so that it cannot affect the original message.
            (line.reference, line.iso_details, line.due_status) = (None, None, DueStatus::Now);
            line.operation = Err(LineFault::new("AppHdr/CpyDplct", reason));
        }
        line
    }

    /// Returns the id of this instruction, or of the instruction that this message refers to.
    pub(super) fn instruction_id(&self) -> Option<&str> {
        let is_named = |path: &str| {
            path.ends_with("AcctOwnrTxId")
                || (path.contains("TxId/") && path.ends_with("/TxId"))
                || path.ends_with("OthrTxId/Id")
        };
        let referenced_id =
            || self.elements.iter().find(|it| !it.text.is_empty() && is_named(&it.path)).map(|it| &*it.text);
        self.text_at("TxId").or_else(referenced_id)
    }

    fn parse_instruction(&self, conventions: &mut FileConventions) -> FileLine {
        let (due, order) = (self.parse_due_status(conventions), self.parse_operation(conventions));
        let order = match (self.fault.clone().map_or(Ok(()), Err), order) {
            (Err(unknown), Err(other)) if other.field != unknown.field => {
                Err(LineFault { reason: format!("{}. Also, {other}", unknown.reason), ..unknown })
            }
            (understood, order) => understood.and(order).and_then(|order| due.clone().map(|_| order)),
        };
        let (date, instant) = self
            .parse_date("TradDtls/SttlmDt/Dt", conventions)
            .map_or((None, None), |(day, instant)| (Some(day), instant));
        let keys = self.text_at("TxId").map(|instruction| IsoMessageDetails {
            instruction_id: instruction.to_owned(),
            has_common_trade_id: self.text_at(COMMON_ID_PATH).is_some(),
            settlement_date: date,
            is_face_amount: self.text_at(FACE_AMOUNT_PATH).is_some(),
            additional_identifiers: self.additional_identifiers(),
            account: self.account_id("QtyAndAcctDtls/"),
            cancellation_target: None,
        });
        let reference = self.text_at(COMMON_ID_PATH).or_else(|| self.text_at("TxId")).map(str::to_owned);
        FileLine {
            line_number: self.line,
            reference,
            legacy_references: Vec::new(),
            due_status: due.unwrap_or(DueStatus::Now),
            operation: order,
            iso_details: keys,
            queueing_options: QueueingOptions {
                settlement_date: date,
                due_at_ms: instant,
                ..QueueingOptions::default()
            },
        }
    }

    /// Refuses an unsupported message. The instruction that it names is put on hold, because the message may have been
    /// meant to change it.
    fn refuse_unsupported_message(&self) -> FileLine {
        let namespace_note =
            if self.namespace.is_empty() { String::new() } else { format!(" in {}", quoted(&self.namespace)) };
        let reason = format!(
            "is not supported{namespace_note}: only sese.023 and sese.020 are read. To hold or release, send the sese.023 \
             again"
        );
        self.build_file_line(DueStatus::Held, Err(LineFault::new(&self.root_element_name, reason)))
    }

    pub(super) fn build_file_line(&self, due: DueStatus, order: Result<LineOperation, LineFault>) -> FileLine {
        let reference = self.instruction_id().map(str::to_owned);
        let message = reference
            .clone()
            .map(|instruction| IsoMessageDetails { instruction_id: instruction, ..IsoMessageDetails::default() });
        FileLine {
            line_number: self.line,
            reference,
            legacy_references: Vec::new(),
            due_status: due,
            operation: order,
            iso_details: message,
            queueing_options: QueueingOptions::default(),
        }
    }

    fn is_in_namespace(&self, kind: &str) -> bool {
        self.namespace.is_empty() || self.namespace.contains(kind)
    }

    fn parse_operation(&self, conventions: &mut FileConventions) -> Result<LineOperation, LineFault> {
        let remark = "TradDtls/SttlmInstrPrcgAddtlDtls";
        if self.text_at(remark).is_some_and(crate::table::is_blocking_remark) {
            return Err(LineFault::new(
                remark,
                "may mean that the instruction is not to be settled: use HldInd, or remove the remark",
            ));
        }
        self.required_text("TxId")?;
        let linked_count_path = "NbCounts/TtlNb/TtlOfLkdInstrs";
        if self.text_at(linked_count_path).is_some_and(|total| total.trim_start_matches('0') != "1")
            && self.text_at("Lnkgs/PrcgPos/Cd").is_none()
        {
            return Err(LineFault::new(
                linked_count_path,
                "counts linked instructions, but each instruction settles independently: link them as INFO",
            ));
        }
        let delivers = self.required_code(MOVEMENT_TYPE_PATH, ["DELI", "RECE"])? == "DELI";
        let [own_side, other] = party_and_counterparty_paths(delivers);
        let owner = self.party_name("QtyAndAcctDtls/AcctOwnr").or_else(|| self.party_name(own_side));
        let party = owner.map_or_else(|| conventions.default_party(self.line), |owner| Ok(owner.to_owned()))?;
        let counterparty = self.party_name(other).ok_or_else(|| LineFault::new(other, "is missing"))?.to_owned();
        let securities = self.parse_securities()?;
        if self.required_code(PAYMENT_TYPE_PATH, ["APMT", "FREE"])? == "FREE" {
            self.check_no_cash_amount()?;
            return Ok(match delivers {
                true => LineOperation::Instruction(ParsedInstruction {
                    action: "pay",
                    party,
                    counterparty: Some(counterparty),
                    amount_to_deliver: Some(securities),
                    ..ParsedInstruction::default()
                }),
                false => LineOperation::ReceiveFreeOfPayment { party, counterparty, amount_to_receive: securities },
            });
        }
        let cash = TextAmount {
            number: self.parse_decimal("SttlmAmt/Amt")?,
            asset: self.required_text(CURRENCY_PATH)?.to_owned(),
        };
        if delivers != (self.required_code("SttlmAmt/CdtDbtInd", ["CRDT", "DBIT"])? == "CRDT") {
            let reason = "moves cash and securities in the same direction, which is not supported: DELI needs CRDT, and \
                 RECE needs DBIT";
            return Err(LineFault::new("SttlmAmt/CdtDbtInd", reason));
        }
        let (deliver, receive) = if delivers { (securities, cash) } else { (cash, securities) };
        Ok(LineOperation::Trade(ParsedTrade {
            party,
            counterparty,
            amount_to_deliver: deliver,
            amount_to_receive: receive,
            expires_in: None,
            counterparty_reference: None,
            instructed_sides: InstructedSides::OwnSide,
        }))
    }

    fn check_no_cash_amount(&self) -> Result<(), LineFault> {
        let is_amount =
            |path: &str| path == "SttlmAmt/Amt" || (path.starts_with("OthrAmts/") && path.ends_with("/Amt"));
        match self.elements.iter().find(|it| is_amount(&it.path) && !number::is_zero(&it.text)) {
            Some(amount) => Err(LineFault::new(
                &amount.path,
                "would not be paid, because Pmt is FREE: use APMT, or remove the amount",
            )),
            None => Ok(()),
        }
    }

    fn parse_due_status(&self, conventions: &FileConventions) -> Result<DueStatus, LineFault> {
        let (day, instant) = self.parse_date("TradDtls/SttlmDt/Dt", conventions)?;
        if self.has_element("SttlmAmt/ValDt") && self.parse_date("SttlmAmt/ValDt", conventions)?.0 != day {
            return Err(LineFault::new(
                "SttlmAmt/ValDt",
                "differs from the settlement date, but cash and securities settle together",
            ));
        }
        if self.has_element("SttlmParams/HldInd") {
            match self.required_text(HOLD_PATH)? {
                "true" | "1" => return Ok(DueStatus::Held),
                "false" | "0" => {}
                other => return Err(LineFault::new(HOLD_PATH, format!("{} is neither true nor false", quoted(other)))),
            }
        }
        Ok(match instant {
            Some(instant) if day >= conventions.today => DueStatus::AtTime(instant),
            None if day > conventions.today => DueStatus::OnDate(day),
            Some(_) | None => DueStatus::Now,
        })
    }

    /// Parses the date under the element `parent`. Also returns the instant if the date is a time with a zone.
    fn parse_date(&self, parent: &str, conventions: &FileConventions) -> Result<(CalendarDay, Option<u64>), LineFault> {
        let time = format!("{parent}/DtTm");
        let path = if self.has_element(&time) { time } else { format!("{parent}/Dt") };
        let text = self.required_text(&path)?;
        let date = date::parse_xml_date_time(text)
            .map(|(day, instant)| (instant.map_or(day, |it| conventions.day_at(it)), instant));
        date.ok_or_else(|| LineFault::new(&path, format!("{} is not a date", quoted(text))))
    }

    fn parse_securities(&self) -> Result<TextAmount, LineFault> {
        let asset = self.text_at("FinInstrmId/ISIN").or_else(|| self.text_at("FinInstrmId/OthrId/Id"));
        let asset = asset.ok_or_else(|| LineFault::new("FinInstrmId", "has neither ISIN nor OthrId"))?;
        Ok(TextAmount { number: self.parse_decimal(self.quantity_path())?, asset: asset.to_owned() })
    }

    pub(super) fn party_name(&self, path: &str) -> Option<&str> {
        let is_name_path = |below: &str| PARTY_NAME_PATHS.contains(&below);
        let found = self.elements.iter().find(|it| it.path.strip_prefix(path).is_some_and(is_name_path));
        found.map(|it| it.text.as_str()).filter(|name| !name.is_empty())
    }

    /// Collects every value that identifies a party, one of its accounts, or the security.
    fn additional_identifiers(&self) -> Vec<AdditionalIdentifier> {
        let delivers = self.text_at(MOVEMENT_TYPE_PATH) == Some("DELI");
        let ([own_side, other], parties) =
            (party_and_counterparty_paths(delivers), [IdentifierRole::Party, IdentifierRole::Counterparty]);
        let [paid, pays] = if delivers { parties } else { [parties[1], parties[0]] };
        let name_paths = [
            ("QtyAndAcctDtls/AcctOwnr", IdentifierRole::Party),
            ("QtyAndAcctDtls", IdentifierRole::Party),
            (own_side, IdentifierRole::Party),
            (other, IdentifierRole::Counterparty),
            ("CshPties/Cdtr", paid),
            ("CshPties/Dbtr", pays),
        ];
        self.collect_identifiers(&name_paths)
    }

    /// Returns the id of the safekeeping account or wallet under the element `parent`.
    pub(super) fn account_id(&self, parent: &str) -> Option<String> {
        ["SfkpgAcct/Id", "BlckChainAdrOrWllt/Id"]
            .iter()
            .find_map(|name| self.text_at(&format!("{parent}{name}")))
            .map(str::to_owned)
    }

    /// Collects the party identifiers under the given paths, and the security's identifiers.
    pub(super) fn collect_identifiers(&self, name_paths: &[(&str, IdentifierRole)]) -> Vec<AdditionalIdentifier> {
        let role_of_path = |path: &str| {
            let (below, kind) =
                name_paths.iter().find_map(|(prefix, kind)| Some((path.strip_prefix(prefix)?, *kind)))?;
            let below = &*format!("/{}", below.trim_start_matches('/'));
            let is_name = PARTY_NAME_PATHS.contains(&below);
            let must_be_known = below == WALLET_PATH || (is_name && path.starts_with("CshPties"));
            (is_name || must_be_known || ACCOUNT_PATHS.contains(&below)).then_some((kind, must_be_known))
        };
        let identifiers = self.elements.iter().filter(|it| !it.text.is_empty()).filter_map(|it| {
            let security = it.path.ends_with("FinInstrmId/OthrId/Id").then_some((IdentifierRole::Security, false));
            let (kind, must_be_known) = security.or_else(|| role_of_path(&it.path))?;
            Some(AdditionalIdentifier {
                element_path: it.path.clone(),
                name: it.text.clone(),
                role: kind,
                must_be_in_address_book: must_be_known,
            })
        });
        identifiers.collect()
    }

    pub(super) fn parse_decimal(&self, path: &str) -> Result<String, LineFault> {
        let text = self.required_text(path)?;
        let trimmed = text.trim_start_matches('+').trim_end_matches('.');
        let is_plain = trimmed.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let number = number::normalise_separators(trimmed, '.').filter(|number| is_plain && !number::is_zero(number));
        number
            .ok_or_else(|| LineFault::new(path, format!("{} is not a positive number, such as 1000.50", quoted(text))))
    }

    pub(super) fn required_code(&self, path: &str, codes: [&str; 2]) -> Result<&str, LineFault> {
        let code = self.required_text(path)?;
        let unknown_code =
            || LineFault::new(path, format!("{} is neither {} nor {}", quoted(code), codes[0], codes[1]));
        codes.contains(&code).then_some(code).ok_or_else(unknown_code)
    }

    pub(super) fn quantity_path(&self) -> &'static str {
        QUANTITY_PATHS.into_iter().find(|path| self.has_element(path)).unwrap_or(QUANTITY_PATHS[0])
    }

    pub(super) fn required_text(&self, path: &str) -> Result<&str, LineFault> {
        self.text_at(path).ok_or_else(|| LineFault::new(path, "is missing"))
    }

    pub(super) fn has_element(&self, path: &str) -> bool {
        self.elements.iter().any(|element| element.path == path)
    }

    /// Returns the text of the element at `path`, or `None` if the element is missing or empty.
    pub(super) fn text_at(&self, path: &str) -> Option<&str> {
        self.elements.iter().find(|it| it.path == path && !it.text.is_empty()).map(|it| it.text.as_str())
    }
}

/// Returns the XML paths of the sender's and the counterparty's `Pty1` elements, in that order.
pub(super) const fn party_and_counterparty_paths(delivers: bool) -> [&'static str; 2] {
    let [delivering, receiving] = ["DlvrgSttlmPties/Pty1", "RcvgSttlmPties/Pty1"];
    if delivers { [delivering, receiving] } else { [receiving, delivering] }
}
