//! Parses a cancellation request (sese.020) to identify the instruction that it cancels.

use super::instruction::party_paths;
use super::messages::IsoMessage;
use crate::fault::LineFault;
use crate::line::{CancelledInstruction, FileLine, LineDue, LineOrder, NameRole, WrittenAmount};

const MOVEMENT: &str = "AcctOwnrTxId/SctiesSttlmTxId/SctiesMvmntTp";

impl IsoMessage {
    /// Interprets a cancellation request. An invalid request cancels nothing, but puts the named instruction on hold if
    /// it is in the same file.
    pub(super) fn cancellation(&self) -> FileLine {
        let [own_side, other_side] =
            party_paths(self.text_at(MOVEMENT) == Some("DELI")).map(|side| format!("TxDtls/{side}"));
        let party = self.party("AcctOwnr").or_else(|| self.party(&own_side)).map(str::to_owned);
        let (mut line, stated) = match self.cancelled_instruction() {
            Ok(stated) => (
                self.line_for_instruction(LineDue::Cancelled, Ok(LineOrder::Cancellation { party: party.clone() })),
                stated,
            ),
            Err(fault) => (self.line_for_instruction(LineDue::Held, Err(fault)), CancelledInstruction::default()),
        };
        if let Some(keys) = &mut line.message {
            let name_paths = [
                ("AcctOwnr", NameRole::Party),
                (&own_side, NameRole::Party),
                (&other_side, NameRole::Counterparty),
                ("", NameRole::Party),
            ];
            (keys.additional_names, keys.account) = (self.names_at(&name_paths), self.account(""));
            keys.cancelled = Some(Box::new(CancelledInstruction { party, ..stated }));
        }
        line
    }

    fn cancelled_instruction(&self) -> Result<CancelledInstruction, LineFault> {
        self.fault.clone().map_or(Ok(()), Err)?;
        self.required("AcctOwnrTxId/SctiesSttlmTxId/TxId")?;
        let movement = (self.has_element(MOVEMENT) || self.has_element("TxDtls"))
            .then(|| self.code(MOVEMENT, ["DELI", "RECE"]))
            .transpose()?;
        let amount = |number: &str, asset: &str| {
            Ok(WrittenAmount { number: self.decimal(number)?, asset: self.required(asset)?.to_owned() })
        };
        let quantity = self.elements.iter().find(|it| it.path.starts_with("TxDtls/SttlmQty/Qty/"));
        let security = Some("TxDtls/FinInstrmId/ISIN")
            .filter(|path| self.has_element(path))
            .unwrap_or("TxDtls/FinInstrmId/OthrId/Id");
        let cash =
            Some("TxDtls/SttlmAmt/Amt").filter(|path| self.text_at(path).is_some_and(|it| !crate::number::is_zero(it)));
        Ok(CancelledInstruction {
            party: None,
            delivers: movement.map(|code| code == "DELI"),
            securities: quantity.map(|quantity| amount(&quantity.path, security)).transpose()?,
            cash: cash.map(|path| amount(path, "TxDtls/SttlmAmt/Amt/@Ccy")).transpose()?,
        })
    }
}
