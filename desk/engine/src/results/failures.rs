//! Stores and searches failed instructions and failed trade file lines.
//!
//! A failure is `open` until its reference is queued or settles, or a user dismisses it. The journal is checked only
//! when the failure is read, so settlements cause no work here, and settlements at other desks count too.

use client::plain_text;
use ledger::{LogTime, Party};
use proto::Problem;
use proto::problem::codes;
use rusqlite::{Connection, OptionalExtension, params};
use seams::saturating;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::terms::{amount_search_key, asset_search_key, normalise_for_search, party_search_key};
use super::{
    PastProblem, RequestSender, ResultStore, encode_visibility, first_id_at, from_json_column, is_visible_to, to_json,
};
use crate::base::error::EngineError;
use crate::base::sqlite::to_sql_integer;
use crate::model::instruction::Instruction;
use crate::model::record::{SettlementStatus, format_rfc3339};
use crate::model::reference_forms::parse_reference_forms;
use crate::model::request::QueuedRequest;
use crate::model::visibility::Visibility;
use crate::model::written_terms::{WrittenTerms, truncate_text};

/// The maximum number of stored failures. Each further failure evicts the oldest.
const FAILURES_MAX: i64 = 100_000;
/// The maximum number of failures waiting to be written. Further failures are reported but not stored, because no
/// instruction waits for this database.
const UNWRITTEN_FAILURES_MAX: usize = 50_000;
/// The maximum number of failures checked against the journal for one page. The scan then stops even if it found
/// nothing.
const SCANNED_FAILURES_MAX: usize = 2_000;
/// The minimum number of failures per database read.
const FAILURES_PER_READ_MIN: usize = 8;

/// An `open` failure needs attention. It is `resolved` once its reference has been settled, proposed or queued, and
/// `dismissed` once a user dismisses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum FailureState {
    Open,
    Resolved,
    Dismissed,
}

impl FailureState {
    /// Returns the name used in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Resolved => "resolved",
            Self::Dismissed => "dismissed",
        }
    }
}

/// A failed instruction or file line, as of its last attempt.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Failure)]
pub struct FailureView {
    /// The failure's id. Treat it as an opaque string.
    pub id: String,
    /// The time of the failure, in RFC 3339 format.
    pub time: String,
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub state: FailureState,
    /// The name of the submitting token.
    pub sender: String,
    /// The reference as submitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub instruction: WrittenTerms,
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub problem: PastProblem,
    /// The number of failed attempts with this reference.
    pub attempts: u64,
    /// The id of the file that contained the instruction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The instruction's line number in its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u64>,
    /// The name of the token that dismissed the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dismissed_by: Option<String>,
}

/// A search filter for failed instructions. A failure must match every condition that is set.
#[derive(Debug, Clone, Default)]
pub struct FailureFilter {
    /// Matches only the failures that the caller may see.
    pub visibility: Visibility,
    /// Matches failures that are currently in this state.
    pub state: Option<FailureState>,
    /// Matches failures whose reference contains this text, ignoring case.
    pub reference: Option<String>,
    /// Matches failures with this party or counterparty, even if the desk does not know the name.
    pub party: Option<String>,
    /// Matches failures that deliver or receive this amount, written with or without an asset.
    pub amount: Option<String>,
    /// Matches failures that deliver or receive this asset.
    pub asset: Option<String>,
    /// Matches the failed lines of this file.
    pub file_id: Option<u64>,
    /// Matches failures at or after this time.
    pub start_time: Option<LogTime>,
    /// Matches failures before this time.
    pub end_time: Option<LogTime>,
}

/// A page of failures, newest first.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = Failures)]
pub struct FailurePage {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub failures: Vec<FailureView>,
    /// The `after` value for the next page, or null on the last page. A short or empty page is not necessarily the
    /// last.
    pub next: Option<String>,
}

/// A failed instruction or file line that is to be recorded.
#[derive(Debug)]
pub(super) struct FailedInstruction<'a> {
    pub(super) reference: Option<&'a str>,
    pub(super) terms: WrittenTerms,
    pub(super) error: &'a EngineError,
    /// The file id and line number, if a file line failed.
    pub(super) file_id_and_line_number: Option<(u64, u64)>,
    /// The journal's last batch before the failure. Settlements up to this batch predate the failure.
    pub(super) last_batch_before_failure: u64,
}

#[derive(Debug)]
pub(super) struct NewFailure {
    row: FailureRow,
    deduplication_key: String,
    search_keys: String,
    file_id: Option<u64>,
}

#[derive(Debug)]
struct FailureRow {
    id: u64,
    sender_visibility: Option<String>,
    last_batch_before_failure: u64,
    view: FailureView,
}

impl ResultStore {
    /// Records that an immediate instruction failed, without waiting for the disk.
    pub fn record_failure(&self, owner: &RequestSender, instruction: &Instruction, error: &EngineError) {
        let (reference, terms) = (instruction.reference.as_deref(), WrittenTerms::from_instruction(instruction));
        self.record_failed_instruction(
            owner,
            FailedInstruction {
                reference,
                terms,
                error,
                file_id_and_line_number: None,
                last_batch_before_failure: self.engine.follower().last_written_batch(),
            },
        );
    }

    /// Records that an instruction could not be queued, without waiting for the disk.
    pub fn record_queueing_failure(&self, owner: &RequestSender, request: &QueuedRequest, error: &EngineError) {
        let (reference, terms) = (Some(request.reference.as_str()), WrittenTerms::from_request(request));
        self.record_failed_instruction(
            owner,
            FailedInstruction {
                reference,
                terms,
                error,
                file_id_and_line_number: None,
                last_batch_before_failure: self.engine.follower().last_written_batch(),
            },
        );
    }

    pub(super) fn record_failed_instruction(
        &self,
        owner: &RequestSender,
        FailedInstruction {
            reference,
            terms,
            error,
            file_id_and_line_number: file_line,
            last_batch_before_failure: batch,
        }: FailedInstruction<'_>,
    ) {
        let (id, names, audience) = (self.next_id(), self.engine.names(), encode_visibility(&owner.visibility));
        let (reference, problem) = (reference.map(truncate_text), PastProblem::from(error));
        let identity = match &reference {
            Some(reference) => plain_text(reference).into_owned(),
            None => format!("\n{:?} {terms:?} {}", file_line.map(|(_, line)| line), problem.detail),
        };
        let party = party_search_key(names, terms.party.as_deref().unwrap_or_default());
        let subject = blake3::hash(format!("{audience:?}{party}{identity}").as_bytes()).to_hex().to_string();
        let (search_keys, file) = (terms.search_keys(names), file_line.map(|(file, _)| file));
        let view = FailureView {
            id: id.to_string(),
            time: format_rfc3339(self.engine.client().now()),
            state: FailureState::Open,
            sender: owner.name.clone(),
            reference,
            instruction: terms,
            problem,
            attempts: 1,
            file: file.map(|file| file.to_string()),
            line: file_line.map(|(_, line)| line),
            dismissed_by: None,
        };
        let mut unwritten = self.unwritten_failures.lock();
        if unwritten.len() >= UNWRITTEN_FAILURES_MAX {
            return;
        }
        unwritten.push(NewFailure {
            row: FailureRow { id, sender_visibility: audience, last_batch_before_failure: batch, view },
            deduplication_key: subject,
            search_keys,
            file_id: file,
        });
        if unwritten.len() == UNWRITTEN_FAILURES_MAX {
            tracing::warn!(
                "failures are occurring faster than they can be stored: some are recorded only in the access log"
            );
        }
        // Start a write job only for the first buffered failure, because the job writes all failures that have
        // accumulated by the time it runs.
        if unwritten.len() == 1 {
            let (unwritten, oldest) = (std::sync::Arc::clone(&self.unwritten_failures), self.oldest_retained_id());
            drop(self.run(move |connection| {
                let buffered_failures = std::mem::take(&mut *unwritten.lock());
                buffered_failures.into_iter().try_for_each(|failure| insert_failure(connection, failure))?;
                prune(connection, oldest)
            }));
        }
    }

    /// Returns a page of matching failures with ids below `after`, newest first.
    pub async fn list_failures(
        &self,
        filter: &FailureFilter,
        after: Option<u64>,
        limit: usize,
    ) -> Result<FailurePage, Problem> {
        let (mut page, mut below, mut examined) = (FailurePage::default(), after.unwrap_or(u64::MAX), 0);
        // Read one more than the limit, to find out whether there is a next page.
        let batch_size = limit.saturating_add(1).max(FAILURES_PER_READ_MIN);
        loop {
            let mut rows = self.read_failures(filter, below, batch_size).await?;
            self.mark_resolved(&mut rows).await?;
            let is_last = rows.len() < batch_size;
            examined += rows.len();
            for row in rows {
                if filter.state.is_none_or(|state| state == row.view.state) {
                    if page.failures.len() >= limit {
                        return Ok(FailurePage { next: Some(below.to_string()), ..page });
                    }
                    page.failures.push(row.view);
                }
                below = row.id;
            }
            if is_last || examined >= SCANNED_FAILURES_MAX {
                return Ok(FailurePage { next: (!is_last).then(|| below.to_string()), ..page });
            }
        }
    }

    /// Dismisses an open failure, and returns its new state.
    ///
    /// # Errors
    /// Fails if the caller may not see the failure, `permit` refuses it, or the database fails.
    pub async fn dismiss_failure(
        &self,
        caller: &RequestSender,
        id: u64,
        permit: impl FnOnce(&FailureView) -> Result<(), Problem>,
    ) -> Result<FailureView, Problem> {
        let (reader, oldest) = (encode_visibility(&caller.visibility), self.oldest_retained_id());
        let read = move |connection: &Connection| {
            let query = "SELECT id, audience, batch, state, content FROM failures WHERE id = ? AND id >= ?";
            connection.query_row(query, [to_sql_integer(id), to_sql_integer(oldest)], failure_row).optional()
        };
        let found =
            self.run(read).await?.filter(|row| is_visible_to(reader.as_deref(), row.sender_visibility.as_deref()));
        let view = found.ok_or_else(|| Problem::not_found("failure", id.to_string()))?.view;
        permit(&view)?;
        if view.state != FailureState::Open {
            return Ok(view);
        }
        let view = FailureView { state: FailureState::Dismissed, dismissed_by: Some(caller.name.clone()), ..view };
        let (change, content) = ("UPDATE failures SET state = 'dismissed', content = ? WHERE id = ?", to_json(&view));
        self.run(move |connection| connection.execute(change, params![content, to_sql_integer(id)])).await?;
        Ok(view)
    }

    async fn read_failures(
        &self,
        filter: &FailureFilter,
        below: u64,
        count: usize,
    ) -> Result<Vec<FailureRow>, Problem> {
        let (names, reader) = (self.engine.names(), encode_visibility(&filter.visibility));
        let [party, asset, amount, reference] = [
            filter.party.as_deref().map(|text| party_search_key(names, text)),
            filter.asset.as_deref().map(|text| asset_search_key(names, text)),
            filter.amount.as_deref().map(|text| amount_search_key(names, text)),
            filter.reference.as_deref().map(normalise_for_search),
        ]
        .map(Option::unwrap_or_default);
        let low = filter.start_time.map_or(0, first_id_at).max(self.oldest_retained_id());
        let high = filter.end_time.map_or(u64::MAX, first_id_at).min(below);
        let state = match filter.state {
            Some(FailureState::Open) => "AND state = 'open'",
            // Also read the failures that are stored as open, because they may have been resolved since.
            Some(FailureState::Resolved) => "AND state <> 'dismissed'",
            Some(FailureState::Dismissed) => "AND state = 'dismissed'",
            None => "",
        };
        let (file, file_condition) = (
            filter.file_id.map(to_sql_integer),
            if filter.file_id.is_some() { "file = ?7" } else { "?7 IS NULL" },
        );
        let query = format!(
            "SELECT id, audience, batch, state, content FROM failures WHERE id >= ?1 AND id < ?2 {state} AND {file_condition}
             AND (?3 = '' OR instr(marks, ?3)) AND (?4 = '' OR instr(marks, ?4)) AND (?5 = '' OR instr(marks, ?5))
             AND (?6 = '' OR instr(reference, ?6)) ORDER BY id DESC"
        );
        self.run(move |connection| {
            let mut statement = connection.prepare_cached(&query)?;
            let mut rows = statement.query(params![
                to_sql_integer(low),
                to_sql_integer(high),
                party,
                asset,
                amount,
                reference,
                file
            ])?;
            let mut found = Vec::new();
            while let Some(row) = rows.next()?.filter(|_| found.len() < count) {
                if is_visible_to(reader.as_deref(), row.get::<_, Option<String>>(1)?.as_deref()) {
                    found.push(failure_row(row)?);
                }
            }
            Ok(found)
        })
        .await
    }

    /// Marks the failures that have since been resolved, so that they are not checked again.
    async fn mark_resolved(&self, rows: &mut [FailureRow]) -> Result<(), Problem> {
        let mut resolved_ids = Vec::new();
        for row in rows.iter_mut().filter(|row| row.view.state == FailureState::Open) {
            if self.is_resolved(row).await? {
                row.view.state = FailureState::Resolved;
                resolved_ids.push(to_sql_integer(row.id));
            }
        }
        if resolved_ids.is_empty() {
            return Ok(());
        }
        self.run(move |connection| {
            let mut change =
                connection.prepare_cached("UPDATE failures SET state = 'resolved' WHERE id = ? AND state = 'open'")?;
            resolved_ids.into_iter().try_for_each(|id| change.execute([id]).map(drop))
        })
        .await
    }

    async fn is_resolved(
        &self,
        FailureRow { id, sender_visibility: audience, last_batch_before_failure: batch, view }: &FailureRow,
    ) -> Result<bool, Problem> {
        let reference = view.reference.as_deref().and_then(|text| parse_reference_forms("reference", text).ok());
        // Never resolve a failure with one of these errors. Its reference belongs to another instruction, so a
        // settlement under that reference is unrelated.
        let Some(reference) = reference
            .filter(|_| ![codes::REFERENCE_ALREADY_USED, codes::INSTRUCTION_ENDED].contains(&view.problem.code))
        else {
            return Ok(false);
        };
        let (journal, book, terms) = (self.engine.journal(), self.engine.names().address_book(), &view.instruction);
        let known_party = |name: &Option<String>| name.as_deref().and_then(|name| book.party(name).ok());
        let (party, action) = (known_party(&terms.party), terms.action.as_deref().unwrap_or_default());
        let users: Vec<Party> = match (party, action) {
            // Look up the reference for both parties, because a trade line's party may be either side, and a rejection
            // uses the counterparty's reference.
            (Some(party), "trade" | "reject") => [party].into_iter().chain(known_party(&terms.counterparty)).collect(),
            (Some(party), _) => vec![party],
            (None, _) => journal.parties_using_reference(reference.plain().clone()).await?,
        };
        let is_visible = |party: Party| is_visible_to(audience.as_deref(), Some(&party.to_string()));
        let time = LogTime::from_unix_millis(id / super::IDS_PER_MILLISECOND);
        for user in users {
            // Treat the failure as resolved if the reference has since been queued, because the queued instruction
            // reports its own state.
            if is_visible(user)
                && party.is_none_or(|party| party == user || view.file.is_some())
                && self
                    .engine
                    .instruction_service()
                    .file_change_processor()
                    .was_changed_by_user_since(user, reference.plain().clone(), time)
                    .await?
            {
                return Ok(true);
            }
            // Leave the failure unresolved if the ledger has pruned its transaction's outcome.
            let Ok(Some(record)) = journal.find_by_reference(user, reference.plain()).await else { continue };
            let is_done = match action {
                "withdraw" | "reject" | "cancel" => {
                    !matches!(record.status(), SettlementStatus::Open | SettlementStatus::Unknown)
                }
                _ => matches!(record.status(), SettlementStatus::Open | SettlementStatus::Settled),
            };
            if is_done
                && (record.batch > *batch || view.problem.is_unknown)
                && party.is_none_or(|party| record.involves(&party))
                && record.parties().into_iter().any(is_visible)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn failure_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<FailureRow> {
    let mut view: FailureView = from_json_column(row, 4)?;
    if row.get::<_, String>(3)? == FailureState::Resolved.name() {
        view.state = FailureState::Resolved;
    }
    let (id, batch) = (row.get::<_, i64>(0)?.unsigned_abs(), row.get::<_, i64>(2)?.unsigned_abs());
    Ok(FailureRow { id, sender_visibility: row.get(1)?, last_batch_before_failure: batch, view })
}

/// Inserts a failure, replacing any open failure of the same instruction.
fn insert_failure(
    connection: &Connection,
    NewFailure { mut row, deduplication_key: subject, search_keys, file_id: file }: NewFailure,
) -> rusqlite::Result<()> {
    let removal = "DELETE FROM failures WHERE subject = ? AND state = 'open' RETURNING content";
    match connection
        .prepare_cached(removal)?
        .query_row([&subject], |row| from_json_column::<FailureView>(row, 0))
        .optional()?
    {
        Some(earlier) => row.view.attempts = earlier.attempts.saturating_add(1),
        None => drop(connection.prepare_cached("UPDATE totals SET failures = failures + 1")?.execute([])?),
    }
    let reference = normalise_for_search(row.view.reference.as_deref().unwrap_or_default());
    let (id, batch, content) =
        (to_sql_integer(row.id), to_sql_integer(row.last_batch_before_failure), to_json(&row.view));
    connection
        .prepare_cached("INSERT INTO failures VALUES (?, ?, ?, 'open', ?, ?, ?, ?, ?)")?
        .execute(params![
            id,
            row.sender_visibility,
            subject,
            file.map(to_sql_integer),
            batch,
            reference,
            search_keys,
            content
        ])
        .map(drop)
}

/// Deletes expired failures, and the oldest failures beyond `FAILURES_MAX`.
pub(super) fn prune(connection: &Connection, oldest: u64) -> rusqlite::Result<()> {
    let count = |deleted: usize| match deleted {
        0 => Ok(0),
        _ => connection.execute("UPDATE totals SET failures = failures - ?", [saturating::to_i64(deleted)]),
    };
    count(connection.prepare_cached("DELETE FROM failures WHERE id < ?")?.execute([to_sql_integer(oldest)])?)?;
    let surplus = "DELETE FROM failures WHERE id IN (SELECT id FROM failures ORDER BY id LIMIT (SELECT max(failures - ?, 0) FROM totals))";
    count(connection.prepare_cached(surplus)?.execute([FAILURES_MAX])?).map(drop)
}
