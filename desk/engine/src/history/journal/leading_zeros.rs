//! Finds numeric references that differ only in their leading zeros, because spreadsheets often drop those zeros.

use ledger::{Party, SettlementReference};
use proto::Problem;
use rusqlite::{Result, params};

use super::Journal;
use super::tables::JournalTables;
use crate::model::record::SettlementRecord;

/// The maximum number of digits to which a numeric reference is zero-padded when searching for its variants.
const PADDED_REFERENCE_DIGITS_MAX: usize = 24;

impl Journal {
    /// Returns the party's settlements whose references differ from `number` only in leading zeros, each with its
    /// reference. Returns none if the party has used `number` itself.
    pub(crate) async fn find_leading_zero_variants(
        &self,
        party: Party,
        number: &SettlementReference,
    ) -> std::result::Result<Vec<(String, SettlementRecord)>, Problem> {
        let number = number.to_string();
        self.run_database_job(move |tables| tables.find_leading_zero_variants(&party, &number)).await
    }
}

impl JournalTables<'_> {
    fn find_leading_zero_variants(&self, party: &Party, number: &str) -> Result<Vec<(String, SettlementRecord)>> {
        // Fast path: most desks have no reference that starts with a zero.
        let leading_zero_query = "SELECT 1 FROM given WHERE reference >= '0' AND reference < '1' LIMIT 1";
        if !number.starts_with('0') && !self.connection.prepare_cached(leading_zero_query)?.exists([])? {
            return Ok(Vec::new());
        }
        let query = "SELECT record FROM given JOIN events USING (position) WHERE reference = ? AND party = ?";
        let (digits, mut found) = (number.trim_start_matches('0'), Vec::new());
        for reference in (digits.len()..=PADDED_REFERENCE_DIGITS_MAX).map(|width| format!("{digits:0>width$}")) {
            match self.query_one(query, params![reference, party.as_bytes()])? {
                Some(_) if reference == number => return Ok(Vec::new()),
                record => found.extend(record.map(|record| (reference, record))),
            }
        }
        Ok(found)
    }
}
