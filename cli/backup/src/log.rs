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

use crate::copies::NodeCopies;
use crate::listing::PAGE_OBJECTS;
use crate::source::{BackupNode, BatchRecordStream, NodeReport};
use crate::{Repository, RepositoryFault};

pub(crate) const LOG_DIRECTORY: &str = "log";
/// The target size of a log object, in bytes. Batches are added to an object until it reaches this size.
const OBJECT_TARGET_BYTES: usize = 8 << 20;
/// The timeout for receiving an already applied batch from a node.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The first and last batch of a log object.
pub(crate) type BatchRange = (u64, u64);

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
    pub(crate) fn last_head(&self) -> Option<Head> {
        self.batches.last().map(|record| record.head)
    }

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

/// What a new log object is to contain.
#[derive(Debug, Clone)]
pub(crate) struct ObjectRequest {
    /// The object starts with the first of these batches, and ends at the last one or at its size limit.
    pub(crate) batches: RangeInclusive<u64>,
    /// The number of the last attestation in the preceding object.
    pub(crate) after_attestation: u64,
    pub(crate) attestation_max: u64,
    /// The last batch of the gap that is being filled. The object that ends there takes all remaining attestations of
    /// the gap's batches, because the objects after the gap are already written.
    pub(crate) gap_end: Option<u64>,
}

impl ObjectRequest {
    /// Assembles the object from a stream of batches and pages of attestations.
    pub(crate) async fn build(
        &self,
        mut records: BatchRecordStream,
        fetch_page: impl AsyncFn(u64) -> Result<Vec<Numbered>, Problem>,
    ) -> Result<LogObject, RepositoryFault> {
        let mut object = LogObject { last_attestation_number: self.after_attestation, ..LogObject::default() };
        let (mut bytes, mut last) = (0, *self.batches.start());
        loop {
            let record = next_record(&mut records, last).await?;
            bytes += borsh::object_length(&record).unwrap_or(OBJECT_TARGET_BYTES);
            object.batches.push(record);
            if last >= *self.batches.end() || bytes >= OBJECT_TARGET_BYTES {
                break;
            }
            last += 1;
        }
        drop(records);
        // Give the attestations their own size limit, so that a large backlog is spread over several log objects.
        let (mut bytes, mut page, mut number) = (0, VecDeque::new(), self.after_attestation);
        let mut is_consecutive = true;
        loop {
            is_consecutive &= bytes < OBJECT_TARGET_BYTES && number < self.attestation_max;
            if !is_consecutive && self.gap_end != Some(last) {
                return Ok(object);
            }
            if page.is_empty() {
                page = fetch_page(number + 1).await?.into();
            }
            let Some(next) = page.pop_front().filter(|next| next.number > number) else { return Ok(object) };
            let is_due = next.attestation.findings.statement.last_batch <= last;
            (number, is_consecutive) = (next.number, is_consecutive && is_due);
            if is_due {
                let encoded = canonical_bytes(&next.attestation);
                bytes += encoded.len();
                object.attestations.push(encoded);
            }
            if is_consecutive {
                object.last_attestation_number = number;
            }
        }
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
    // Report a fork only if two reads agree, because one read may have been corrupted in transit.
    let mut different_head = None;
    for _ in 0..2 {
        let mut records = node
            .stream_batches(last_stored.batch.max(1))
            .await
            .map_err(|problem| map_unavailable_to_log_gap(problem, last_stored.batch))?;
        if last_stored.batch == 0 {
            return Ok(records);
        }
        let head = next_record(&mut records, last_stored.batch).await?.head;
        if head == *last_stored {
            return Ok(records);
        }
        if different_head.replace(head) == Some(head) {
            return Err(fork_error());
        }
    }
    let message = format!(
        "{} serves varying copies of batch {}: check its memory and network",
        node.address(),
        last_stored.batch
    );
    Err(Problem::new(ProblemKind::DoubtfulAnswer, message).into())
}

pub(crate) fn map_unavailable_to_log_gap(problem: Problem, batch: u64) -> RepositoryFault {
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
    pub(crate) async fn log_object(&self, range: (u64, u64)) -> Result<LogObject, RepositoryFault> {
        self.get_decoded(&log_object_path(range)).await
    }

    /// Stores a log object, and reads it back, because the nodes may prune their copies once this returns.
    pub(crate) async fn put_log_object(&self, range: (u64, u64), object: &LogObject) -> Result<(), RepositoryFault> {
        let (name, content) = (log_object_path(range), canonical_bytes(object));
        let hash = blake3::hash(&content);
        self.put(&name, content).await?;
        match RepositoryFault::skip_if_corrupt(self.get(&name).await)? {
            Some(stored) if blake3::hash(&stored) == hash => Ok(()),
            _ => Err(RepositoryFault::StoreFailed(format!("{name} differs from what was just written"))),
        }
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

    /// Appends all batches up to the source node's head. `end` advances with each object that is stored.
    pub(crate) async fn append_log(
        &self,
        copies: &NodeCopies<'_, impl BackupNode>,
        end: &mut LogEnd,
    ) -> Result<(), RepositoryFault> {
        let newest = copies.report.head.batch;
        if newest <= end.head.batch {
            return records_after(copies.source(), copies.report, &end.head).await.map(drop);
        }
        while end.head.batch < newest {
            let (last, attestation_max) = end.failed_upload_last_batch_and_attestation.unwrap_or((newest, u64::MAX));
            let request = ObjectRequest {
                batches: end.head.batch + 1..=last.min(newest),
                after_attestation: end.last_attestation_number,
                attestation_max,
                gap_end: None,
            };
            let object = copies.verified_object(&request, Some(&end.head)).await?;
            let (head, last_attestation_number) =
                (object.last_head().unwrap_or(end.head), object.last_attestation_number);
            end.failed_upload_last_batch_and_attestation = Some((head.batch, last_attestation_number));
            self.put_log_object((end.head.batch + 1, head.batch), &object).await?;
            *end = LogEnd { head, last_attestation_number, failed_upload_last_batch_and_attestation: None };
        }
        Ok(())
    }

    /// Stores the objects that `read` returns until a gap in the log is closed, and removes their batches from
    /// `missing`.
    pub(crate) async fn fill_gap(
        &self,
        batches: RangeInclusive<u64>,
        missing: &mut BatchSet,
        read: impl AsyncFn(&ObjectRequest) -> Result<LogObject, RepositoryFault>,
    ) -> Result<(), RepositoryFault> {
        let (mut first, last) = batches.into_inner();
        let mut before = self.log_objects_with(first - 1..=first - 1).await?;
        before.retain(|(_, end)| end + 1 == first);
        let mut after_attestation = self.find_log_end(&before).await?.map_or(0, |end| end.last_attestation_number);
        while first <= last {
            let request = ObjectRequest {
                batches: first..=last,
                after_attestation,
                attestation_max: u64::MAX,
                gap_end: Some(last),
            };
            let object = read(&request).await?;
            let end = object.last_head().map_or(last, |head| head.batch);
            self.put_log_object((first, end), &object).await?;
            *missing = missing.difference(&(first..=end).into());
            (first, after_attestation) = (end + 1, object.last_attestation_number);
        }
        Ok(())
    }

    /// Deletes the log objects that end before `batch`, except objects that end after the optional log time `time_ms`.
    /// The newest expired object is then also retained, to show that the earlier batches have expired and were not
    /// lost.
    pub(crate) async fn expire_log(&self, batch: u64, time_ms: Option<u64>) -> Result<(), RepositoryFault> {
        loop {
            let mut expired_objects = self.log_objects_starting_in(1..=batch, PAGE_OBJECTS).await?;
            expired_objects.retain(|(_, last)| *last < batch);
            let mut old = expired_objects.len();
            if let Some(time_ms) = time_ms {
                let mut recent = std::mem::take(&mut old);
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
            self.delete(expired_objects.into_iter().map(log_object_path).collect()).await?;
            if old < PAGE_OBJECTS {
                return Ok(());
            }
        }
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
