//! Rereads a whole repository slowly, so that damage is found while another copy exists.
//!
//! The scrub has four [parts](Part), which take turns, and each of which remembers its position in the repository. It
//! only records damage to the log, which maintenance then repairs. A corrupt index segment, snapshot file or checkpoint
//! is deleted, so that the backup process stores it again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use proto::wire;
use seams::{Clock, Compute, saturating};
use tokio::time::Instant;

use crate::checkpoints::{CHECKPOINT_CHUNKS_DIRECTORY, CHECKPOINTS_DIRECTORY};
use crate::damage::{LogDamage, ObjectState};
use crate::index::IndexSegment;
use crate::listing::{PAGE_OBJECTS, parse_log_object_name};
use crate::log::LOG_DIRECTORY;
use crate::markers::{HEADS_DIRECTORY, RESTORES_DIRECTORY, SIGNED_CHANGES_DIRECTORY};
use crate::snapshots::CHUNKS_DIRECTORY;
use crate::{Repository, RepositoryFault};

/// The object that stores the [`ScrubRecord`]. The name is the format version.
const RECORD_PATH: &str = "scrub/1";
/// The least that a request counts towards the rate limit, which therefore also limits the number of requests.
const REQUEST_COST_BYTES: usize = 128 << 10;
/// The pause after a pass, as a multiple of its duration, and the bounds of that pause. A small repository is thus
/// verified often, at little cost.
const PAUSE_TO_PASS_RATIO: u32 = 20;
const PAUSE_BOUNDS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(86_400));
/// How often the position is saved during a pass.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The number of pages in one step of [`Part::Listing`]. A local directory has larger steps, because each reads all
/// names.
const LISTING_STEP_PAGES: (usize, usize) = (10, 250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// The names of the log objects. This finds deleted objects a thousand times faster than reading does.
    Listing,
    Log,
    Index,
    /// The files of the snapshots, the provers' checkpoints, and the small records that accompany the log.
    Snapshots,
}

impl Part {
    const ALL: [Self; 4] = [Self::Listing, Self::Log, Self::Index, Self::Snapshots];

    const fn position(self) -> usize {
        match self {
            Self::Listing => 0,
            Self::Log => 1,
            Self::Index => 2,
            Self::Snapshots => 3,
        }
    }
}

/// The progress of one part. Times are in milliseconds of Unix time.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Pass {
    /// The last name that the current pass has checked, and when that pass began. `None` between passes.
    current: Option<(String, u64)>,
    /// When the last complete pass began and ended.
    previous_ms: (u64, u64),
}

/// The scrub's progress and findings.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ScrubRecord {
    passes: [Pass; 4],
    /// The last batch that the current listing has covered.
    listed_through_batch: u64,
    pub(crate) log_damage: LogDamage,
    /// The number of snapshots that lack a file, or whose manifest is corrupt.
    pub(crate) incomplete_snapshot_count: u64,
}

impl ScrubRecord {
    pub(crate) fn reports(&self) -> Vec<wire::ScrubReport> {
        let report = |(name, part): (&str, Part)| {
            let Pass { current, previous_ms } = &self.passes[part.position()];
            let object =
                current.as_ref().filter(|_| part == Part::Log).and_then(|(name, _)| parse_log_object_name(name));
            wire::ScrubReport { part: name.to_owned(), verified_ms: previous_ms.0, batch: object.map(|(_, last)| last) }
        };
        [("log", Part::Log), ("index", Part::Index), ("snapshots", Part::Snapshots)].map(report).into()
    }
}

impl Repository {
    /// Reads the scrub's record. If it is missing or corrupt, the scrub starts again.
    pub(crate) async fn scrub_record(&self) -> Result<ScrubRecord, RepositoryFault> {
        let content =
            self.fetch_raw(RECORD_PATH).await?.and_then(|it| self.protection.verify_and_decode(RECORD_PATH, it));
        Ok(content.and_then(|content| borsh::from_slice(&content).ok()).unwrap_or_default())
    }
}

#[derive(Debug)]
pub(crate) struct Scrubber {
    repository: Repository,
    clock: Arc<dyn Clock>,
    compute: Arc<dyn Compute>,
    pub(crate) record: ScrubRecord,
    saved: (ScrubRecord, Instant),
    /// The names that each part checks next.
    queues: [VecDeque<String>; 4],
    /// The segment whose files are in the queue of [`Part::Index`].
    segment: Option<IndexSegment>,
    /// Whether the queue of [`Part::Log`] reached the end of the log when it was listed.
    is_last_log_page: bool,
    next_part: usize,
    /// Whether each part starts a pass without waiting for its pause to end.
    is_requested: [bool; 4],
    /// Whether the scrub has found something that maintenance must act on.
    pub(crate) has_findings: bool,
    /// Whether a new snapshot should replace corrupt files or checkpoints.
    pub(crate) needs_snapshot: bool,
}

impl Scrubber {
    pub(crate) async fn load(
        repository: &Repository,
        clock: Arc<dyn Clock>,
        compute: Arc<dyn Compute>,
    ) -> Result<Self, RepositoryFault> {
        let record = repository.scrub_record().await?;
        Ok(Self {
            repository: repository.clone(),
            clock,
            compute,
            saved: (record.clone(), Instant::now()),
            record,
            queues: Default::default(),
            segment: None,
            is_last_log_page: false,
            next_part: 0,
            is_requested: [false; 4],
            has_findings: false,
            needs_snapshot: false,
        })
    }

    /// Starts a pass of every part that is not in one, so that a restart makes the process look for damage.
    pub(crate) const fn request_passes(&mut self) {
        self.is_requested = [true; 4];
    }

    /// Saves the record if it has changed. Unless `is_final` is set, a change of the position alone is saved only
    /// occasionally.
    pub(crate) async fn save(&mut self, is_final: bool) -> Result<(), RepositoryFault> {
        let summary = |it: &ScrubRecord| {
            (
                it.log_damage.clone(),
                it.incomplete_snapshot_count,
                it.passes.each_ref().map(|pass| pass.previous_ms),
            )
        };
        let is_due =
            is_final || self.saved.1.elapsed() >= SAVE_INTERVAL || summary(&self.record) != summary(&self.saved.0);
        if is_due && self.record != self.saved.0 {
            self.repository.put(RECORD_PATH, canonical_bytes(&self.record)).await?;
            self.saved = (self.record.clone(), Instant::now());
        }
        Ok(())
    }

    /// Checks the next object, and returns the cost in bytes. Returns `None` if no part is due. Batches up to `newest`
    /// are expected to be stored.
    pub(crate) async fn step(&mut self, newest: u64) -> Result<Option<u64>, RepositoryFault> {
        let mut parts = Part::ALL.into_iter().cycle().skip(self.next_part).take(Part::ALL.len());
        let Some(part) = parts.find(|part| self.is_due(*part)) else { return Ok(None) };
        (self.next_part, self.is_requested[part.position()]) = (part.position() + 1, false);
        let now_ms = self.clock.unix_millis();
        let cursor = self.record.passes[part.position()].current.get_or_insert((String::new(), now_ms)).0.clone();
        let damage_before = self.record.log_damage.clone();
        let cost = match part {
            Part::Listing => self.list_next_objects(&cursor, newest).await?,
            Part::Log => self.verify_next_log_object(&cursor, newest).await?,
            Part::Index => self.verify_next_index_file(&cursor).await?,
            Part::Snapshots => self.verify_next_chunk(&cursor).await?,
        };
        self.has_findings |= self.record.log_damage != damage_before;
        Ok(Some(saturating::to_u64(cost.max(REQUEST_COST_BYTES))))
    }

    fn is_due(&self, part: Part) -> bool {
        let Pass { current, previous_ms: (began_ms, ended_ms) } = &self.record.passes[part.position()];
        let pause = match part {
            Part::Listing => PAUSE_BOUNDS.1,
            Part::Log | Part::Index | Part::Snapshots => Duration::from_millis(ended_ms.saturating_sub(*began_ms))
                .saturating_mul(PAUSE_TO_PASS_RATIO)
                .clamp(PAUSE_BOUNDS.0, PAUSE_BOUNDS.1),
        };
        // Use the absolute difference, so that a clock that was ahead does not postpone the next pass.
        current.is_some()
            || self.is_requested[part.position()]
            || Duration::from_millis(self.clock.unix_millis().abs_diff(*ended_ms)) >= pause
    }

    fn advance(&mut self, part: Part, name: String) {
        if let Some((cursor, _)) = &mut self.record.passes[part.position()].current {
            *cursor = name;
        }
    }

    fn finish_pass(&mut self, part: Part) {
        let pass = &mut self.record.passes[part.position()];
        pass.previous_ms = (pass.current.take().map_or(0, |(_, began_ms)| began_ms), self.clock.unix_millis());
    }

    /// Lists up to `limit` log objects after `cursor`, and records the gaps from batch `from` on. Returns the names,
    /// and the last batch that the listing covers.
    async fn list_log_page(
        &mut self,
        cursor: &str,
        from: u64,
        limit: usize,
        newest: u64,
    ) -> Result<(Vec<String>, u64), RepositoryFault> {
        let page = self.repository.list_page(LOG_DIRECTORY, cursor, None, limit).await?;
        let objects: Vec<_> =
            page.iter().filter_map(|(name, size)| Some((parse_log_object_name(name)?, *size))).collect();
        let last = objects.iter().map(|((_, last), _)| *last).fold(from.saturating_sub(1), u64::max);
        self.record
            .log_damage
            .record_listing(from..=if page.len() < limit { newest } else { last.min(newest) }, &objects);
        Ok((page.into_iter().map(|(name, _)| name).collect(), last))
    }

    async fn list_next_objects(&mut self, cursor: &str, newest: u64) -> Result<usize, RepositoryFault> {
        let pages = if self.repository.directory.is_some() { LISTING_STEP_PAGES.1 } else { LISTING_STEP_PAGES.0 };
        let from = if cursor.is_empty() { 1 } else { self.record.listed_through_batch + 1 };
        let (mut names, last) = self.list_log_page(cursor, from, pages * PAGE_OBJECTS, newest).await?;
        self.record.listed_through_batch = last;
        let cost = names.len().div_ceil(PAGE_OBJECTS) * REQUEST_COST_BYTES;
        match names.pop().filter(|_| names.len() + 1 == pages * PAGE_OBJECTS) {
            Some(name) => self.advance(Part::Listing, name),
            None => self.finish_pass(Part::Listing),
        }
        Ok(cost)
    }

    async fn verify_next_log_object(&mut self, cursor: &str, newest: u64) -> Result<usize, RepositoryFault> {
        const QUEUE: usize = Part::Log.position();
        if self.queues[QUEUE].is_empty() {
            // Only the first page reveals gaps, because an earlier object could cover the start of a later page.
            let from = if cursor.is_empty() { 1 } else { u64::MAX };
            let (names, _) = self.list_log_page(cursor, from, PAGE_OBJECTS, newest).await?;
            self.is_last_log_page = names.len() < PAGE_OBJECTS;
            self.queues[QUEUE] = names.into();
            if self.queues[QUEUE].is_empty() {
                self.finish_pass(Part::Log);
            }
            return Ok(0);
        }
        let (name, mut cost) = (self.queues[QUEUE][0].clone(), 0);
        let range = parse_log_object_name(&name);
        if let Some(range) = range {
            let (state, size) = self.repository.verify_log_object(range, &self.compute).await?;
            let (damage, batches) = (&mut self.record.log_damage, (range.0..=range.1).into());
            match state {
                ObjectState::Intact => damage.corrupt = damage.corrupt.difference(&batches),
                ObjectState::Deleted => {}
                ObjectState::Corrupt(defect) => {
                    tracing::error!(object = name, defect, "found a corrupt object in the repository");
                    damage.corrupt = damage.corrupt.union(&batches);
                }
            }
            cost = size;
        }
        self.queues[QUEUE].pop_front();
        self.advance(Part::Log, name);
        // End the pass without listing again, because a busy ledger always adds another object.
        if self.queues[QUEUE].is_empty() && self.is_last_log_page {
            self.finish_pass(Part::Log);
        }
        Ok(cost)
    }

    async fn verify_next_index_file(&mut self, cursor: &str) -> Result<usize, RepositoryFault> {
        const QUEUE: usize = Part::Index.position();
        let Some(segment) = self.segment else {
            let (segments, _) = self.repository.list_current_and_obsolete_segments().await?;
            let Some(segment) = segments.into_iter().find(|segment| segment.path().as_str() > cursor) else {
                self.finish_pass(Part::Index);
                return Ok(0);
            };
            // Compare the index with the log's names only once per listing of the log.
            let [listed_ms, verified_ms] =
                [Part::Listing, Part::Index].map(|it| self.record.passes[it.position()].previous_ms.0);
            let (files, object_count) =
                self.repository.segment_files_if_current(&segment, verified_ms < listed_ms).await?;
            self.queues[QUEUE] = files.clone().unwrap_or_default().into();
            self.segment = Some(segment);
            if files.is_none() {
                self.rebuild_segment(segment).await?;
            }
            return Ok((object_count / PAGE_OBJECTS + 3) * REQUEST_COST_BYTES);
        };
        let Some(name) = self.queues[QUEUE].front().cloned() else {
            self.segment = None;
            self.advance(Part::Index, segment.path());
            return Ok(0);
        };
        let content = self.repository.fetch_raw(&name).await?.unwrap_or_default();
        let size = content.len();
        if self.repository.protection.verify_and_decode(&name, content).is_none() {
            self.rebuild_segment(segment).await?;
        }
        self.queues[QUEUE].pop_front();
        Ok(size)
    }

    /// Deletes a segment, so that maintenance indexes its objects again. A merge may have deleted it already.
    async fn rebuild_segment(&mut self, segment: IndexSegment) -> Result<(), RepositoryFault> {
        if self.repository.list_current_and_obsolete_segments().await?.0.contains(&segment) {
            tracing::warn!(segment = segment.path(), "a part of the index is corrupt or outdated, and will be rebuilt");
            self.repository.delete_segment(&segment).await?;
            self.has_findings = true;
        }
        self.queues[Part::Index.position()].clear();
        Ok(())
    }

    async fn verify_next_chunk(&mut self, cursor: &str) -> Result<usize, RepositoryFault> {
        const QUEUE: usize = Part::Snapshots.position();
        let Some(name) = self.queues[QUEUE].front().cloned() else {
            let mut directories = [
                CHECKPOINT_CHUNKS_DIRECTORY,
                CHECKPOINTS_DIRECTORY,
                CHUNKS_DIRECTORY,
                HEADS_DIRECTORY,
                RESTORES_DIRECTORY,
                SIGNED_CHANGES_DIRECTORY,
            ];
            directories.sort_unstable_by_key(|directory| format!("{directory}/"));
            for directory in directories {
                let page = self.repository.list_page(directory, cursor, None, PAGE_OBJECTS).await?;
                if !page.is_empty() {
                    self.queues[QUEUE] = page.into_iter().map(|(name, _)| name).collect();
                    return Ok(0);
                }
            }
            let snapshot_count = self.check_snapshots().await?;
            self.needs_snapshot |= self.repository.delete_incomplete_checkpoints().await?;
            self.finish_pass(Part::Snapshots);
            return Ok(snapshot_count * REQUEST_COST_BYTES);
        };
        // Retention may have deleted the object since it was listed.
        let content = self.repository.fetch_raw(&name).await?;
        let size = content.as_ref().map_or(0, Vec::len);
        let is_corrupt = content.is_some_and(|it| self.repository.protection.verify_and_decode(&name, it).is_none());
        if is_corrupt && name.starts_with(RESTORES_DIRECTORY) {
            tracing::error!(object = name, "rewriting a corrupt marker, whose name is its only content");
            self.repository.put(&name, Vec::new()).await?;
        } else if is_corrupt {
            tracing::error!(object = name, "deleting a corrupt object, so that the next backup stores it again");
            self.repository.delete(vec![name.clone()]).await?;
            self.check_snapshots().await?;
            self.repository.delete_incomplete_checkpoints().await?;
            self.needs_snapshot = true;
        }
        self.queues[QUEUE].pop_front();
        self.advance(Part::Snapshots, name);
        Ok(size)
    }

    /// Counts the snapshots that cannot be restored, and returns the number of all snapshots.
    pub(crate) async fn check_snapshots(&mut self) -> Result<usize, RepositoryFault> {
        let (snapshots, mut incomplete) = (self.repository.snapshots().await?, Vec::new());
        let is_stored = self.repository.stored_file_predicate().await?;
        for snapshot in &snapshots {
            let manifest = self.repository.intact_manifest(snapshot).await?;
            if !manifest.is_some_and(|it| it.snapshot_manifest().files().iter().all(&is_stored)) {
                incomplete.push(*snapshot);
            }
        }
        // Ignore the snapshots that retention has deleted in the meantime.
        let remaining = if incomplete.is_empty() { Vec::new() } else { self.repository.snapshots().await? };
        incomplete.retain(|snapshot| remaining.contains(snapshot));
        self.needs_snapshot |= !incomplete.is_empty() && incomplete.last() == remaining.last();
        self.record.incomplete_snapshot_count = saturating::to_u64(incomplete.len());
        Ok(snapshots.len())
    }
}
