//! The log of a repository: the ledger's batches in order, with the attestations about them.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use client::Numbered;
use futures::StreamExt;
use ledger::Head;
use ledger::batch::BatchRecord;
use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind};
use tokio::time::timeout;

use crate::source::{BackupNode, NodeReport, Records};
use crate::{Repository, RepositoryFault};

pub(crate) const LOG: &str = "log";
/// An object ends with the batch that reaches this size.
const OBJECT_BYTES: usize = 8 << 20;
/// How long a node may take to send a batch that exists.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Consecutive batches. Its name has the numbers of the first and the last.
#[derive(Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct LogObject {
    pub(crate) batches: Vec<BatchRecord>,
    /// Canonical bytes. None is about a later batch. They spare the provers of a restored ledger from proving it again.
    pub(crate) attestations: Vec<Vec<u8>>,
    /// The number of the last attestation in the log so far.
    last_attestation: u64,
}

/// The place at which the log continues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEnd {
    pub(crate) head: Head,
    pub(crate) last_attestation: u64,
}

fn name((first, last): (u64, u64)) -> String {
    format!("{LOG}/{first:020}-{last:020}")
}

/// The objects that continue after a batch, up to the first gap. A longer one replaces one that begins alike: it was
/// written because that one was damaged, or seemed to have failed.
pub(crate) fn continuation(log: &[(u64, u64)], mut batch: u64) -> Vec<(u64, u64)> {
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

/// A node's records after `known`, which its ledger has to contain.
pub(crate) async fn records_after(
    node: &impl BackupNode,
    report: &NodeReport,
    known: &Head,
) -> Result<Records, RepositoryFault> {
    let forked = || {
        let (address, batch) = (node.address(), known.batch);
        RepositoryFault::Forked(format!(
            "the ledger at {address} does not contain batch {batch} as stored in this repository"
        ))
    };
    if report.head.cluster != known.cluster || report.head.batch < known.batch {
        return Err(forked());
    }
    let mut records = node.records(known.batch.max(1)).await.map_err(|problem| as_log_gap(problem, known.batch))?;
    if known.batch > 0 && next(&mut records, known.batch).await?.head != *known {
        return Err(forked());
    }
    Ok(records)
}

fn as_log_gap(problem: Problem, batch: u64) -> RepositoryFault {
    if problem.kind == ProblemKind::PositionUnavailable { RepositoryFault::LogGap(batch) } else { problem.into() }
}

async fn next(records: &mut Records, batch: u64) -> Result<BatchRecord, RepositoryFault> {
    match timeout(BATCH_TIMEOUT, records.next()).await {
        Ok(Some(Ok(record))) if record.head.batch == batch => Ok(record),
        Ok(Some(Err(problem))) => Err(as_log_gap(problem, batch)),
        Ok(_) | Err(_) => {
            Err(Problem::new(ProblemKind::Unreachable, format!("the node did not send batch {batch}")).into())
        }
    }
}

impl Repository {
    /// The first and last batch of each object, in order.
    pub(crate) async fn log(&self) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        self.numbered(LOG).await
    }

    pub(crate) async fn log_object(&self, range: (u64, u64)) -> Result<LogObject, RepositoryFault> {
        borsh::from_slice(&self.get(&name(range)).await?)
            .map_err(|_malformed| RepositoryFault::ObjectDamaged(name(range)))
    }

    /// The place after the last of these objects that is not damaged.
    pub(crate) async fn end_of(&self, objects: &[(u64, u64)]) -> Result<Option<LogEnd>, RepositoryFault> {
        for range in objects.iter().rev() {
            if let Some(object) = RepositoryFault::unless_damaged(self.log_object(*range).await)? {
                return Ok(object
                    .batches
                    .last()
                    .map(|last| LogEnd { head: last.head, last_attestation: object.last_attestation }));
            }
        }
        Ok(None)
    }

    /// Appends everything that the ledger had acknowledged at its report. `end` advances with each object that is stored.
    pub(crate) async fn append_log(
        &self,
        node: &impl BackupNode,
        report: &NodeReport,
        end: &mut LogEnd,
    ) -> Result<(), RepositoryFault> {
        let mut attestations = node.attestations(end.last_attestation + 1).await?.into_iter().peekable();
        let (newest, mut records) = (report.head.batch, records_after(node, report, &end.head).await?);
        // the stream stays with the process that it began with, but the address may have had another one at the report
        report.require_incarnation(&node.report().await?.identity.incarnation)?;
        while end.head.batch < newest {
            let (mut head, mut bytes) = (end.head, 0);
            let mut object = LogObject { last_attestation: end.last_attestation, ..LogObject::default() };
            while head.batch < newest && bytes < OBJECT_BYTES {
                let record = next(&mut records, head.batch + 1).await?;
                bytes += borsh::object_length(&record).unwrap_or(OBJECT_BYTES);
                head = record.head;
                object.batches.push(record);
            }
            let is_covered = |next: &Numbered| next.attestation.findings.statement.last_batch <= head.batch;
            while let Some(Numbered { number, attestation }) = attestations.next_if(is_covered) {
                object.attestations.push(canonical_bytes(&attestation));
                object.last_attestation = number;
            }
            self.put(&name((end.head.batch + 1, head.batch)), canonical_bytes(&object)).await?;
            *end = LogEnd { head, last_attestation: object.last_attestation };
        }
        Ok(())
    }

    /// Removes the objects that end before this batch.
    pub(crate) async fn expire_log(&self, batch: u64) -> Result<(), RepositoryFault> {
        self.delete(self.log().await?.into_iter().filter(|(_, last)| *last < batch).map(name).collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_continues_over_overlaps_and_ends_at_a_gap() {
        let log = [(1, 3), (4, 6), (4, 9), (7, 8), (11, 12)];
        assert_eq!(continuation(&log, 3), [(4, 9)]);
        assert_eq!(continuation(&log, 9), []);
        assert_eq!(continuation(&log, 10), [(11, 12)]);
    }
}
