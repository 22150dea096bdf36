//! Stores a trade file's results while they stream to the sender. A database failure is logged, and does not stop the
//! file's execution.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use proto::Problem;
use proto::problem::codes;
use rusqlite::{Connection, params};
use seams::saturating;

use super::failures::FailedInstruction;
use super::files::{FileState, FileSummary, LineResult, delete_file_results, prune};
use super::terms::normalise_for_search;
use super::{PastProblem, RequestSender, ResultStore, encode_visibility, to_json};
use crate::base::sqlite::to_sql_integer;
use crate::files::{FileFault, LineReport, TradeFileExecution};
use crate::model::record::format_rfc3339;
use crate::model::written_terms::truncate_text;

/// The number of line results that are buffered and then written as one database row.
const LINES_PER_DATABASE_ROW: usize = 256;
/// The maximum stored size of one file's line results and response, which is about 300,000 rows.
const FILE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The id, name and sender of a submitted file.
#[derive(Debug, Clone)]
pub struct FileOrigin {
    /// The file's id, from [`ResultStore::next_id`]. New results with the same id replace the earlier ones.
    pub id: u64,
    /// The file name that the sender gave.
    pub name: Option<String>,
    /// The file's sender.
    pub sender: RequestSender,
}

/// A part of a file's line reports, with the corresponding bytes of the response. The last part has no reports.
#[derive(Debug)]
pub struct FileResultPart {
    /// The line reports, in file order.
    pub reports: Vec<LineReport>,
    /// The next bytes of the response file.
    pub response: Bytes,
}

/// A file that is being executed. Its results are stored unless it is a dry run.
pub struct RecordedFile {
    /// The total number of line reports to expect.
    pub line_count: u64,
    /// The response's media type, including the charset.
    pub media_type: String,
    /// The response's file extension: `csv` or `xml`.
    pub extension: &'static str,
    /// The stream of reports and response bytes. It behaves like [`TradeFileExecution::reports`].
    pub result_parts: BoxStream<'static, Result<FileResultPart, Problem>>,
}

impl std::fmt::Debug for RecordedFile {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RecordedFile").field("lines", &self.line_count).finish_non_exhaustive()
    }
}

impl ResultStore {
    /// Builds a file's response from its reports, and stores both. A dry run stores nothing.
    pub fn record_file(self: &Arc<Self>, origin: FileOrigin, run: TradeFileExecution) -> RecordedFile {
        let TradeFileExecution { line_count: lines, reports, response, mode_and_start_batch: plan, .. } = run;
        let (media_type, extension) = (response.media_type.clone(), response.extension);
        let recorder = (!plan.is_dry_run).then(|| {
            let summary = FileSummary {
                lines,
                is_kept: plan.is_queued,
                answer_type: Some(media_type.clone()),
                ..self.new_file_summary(&origin, FileState::Running)
            };
            self.running_file_ids.lock().insert(origin.id);
            drop(self.add_file(&origin, &summary));
            let (results, batch) = (Arc::clone(self), plan.start_batch);
            FileResultRecorder {
                results,
                origin,
                summary,
                start_batch: batch,
                buffered_lines: Vec::new(),
                buffered_response: Vec::new(),
                written_database_row_count: 0,
                written_bytes: 0,
            }
        });
        let state = Some((response, reports.ready_chunks(LINES_PER_DATABASE_ROW), recorder));
        let parts = stream::try_unfold(state, |state| async move {
            let Some((mut response, mut reports, mut recorder)) = state else { return Ok(None) };
            let Some(next) = reports.next().await else {
                let part = FileResultPart { reports: Vec::new(), response: response.finish().await? };
                if let Some(recorder) = &mut recorder {
                    recorder.summary.state = FileState::Done;
                    recorder.add(&part).await;
                }
                return Ok(Some((part, None)));
            };
            let next = next.into_iter().collect::<Result<Vec<_>, Problem>>()?;
            let part = FileResultPart { response: response.format_reports(&next).await?, reports: next };
            if let Some(recorder) = &mut recorder {
                recorder.add(&part).await;
            }
            Ok(Some((part, Some((response, reports, recorder)))))
        });
        RecordedFile { line_count: lines, media_type, extension, result_parts: parts.boxed() }
    }

    /// Records a file that was refused before any line was executed, without waiting for the disk.
    pub fn record_refusal(&self, origin: &FileOrigin, fault: &FileFault) {
        let problem = match fault {
            FileFault::ProcessingFailed(error) => PastProblem::from(error),
            FileFault::Ambiguous(_) => PastProblem {
                code: codes::TRADE_FILE_AMBIGUOUS,
                name: "FileAmbiguous".to_owned(),
                detail: truncate_text(&fault.to_string()),
                is_unknown: false,
            },
        };
        drop(self.add_file(
            origin,
            &FileSummary { problem: Some(problem), ..self.new_file_summary(origin, FileState::Refused) },
        ));
    }

    fn new_file_summary(&self, origin: &FileOrigin, state: FileState) -> FileSummary {
        FileSummary {
            id: origin.id.to_string(),
            name: origin.name.clone(),
            sender: origin.sender.name.clone(),
            time: format_rfc3339(self.engine.client().now()),
            state,
            lines: 0,
            results: BTreeMap::new(),
            is_kept: false,
            needs_attention: false,
            problem: None,
            is_cut: false,
            answer_type: None,
        }
    }

    fn add_file(
        &self,
        origin: &FileOrigin,
        summary: &FileSummary,
    ) -> impl Future<Output = Result<(), Problem>> + use<> {
        let (id, audience, sender) =
            (to_sql_integer(origin.id), encode_visibility(&origin.sender.visibility), origin.sender.name.clone());
        let (name, content) = (origin.name.as_deref().map(normalise_for_search), to_json(summary));
        let (oldest, running) = (self.oldest_retained_id(), self.running_file_ids.lock().clone());
        self.run(move |connection| {
            delete_file_results(connection, id)?;
            connection.execute(
                "INSERT INTO files VALUES (?, ?, ?, ?, 0, 0, ?)",
                params![id, audience, sender, name, content],
            )?;
            connection.execute("UPDATE totals SET files = files + 1", [])?;
            prune(connection, oldest, &running)
        })
    }
}

/// Stores the results of a running file. If dropped early, it marks the file as interrupted and stores the lines so
/// far.
struct FileResultRecorder {
    results: Arc<ResultStore>,
    origin: FileOrigin,
    summary: FileSummary,
    /// The journal's last batch when the file started.
    start_batch: u64,
    /// The line results that are not written to the database yet.
    buffered_lines: Vec<LineResult>,
    buffered_response: Vec<u8>,
    /// The number of chunks of line results written to the database so far.
    written_database_row_count: i64,
    written_bytes: usize,
}

impl FileResultRecorder {
    async fn add(&mut self, part: &FileResultPart) {
        for report in &part.reports {
            *self.summary.results.entry(report.status_name().to_owned()).or_default() += 1;
            self.buffered_lines.push(report.into());
            if let Some(error) = &report.error {
                let (reference, terms) = report.reference_and_written_terms.as_deref().cloned().unwrap_or_default();
                let (reference, file_line) =
                    (reference.as_deref().or(report.reference.as_deref()), Some((self.origin.id, report.line_number)));
                self.results.record_failed_instruction(
                    &self.origin.sender,
                    FailedInstruction {
                        reference,
                        terms,
                        error,
                        file_id_and_line_number: file_line,
                        last_batch_before_failure: self.start_batch,
                    },
                );
            }
        }
        self.buffered_response.extend_from_slice(&part.response);
        let is_due = self.buffered_lines.len() >= LINES_PER_DATABASE_ROW || self.summary.state == FileState::Done;
        if is_due && self.flush().await.is_err() {
            // Mark the file as truncated, so that an incomplete response is never served.
            self.summary.is_cut = true;
        }
    }

    fn flush(&mut self) -> impl Future<Output = Result<(), Problem>> + use<> {
        let (lines, response) = (std::mem::take(&mut self.buffered_lines), std::mem::take(&mut self.buffered_response));
        let (last_line, text) = (lines.last().map_or(0, |last| last.line), to_json(&lines));
        let statuses = to_json(&lines.iter().map(|line| &line.status).collect::<BTreeSet<_>>());
        self.written_bytes += text.len() + response.len();
        self.summary.is_cut |= self.written_bytes > FILE_BYTES_MAX;
        let (id, number, is_truncated) =
            (to_sql_integer(self.origin.id), self.written_database_row_count, self.summary.is_cut);
        let (is_done, content) = (self.summary.state == FileState::Done, to_json(&self.summary));
        let (oldest, running) = (self.results.oldest_retained_id(), self.results.running_file_ids.lock().clone());
        self.written_database_row_count += 1;
        self.results.run(move |connection: &Connection| {
            let bytes = if is_truncated { 0 } else { saturating::to_i64(text.len() + response.len()) };
            let change = "UPDATE files SET is_done = ?, bytes = bytes + ?, content = ? WHERE id = ?";
            if connection.prepare_cached(change)?.execute(params![is_done, bytes, content, id])? == 0 || is_truncated {
                return Ok(());
            }
            let row = params![id, number, to_sql_integer(last_line), statuses, text, response];
            connection.prepare_cached("INSERT INTO parts VALUES (?, ?, ?, ?, ?, ?)")?.execute(row)?;
            connection.prepare_cached("UPDATE totals SET bytes = bytes + ?")?.execute([bytes])?;
            prune(connection, oldest, &running)
        })
    }
}

impl Drop for FileResultRecorder {
    fn drop(&mut self) {
        if self.summary.state == FileState::Running {
            self.summary.state = FileState::Interrupted;
            drop(self.flush());
        }
        self.results.running_file_ids.lock().remove(&self.origin.id);
    }
}
