//! Finds references that a file uses twice. They are kept on disk, because a file may have millions.

use std::path::Path;

use ledger::NoteId;
use ledger::identifier::canonical_bytes;
use proto::Problem;
use rusqlite::{Connection, params};

use super::plan::LinePlan;
use super::spool_failed;

/// An earlier line with the same reference of the same party.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierLine {
    Same(u64),
    Different(u64),
}

#[derive(Debug)]
pub(super) struct SeenReferences(Connection);

impl SeenReferences {
    /// Blocks on the disk.
    pub(super) fn open(path: &Path) -> Result<Self, Problem> {
        // one transaction that never ends, without a journal: pages go to the file only when 2 MiB of cache are full
        let tables = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
            PRAGMA cache_size = -2048; BEGIN;
            CREATE TABLE seen (reference BLOB PRIMARY KEY, content BLOB NOT NULL, line INTEGER NOT NULL) WITHOUT ROWID;";
        let opened =
            Connection::open(path).and_then(|connection| connection.execute_batch(tables).map(|()| connection));
        std::fs::remove_file(path).map_err(spool_failed)?;
        opened.map(Self).map_err(spool_failed)
    }

    /// Notes a line's references, unless one of them stands for something else. Blocks on the disk.
    pub(super) fn note(&self, line: u64, plan: &LinePlan) -> rusqlite::Result<Option<EarlierLine>> {
        let mut legs: Vec<Vec<u8>> = plan.legs.iter().map(canonical_bytes).collect();
        legs.sort();
        let content = blake3::hash(&if legs.is_empty() { plan.sentence.clone().into_bytes() } else { legs.concat() });
        let keys: Vec<NoteId> = plan.references.iter().map(|(party, it)| NoteId::of_reference(party, it)).collect();
        let mut earlier = None;
        for key in &keys {
            let mut query = self.0.prepare_cached("SELECT content = ?, line FROM seen WHERE reference = ?")?;
            if let Some(row) = query.query([content.as_bytes(), key.as_bytes()])?.next()? {
                let line = row.get::<_, i64>(1)?.unsigned_abs();
                if !row.get::<_, bool>(0)? {
                    return Ok(Some(EarlierLine::Different(line)));
                }
                earlier = Some(EarlierLine::Same(line));
            }
        }
        for key in &keys {
            let row = params![key.as_bytes(), content.as_bytes(), i64::try_from(line).unwrap_or(i64::MAX)];
            self.0.prepare_cached("INSERT OR IGNORE INTO seen VALUES (?, ?, ?)")?.execute(row)?;
        }
        Ok(earlier)
    }
}
