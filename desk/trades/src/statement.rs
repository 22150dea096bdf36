//! A party's statement with its values formatted as text, and its export to CSV and xlsx. Numbers are decimals of any
//! size with a decimal point, and times are in RFC 3339 format.

use crate::csv_writer::CsvCell::{Number, Text};
use crate::csv_writer::{CsvCell, CsvWriter};
use crate::xlsx_writer::XlsxWriter;

const HEADINGS: [&str; 15] = [
    "kind",
    "time",
    "party",
    "asset",
    "amount",
    "free",
    "locked",
    "balance",
    "reference",
    "counterparty",
    "counterparty_reference",
    "transaction",
    "batch",
    "detail",
    "date",
];

/// A party's opening and closing balances for a period, and the movements between them.
#[derive(Debug, Clone, Default)]
pub struct FormattedStatement {
    /// The party's name.
    pub party: String,
    /// The party's address.
    pub address: String,
    /// The time of the opening balances.
    pub opening_time: String,
    /// The time of the closing balances.
    pub closing_time: String,
    /// The business dates of the opening and the closing balances.
    pub opening_and_closing_dates: [String; 2],
    /// Identifies this page within the whole statement.
    pub page: StatementPage,
    /// The signed head that the statement is based on.
    pub head: FormattedLedgerHead,
    /// One account for each asset that had a balance or a movement.
    pub accounts: Vec<FormattedAccount>,
    /// Notices that the desk adds to the statement, for example that part of the history is missing.
    pub remarks: Vec<String>,
    /// Whether the period was truncated and continues on another page.
    pub has_more_pages: bool,
}

/// One page of a statement. All pages have the same id and period.
#[derive(Debug, Clone, Default)]
pub struct StatementPage {
    /// The statement's id. Statements with different content have different ids.
    pub id: String,
    /// The page number, starting at 1.
    pub number: u32,
    /// The first and the last millisecond of the period, with the offset of the desk's time zone.
    pub period_start_and_end: [String; 2],
}

/// A signed head of the ledger.
#[derive(Debug, Clone, Default)]
pub struct FormattedLedgerHead {
    /// The number of the head's batch.
    pub batch: u64,
    /// The time of the head's batch.
    pub time: String,
    /// The head's hash, in hexadecimal.
    pub hash: String,
    /// The head with its signatures, in hexadecimal.
    pub signed_head_hex: String,
}

/// The part of a statement about one asset.
#[derive(Debug, Clone, Default)]
pub struct FormattedAccount {
    /// The asset's display name at this desk.
    pub asset: String,
    /// The asset's symbol without the issuer. May be an ISIN.
    pub symbol: String,
    /// The asset's symbol together with the issuer's key.
    pub asset_id: String,
    /// The balance at the start of the period.
    pub opening_balance: FormattedBalance,
    /// The movements, in log order.
    pub movements: Vec<FormattedMovement>,
    /// The balance at the end of the period.
    pub closing_balance: FormattedBalance,
}

/// A balance or a balance change, formatted as text.
#[derive(Debug, Clone, Default)]
pub struct FormattedBalance {
    /// The sum of the free and locked amounts.
    pub total: String,
    /// The amount available for payments.
    pub available: String,
    /// The amount locked by open proposals.
    pub locked: String,
}

/// One change to a balance. Fields whose value is unknown are empty.
#[derive(Debug, Clone, Default)]
pub struct FormattedMovement {
    /// The type of movement, as one word. The types `swap` and `issue` map to ISO 20022 transaction codes.
    pub kind: &'static str,
    /// The time of the batch that contains the movement.
    pub time: String,
    /// The batch time with the offset of the desk's time zone, so that the text begins with the business date.
    pub local_time: String,
    /// Whether the transaction nets this movement against other settlements. If so, the running balance may be
    /// negative.
    pub is_netted: bool,
    /// The amount that the movement adds to the balance.
    pub balance_change: FormattedBalance,
    /// The total balance after the movement.
    pub running_balance: String,
    /// The party's own reference.
    pub reference: String,
    /// The other party.
    pub counterparty: String,
    /// The other party's reference.
    pub counterparty_reference: String,
    /// The symbol and amount of the other leg, if the movement is part of a two-leg swap.
    pub other_leg_symbol_and_amount: Option<(String, String)>,
    /// The id of the transaction that caused the movement.
    pub transaction: String,
    /// The transaction's log position.
    pub log_position: u64,
    /// The number of the batch that contains the transaction.
    pub batch: u64,
}

impl FormattedStatement {
    /// Writes the statement as one CSV table. Each asset has an `opening` row, its movements and a `closing` row. The
    /// `remark` and `head` rows come last.
    pub fn to_csv(&self) -> String {
        let mut table = CsvWriter::new(&HEADINGS);
        let Ok(()) = self.for_each_row(|row| {
            table.write_row(row.iter().copied());
            Ok::<_, std::convert::Infallible>(())
        });
        table.finish()
    }

    /// Writes the table of [`Self::to_csv`] as a workbook.
    ///
    /// # Errors
    /// Fails if the table exceeds the size limits of a sheet.
    pub fn to_xlsx(&self) -> Result<Vec<u8>, impl std::error::Error + use<>> {
        let mut table = XlsxWriter::new("Statement", &HEADINGS)?;
        self.for_each_row(|row| table.write_row(row))?;
        table.finish(4..=7)
    }

    fn for_each_row<E>(&self, mut write: impl FnMut(&[CsvCell<'_>]) -> Result<(), E>) -> Result<(), E> {
        for account in &self.accounts {
            let mut add = |kind, time: &str, change: &FormattedBalance, balance: &str, rest: [&str; 7]| {
                let names = [kind, time, &self.party, &account.asset].map(Text);
                let numbers = [&change.total, &change.available, &change.locked, balance].map(Number);
                write(&[&names[..], &numbers, &rest.map(Text)].concat())
            };
            let [opening_cells, closing_cells] =
                self.opening_and_closing_dates.each_ref().map(|date| ["", "", "", "", "", &account.asset_id, date]);
            add(
                "opening",
                &self.opening_time,
                &account.opening_balance,
                &account.opening_balance.total,
                opening_cells,
            )?;
            for movement in &account.movements {
                let FormattedMovement { reference, counterparty, counterparty_reference, transaction, .. } = movement;
                let (detail, date) = (
                    if movement.is_netted { "netted" } else { "" },
                    movement.local_time.split('T').next().unwrap_or_default(),
                );
                let rest = [
                    reference,
                    counterparty,
                    counterparty_reference,
                    transaction,
                    &movement.batch.to_string(),
                    detail,
                    date,
                ];
                add(movement.kind, &movement.time, &movement.balance_change, &movement.running_balance, rest)?;
            }
            add(
                "closing",
                &self.closing_time,
                &account.closing_balance,
                &account.closing_balance.total,
                closing_cells,
            )?;
        }
        let mut add = |kind, time: &str, batch: &str, detail: &str| {
            write(&[&[kind, time, &self.party].map(Text)[..], &[Text(""); 9], &[batch, detail, ""].map(Text)].concat())
        };
        self.remarks.iter().try_for_each(|remark| add("remark", "", "", remark))?;
        let FormattedLedgerHead { batch, time, hash, signed_head_hex: canonical } = &self.head;
        add("head", time, &batch.to_string(), &format!("hash {hash} signed {canonical}"))
    }
}
