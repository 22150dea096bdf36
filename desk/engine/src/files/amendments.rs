//! Merges the rows of a file that have the same reference. Fields that an amendment omits keep their earlier values.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::SettlementReference;
use ledger::identifier::canonical_bytes;
use rusqlite::types::Type;
use rusqlite::{OptionalExtension, params};

use super::planned::PlannedLine;
use super::repeats::FileIndex;
use crate::instructions::FileLineTerms;
use crate::model::calendar::SettlementDate;

pub(super) const SCHEMA_SQL: &str = "
    CREATE TABLE options (
        name TEXT, party BLOB, is_amendment INTEGER, options BLOB NOT NULL, PRIMARY KEY (name, party, is_amendment)
    ) WITHOUT ROWID;";

/// The optional fields of a trade file row: common reference, settlement dates and priority.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct OptionalRowFields {
    common_reference: Option<SettlementReference>,
    settlement_date: Option<SettlementDate>,
    last_settlement_date: Option<SettlementDate>,
    priority: Option<u8>,
}

/// The optional fields of all rows that share a reference, merged separately for original rows and amendments. The last
/// amendment inherits its omitted fields from them.
#[derive(Debug, Clone, Default)]
pub(super) struct MergedOptionalFields {
    /// The fields of the rows that are not amendments, or `None` if there are no such rows.
    pub(super) from_original_rows: Option<OptionalRowFields>,
    pub(super) from_amendments: OptionalRowFields,
}

impl OptionalRowFields {
    pub(super) fn from_terms(terms: FileLineTerms) -> Self {
        let FileLineTerms { common_reference, date, last_settlement_date: last_day, priority, .. } = terms;
        Self { common_reference, settlement_date: date, last_settlement_date: last_day, priority }
    }

    /// Returns `terms` with its omitted fields filled in from `self`.
    pub(super) fn fill_missing(&self, terms: FileLineTerms) -> FileLineTerms {
        let Self { common_reference, settlement_date: date, last_settlement_date: last_day, priority } =
            Self::from_terms(terms.clone()).with_fallback(self.clone());
        FileLineTerms { common_reference, date, last_settlement_date: last_day, priority, ..terms }
    }

    fn with_fallback(self, earlier: Self) -> Self {
        Self {
            common_reference: self.common_reference.or(earlier.common_reference),
            settlement_date: self.settlement_date.or(earlier.settlement_date),
            last_settlement_date: self.last_settlement_date.or(earlier.last_settlement_date),
            priority: self.priority.or(earlier.priority),
        }
    }
}

impl FileIndex {
    /// Merges a line's optional fields into the index. Lines must be recorded in file order.
    pub(super) fn record_optional_fields(
        &self,
        line: &PlannedLine,
        options: &OptionalRowFields,
    ) -> rusqlite::Result<()> {
        let is_amendment = line.queueing_options.is_amendment;
        let merged_fields =
            options.clone().with_fallback(self.load_optional_fields(line, is_amendment)?.unwrap_or_default());
        for (name, party) in line.affected_references() {
            let row = params![
                name,
                party.as_ref().map(|party| party.as_bytes()),
                is_amendment,
                canonical_bytes(&merged_fields)
            ];
            self.execute("INSERT OR REPLACE INTO options VALUES (?, ?, ?, ?)", row)?;
        }
        Ok(())
    }

    pub(super) fn merged_optional_fields(&self, line: &PlannedLine) -> rusqlite::Result<MergedOptionalFields> {
        Ok(MergedOptionalFields {
            from_original_rows: self.load_optional_fields(line, false)?,
            from_amendments: self.load_optional_fields(line, true)?.unwrap_or_default(),
        })
    }

    fn load_optional_fields(
        &self,
        line: &PlannedLine,
        is_amendment: bool,
    ) -> rusqlite::Result<Option<OptionalRowFields>> {
        let mut query =
            self.0.prepare_cached("SELECT options FROM options WHERE name = ? AND party = ? AND is_amendment = ?")?;
        for (name, party) in line.affected_references() {
            let key = params![name, party.as_ref().map(|party| party.as_bytes()), is_amendment];
            if let Some(bytes) = query.query_row(key, |row| row.get::<_, Vec<u8>>(0)).optional()? {
                let conversion_error =
                    |fault: std::io::Error| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, fault.into());
                return OptionalRowFields::try_from_slice(&bytes).map(Some).map_err(conversion_error);
            }
        }
        Ok(None)
    }
}
