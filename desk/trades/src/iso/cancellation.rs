//! Parses a cancellation request (sese.020) to identify the instruction that it cancels.

use super::instruction::party_and_counterparty_paths;
use super::messages::IsoMessage;
use crate::fault::LineFault;
use crate::line::{CancellationTarget, DueStatus, FileLine, IdentifierRole, LineOperation, TextAmount};

const MOVEMENT_TYPE_PATH: &str = "AcctOwnrTxId/SctiesSttlmTxId/SctiesMvmntTp";

impl IsoMessage {
    /// Interprets a cancellation request. An invalid request cancels nothing, but puts the named instruction on hold if
    /// it is in the same file.
    pub(super) fn parse_cancellation(&self) -> FileLine {
        let [own_side, other_side] = party_and_counterparty_paths(self.text_at(MOVEMENT_TYPE_PATH) == Some("DELI"))
            .map(|side| format!("TxDtls/{side}"));
        let party = self.party_name("AcctOwnr").or_else(|| self.party_name(&own_side)).map(str::to_owned);
        let (mut line, stated) = match self.parse_cancellation_target() {
            Ok(stated) => (
                self.build_file_line(DueStatus::Cancelled, Ok(LineOperation::Cancellation { party: party.clone() })),
                stated,
            ),
            Err(fault) => (self.build_file_line(DueStatus::Held, Err(fault)), CancellationTarget::default()),
        };
        if let Some(keys) = &mut line.iso_details {
            let name_paths = [
                ("AcctOwnr", IdentifierRole::Party),
                (&own_side, IdentifierRole::Party),
                (&other_side, IdentifierRole::Counterparty),
                ("", IdentifierRole::Party),
            ];
            (keys.additional_identifiers, keys.account) = (self.collect_identifiers(&name_paths), self.account_id(""));
            keys.cancellation_target = Some(Box::new(CancellationTarget { party, ..stated }));
        }
        line
    }

    fn parse_cancellation_target(&self) -> Result<CancellationTarget, LineFault> {
        self.fault.clone().map_or(Ok(()), Err)?;
        self.required_text("AcctOwnrTxId/SctiesSttlmTxId/TxId")?;
        let movement = (self.has_element(MOVEMENT_TYPE_PATH) || self.has_element("TxDtls"))
            .then(|| self.required_code(MOVEMENT_TYPE_PATH, ["DELI", "RECE"]))
            .transpose()?;
        let amount = |number: &str, asset: &str| {
            Ok(TextAmount { number: self.parse_decimal(number)?, asset: self.required_text(asset)?.to_owned() })
        };
        let quantity = self.elements.iter().find(|it| it.path.starts_with("TxDtls/SttlmQty/Qty/"));
        let security = Some("TxDtls/FinInstrmId/ISIN")
            .filter(|path| self.has_element(path))
            .unwrap_or("TxDtls/FinInstrmId/OthrId/Id");
        let cash =
            Some("TxDtls/SttlmAmt/Amt").filter(|path| self.text_at(path).is_some_and(|it| !crate::number::is_zero(it)));
        Ok(CancellationTarget {
            party: None,
            is_delivery: movement.map(|code| code == "DELI"),
            securities: quantity.map(|quantity| amount(&quantity.path, security)).transpose()?,
            cash: cash.map(|path| amount(path, "TxDtls/SttlmAmt/Amt/@Ccy")).transpose()?,
        })
    }
}
