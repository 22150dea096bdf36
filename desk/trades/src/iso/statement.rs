//! Writes ISO 20022 statements of holdings (semt.002.001.11) and of transactions (semt.017.001.12). Every asset,
//! including cash, is reported as a financial instrument.

use super::advice::{
    AMOUNT_DECIMALS_MAX, DETAILS_CHARACTERS_MAX, DIGITS_MAX, ID_CHARACTERS_MAX, has_digits, is_isin, leaf, nested,
};
use crate::currency;
use crate::statement::{WrittenAccount, WrittenHead, WrittenMovement, WrittenStatement};

/// The lengths of the schemas' `Max70Text` and `Max140Text`.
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

impl WrittenStatement {
    /// Writes the closing balances as a semt.002 message.
    ///
    /// # Errors
    /// Fails if a number has more digits than ISO 20022 allows.
    pub fn holdings_report(&self) -> Result<String, TooManyDigits> {
        let (mut balances, mut head) = (String::new(), Some(self.supplement()));
        for account in &self.accounts {
            let closing = &account.closing;
            let parts = [
                instrument(account),
                nested("AggtBal", &signed("Qty/Qty/Qty", &closing.total)?),
                nested("AvlblBal", &signed("Qty/Qty", &closing.free)?),
                quantity("NotAvlblBal/Qty", &closing.locked)?,
                head.take().unwrap_or_default(),
            ];
            balances += &(nested("BalForAcct", &parts.concat()) + "\n");
        }
        let period =
            nested("StmtDtTm/DtTm", &self.page.period[1]) + &nested("Frqcy/Cd", "ADHO") + &nested("UpdTp/Cd", "COMP");
        Ok(self.document("002.001.11", "SctiesBalCtdyRpt", &period, &balances))
    }

    /// Writes the movements as a semt.017 message. Only movements that change a total are included, which excludes
    /// locks. Assets without such a movement are omitted.
    ///
    /// # Errors
    /// Fails if a number has more digits than ISO 20022 allows.
    pub fn postings_report(&self) -> Result<String, TooManyDigits> {
        let (mut instruments, mut head) = (String::new(), Some(self.supplement()));
        for account in &self.accounts {
            let mut postings = String::new();
            for moved in account.movements.iter().filter(|moved| !is_zero(&moved.change.total)) {
                postings += &format!("\n<Tx>{}{}</Tx>", posting(account, moved)?, head.take().unwrap_or_default());
            }
            if postings.is_empty() {
                continue;
            }
            let parts = [
                instrument(account),
                nested(
                    "OpngBal",
                    &signed(
                        if self.page.number > 1 { "OpngBal/Intrmy/Qty" } else { "OpngBal/Frst/Qty" },
                        &account.opening.total,
                    )?,
                ),
                nested(
                    "ClsgBal",
                    &signed(
                        if self.has_more { "ClsgBal/Intrmy/Qty" } else { "ClsgBal/Fnl/Qty" },
                        &account.closing.total,
                    )?,
                ),
                postings,
            ];
            instruments += &(nested("FinInstrmDtls", &parts.concat()) + "\n");
        }
        let period = nested(
            "StmtPrd/FrDtTmToDtTm",
            &(nested("FrDtTm", &self.page.period[0]) + &nested("ToDtTm", &self.page.period[1])),
        );
        Ok(self.document("017.001.12", "SctiesTxPstngRpt", &period, &instruments))
    }

    /// Wraps `items` in a semt document. The remarks and the signed head are written as XML comments, because the
    /// standard has no element for remarks, nor for a head in a statement without items.
    fn document(&self, version: &str, root: &str, period: &str, items: &str) -> String {
        let WrittenHead { batch, time, hash, canonical } = &self.head;
        let head = format!("It holds for the head of batch {batch} at {time}: hash {hash} signed {canonical}");
        let comment = |text: &String| format!("<!-- {} -->\n", text.replace("--", "\u{2013}"));
        let comments: String = [&head].into_iter().chain(&self.remarks).map(comment).collect();
        let general = [
            leaf("StmtId", &self.page.id, ID_CHARACTERS_MAX),
            period.to_owned(),
            nested("StmtBsis/Cd", "SETT"),
            nested("ActvtyInd", &(!items.is_empty()).to_string()),
            nested("SubAcctInd", "false"),
        ];
        let name = leaf("Id", &self.party, ID_CHARACTERS_MAX);
        let parts = [
            nested(
                "Pgntn",
                &(nested("PgNb", &self.page.number.to_string()) + &nested("LastPgInd", &(!self.has_more).to_string())),
            ),
            nested("StmtGnlDtls", &general.concat()),
            nested("AcctOwnr/Id/PrtryId", &format!("{name}<Issr>Seriatim</Issr>")),
            nested("SfkpgAcct", &(name + &leaf("Nm", &self.address, NAME_CHARACTERS_MAX))),
        ];
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{comments}<Document xmlns=\"urn:iso:std:iso:20022:tech:xsd:semt.{version}\">\
             <{root}>\n{}\n{items}</{root}></Document>\n",
            parts.join("\n")
        )
    }

    /// Returns the signed head as a supplementary data element, which is attached to the first item.
    fn supplement(&self) -> String {
        let WrittenHead { batch, hash, canonical, .. } = &self.head;
        let head = format!("<Batch>{batch}</Batch><Hash>{hash}</Hash><Canonical>{canonical}</Canonical>");
        nested("SplmtryData/Envlp", &format!("<SignedHead xmlns=\"urn:seriatim:statement:1\">{head}</SignedHead>"))
    }
}

fn instrument(account: &WrittenAccount) -> String {
    let name = match is_isin(&account.symbol) {
        true => nested("ISIN", &account.symbol),
        false => {
            nested("OthrId", &(leaf("Id", &account.symbol, ID_CHARACTERS_MAX) + "<Tp><Prtry>Seriatim</Prtry></Tp>"))
        }
    };
    nested("FinInstrmId", &(name + &leaf("Desc", &account.identifier, DESCRIPTION_CHARACTERS_MAX)))
}

fn posting(account: &WrittenAccount, moved: &WrittenMovement) -> Result<String, TooManyDigits> {
    let (movement, cash) = if moved.change.total.starts_with('-') { ("DELI", "CRDT") } else { ("RECE", "DBIT") };
    // The cash leg is also reported in a separate posting.
    let payment = moved.against.as_ref().filter(|(symbol, amount)| {
        currency::is_currency_code(symbol)
            && !currency::is_currency_code(&account.symbol)
            && has_digits(amount, AMOUNT_DECIMALS_MAX)
    });
    let amount = |(currency, amount): &(String, String)| {
        nested("PstngAmt", &format!("<Amt Ccy=\"{currency}\">{amount}</Amt><CdtDbt>{cash}</CdtDbt>"))
    };
    let code = [("swap", "TRAD"), ("issue", "ISSU")].into_iter().find(|(kind, _)| *kind == moved.kind);
    // A transaction id is too long for the standard's id elements, and a reference may be too, so they go in the
    // details.
    let named = [
        ("transaction", &moved.transaction),
        ("reference", &moved.reference),
        ("counterparty", &moved.counterparty),
        ("its reference", &moved.counterparty_reference),
    ];
    let named =
        named.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("; {name} {value}"));
    let details = [
        nested("TxActvty/Cd", "SETT"),
        code.map(|(_, code)| nested("SttlmTxOrCorpActnEvtTp/SctiesTxTp/Cd", code)).unwrap_or_default(),
        nested("SctiesMvmntTp", movement),
        nested("Pmt", if payment.is_some() { "APMT" } else { "FREE" }),
        quantity("PstngQty/Qty", &moved.change.total)?,
        payment.map(amount).unwrap_or_default(),
        nested("FctvSttlmDt/DtTm", &moved.local_time),
        leaf(
            "TxAddtlDtls",
            &(moved.kind.to_owned() + if moved.is_netted { "; netted" } else { "" } + &named.collect::<String>()),
            DETAILS_CHARACTERS_MAX,
        ),
    ];
    // `NONREF` is the standard's placeholder for a missing reference.
    let reference = if moved.reference.is_empty() { "NONREF" } else { &moved.reference };
    let place = (!moved.transaction.is_empty()).then(|| nested("AcctSvcrTxId", &moved.sequence.to_string()));
    Ok(leaf("AcctOwnrTxId", reference, ID_CHARACTERS_MAX)
        + &place.unwrap_or_default()
        + &nested("TxDtls", &details.concat()))
}

fn is_zero(number: &str) -> bool {
    number.bytes().all(|digit| matches!(digit, b'0' | b'.'))
}

/// Writes a balance as a short/long indicator followed by an unsigned quantity.
fn signed(path: &str, number: &str) -> Result<String, TooManyDigits> {
    Ok(nested("ShrtLngInd", if number.starts_with('-') { "SHOR" } else { "LONG" }) + &quantity(path, number)?)
}

/// Writes the absolute value of a number as a `Unit` element, or as `DgtlTknUnit` if it has too many digits.
fn quantity(path: &str, number: &str) -> Result<String, TooManyDigits> {
    let size = number.trim_start_matches('-');
    let size = if size.contains('.') && size.len() > DIGITS_MAX {
        size.trim_end_matches('0').trim_end_matches('.')
    } else {
        size
    };
    let (whole, fraction) = size.split_once('.').unwrap_or((size, ""));
    let element = match whole.trim_start_matches('0').len() + fraction.len() {
        _ if has_digits(size, DIGITS_MAX - 1) => "Unit",
        ..=TOKEN_DIGITS_MAX if fraction.len() < TOKEN_DIGITS_MAX => "DgtlTknUnit",
        _ => return Err(TooManyDigits(number.to_owned())),
    };
    Ok(nested(path, &nested(element, size)))
}
