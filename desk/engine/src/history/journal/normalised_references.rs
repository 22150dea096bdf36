//! Indexes each stored reference under its normalised form too, so that a reference that looks identical is not treated
//! as new.
//!
//! The normalised form is an alias row in the table `given` or `forgotten`, so a lookup needs only one query.

use client::plain_text;
use ledger::{Party, SettlementReference};
use rusqlite::{Connection, Result, params};

use super::tables::JournalTables;
use crate::model::marker::MARKER_PREFIX;
use crate::model::record::{OfferReference, SettlementRecord};

impl JournalTables<'_> {
    /// Records that a party used a reference for the event at `position`.
    pub(super) fn index_reference(&self, party: &Party, reference: &SettlementReference, position: i64) -> Result<()> {
        let mut insert = self.connection.prepare_cached("INSERT OR IGNORE INTO given VALUES (?, ?, ?)")?;
        let row = params![reference.as_str(), party.as_bytes(), position];
        // Let a marker (on-ledger record of a hold or cancellation) replace an existing row, because its name can be
        // reused after the ledger has pruned the earlier marker.
        let is_marker = reference.as_str().starts_with(MARKER_PREFIX);
        if insert.execute(row)? == 0 && (is_marker || self.is_alias_row(party, reference)?) {
            self.connection.execute("INSERT OR REPLACE INTO given VALUES (?, ?, ?)", row)?;
        }
        if let Some(plain) = normalised_alias(reference.as_str()) {
            insert.execute(params![plain, party.as_bytes(), position])?;
        }
        Ok(())
    }

    /// Whether the index row for `reference` is only an alias that does not appear on the ledger. An alias is the
    /// normalised form of another reference, or the instruction reference of a seller's offer.
    fn is_alias_row(&self, party: &Party, reference: &SettlementReference) -> Result<bool> {
        let query = "SELECT record FROM given JOIN events USING (position) WHERE reference = ? AND party = ?";
        let record: Option<SettlementRecord> = self.query_one(query, params![reference.as_str(), party.as_bytes()])?;
        Ok(record.is_some_and(|record| match record.find_reference(party, reference) {
            Some((given, _)) => given != reference,
            None => OfferReference::from_record(&record).is_some(),
        }))
    }
}

/// Returns the normalised form of a reference, if it differs from the reference.
pub(super) fn normalised_alias(reference: &str) -> Option<String> {
    Some(plain_text(reference)).filter(|plain| plain != reference && !plain.is_empty()).map(Into::into)
}

/// Indexes each reference of a format 1 journal under its normalised form too. The migration is idempotent.
pub(super) fn add_alias_rows(connection: &Connection) -> Result<()> {
    for (table, value) in [("given", "position"), ("forgotten", "sent")] {
        let mut unusual = connection.prepare(&format!(
            "SELECT DISTINCT reference FROM {table} WHERE reference GLOB '*[^ -~]*' OR reference GLOB '*  *'"
        ))?;
        let mut copy = connection.prepare(&format!(
            "INSERT OR IGNORE INTO {table} SELECT ?, party, {value} FROM {table} WHERE reference = ?"
        ))?;
        // Rows that this loop inserts are already normalised, so it does not matter whether the query returns them.
        for reference in unusual.query_map([], |row| row.get::<_, String>(0))? {
            let reference = reference?;
            if let Some(plain) = normalised_alias(&reference) {
                copy.execute([plain, reference])?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::super::tables::SCHEMA_V1;
    use crate::base::disk::DeskDisk;
    use crate::history::journal::Journal;

    #[tokio::test]
    async fn a_format_1_journal_is_searchable_by_normalised_references() {
        let (disk, path) = (crate::MemoryDisk::default(), std::path::Path::new("journal.sqlite"));
        let party = client::Key::from_seed([1; 32]).party();
        let old = format!(
            "{SCHEMA_V1} PRAGMA user_version = 1;
             INSERT INTO given VALUES ('INV-2\u{a0}', x'{party}', 1), ('A  B', x'{party}', 2), ('C', x'{party}', 3);
             INSERT INTO forgotten VALUES ('Mu\u{308}ller', x'{party}', x'{party}');"
        );
        disk.open_database(path).unwrap().lock().execute_batch(&old).unwrap();
        let journal = Journal::open(&disk, path, None).unwrap();
        journal.set_continuity_verified(true);
        for plain in ["INV-2", "A B", "C", "Müller"] {
            assert_eq!(journal.parties_using_reference(plain.parse().unwrap()).await.unwrap(), [party], "{plain}");
        }
    }
}
