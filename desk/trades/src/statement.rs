//! A party's statement as text, and as CSV or xlsx. Its numbers are decimals with a point, of any size, and its times are in RFC 3339.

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

/// What a party held at two moments, and what has moved between them.
#[derive(Debug, Clone, Default)]
pub struct WrittenStatement {
    /// Its name.
    pub party: String,
    /// Its address.
    pub address: String,
    /// The moment of the opening balances.
    pub from: String,
    /// The moment of the closing balances.
    pub to: String,
    /// The business dates of the opening and the closing balances.
    pub dates: [String; 2],
    /// Its place in the whole statement.
    pub page: StatementPage,
    /// The signed head that it holds for.
    pub head: WrittenHead,
    /// One for each asset that was held or has moved.
    pub accounts: Vec<WrittenAccount>,
    /// What a reader has to know, such as a gap: sentences of the program's own.
    pub remarks: Vec<String>,
    /// Whether the period was cut short, and another statement goes on.
    pub has_more: bool,
}

/// One page of a statement. All pages have the same id and period.
#[derive(Debug, Clone, Default)]
pub struct StatementPage {
    /// Differs between any two statements that differ.
    pub id: String,
    /// From 1.
    pub number: u32,
    /// The first and the last millisecond, with the offset of the desk's time zone.
    pub period: [String; 2],
}

/// A signed head of the ledger.
#[derive(Debug, Clone, Default)]
pub struct WrittenHead {
    /// The number of its batch.
    pub batch: u64,
    /// The time of that batch.
    pub time: String,
    /// Its hash, in hexadecimal.
    pub hash: String,
    /// The head with its signatures, in hexadecimal.
    pub canonical: String,
}

/// The part of a statement about one asset.
#[derive(Debug, Clone, Default)]
pub struct WrittenAccount {
    /// The asset as the desk names it.
    pub asset: String,
    /// Its symbol alone, which may be an ISIN.
    pub symbol: String,
    /// Its symbol with its issuer's key.
    pub identifier: String,
    /// The balance at the beginning.
    pub opening: WrittenBalance,
    /// In the ledger's order.
    pub movements: Vec<WrittenMovement>,
    /// The balance at the end.
    pub closing: WrittenBalance,
}

/// A balance, or a change of it.
#[derive(Debug, Clone, Default)]
pub struct WrittenBalance {
    /// Free and locked together.
    pub total: String,
    /// What can be paid.
    pub free: String,
    /// What open proposals lock.
    pub locked: String,
}

/// One change of a balance. What is not known is empty.
#[derive(Debug, Clone, Default)]
pub struct WrittenMovement {
    /// Its cause in one word. ISO 20022 has codes for `swap` and `issue`.
    pub kind: &'static str,
    /// The time of its batch.
    pub time: String,
    /// The same with the offset of the desk's time zone, so that it begins with the business date.
    pub local_time: String,
    /// Whether its transaction offsets it against other settlements. The total after it may then be negative.
    pub is_netted: bool,
    /// What it adds.
    pub change: WrittenBalance,
    /// The total after it.
    pub balance: String,
    /// The party's own reference.
    pub reference: String,
    /// The other party.
    pub counterparty: String,
    /// The other party's reference.
    pub counterparty_reference: String,
    /// The symbol and the amount of the other leg, if it is one of a swap of two.
    pub against: Option<(String, String)>,
    /// The id of its transaction.
    pub transaction: String,
    /// The transaction's place in the order.
    pub sequence: u64,
    /// The number of its batch.
    pub batch: u64,
}

impl WrittenStatement {
    /// One table. Each asset has a row `opening`, its movements and a row `closing`. Rows `remark` and `head` follow.
    #[must_use]
    pub fn csv(&self) -> String {
        let mut table = CsvWriter::new(&HEADINGS);
        let Ok(()) = self.rows(|row| {
            table.row(row.iter().copied());
            Ok::<_, std::convert::Infallible>(())
        });
        table.finish()
    }

    /// The same table as a workbook.
    ///
    /// # Errors
    /// If it exceeds the limits of a sheet.
    pub fn xlsx(&self) -> Result<Vec<u8>, impl std::error::Error + use<>> {
        let mut table = XlsxWriter::new("Statement", &HEADINGS)?;
        self.rows(|row| table.row(row))?;
        table.finish(4..=7)
    }

    fn rows<E>(&self, mut write: impl FnMut(&[CsvCell<'_>]) -> Result<(), E>) -> Result<(), E> {
        for account in &self.accounts {
            let mut add = |kind, time: &str, change: &WrittenBalance, balance: &str, rest: [&str; 7]| {
                let names = [kind, time, &self.party, &account.asset].map(Text);
                let numbers = [&change.total, &change.free, &change.locked, balance].map(Number);
                write(&[&names[..], &numbers, &rest.map(Text)].concat())
            };
            let [of_opening, of_closing] =
                self.dates.each_ref().map(|date| ["", "", "", "", "", &account.identifier, date]);
            add("opening", &self.from, &account.opening, &account.opening.total, of_opening)?;
            for moved in &account.movements {
                let WrittenMovement { reference, counterparty, counterparty_reference, transaction, .. } = moved;
                let (detail, date) = (
                    if moved.is_netted { "netted" } else { "" },
                    moved.local_time.split('T').next().unwrap_or_default(),
                );
                let rest = [
                    reference,
                    counterparty,
                    counterparty_reference,
                    transaction,
                    &moved.batch.to_string(),
                    detail,
                    date,
                ];
                add(moved.kind, &moved.time, &moved.change, &moved.balance, rest)?;
            }
            add("closing", &self.to, &account.closing, &account.closing.total, of_closing)?;
        }
        let mut add = |kind, time: &str, batch: &str, detail: &str| {
            write(&[&[kind, time, &self.party].map(Text)[..], &[Text(""); 9], &[batch, detail, ""].map(Text)].concat())
        };
        self.remarks.iter().try_for_each(|remark| add("remark", "", "", remark))?;
        let WrittenHead { batch, time, hash, canonical } = &self.head;
        add("head", time, &batch.to_string(), &format!("hash {hash} signed {canonical}"))
    }
}
