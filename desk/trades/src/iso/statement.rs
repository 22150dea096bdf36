//! Writes ISO 20022 statements of holdings (semt.002.001.11) and of transactions (semt.017.001.12). Every asset,
//! including cash, is reported as a financial instrument.

use super::advice::{
    AMOUNT_DECIMALS_MAX, DETAILS_CHARACTERS_MAX, DIGITS_MAX, ID_CHARACTERS_MAX, fits_digit_limits, is_isin,
    text_element, wrap_in_path,
};
use crate::currency;
use crate::statement::{FormattedAccount, FormattedLedgerHead, FormattedMovement, FormattedStatement};

/// The maximum length of a name, in characters (ISO 20022 type `Max70Text`).
const NAME_CHARACTERS_MAX: usize = 70;
const DESCRIPTION_CHARACTERS_MAX: usize = 140;

/// The maximum number of digits that the schemas allow in a digital token quantity (`DgtlTknUnit`).
const TOKEN_DIGITS_MAX: usize = 30;

/// The error for a number that has more digits than ISO 20022 allows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} has more than the {TOKEN_DIGITS_MAX} digits that ISO 20022 allows, and nothing is rounded: request JSON \
     or CSV"
)]
pub struct TooManyDigits(String);

impl FormattedStatement {
    /// Writes the closing balances as a semt.002 message.
    ///
    /// # Errors
    /// Fails if a number has more digits than ISO 20022 allows.
    pub fn holdings_report(&self) -> Result<String, TooManyDigits> {
        let (mut balances, mut head) = (String::new(), Some(self.supplementary_data()));
        for account in &self.accounts {
            let closing_balance = &account.closing_balance;
            let parts = [
                instrument_id_element(account),
                wrap_in_path("AggtBal", &balance_elements("Qty/Qty/Qty", &closing_balance.total)?),
                wrap_in_path("AvlblBal", &balance_elements("Qty/Qty", &closing_balance.available)?),
                quantity_element("NotAvlblBal/Qty", &closing_balance.locked)?,
                head.take().unwrap_or_default(),
            ];
            balances += &(wrap_in_path("BalForAcct", &parts.concat()) + "\n");
        }
        let period = wrap_in_path("StmtDtTm/DtTm", &self.page.period_start_and_end[1])
            + &wrap_in_path("Frqcy/Cd", "ADHO")
            + &wrap_in_path("UpdTp/Cd", "COMP");
        Ok(self.wrap_in_document("002.001.11", "SctiesBalCtdyRpt", &period, &balances))
    }

    /// Writes the movements as a semt.017 message. Movements that only lock or unlock funds are omitted, because they
    /// do not change the total balance. Assets with no other movements are omitted too.
    ///
    /// # Errors
    /// Fails if a number has more digits than ISO 20022 allows.
    pub fn postings_report(&self) -> Result<String, TooManyDigits> {
        let (mut instruments, mut head) = (String::new(), Some(self.supplementary_data()));
        for account in &self.accounts {
            let mut postings = String::new();
            for movement in account.movements.iter().filter(|movement| !is_zero(&movement.balance_change.total)) {
                postings +=
                    &format!("\n<Tx>{}{}</Tx>", posting_elements(account, movement)?, head.take().unwrap_or_default());
            }
            if postings.is_empty() {
                continue;
            }
            let parts = [
                instrument_id_element(account),
                wrap_in_path(
                    "OpngBal",
                    &balance_elements(
                        if self.page.number > 1 { "OpngBal/Intrmy/Qty" } else { "OpngBal/Frst/Qty" },
                        &account.opening_balance.total,
                    )?,
                ),
                wrap_in_path(
                    "ClsgBal",
                    &balance_elements(
                        if self.has_more_pages { "ClsgBal/Intrmy/Qty" } else { "ClsgBal/Fnl/Qty" },
                        &account.closing_balance.total,
                    )?,
                ),
                postings,
            ];
            instruments += &(wrap_in_path("FinInstrmDtls", &parts.concat()) + "\n");
        }
        let period = wrap_in_path(
            "StmtPrd/FrDtTmToDtTm",
            &(wrap_in_path("FrDtTm", &self.page.period_start_and_end[0])
                + &wrap_in_path("ToDtTm", &self.page.period_start_and_end[1])),
        );
        Ok(self.wrap_in_document("017.001.12", "SctiesTxPstngRpt", &period, &instruments))
    }

    /// Wraps `items` in an ISO 20022 statement (semt) document. The remarks and the signed ledger head are written as
    /// XML comments, because the standard has no suitable statement-level element.
    fn wrap_in_document(&self, version: &str, root: &str, period: &str, items: &str) -> String {
        let FormattedLedgerHead { batch, time, hash, signed_head_hex: canonical } = &self.head;
        let head = format!("It holds for the head of batch {batch} at {time}: hash {hash} signed {canonical}");
        let comment = |text: &String| format!("<!-- {} -->\n", text.replace("--", "\u{2013}"));
        let comments: String = [&head].into_iter().chain(&self.remarks).map(comment).collect();
        let general = [
            text_element("StmtId", &self.page.id, ID_CHARACTERS_MAX),
            period.to_owned(),
            wrap_in_path("StmtBsis/Cd", "SETT"),
            wrap_in_path("ActvtyInd", &(!items.is_empty()).to_string()),
            wrap_in_path("SubAcctInd", "false"),
        ];
        let name = text_element("Id", &self.party, ID_CHARACTERS_MAX);
        let parts = [
            wrap_in_path(
                "Pgntn",
                &(wrap_in_path("PgNb", &self.page.number.to_string())
                    + &wrap_in_path("LastPgInd", &(!self.has_more_pages).to_string())),
            ),
            wrap_in_path("StmtGnlDtls", &general.concat()),
            wrap_in_path("AcctOwnr/Id/PrtryId", &format!("{name}<Issr>Seriatim</Issr>")),
            wrap_in_path("SfkpgAcct", &(name + &text_element("Nm", &self.address, NAME_CHARACTERS_MAX))),
        ];
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{comments}<Document xmlns=\"urn:iso:std:iso:20022:tech:xsd:semt.{version}\">\
             <{root}>\n{}\n{items}</{root}></Document>\n",
            parts.join("\n")
        )
    }

    /// Returns the signed ledger head as a supplementary data (`SplmtryData`) element. The caller attaches it to the
    /// statement's first balance or posting.
    fn supplementary_data(&self) -> String {
        let FormattedLedgerHead { batch, hash, signed_head_hex: canonical, .. } = &self.head;
        let head = format!("<Batch>{batch}</Batch><Hash>{hash}</Hash><Canonical>{canonical}</Canonical>");
        wrap_in_path(
            "SplmtryData/Envlp",
            &format!("<SignedHead xmlns=\"urn:seriatim:statement:1\">{head}</SignedHead>"),
        )
    }
}

fn instrument_id_element(account: &FormattedAccount) -> String {
    let name = match is_isin(&account.symbol) {
        true => wrap_in_path("ISIN", &account.symbol),
        false => wrap_in_path(
            "OthrId",
            &(text_element("Id", &account.symbol, ID_CHARACTERS_MAX) + "<Tp><Prtry>Seriatim</Prtry></Tp>"),
        ),
    };
    wrap_in_path("FinInstrmId", &(name + &text_element("Desc", &account.asset_id, DESCRIPTION_CHARACTERS_MAX)))
}

fn posting_elements(account: &FormattedAccount, movement: &FormattedMovement) -> Result<String, TooManyDigits> {
    let (direction, cash) =
        if movement.balance_change.total.starts_with('-') { ("DELI", "CRDT") } else { ("RECE", "DBIT") };
    // Report a securities movement as against payment if its other leg is cash. The cash leg also gets its own posting.
    let payment = movement.other_leg_symbol_and_amount.as_ref().filter(|(symbol, amount)| {
        currency::is_currency_code(symbol)
            && !currency::is_currency_code(&account.symbol)
            && fits_digit_limits(amount, AMOUNT_DECIMALS_MAX)
    });
    let amount = |(currency, amount): &(String, String)| {
        wrap_in_path("PstngAmt", &format!("<Amt Ccy=\"{currency}\">{amount}</Amt><CdtDbt>{cash}</CdtDbt>"))
    };
    let code = [("swap", "TRAD"), ("issue", "ISSU")].into_iter().find(|(kind, _)| *kind == movement.kind);
    // Write the identifiers in the additional details. A transaction id is too long for the standard's id elements, and
    // a reference may also be too long.
    let identifiers = [
        ("transaction", &movement.transaction),
        ("reference", &movement.reference),
        ("counterparty", &movement.counterparty),
        ("its reference", &movement.counterparty_reference),
    ];
    let identifiers =
        identifiers.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("; {name} {value}"));
    let details = [
        wrap_in_path("TxActvty/Cd", "SETT"),
        code.map(|(_, code)| wrap_in_path("SttlmTxOrCorpActnEvtTp/SctiesTxTp/Cd", code)).unwrap_or_default(),
        wrap_in_path("SctiesMvmntTp", direction),
        wrap_in_path("Pmt", if payment.is_some() { "APMT" } else { "FREE" }),
        quantity_element("PstngQty/Qty", &movement.balance_change.total)?,
        payment.map(amount).unwrap_or_default(),
        wrap_in_path("FctvSttlmDt/DtTm", &movement.local_time),
        text_element(
            "TxAddtlDtls",
            &(movement.kind.to_owned()
                + if movement.is_netted { "; netted" } else { "" }
                + &identifiers.collect::<String>()),
            DETAILS_CHARACTERS_MAX,
        ),
    ];
    // `NONREF` is the standard's placeholder for a missing reference.
    let reference = if movement.reference.is_empty() { "NONREF" } else { &movement.reference };
    let log_position =
        (!movement.transaction.is_empty()).then(|| wrap_in_path("AcctSvcrTxId", &movement.log_position.to_string()));
    Ok(text_element("AcctOwnrTxId", reference, ID_CHARACTERS_MAX)
        + &log_position.unwrap_or_default()
        + &wrap_in_path("TxDtls", &details.concat()))
}

fn is_zero(number: &str) -> bool {
    number.bytes().all(|digit| matches!(digit, b'0' | b'.'))
}

/// Writes a balance as a short/long indicator followed by an unsigned quantity.
fn balance_elements(path: &str, number: &str) -> Result<String, TooManyDigits> {
    Ok(wrap_in_path("ShrtLngInd", if number.starts_with('-') { "SHOR" } else { "LONG" })
        + &quantity_element(path, number)?)
}

/// Writes the absolute value of a number as a `Unit` element, or as `DgtlTknUnit` if it has too many digits.
fn quantity_element(path: &str, number: &str) -> Result<String, TooManyDigits> {
    let size = number.trim_start_matches('-');
    let size = if size.contains('.') && size.len() > DIGITS_MAX {
        size.trim_end_matches('0').trim_end_matches('.')
    } else {
        size
    };
    let (integer_part, fraction) = size.split_once('.').unwrap_or((size, ""));
    let element = match integer_part.trim_start_matches('0').len() + fraction.len() {
        _ if fits_digit_limits(size, DIGITS_MAX - 1) => "Unit",
        ..=TOKEN_DIGITS_MAX if fraction.len() < TOKEN_DIGITS_MAX => "DgtlTknUnit",
        _ => return Err(TooManyDigits(number.to_owned())),
    };
    Ok(wrap_in_path(path, &wrap_in_path(element, size)))
}
