//! Reads the list of followed parties from an existing journal. Needed for a data directory that does not yet record
//! which party each name refers to.

use std::collections::BTreeSet;
use std::path::Path;

use ledger::Party;
use rusqlite::OptionalExtension;

use crate::base::disk::DeskDisk;
use crate::base::sqlite::decode_first_column;

/// Reads the followed parties without modifying the journal, which must not be open.
pub(crate) fn read_previous_parties(disk: &dyn DeskDisk, path: &Path) -> rusqlite::Result<BTreeSet<Party>> {
    if !disk.exists(path) {
        return Ok(BTreeSet::new());
    }
    let database = disk.open_database(path)?;
    let connection = database.lock();
    let parties =
        connection.query_row("SELECT parties FROM followed WHERE parties IS NOT NULL", [], decode_first_column);
    Ok(parties.optional()?.unwrap_or_default())
}
