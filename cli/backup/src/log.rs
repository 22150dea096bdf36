//! Reads and writes a backup repository's log, which stores the ledger's batches in order together with their
//! attestations.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use client::Numbered;
use futures::StreamExt;
use ledger::batch::BatchRecord;
use ledger::coverage::BatchSet;
use ledger::identifier::canonical_bytes;
use ledger::{Hash, Head, OutcomeRecord};
use proto::{Problem, ProblemKind};
use tokio::time::timeout;

use crate::repository::parse_name_numbers;
use crate::source::{BackupNode, BatchRecordStream, NodeReport};
use crate::store::with_retries;
use crate::{Repository, RepositoryFault};

pub(crate) const LOG_DIRECTORY: &str = "log";
/// The target size of a log object, in bytes. Batches are added to an object until it reaches this size.
const OBJECT_TARGET_BYTES: usize = 8 << 20;
/// The timeout for receiving an already applied batch from a node.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A stored object that holds consecutive batches. The object's name contains the first and last batch numbers.
#[derive(Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct LogObject {
    pub(crate) batches: Vec<BatchRecord>,
    /// Canonically encoded attestations of this object's batches or of earlier batches. They are backed up so that
    /// provers do not have to prove those batches again after a restore.
    pub(crate) attestations: Vec<Vec<u8>>,
    /// The sequence number of the newest attestation stored in this log object or an earlier one.
    pub(crate) last_attestation_number: u64,
}

impl LogObject {
    /// Returns the object's attestations with their sequence numbers. The numbers are counted back from the last
    /// attestation, so they are inexact if the ledger had pruned an attestation in that range.
    pub(crate) fn numbered_attestations(&self) -> impl Iterator<Item = Numbered> {
        let first_number =
            self.last_attestation_number.saturating_sub(u64::try_from(self.attestations.len()).unwrap_or(0)) + 1;
        (first_number..)
            .zip(&self.attestations)
            .filter_map(|(number, bytes)| Some(Numbered { number, attestation: borsh::from_slice(bytes).ok()? }))
    }

    pub(crate) fn merkle_leaves(&self) -> impl Iterator<Item = Hash> {
        self.batches.iter().flat_map(|record| &record.records).map(OutcomeRecord::leaf)
    }
}

/// Assembles log objects from a stream of batches and pages of attestations.
struct LogObjectBuilder<F> {
    records: BatchRecordStream,
    fetch_attestation_page: F,
    attestation_page: VecDeque<Numbered>,
    /// The sequence number of the last attestation that this builder has consumed.
    last_attestation_number: u64,
}

impl<F: AsyncFn(u64) -> Result<Vec<Numbered>, Problem>> LogObjectBuilder<F> {
    /// Builds the next log object, starting at the first of `batches`. Also returns the head of the object's last
    /// batch.
    async fn next_object(
        &mut self,
        batches: RangeInclusive<u64>,
        attestation_max: u64,
    ) -> Result<(LogObject, Head), RepositoryFault> {
        let (mut object, mut bytes, mut batch) = (LogObject::default(), 0, *batches.start());
        let head = loop {
            let record = next_record(&mut self.records, batch).await?;
            let head = record.head;
            bytes += borsh::object_length(&record).unwrap_or(OBJECT_TARGET_BYTES);
            object.batches.push(record);
            batch += 1;
            if !batches.contains(&batch) || bytes >= OBJECT_TARGET_BYTES {
                break head;
            }
        };
        // Give the attestations their own size limit, so that a large backlog is spread over several log objects.
        bytes = 0;
        while bytes < OBJECT_TARGET_BYTES
            && self.last_attestation_number < attestation_max
            && let Some(found) = self.next_attestation_up_to(head.batch).await?
        {
            let encoded = canonical_bytes(&found.attestation);
            bytes += encoded.len();
            object.attestations.push(encoded);
        }
        Ok((LogObject { last_attestation_number: self.last_attestation_number, ..object }, head))
    }

    /// Consumes and returns the next attestation, unless it covers a batch after `batch`.
    async fn next_attestation_up_to(&mut self, batch: u64) -> Result<Option<Numbered>, Problem> {
        if self.attestation_page.is_empty() {
            self.attestation_page = (self.fetch_attestation_page)(self.last_attestation_number + 1).await?.into();
        }
        let is_due = |next: &Numbered| {
            next.number > self.last_attestation_number && next.attestation.findings.statement.last_batch <= batch
        };
        let next =
            if self.attestation_page.front().is_some_and(is_due) { self.attestation_page.pop_front() } else { None };
        Ok(next.inspect(|next| self.last_attestation_number = next.number))
    }
}

/// Returns the set of batches in the given log objects. Each object is given as its first and last batch.
pub(crate) fn batches_in_objects(log: &[(u64, u64)]) -> BatchSet {
    log.iter().map(|(first, last)| *first..=*last).collect()
}

/// The position at which the next object is appended to the repository's log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEnd {
    pub(crate) head: Head,
    pub(crate) last_attestation_number: u64,
    /// The last batch number and last attestation number of a log object whose upload returned an error. The retry must
    /// write the same content, because the object may have been stored and read despite the error.
    pub(crate) failed_upload_last_batch_and_attestation: Option<(u64, u64)>,
}

pub(crate) fn log_object_path((first, last): (u64, u64)) -> String {
    format!("{LOG_DIRECTORY}/{first:020}-{last:020}")
}

/// Returns the contiguous log objects after `batch`, up to the first gap. If two objects start at the same batch, the
/// longer object is used: it was written to replace a corrupt object or a seemingly failed upload.
pub(crate) fn contiguous_objects_after(log: &[(u64, u64)], mut batch: u64) -> Vec<(u64, u64)> {
    let mut objects = Vec::new();
    for (first, last) in log.iter().copied() {
        if first <= batch + 1 && batch < last {
            objects.pop_if(|(before, _)| *before == first);
            objects.push((first, last));
            batch = last;
        }
    }
    objects
}

/// Streams the batches that follow the head `last_stored` from a node, after checking that the node's history contains
/// that head.
pub(crate) async fn records_after(
    node: &impl BackupNode,
    report: &NodeReport,
    last_stored: &Head,
) -> Result<BatchRecordStream, RepositoryFault> {
    let fork_error = || {
        let (address, batch) = (node.address(), last_stored.batch);
        RepositoryFault::Forked(format!(
            "the ledger at {address} does not contain batch {batch} as stored in this repository"
        ))
    };
    if report.head.cluster != last_stored.cluster || report.head.batch < last_stored.batch {
        return Err(fork_error());
    }
    let mut records = node
        .stream_batches(last_stored.batch.max(1))
        .await
        .map_err(|problem| map_unavailable_to_log_gap(problem, last_stored.batch))?;
    if last_stored.batch > 0 && next_record(&mut records, last_stored.batch).await?.head != *last_stored {
        return Err(fork_error());
    }
    Ok(records)
}

fn map_unavailable_to_log_gap(problem: Problem, batch: u64) -> RepositoryFault {
    if problem.kind == ProblemKind::PositionUnavailable { RepositoryFault::LogGap(batch) } else { problem.into() }
}

async fn next_record(records: &mut BatchRecordStream, batch: u64) -> Result<BatchRecord, RepositoryFault> {
    match timeout(BATCH_TIMEOUT, records.next()).await {
        Ok(Some(Ok(record))) if record.head.batch == batch => Ok(record),
        Ok(Some(Err(problem))) => Err(map_unavailable_to_log_gap(problem, batch)),
        Ok(_) | Err(_) => {
            Err(Problem::new(ProblemKind::Unreachable, format!("the node did not send batch {batch}")).into())
        }
    }
}

impl Repository {
    /// Lists the log objects as pairs of first and last batch, in order.
    pub(crate) async fn list_log_object_ranges(&self) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        self.list_numbered_objects(LOG_DIRECTORY).await
    }

    pub(crate) async fn log_object(&self, range: (u64, u64)) -> Result<LogObject, RepositoryFault> {
        self.get_decoded(&log_object_path(range)).await
    }

    pub(crate) async fn put_log_object(&self, range: (u64, u64), object: &LogObject) -> Result<(), RepositoryFault> {
        self.put(&log_object_path(range), canonical_bytes(object)).await
    }

    /// Lists the log objects whose first batch is in `batches`, without listing the whole log.
    pub(crate) async fn list_log_object_ranges_starting_in(
        &self,
        batches: RangeInclusive<u64>,
    ) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let (after, until) = (log_object_path((*batches.start(), 0)), log_object_path((*batches.end(), u64::MAX)));
        // A local directory is not listed in sorted order, so the listing cannot stop early.
        let until = self.directory.is_none().then_some(until.as_str());
        let listed_objects =
            with_retries(self.retry_timeout, || self.storage.list_objects_between(LOG_DIRECTORY, &after, until))
                .await?;
        let mut log: Vec<(u64, u64)> =
            listed_objects.iter().filter_map(parse_name_numbers::<2>).map(Into::into).collect();
        log.retain(|(first, _)| batches.contains(first));
        log.sort_unstable();
        Ok(log)
    }

    /// Returns whether an object's last batch has a log time at or before `time_ms`. Returns `false` for a corrupt
    /// object, whose age is unknown.
    pub(crate) async fn log_object_ends_at_or_before(
        &self,
        range: (u64, u64),
        time_ms: u64,
    ) -> Result<bool, RepositoryFault> {
        Ok(self.find_log_end(&[range]).await?.is_some_and(|end| end.head.log_time.unix_millis() <= time_ms))
    }

    /// Returns the point at which appending would resume after `objects`, ignoring corrupt objects at the end.
    pub(crate) async fn find_log_end(&self, objects: &[(u64, u64)]) -> Result<Option<LogEnd>, RepositoryFault> {
        for range in objects.iter().rev() {
            if let Some(object) = RepositoryFault::skip_if_corrupt(self.log_object(*range).await)? {
                return Ok(object.batches.last().map(|last| LogEnd {
                    head: last.head,
                    last_attestation_number: object.last_attestation_number,
                    failed_upload_last_batch_and_attestation: None,
                }));
            }
        }
        Ok(None)
    }

    /// Appends all batches up to the head in `report`. `end` advances with each object that is stored.
    pub(crate) async fn append_log(
        &self,
        node: &impl BackupNode,
        report: &NodeReport,
        end: &mut LogEnd,
    ) -> Result<(), RepositoryFault> {
        let (newest, records) = (report.head.batch, records_after(node, report, &end.head).await?);
        // Check the cluster's incarnation id again now that the stream is open, because another node may have taken
        // over this address since `report` was fetched.
        report.require_incarnation(&node.fetch_report().await?.identity.incarnation)?;
        let fetch_page = async |from| node.attestations(from).await;
        let mut object_builder = LogObjectBuilder {
            records,
            fetch_attestation_page: fetch_page,
            attestation_page: VecDeque::new(),
            last_attestation_number: end.last_attestation_number,
        };
        while end.head.batch < newest {
            let (last, attestation_max) = end.failed_upload_last_batch_and_attestation.unwrap_or((newest, u64::MAX));
            let (object, head) =
                object_builder.next_object(end.head.batch + 1..=last.min(newest), attestation_max).await?;
            end.failed_upload_last_batch_and_attestation = Some((head.batch, object.last_attestation_number));
            self.put_log_object((end.head.batch + 1, head.batch), &object).await?;
            *end = LogEnd {
                head,
                last_attestation_number: object.last_attestation_number,
                failed_upload_last_batch_and_attestation: None,
            };
        }
        Ok(())
    }

    /// Stores batches that fill a gap in the log. Any remaining attestations of these batches go into the last new log
    /// object, because the objects after the gap are already written.
    pub(crate) async fn fill_gap(
        &self,
        batches: RangeInclusive<u64>,
        records: BatchRecordStream,
        fetch_page: impl AsyncFn(u64) -> Result<Vec<Numbered>, Problem>,
    ) -> Result<(), RepositoryFault> {
        let (mut first, last) = batches.into_inner();
        let before: Vec<_> =
            self.list_log_object_ranges().await?.into_iter().filter(|(_, end)| end + 1 == first).collect();
        let last_attestation = self.find_log_end(&before).await?.map_or(0, |end| end.last_attestation_number);
        let mut object_builder = LogObjectBuilder {
            records,
            fetch_attestation_page: fetch_page,
            attestation_page: VecDeque::new(),
            last_attestation_number: last_attestation,
        };
        while first <= last {
            let (mut object, head) = object_builder.next_object(first..=last, u64::MAX).await?;
            while head.batch == last
                && let Some(Numbered { attestation, .. }) = object_builder.next_attestation_up_to(u64::MAX).await?
            {
                if attestation.findings.statement.last_batch <= last {
                    object.attestations.push(canonical_bytes(&attestation));
                }
            }
            self.put_log_object((first, head.batch), &object).await?;
            first = head.batch + 1;
        }
        Ok(())
    }

    /// Deletes the log objects that end before `batch`, except objects that end after the optional log time `time_ms`.
    /// The newest expired object is also retained, to show that the earlier batches have expired and were not lost.
    pub(crate) async fn expire_log(&self, batch: u64, time_ms: Option<u64>) -> Result<(), RepositoryFault> {
        let mut expired_objects: Vec<_> =
            self.list_log_object_ranges().await?.into_iter().filter(|(_, last)| *last < batch).collect();
        if let Some(time_ms) = time_ms {
            let (mut old, mut recent) = (0, expired_objects.len());
            while old < recent {
                let middle = old.midpoint(recent);
                (old, recent) = if self.log_object_ends_at_or_before(expired_objects[middle], time_ms).await? {
                    (middle + 1, recent)
                } else {
                    (old, middle)
                };
            }
            expired_objects.truncate(old.saturating_sub(1));
            if !expired_objects.is_empty() {
                tracing::info!(expired = %batches_in_objects(&expired_objects), "deleting batches that are older than --keep-log");
            }
        }
        self.delete(expired_objects.into_iter().map(log_object_path).collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_continues_over_overlaps_and_ends_at_a_gap() {
        let log = [(1, 3), (4, 6), (4, 9), (7, 8), (11, 12)];
        assert_eq!(contiguous_objects_after(&log, 3), [(4, 9)]);
        assert_eq!(contiguous_objects_after(&log, 9), []);
        assert_eq!(contiguous_objects_after(&log, 10), [(11, 12)]);
    }
}
