//! What a sese.023 asks for.

use super::messages::{INSTRUCTION, IsoMessage};
use crate::conventions::Conventions;
use crate::date;
use crate::fault::{LineFault, quoted};
use crate::line::{FileLine, LineDue, LineOrder, TradeScope, WrittenAmount, WrittenInstruction, WrittenTrade};
use crate::number;

pub(super) const COMMON_ID: &str = "SttlmTpAndAddtlParams/CmonId";
pub(super) const MOVEMENT: &str = "SttlmTpAndAddtlParams/SctiesMvmntTp";
pub(super) const PAYMENT: &str = "SttlmTpAndAddtlParams/Pmt";
pub(super) const QUANTITIES: [&str; 3] = [
    "QtyAndAcctDtls/SttlmQty/Qty/Unit",
    "QtyAndAcctDtls/SttlmQty/Qty/FaceAmt",
    "QtyAndAcctDtls/SttlmQty/Qty/DgtlTknUnit",
];
/// Where a party's identification is, below `Id`. Versions before 2019 say `BICOrBEI`.
const PARTY_NAMES: [&str; 4] = ["AnyBIC", "BICOrBEI", "PrtryId/Id", "NmAndAdr/Nm"];

impl IsoMessage {
    pub(crate) fn line(&self, conventions: &mut Conventions) -> FileLine {
        let reference = self.first(COMMON_ID).or_else(|| self.first("TxId")).map(str::to_owned);
        let (due, order) = match self.order(conventions).and_then(|order| Ok((self.due(conventions)?, order))) {
            Ok((due, order)) => (due, Ok(order)),
            Err(fault) => (LineDue::Now, Err(fault)),
        };
        FileLine { number: self.line, reference, earlier_references: Vec::new(), due, order, message: None }
    }

    fn order(&self, conventions: &mut Conventions) -> Result<LineOrder, LineFault> {
        if self.name != INSTRUCTION {
            return Err(LineFault::new(&self.name, "is no settlement instruction: only sese.023 is read"));
        }
        self.required("TxId")?;
        if self.all("Lnkgs/PrcgPos/Cd").any(|position| position != "INFO") {
            return Err(LineFault::new("Lnkgs/PrcgPos", "linked settlement is not supported"));
        }
        let delivers = self.code(MOVEMENT, ["DELI", "RECE"])? == "DELI";
        let [own, other] = if delivers { ["Dlvrg", "Rcvg"] } else { ["Rcvg", "Dlvrg"] };
        let owner = self.party("QtyAndAcctDtls/AcctOwnr").or_else(|| self.party(&format!("{own}SttlmPties/Pty1")));
        let party = owner.map_or_else(|| conventions.owner(self.line), Ok)?;
        let other = format!("{other}SttlmPties/Pty1");
        let counterparty = self.party(&other).ok_or_else(|| LineFault::new(&other, "is missing"))?;
        let securities = self.securities()?;
        if self.code(PAYMENT, ["APMT", "FREE"])? == "FREE" {
            return Ok(match delivers {
                true => LineOrder::Instruction(WrittenInstruction {
                    action: "pay",
                    party,
                    counterparty: Some(counterparty),
                    deliver: Some(securities),
                    ..WrittenInstruction::default()
                }),
                false => LineOrder::Receipt { party, counterparty, receive: securities },
            });
        }
        let cash = WrittenAmount {
            number: self.decimal("SttlmAmt/Amt")?,
            asset: self.required("SttlmAmt/Amt/Ccy")?.to_owned(),
        };
        if delivers != (self.code("SttlmAmt/CdtDbtInd", ["CRDT", "DBIT"])? == "CRDT") {
            let why =
                "has cash and securities go the same way, which is not supported: DELI needs CRDT, and RECE needs DBIT";
            return Err(LineFault::new("SttlmAmt/CdtDbtInd", why));
        }
        let (deliver, receive) = if delivers { (securities, cash) } else { (cash, securities) };
        Ok(LineOrder::Trade(WrittenTrade {
            party,
            counterparty,
            deliver,
            receive,
            expires_in: None,
            counterparty_reference: None,
            scope: if self.first(COMMON_ID).is_some() { TradeScope::BothSides } else { TradeScope::OwnSide },
        }))
    }

    fn due(&self, conventions: &Conventions) -> Result<LineDue, LineFault> {
        let path = self.first_path(&["TradDtls/SttlmDt/Dt/Dt", "TradDtls/SttlmDt/Dt/DtTm"]);
        let text = self.required(path)?;
        let day = date::of_xml(text).ok_or_else(|| LineFault::new(path, format!("{} is no date", quoted(text))))?;
        Ok(match self.first("SttlmParams/HldInd/Ind").or_else(|| self.first("SttlmParams/HldInd")) {
            Some("false" | "0") | None if day > conventions.today => LineDue::On(day),
            Some("false" | "0") | None => LineDue::Now,
            Some(_) => LineDue::Held,
        })
    }

    fn securities(&self) -> Result<WrittenAmount, LineFault> {
        let asset = self.single("FinInstrmId/ISIN")?.or_else(|| self.first("FinInstrmId/OthrId/Id"));
        let asset = asset.ok_or_else(|| LineFault::new("FinInstrmId", "has neither ISIN nor OthrId"))?;
        Ok(WrittenAmount { number: self.decimal(self.first_path(&QUANTITIES))?, asset: asset.to_owned() })
    }

    fn party(&self, path: &str) -> Option<String> {
        PARTY_NAMES.iter().find_map(|name| self.first(&format!("{path}/Id/{name}"))).map(str::to_owned)
    }

    pub(super) fn decimal(&self, path: &str) -> Result<String, LineFault> {
        let text = self.required(path)?;
        let plain = text.trim_start_matches('+').trim_end_matches('.');
        let is_plain = plain.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let number = number::with_mark(plain, '.').filter(|number| is_plain && !number::is_zero(number));
        number.ok_or_else(|| LineFault::new(path, format!("{} is no number above zero, such as 1000.50", quoted(text))))
    }

    fn code(&self, path: &str, codes: [&str; 2]) -> Result<&str, LineFault> {
        let code = self.required(path)?;
        let unknown_code =
            || LineFault::new(path, format!("{} is neither {} nor {}", quoted(code), codes[0], codes[1]));
        codes.contains(&code).then_some(code).ok_or_else(unknown_code)
    }

    /// The first of these paths that the message has, or else the first one.
    pub(super) fn first_path(&self, paths: &[&'static str]) -> &'static str {
        paths.iter().find(|path| self.first(path).is_some()).or(paths.first()).copied().unwrap_or_default()
    }

    fn required(&self, path: &str) -> Result<&str, LineFault> {
        self.single(path)?.ok_or_else(|| LineFault::new(path, "is missing"))
    }

    fn single(&self, path: &str) -> Result<Option<&str>, LineFault> {
        if self.all(path).count() > 1 { Err(LineFault::new(path, "is given twice")) } else { Ok(self.first(path)) }
    }

    pub(super) fn first(&self, path: &str) -> Option<&str> {
        self.all(path).next()
    }

    fn all(&self, path: &str) -> impl Iterator<Item = &str> {
        self.values.iter().filter(move |(at, _)| at == path).map(|(_, text)| text.as_str())
    }
}
