//! An index of the lines of a file that share references. The index is stored on disk, because a file may have millions
//! of lines.
//!
//! Only messages and lines that share a reference are indexed in detail. Every query reads a bounded number of rows.

use std::path::Path;

use client::plain_text;
use ledger::identifier::canonical_bytes;
use ledger::{Leg, Party};
use proto::Problem;
use rusqlite::{Connection, OptionalExtension, Params, params};
use seams::saturating;
use trades::{DueStatus, FileLine, FileLines, LineOperation};

use super::amendments;
use super::immediate::counterparts;
use super::planned::PlannedLine;
use super::spool::{SpoolReader, spool_error};
use crate::base::disk::DeskDisk;

/// The schema of the index. It uses one transaction that never commits and no rollback journal, so pages are written to
/// the file only when the 2 MiB cache is full.
const SCHEMA_SQL: &str = "
    PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -2048; BEGIN;
    CREATE TABLE names (name TEXT PRIMARY KEY, lines INTEGER NOT NULL) WITHOUT ROWID;
    -- The first line with each distinct content. `party` is empty if it is unknown.
    CREATE TABLE uses (
        name TEXT, party BLOB, kind INTEGER, content BLOB, line INTEGER NOT NULL, PRIMARY KEY (name, party, kind, content)
    ) WITHOUT ROWID;
    CREATE TABLE answered (name TEXT PRIMARY KEY, line INTEGER NOT NULL) WITHOUT ROWID;
    -- The last line that amends each instruction.
    CREATE TABLE amended (name TEXT, party BLOB, line INTEGER NOT NULL, PRIMARY KEY (name, party)) WITHOUT ROWID;";

/// The effect of a file line on the instruction that its reference identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineEffect {
    SettlesInstruction,
    InvalidLine,
    PostponesInstruction,
    HoldsInstruction,
    CancelsInstruction,
}

/// The other lines of a file that have the same reference as a given line.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RelatedLines {
    /// The number and effect of the line that prevents settlement. A cancellation takes precedence over a hold, and a
    /// hold over a postponement.
    pub(super) blocking_line: Option<(u64, LineEffect)>,
    /// The number of a line that has the same reference, but has different content or is unreadable.
    pub(super) conflicting_line: Option<u64>,
    /// The number of the first line that has the same reference and identical content.
    pub(super) identical_line: Option<u64>,
}

/// Properties of a file that are found in the first scan.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FileProperties {
    pub(super) has_repeated_references: bool,
    pub(super) has_iso_messages: bool,
    pub(super) has_receive_instructions: bool,
    /// Whether any line is held, cancelled or due later.
    pub(super) has_lines_not_due: bool,
    /// Whether any line is a hold or a cancellation.
    pub(super) has_holds_or_cancellations: bool,
    pub(super) has_amendments: bool,
}

/// A temporary SQLite index of one file's lines. All methods block on disk I/O.
#[derive(Debug)]
pub(super) struct FileIndex(pub(super) Connection);

impl FileIndex {
    pub(super) fn open(disk: &dyn DeskDisk, path: &Path) -> Result<Self, Problem> {
        let connection = disk
            .create_scratch_database(
                path,
                &[SCHEMA_SQL, amendments::SCHEMA_SQL, super::cancellations::SCHEMA_SQL, counterparts::SCHEMA_SQL]
                    .concat(),
            )
            .map_err(spool_error)?;
        connection.set_prepared_statement_cache_capacity(32);
        Ok(Self(connection))
    }

    /// Counts the lines that use each reference, and records which proposals the file accepts, rejects or withdraws.
    pub(super) fn scan_references_and_properties(
        &self,
        lines: FileLines<SpoolReader>,
    ) -> Result<FileProperties, Problem> {
        let mut properties = FileProperties::default();
        for line in lines {
            let line = line.map_err(spool_error)?;
            properties.has_iso_messages |= line.iso_details.is_some();
            properties.has_receive_instructions |=
                matches!(line.operation, Ok(LineOperation::ReceiveFreeOfPayment { .. }));
            properties.has_lines_not_due |= line.due_status != DueStatus::Now;
            properties.has_holds_or_cancellations |= matches!(line.due_status, DueStatus::Held | DueStatus::Cancelled);
            properties.has_amendments |= line.queueing_options.is_amendment;
            self.record_message(&line).map_err(spool_error)?;
            for name in line_references(&line) {
                if self.execute("INSERT OR IGNORE INTO names VALUES (?, 1)", [&name]).map_err(spool_error)? == 0 {
                    properties.has_repeated_references = true;
                    self.execute("UPDATE names SET lines = lines + 1 WHERE name = ?", [&name]).map_err(spool_error)?;
                }
            }
            if let (DueStatus::Now, Ok(LineOperation::Instruction(it))) = (line.due_status, line.operation)
                && matches!(it.action, "accept" | "reject" | "withdraw")
                && let Some(reference) = it.counterparty_reference.or(line.reference)
            {
                let row = params![plain_text(&reference), to_sql_integer(line.line_number)];
                self.execute("INSERT OR IGNORE INTO answered VALUES (?, ?)", row).map_err(spool_error)?;
            }
        }
        Ok(properties)
    }

    /// Whether another line of the file has one of `line`'s references.
    pub(super) fn has_repeated_reference(&self, line: &FileLine) -> rusqlite::Result<bool> {
        let mut query = self.0.prepare_cached("SELECT 1 FROM names WHERE name = ? AND lines > 1")?;
        line_references(line).into_iter().try_fold(false, |found, name| Ok(found || query.exists([name])?))
    }

    /// Records in the index the line's effect on each of its references, such as settling, holding or cancelling.
    pub(super) fn record_line(&self, line: &PlannedLine) -> rusqlite::Result<()> {
        let Some(kind) = line.effect() else { return Ok(()) };
        let content = if kind == LineEffect::SettlesInstruction { content_hash(line) } else { [0; 32] };
        for (name, party) in line.affected_references() {
            if line.queueing_options.is_amendment && party.is_some() {
                let row = params![name, party_bytes(party.as_ref()), to_sql_integer(line.line_number)];
                self.execute("INSERT OR REPLACE INTO amended VALUES (?, ?, ?)", row)?;
            }
            let row =
                params![name, party_bytes(party.as_ref()), kind.code(), content, to_sql_integer(line.line_number)];
            self.execute("INSERT OR IGNORE INTO uses VALUES (?, ?, ?, ?, ?)", row)?;
        }
        Ok(())
    }

    pub(super) fn related_lines(&self, line: &PlannedLine) -> rusqlite::Result<RelatedLines> {
        let (mut found, content) = (RelatedLines::default(), content_hash(line));
        for (name, party) in line.affected_references() {
            let Some(party) = party else { continue };
            let lines_for_reference = self.lines_with_reference(&name, &party, &content)?;
            found.blocking_line = found
                .blocking_line
                .into_iter()
                .chain(lines_for_reference.blocking_line)
                .max_by_key(|(_, kind)| kind.code());
            found.conflicting_line = found.conflicting_line.or(lines_for_reference.conflicting_line);
            found.identical_line =
                found.identical_line.or(lines_for_reference.identical_line.filter(|first| *first != line.line_number));
        }
        Ok(found)
    }

    /// Returns the lines that use a party's reference, classified by comparing their content hash with `content`.
    pub(super) fn lines_with_reference(
        &self,
        name: &str,
        party: &Party,
        content: &[u8; 32],
    ) -> rusqlite::Result<RelatedLines> {
        let mut found = RelatedLines::default();
        let query =
            "SELECT kind, content = ?3, line FROM uses WHERE name = ?1 AND party = ?2 ORDER BY kind DESC LIMIT 6";
        for party in [Some(party), None] {
            let mut statement = self.0.prepare_cached(query)?;
            let mut rows = statement.query(params![name, party_bytes(party), content])?;
            while let Some(row) = rows.next()? {
                let (kind, line) = (LineEffect::from_code(row.get(0)?), row.get::<_, i64>(2)?.unsigned_abs());
                match kind {
                    LineEffect::SettlesInstruction if row.get(1)? => found.identical_line = Some(line),
                    LineEffect::SettlesInstruction | LineEffect::InvalidLine => found.conflicting_line = Some(line),
                    _ if found.blocking_line.is_some_and(|(_, other)| other.code() >= kind.code()) => {}
                    LineEffect::PostponesInstruction
                    | LineEffect::HoldsInstruction
                    | LineEffect::CancelsInstruction => found.blocking_line = Some((line, kind)),
                }
            }
        }
        Ok(found)
    }

    /// Returns the number of the last line that amends one of `line`'s references.
    pub(super) fn last_amendment_line(&self, line: &PlannedLine) -> rusqlite::Result<Option<u64>> {
        let mut query = self.0.prepare_cached("SELECT line FROM amended WHERE name = ? AND party = ?")?;
        line.affected_references().into_iter().try_fold(None, |last, (name, party)| {
            let found =
                query.query_row(params![name, party_bytes(party.as_ref())], |row| row.get::<_, i64>(0)).optional()?;
            Ok(last.max(found.map(i64::unsigned_abs)))
        })
    }

    /// The first line that accepts, rejects or withdraws a proposal with this reference.
    pub(super) fn find_proposal_response_line(&self, reference: &str) -> rusqlite::Result<Option<u64>> {
        let mut query = self.0.prepare_cached("SELECT line FROM answered WHERE name = ?")?;
        query.query_row([plain_text(reference)], |row| Ok(row.get::<_, i64>(0)?.unsigned_abs())).optional()
    }

    pub(super) fn execute(&self, statement: &str, values: impl Params) -> rusqlite::Result<usize> {
        self.0.prepare_cached(statement)?.execute(values)
    }
}

impl LineEffect {
    const ALL: [Self; 5] = [
        Self::SettlesInstruction,
        Self::InvalidLine,
        Self::PostponesInstruction,
        Self::HoldsInstruction,
        Self::CancelsInstruction,
    ];

    fn code(self) -> u8 {
        (0..).zip(Self::ALL).find(|(_, kind)| *kind == self).map_or(0, |(code, _)| code)
    }

    fn from_code(code: u8) -> Self {
        Self::ALL.get(usize::from(code)).copied().unwrap_or(Self::CancelsInstruction)
    }
}

/// Returns the normalised text of each reference that a line may consume on the ledger.
pub(super) fn line_references(line: &FileLine) -> Vec<String> {
    let secondary_reference = match (&line.iso_details, &line.operation) {
        (Some(message), _) => Some(&message.instruction_id),
        (None, Ok(LineOperation::Trade(trade))) => trade.counterparty_reference.as_ref(),
        (None, _) => None,
    };
    let mut names: Vec<String> =
        line.reference.iter().chain(secondary_reference).map(|it| plain_text(it).into_owned()).collect();
    names.dedup();
    names
}

/// Hashes `legs` and `extra`. The hash does not depend on the order of the legs.
pub(super) fn hash_legs(legs: &[Leg], extra: &str) -> [u8; 32] {
    let mut parts: Vec<Vec<u8>> = legs.iter().map(canonical_bytes).collect();
    parts.sort();
    parts.push(extra.into());
    blake3::hash(&parts.concat()).into()
}

/// Hashes a line's content, to check whether two lines with the same reference agree.
pub(super) fn content_hash(line: &PlannedLine) -> [u8; 32] {
    match &line.plan {
        Ok(plan) if plan.legs.is_empty() => hash_legs(&[], &plan.description),
        Ok(plan) if line.iso_message.is_some() => {
            hash_legs(&plan.legs, &plain_text(line.reference.as_deref().unwrap_or_default()))
        }
        Ok(plan) => hash_legs(&plan.legs, ""),
        Err(_) => [0; 32],
    }
}

fn party_bytes(party: Option<&Party>) -> &[u8] {
    party.map_or(&[], |party| party.as_bytes())
}

pub(super) fn to_sql_integer(line: u64) -> i64 {
    saturating::to_i64(line)
}
