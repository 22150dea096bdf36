//! Notes a file's results while they pass on to its sender. If the database fails, that is logged, and the file goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use proto::Problem;
use proto::problem::codes;
use rusqlite::{Connection, params};

use super::failures::FailedWork;
use super::files::{FileState, FileSummary, LineResult, prune, remove};
use super::terms::folded;
use super::{PastProblem, ResultOwner, Results, audience_of, encoded, lock};
use crate::base::sqlite::integer;
use crate::files::{FileFault, FileRun, LineReport};
use crate::model::record::time_text;
use crate::model::written_terms::shortened;

/// Lines that are written together.
const LINES_PER_PART: usize = 256;
/// What is kept of one file's lines and answer, in bytes: some 300,000 rows.
const FILE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Where a file comes from.
#[derive(Debug, Clone)]
pub struct FileOrigin {
    /// From [`Results::next_id`]. Results under the same id replace the earlier ones.
    pub id: u64,
    /// As its sender names it.
    pub name: Option<String>,
    /// Its sender.
    pub owner: ResultOwner,
}

/// The next reports on a file, and their part of its answer. The last part has no reports.
#[derive(Debug)]
pub struct FilePart {
    /// In the order of the file.
    pub reports: Vec<LineReport>,
    /// The next bytes of the answer.
    pub answer: Bytes,
}

/// A file that is being carried out, and noted unless it is a dry run.
pub struct RecordedFile {
    /// How many reports will come.
    pub lines: u64,
    /// That of the answer, with its charset.
    pub media_type: String,
    /// `csv` or `xml`.
    pub extension: &'static str,
    /// As [`FileRun::reports`].
    pub parts: BoxStream<'static, Result<FilePart, Problem>>,
}

impl std::fmt::Debug for RecordedFile {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RecordedFile").field("lines", &self.lines).finish_non_exhaustive()
    }
}

impl Results {
    /// Turns a file's reports into its answer, and notes both. A dry run leaves no note.
    pub fn record(self: &Arc<Self>, origin: FileOrigin, run: FileRun) -> RecordedFile {
        let FileRun { lines, reports, answer, course, .. } = run;
        let (media_type, extension) = (answer.media_type.clone(), answer.extension);
        let recorder = (!course.is_dry_run).then(|| {
            let summary = FileSummary {
                lines,
                is_kept: course.is_kept,
                answer_type: Some(media_type.clone()),
                ..self.summary(&origin, FileState::Running)
            };
            lock(&self.running).insert(origin.id);
            drop(self.add_file(&origin, &summary));
            let (results, batch) = (Arc::clone(self), course.batch);
            Recorder { results, origin, summary, batch, lines: Vec::new(), answer: Vec::new(), parts: 0, bytes: 0 }
        });
        let state = Some((answer, reports.ready_chunks(LINES_PER_PART), recorder));
        let parts = stream::try_unfold(state, |state| async move {
            let Some((mut answer, mut reports, mut recorder)) = state else { return Ok(None) };
            let Some(next) = reports.next().await else {
                let part = FilePart { reports: Vec::new(), answer: answer.finish().await? };
                if let Some(recorder) = &mut recorder {
                    recorder.summary.state = FileState::Done;
                    recorder.add(&part).await;
                }
                return Ok(Some((part, None)));
            };
            let next = next.into_iter().collect::<Result<Vec<_>, Problem>>()?;
            let part = FilePart { answer: answer.add(&next).await?, reports: next };
            if let Some(recorder) = &mut recorder {
                recorder.add(&part).await;
            }
            Ok(Some((part, Some((answer, reports, recorder)))))
        });
        RecordedFile { lines, media_type, extension, parts: parts.boxed() }
    }

    /// Notes a file of which no line was carried out. It does not wait for the disk.
    pub fn note_refusal(&self, origin: &FileOrigin, fault: &FileFault) {
        let problem = match fault {
            FileFault::Failed(error) => PastProblem::from(error),
            FileFault::Questions(_) => PastProblem {
                code: codes::FILE_AMBIGUOUS,
                name: "FileAmbiguous".to_owned(),
                detail: shortened(&fault.to_string()),
                is_unknown: false,
            },
        };
        drop(
            self.add_file(origin, &FileSummary { problem: Some(problem), ..self.summary(origin, FileState::Refused) }),
        );
    }

    fn summary(&self, origin: &FileOrigin, state: FileState) -> FileSummary {
        FileSummary {
            id: origin.id.to_string(),
            name: origin.name.clone(),
            sender: origin.owner.name.clone(),
            time: time_text(self.engine.client().now()),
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
        let (id, audience, sender) = (integer(origin.id), audience_of(&origin.owner.sight), origin.owner.name.clone());
        let (name, content) = (origin.name.as_deref().map(folded), encoded(summary));
        let (oldest, running) = (self.oldest_id(), lock(&self.running).clone());
        self.run(move |connection| {
            remove(connection, id)?;
            connection.execute(
                "INSERT INTO files VALUES (?, ?, ?, ?, 0, 0, ?)",
                params![id, audience, sender, name, content],
            )?;
            connection.execute("UPDATE totals SET files = files + 1", [])?;
            prune(connection, oldest, &running)
        })
    }
}

/// If it is dropped before the file's end, the file is interrupted, and has the lines so far.
struct Recorder {
    results: Arc<Results>,
    origin: FileOrigin,
    summary: FileSummary,
    /// How far the journal was when the file began.
    batch: u64,
    /// What is not written yet.
    lines: Vec<LineResult>,
    answer: Vec<u8>,
    /// What is written.
    parts: i64,
    bytes: usize,
}

impl Recorder {
    async fn add(&mut self, part: &FilePart) {
        for report in &part.reports {
            *self.summary.results.entry(report.status_name().to_owned()).or_default() += 1;
            self.lines.push(report.into());
            if let Some(error) = &report.error {
                let (reference, terms) = report.written.as_deref().cloned().unwrap_or_default();
                let (reference, place) =
                    (reference.as_deref().or(report.reference.as_deref()), Some((self.origin.id, report.line)));
                self.results.note(&self.origin.owner, FailedWork { reference, terms, error, place, batch: self.batch });
            }
        }
        self.answer.extend_from_slice(&part.answer);
        let is_due = self.lines.len() >= LINES_PER_PART || self.summary.state == FileState::Done;
        if is_due && self.write().await.is_err() {
            // an answer with a hole is never given out
            self.summary.is_cut = true;
        }
    }

    fn write(&mut self) -> impl Future<Output = Result<(), Problem>> + use<> {
        let (lines, answer) = (std::mem::take(&mut self.lines), std::mem::take(&mut self.answer));
        let (last_line, text) = (lines.last().map_or(0, |last| last.line), encoded(&lines));
        let statuses = encoded(&lines.iter().map(|line| &line.status).collect::<BTreeSet<_>>());
        self.bytes += text.len() + answer.len();
        self.summary.is_cut |= self.bytes > FILE_BYTES_MAX;
        let (id, number, is_cut) = (integer(self.origin.id), self.parts, self.summary.is_cut);
        let (is_done, content) = (self.summary.state == FileState::Done, encoded(&self.summary));
        let (oldest, running) = (self.results.oldest_id(), lock(&self.results.running).clone());
        self.parts += 1;
        self.results.run(move |connection: &Connection| {
            let bytes = if is_cut { 0 } else { i64::try_from(text.len() + answer.len()).unwrap_or(i64::MAX) };
            let change = "UPDATE files SET is_done = ?, bytes = bytes + ?, content = ? WHERE id = ?";
            if connection.prepare_cached(change)?.execute(params![is_done, bytes, content, id])? == 0 || is_cut {
                return Ok(());
            }
            let row = params![id, number, integer(last_line), statuses, text, answer];
            connection.prepare_cached("INSERT INTO parts VALUES (?, ?, ?, ?, ?, ?)")?.execute(row)?;
            connection.prepare_cached("UPDATE totals SET bytes = bytes + ?")?.execute([bytes])?;
            prune(connection, oldest, &running)
        })
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        if self.summary.state == FileState::Running {
            self.summary.state = FileState::Interrupted;
            drop(self.write());
        }
        lock(&self.results.running).remove(&self.origin.id);
    }
}
