//! Reads the parties that an existing journal has followed, for a desk that has not stored their name bindings yet.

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
