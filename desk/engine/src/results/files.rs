//! The stored results of trade files: a summary, the result of each line, and the response file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use ledger::LogTime;
use proto::{Problem, ProblemKind};
use rusqlite::{Connection, OptionalExtension, params};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::failures::{FailureFilter, FailureState};
use super::terms::normalise_for_search;
use super::{PastProblem, ResultStore, encode_visibility, first_id_at, from_json_column, is_visible_to};
use crate::base::sqlite::to_sql_integer;
use crate::files::LineReport;
use crate::model::visibility::Visibility;
use crate::model::written_terms::truncate_text;

/// The maximum number of stored files. Each further file evicts the oldest.
const FILES_MAX: i64 = 10_000;
/// The maximum total size of all stored line results and response files.
const TOTAL_BYTES_MAX: i64 = 1024 * 1024 * 1024;
/// How long a refused or interrupted file is flagged as needing attention.
const NEEDS_ATTENTION_PERIOD_MS: u64 = 24 * 3_600 * 1_000;

/// A file is `running` while it is processed, and `done` once every line has a result. It is `interrupted` if the
/// client disconnected or the desk stopped, and should then be resubmitted. It is `refused` if no line was executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum FileState {
    Running,
    Done,
    Interrupted,
    Refused,
}

/// A submitted trade file.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FileSummary {
    /// The file's id. Treat it as an opaque string.
    pub id: String,
    /// The name given by the sender.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the submitting token.
    pub sender: String,
    /// The time at which processing began, in RFC 3339 format.
    pub time: String,
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub state: FileState,
    /// The number of lines.
    pub lines: u64,
    /// The number of lines reported with each status.
    pub results: BTreeMap<String, u64>,
    /// Whether the lines were queued as instructions, whose states may have changed since.
    pub is_kept: bool,
    /// True while any line has an open failure. Also true for a day after the file was refused or interrupted, unless
    /// the sender has since completed a file with the same name.
    pub needs_attention: bool,
    /// The error, if the file was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<PastProblem>,
    /// Whether the file was too long to store in full. If so, later lines are only counted, and the response file is
    /// not stored.
    pub is_cut: bool,
    /// The media type of the response file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer_type: Option<String>,
}

impl FileSummary {
    /// Whether the file's complete response is stored.
    pub fn has_response(&self) -> bool {
        self.state == FileState::Done && !self.is_cut
    }
}

/// The result of a line, as originally reported.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LineResult {
    /// The line number at which the entry begins, counting from 1.
    pub line: u64,
    /// The reference under which the line settles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// A one-sentence summary of the instruction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub understood: Option<String>,
    /// The line's status, with the same values as in the response to `POST /v1/files`.
    pub status: String,
    /// Identifies the line's queued instruction. Query that instruction for its current state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instruction: Option<QueuedKey>,
    /// True if the line's hold, cancellation or other change is not yet on the ledger, and so applies only at this
    /// desk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub local_only: bool,
    /// The cursor of the settlement's event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// Warnings that the reference may already have settled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The error, if the line failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<PastProblem>,
}

/// The party and reference that identify a queued instruction.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = KeptUnder)]
pub struct QueuedKey {
    /// The instruction's party.
    pub party: String,
    /// The party's reference for the instruction.
    pub reference: String,
}

impl From<&LineReport> for LineResult {
    fn from(report: &LineReport) -> Self {
        Self {
            line: report.line_number,
            reference: report.reference.as_deref().map(truncate_text),
            understood: report.description.clone(),
            status: report.status_name().to_owned(),
            instruction: report
                .instruction
                .as_ref()
                .map(|it| QueuedKey { party: it.party.clone(), reference: it.reference.clone() }),
            local_only: report.is_change_local_to_desk,
            position: report.settlement.as_ref().map(|settlement| settlement.position.clone()),
            warnings: report.warnings.clone(),
            problem: report.error.as_ref().map(PastProblem::from),
        }
    }
}

/// One page of a file's line results, in file order.
#[derive(Debug, Default)]
pub struct LineResultPage {
    /// The results as originally reported.
    pub lines: Vec<LineResult>,
    /// The line after which the next page begins, if there is one.
    pub next_page_cursor: Option<u64>,
}

/// A search filter for submitted trade files. A file must match every condition that is set.
#[derive(Debug, Clone, Default)]
pub struct FileFilter {
    /// Matches only the files that the caller may see.
    pub visibility: Visibility,
    /// Matches files whose name contains this text, ignoring case.
    pub name: Option<String>,
    /// Whether to match only files that need attention.
    pub needs_attention: bool,
    /// Matches files submitted at or after this time.
    pub start_time: Option<LogTime>,
    /// Matches files submitted before this time.
    pub end_time: Option<LogTime>,
}

/// A page of files, newest first.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = Files)]
pub struct FileSummaryPage {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub files: Vec<FileSummary>,
    /// The `after` value for the next page, or null on the last page. A short or empty page is not necessarily the
    /// last.
    pub next: Option<String>,
}

/// The SQL condition that matches a trade file with at least one failed line in the state `open`.
const HAS_FAILURES_SQL: &str = "EXISTS (SELECT 1 FROM failures WHERE file = files.id AND state = 'open')";
const IS_UNFINISHED_SQL: &str = "(NOT is_done AND id >= ?4 AND NOT EXISTS (
    SELECT 1 FROM files AS later WHERE later.is_done AND later.sender = files.sender AND later.name IS files.name AND later.id > files.id))";

impl ResultStore {
    /// Returns a page of matching files with ids below `after`, newest first.
    pub async fn list_files(
        &self,
        filter: &FileFilter,
        after: Option<u64>,
        limit: usize,
    ) -> Result<FileSummaryPage, Problem> {
        let low = filter.start_time.map_or(0, first_id_at);
        let high = filter.end_time.map_or(u64::MAX, first_id_at).min(after.unwrap_or(u64::MAX));
        let mut files = self.read_files(filter, low..high, limit.saturating_add(1)).await?;
        let has_more = files.len() > limit;
        files.truncate(limit);
        let next = files.last().filter(|_| has_more).map(|last| last.id.clone());
        files.retain(|file| file.needs_attention || !filter.needs_attention);
        Ok(FileSummaryPage { files, next })
    }

    /// Returns the summary of the file with this id.
    ///
    /// # Errors
    /// Fails if the caller may not see the file, or the database or the journal cannot be read.
    pub async fn file_summary(&self, visibility: &Visibility, id: u64) -> Result<FileSummary, Problem> {
        let filter = FileFilter { visibility: visibility.clone(), ..FileFilter::default() };
        let found = self.read_files(&filter, id..id.saturating_add(1), 1).await?;
        found.into_iter().next().ok_or_else(|| Problem::not_found("file", id.to_string()))
    }

    /// Returns the results of a file's lines after line `after`, optionally filtered by status.
    pub async fn line_results(
        &self,
        file: &FileSummary,
        status: Option<&str>,
        after: u64,
        limit: usize,
    ) -> Result<LineResultPage, Problem> {
        let (id, status) = (file_row_id(file), status.map(str::to_owned));
        self.run(move |connection| {
            let query = "SELECT lines FROM parts WHERE file = ?1 AND last_line >= ?2 AND (?3 IS NULL OR instr(statuses, ?3)) ORDER BY number";
            let mut statement = connection.prepare_cached(query)?;
            let mut lines: Vec<LineResult> = Vec::new();
            for part in statement.query_map(params![id, to_sql_integer(after), status], |row| from_json_column::<Vec<LineResult>>(row, 0))? {
                let is_match = |it: &LineResult| it.line > after && status.as_ref().is_none_or(|status| *status == it.status);
                for line in part?.into_iter().filter(is_match) {
                    // End the page only where the line number changes, because several messages may start on the same
                    // line and must stay together.
                    if let Some(last) = lines.last().map(|last| last.line).filter(|last| lines.len() >= limit && *last != line.line) {
                        return Ok(LineResultPage { lines, next_page_cursor: Some(last) });
                    }
                    lines.push(line);
                }
            }
            Ok(LineResultPage { lines, next_page_cursor: None })
        })
        .await
    }

    /// Streams the stored response for a trade file, exactly as the file's sender received it.
    ///
    /// # Errors
    /// Fails if no complete response is stored.
    pub fn stream_response(
        self: &Arc<Self>,
        file: &FileSummary,
    ) -> Result<impl Stream<Item = Result<Bytes, Problem>> + Send + use<>, Problem> {
        if !file.has_response() {
            let reason =
                "no complete response is stored for this file: send the file again, which settles nothing twice";
            return Err(Problem::new(ProblemKind::NotFound, reason));
        }
        let (results, id) = (Arc::clone(self), file_row_id(file));
        Ok(futures::stream::try_unfold(0_i64, move |number| {
            let part = results.run(move |connection| {
                let is_stored =
                    connection.prepare_cached("SELECT 1 FROM files WHERE id = ? AND is_done")?.exists([id])?;
                let mut query = connection.prepare_cached("SELECT answer FROM parts WHERE file = ? AND number = ?")?;
                Ok((is_stored, query.query_row([id, number], |row| row.get::<_, Vec<u8>>(0)).optional()?))
            });
            async move {
                match part.await? {
                    (true, part) => Ok(part.map(|bytes| (Bytes::from(bytes), number + 1))),
                    (false, _) => {
                        Err(Problem::new(ProblemKind::NotFound, "the file's results were replaced during the download"))
                    }
                }
            }
        }))
    }

    async fn read_files(
        &self,
        filter: &FileFilter,
        ids: std::ops::Range<u64>,
        count: usize,
    ) -> Result<Vec<FileSummary>, Problem> {
        let (reader, name) = (
            encode_visibility(&filter.visibility),
            filter.name.as_deref().map(normalise_for_search).unwrap_or_default(),
        );
        let attention_since = LogTime::from_unix_millis(
            self.engine.client().now().unix_millis().saturating_sub(NEEDS_ATTENTION_PERIOD_MS),
        );
        let bounds =
            [ids.start.max(self.oldest_retained_id()), ids.end, first_id_at(attention_since)].map(to_sql_integer);
        let attention = if filter.needs_attention {
            format!("AND ({HAS_FAILURES_SQL} OR {IS_UNFINISHED_SQL})")
        } else {
            String::new()
        };
        let query = format!(
            "SELECT id, audience, content, {HAS_FAILURES_SQL}, {IS_UNFINISHED_SQL} FROM files
             WHERE id >= ?1 AND id < ?2 AND (?3 = '' OR instr(name, ?3)) {attention} ORDER BY id DESC"
        );
        // Copy the ids of the running files before the query, so that a file that finishes meanwhile is not reported as
        // interrupted. A file is stored as done before its id is removed.
        let running_file_ids = self.running_file_ids.lock().clone();
        let read = move |connection: &Connection| {
            let mut statement = connection.prepare_cached(&query)?;
            let (mut rows, mut found) = (statement.query(params![bounds[0], bounds[1], name, bounds[2]])?, Vec::new());
            while let Some(row) = rows.next()?.filter(|_| found.len() < count) {
                if is_visible_to(reader.as_deref(), row.get::<_, Option<String>>(1)?.as_deref()) {
                    let id = row.get::<_, i64>(0)?.unsigned_abs();
                    found.push((
                        id,
                        from_json_column::<FileSummary>(row, 2)?,
                        row.get::<_, bool>(3)?,
                        row.get::<_, bool>(4)?,
                    ));
                }
            }
            Ok(found)
        };
        let mut files = Vec::new();
        for (id, mut file, has_failures, is_unfinished) in self.run(read).await? {
            if file.state == FileState::Running
                && !running_file_ids.contains(&id)
                && !self.running_file_ids.lock().contains(&id)
            {
                file.state = FileState::Interrupted;
            }
            file.needs_attention = is_unfinished && file.state != FileState::Running;
            if has_failures && !file.needs_attention {
                let open =
                    FailureFilter { state: Some(FailureState::Open), file_id: Some(id), ..FailureFilter::default() };
                let page = self.list_failures(&open, None, 1).await?;
                file.needs_attention = !page.failures.is_empty() || page.next.is_some();
            }
            files.push(file);
        }
        Ok(files)
    }
}

fn file_row_id(file: &FileSummary) -> i64 {
    file.id.parse().unwrap_or_default()
}

/// Deletes a file's results, if they exist. The file's failures are retained.
pub(super) fn delete_file_results(connection: &Connection, id: i64) -> rusqlite::Result<()> {
    let removed_bytes =
        connection.query_row("DELETE FROM files WHERE id = ? RETURNING bytes", [id], |row| row.get::<_, i64>(0));
    if let Some(bytes) = removed_bytes.optional()? {
        connection.execute("DELETE FROM parts WHERE file = ?", [id])?;
        connection.execute("UPDATE totals SET files = files - 1, bytes = bytes - ?", [bytes])?;
    }
    Ok(())
}

/// Deletes expired files, and the oldest files beyond the count and size limits. Running files are never deleted.
pub(super) fn prune(connection: &Connection, oldest: u64, running: &BTreeSet<u64>) -> rusqlite::Result<()> {
    let query = "SELECT id, id < ?2 OR (SELECT files > ?3 OR bytes > ?4 FROM totals) FROM files WHERE id > ?1 ORDER BY id LIMIT 1";
    let mut last_file_id = 0;
    loop {
        let values = [last_file_id, to_sql_integer(oldest), FILES_MAX, TOTAL_BYTES_MAX];
        let next =
            connection.prepare_cached(query)?.query_row(values, |row| <(i64, bool)>::try_from(row)).optional()?;
        let Some((id, true)) = next else { return Ok(()) };
        if !running.contains(&id.unsigned_abs()) {
            delete_file_results(connection, id)?;
        }
        last_file_id = id;
    }
}
