//! The log in plain files: a writer thread makes each group of queued batches durable with one write and one sync.
//!
//! The directory `segments` holds preallocated files with ascending numbers, of which only the last is written. A group
//! of batches is one frame, so it is atomic. The position of each entry is indexed in memory, and the index is rebuilt
//! from the remaining segments when the log is opened. Each start of the process begins a new segment, whose header
//! records where the previous segment ended; data after that point is never read again. Segments are removed oldest
//! first, once all their entries are purged.
//!
//! A frame is written only after the previous frame was synced. An invalid frame that is followed by a valid frame is
//! therefore corruption, and is reported as a fault. An invalid last frame in the last segment is a torn write that was
//! never acknowledged, so it is ignored. A clean shutdown appends an empty frame, so that later corruption cannot be
//! mistaken for a torn write. An empty frame also follows every vote before the vote is acknowledged, because a node
//! that lost its vote could vote twice.

mod file;
mod frame;
mod positions;
mod reclaimer;
mod recovery;
mod scrub;

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    hash::{BuildHasher, RandomState},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc, MutexGuard,
        mpsc::{self, Receiver, SyncSender},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use seams::priority::Priority;
use seams::stages::Stage;
use seams::sync::Mutex;
use tokio::sync::oneshot;

use self::file::{ActiveSegment, SegmentHeader};
use self::positions::{RecordDiskPosition, RecordDiskPositions};
use self::reclaimer::SegmentReclaimer;
use super::{LogBatch, LogEngine, LogIndexRange, LogMetrics, LogOp, MetaKey};
use crate::{
    ScrubItem, StorageFault,
    directory::{self, LockedDirectory},
    fault::StickyWriteFault,
    record,
};

const FORMAT: &str = "seriatim-log 2\n";
const SEGMENTS_DIRECTORY: &str = "segments";
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The segment size and the write queue limits of a [`SegmentLog`].
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// The size of a segment file, in bytes. Disk space is allocated and freed in this unit. A write that exceeds this
    /// size gets a larger segment of its own. Segments are smaller on a nearly full disk.
    pub segment_bytes: usize,
    /// The maximum number of batches queued for the writer thread, which bounds memory use. A caller that finds the
    /// queue full waits for one sync.
    pub queued_batches_max: usize,
    /// The payload size at which a group commit stops taking more batches, so that each sync stays short.
    pub group_commit_bytes_max: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, queued_batches_max: 4096, group_commit_bytes_max: 32 << 20 }
    }
}

/// A [`LogEngine`] backed by segment files. Dropping it blocks until the queued batches are written and the writer
/// thread has exited.
pub struct SegmentLog {
    inner: Arc<SegmentLogInner>,
    queue: Option<SyncSender<WriteRequest>>,
    writer: Option<JoinHandle<()>>,
}

/// State shared by readers and the writer thread.
#[derive(Debug)]
struct SegmentLogInner {
    directory: LockedDirectory,
    durable_log: Mutex<DurableLog>,
    sticky_write_fault: StickyWriteFault,
}

/// The in-memory index and metadata of the log's contents, as of the last sync.
#[derive(Debug, Default)]
struct DurableLog {
    index_range: LogIndexRange,
    metadata_by_key: BTreeMap<MetaKey, Bytes>,
    record_disk_positions: RecordDiskPositions,
    segments_by_number: BTreeMap<u64, Segment>,
    metrics: LogMetrics,
}

/// A segment file that is open for reading, with its metadata.
#[derive(Debug)]
struct Segment {
    path: PathBuf,
    file: Arc<File>,
    /// The highest index of an entry in this segment.
    highest_index: Option<u64>,
    salt: u64,
    /// The offset just past the segment's last durable frame.
    end_offset: usize,
}

struct WriteRequest {
    batch: LogBatch,
    reply: oneshot::Sender<Result<(), StorageFault>>,
}

/// State that the writer thread owns.
#[derive(Debug)]
struct SegmentWriter {
    log: Arc<SegmentLogInner>,
    segments_directory: PathBuf,
    active_segment: ActiveSegment,
    options: LogOptions,
    reclaimer: SegmentReclaimer,
}

impl SegmentLog {
    /// Opens the log of this node, creating it if the directory is empty or missing.
    ///
    /// `identity` names the cluster and the node. A directory belongs permanently to the identity that created it.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node or has an unknown format, or its content is corrupt or
    /// incomplete.
    pub fn open(path: &Path, identity: &[u8], options: LogOptions) -> Result<Self, StorageFault> {
        let (writer, shared) = SegmentWriter::open(path, identity, options)?;
        let (queue, inbox) = mpsc::sync_channel(options.queued_batches_max);
        let thread = thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || writer.run(&inbox))
            .map_err(|error| StorageFault::from_io(error, "starting the log's writer thread", path))?;
        Ok(Self { inner: shared, queue: Some(queue), writer: Some(thread) })
    }

    /// Checks the small files that are read only when the log is opened. Describes each faulty file and its remedy.
    pub fn startup_file_problems(&self) -> Vec<String> {
        self.inner.directory.startup_file_problems()
    }
}

impl LogEngine for SegmentLog {
    fn append(&self, batch: LogBatch) -> BoxFuture<'static, Result<(), StorageFault>> {
        let (reply, outcome) = oneshot::channel();
        if let Some(queue) = &self.queue {
            // If the writer thread has exited, the request is dropped and the future resolves to `EngineClosed`.
            drop(queue.send(WriteRequest { batch, reply }));
        }
        outcome.map(|received| received.unwrap_or(Err(StorageFault::EngineClosed))).boxed()
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StorageFault> {
        let locations = self.inner.lock_durable_log().locate_records(range, bytes_max);
        locations.into_iter().map(|record| Ok((record.index, record.read()?))).collect()
    }

    fn index_bounds(&self) -> Result<Option<(u64, u64)>, StorageFault> {
        Ok(self.inner.lock_durable_log().index_range.first_and_last())
    }

    fn meta(&self, key: MetaKey) -> Result<Option<Bytes>, StorageFault> {
        Ok(self.inner.lock_durable_log().metadata_by_key.get(&key).cloned())
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        directory::disk_usage(self.inner.directory.path())
    }

    fn scrub_items(&self) -> Vec<ScrubItem> {
        scrub::scrub_items(&self.inner)
    }

    fn metrics(&self) -> LogMetrics {
        self.inner.lock_durable_log().metrics
    }
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(writer) = self.writer.take() {
            // If the writer thread panicked, the panic hook has already reported it, and every append fails.
            drop(writer.join());
        }
    }
}

impl fmt::Debug for SegmentLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let durable_log = self.inner.lock_durable_log();
        formatter
            .debug_struct("SegmentLog")
            .field("directory", &self.inner.directory)
            .field("extent", &durable_log.index_range)
            .field("stats", &durable_log.metrics)
            .finish_non_exhaustive()
    }
}

impl SegmentLogInner {
    fn lock_durable_log(&self) -> MutexGuard<'_, DurableLog> {
        self.durable_log.lock()
    }
}

/// The file and position from which a log record can be read. The open file handle lets the read finish even if the
/// segment is deleted.
struct RecordLocation {
    index: u64,
    position: RecordDiskPosition,
    file: Arc<File>,
    path: PathBuf,
}

impl RecordLocation {
    fn read(&self) -> Result<Bytes, StorageFault> {
        let mut record_bytes = vec![0; usize::try_from(self.position.length).expect("a record fits in memory")];
        self.file
            .read_exact_at(&mut record_bytes, self.position.offset)
            .map_err(|error| StorageFault::from_io(error, "reading the log", &self.path))?;
        record::verify_and_decode(self.index, &Bytes::from(record_bytes)).map_err(|corruption| {
            StorageFault::corruption(&self.path, format!("log entry {}", self.index), corruption.to_string())
        })
    }
}

impl DurableLog {
    /// Locates the records in `range` that the log holds. Stops after the record that brings the total payload to
    /// `bytes_max`.
    fn locate_records(&self, range: Range<u64>, bytes_max: usize) -> Vec<RecordLocation> {
        let (mut locations, mut bytes) = (Vec::new(), 0_usize);
        for index in range.start.max(self.index_range.begin())..range.end.min(self.index_range.end()) {
            let position = self.record_disk_positions.get(index).expect("every entry of the extent has a position");
            let segment = self
                .segments_by_number
                .get(&position.segment_number)
                .expect("a segment stays while an entry in it does");
            locations.push(RecordLocation {
                index,
                position,
                file: Arc::clone(&segment.file),
                path: segment.path.clone(),
            });
            bytes = bytes.saturating_add(record::payload_bytes(position.length));
            if bytes >= bytes_max {
                break;
            }
        }
        locations
    }

    /// Updates the in-memory index and metadata with operations that were written to `segment`. `records` gives the
    /// byte range of each appended entry, in order.
    fn apply<'a>(
        &mut self,
        segment: u64,
        ops: impl Iterator<Item = &'a LogOp>,
        records: impl IntoIterator<Item = Range<usize>>,
    ) {
        let mut records = records.into_iter();
        for op in ops {
            match op {
                LogOp::Put { index, .. } => {
                    let range = records.next().expect("every entry has a position");
                    self.record_disk_positions.put(*index, RecordDiskPosition::new(segment, &range));
                    let highest_index =
                        &mut self.segments_by_number.get_mut(&segment).expect("the segment is open").highest_index;
                    *highest_index = (*highest_index).max(Some(*index));
                }
                LogOp::TruncateFrom(index) => self.record_disk_positions.truncate_from(*index),
                LogOp::PurgeThrough(index) => self.record_disk_positions.purge_through(*index),
                LogOp::PutMeta { key, value } => {
                    // Copy the value, because it is a slice that would keep a much larger buffer in memory.
                    self.metadata_by_key.insert(*key, Bytes::copy_from_slice(value));
                }
            }
        }
        assert!(records.next().is_none(), "every written record belongs to an entry");
    }

    fn add_segment(&mut self, header: &SegmentHeader, path: &Path, end: usize) -> Result<(), StorageFault> {
        let file = File::open(path).map_err(|error| StorageFault::from_io(error, "opening a log segment", path))?;
        let segment = Segment {
            path: path.to_path_buf(),
            file: Arc::new(file),
            highest_index: None,
            salt: header.salt,
            end_offset: end,
        };
        self.segments_by_number.insert(header.number, segment);
        Ok(())
    }

    /// Records that the frames of a segment are durable up to this offset.
    fn set_segment_end_offset(&mut self, number: u64, end: usize) {
        self.segments_by_number.get_mut(&number).expect("the segment is open").end_offset = end;
    }

    /// Builds the header of a new segment from the log's current state.
    fn next_segment_header(&self, number: u64, previous_end: usize) -> SegmentHeader {
        SegmentHeader {
            number,
            salt: RandomState::new().hash_one(number),
            previous_segment_end_offset: u64::try_from(previous_end).expect("a segment is shorter than 2^64 bytes"),
            encoded_index_range: self.index_range.to_bytes(),
            log_metadata_pairs: self.metadata_by_key.iter().map(|(key, value)| (key.code(), value.to_vec())).collect(),
        }
    }
}

impl SegmentWriter {
    fn open(path: &Path, identity: &[u8], options: LogOptions) -> Result<(Self, Arc<SegmentLogInner>), StorageFault> {
        let mut directory = LockedDirectory::open(path, FORMAT, identity)?;
        let segments_directory = path.join(SEGMENTS_DIRECTORY);
        directory::create_durably(&segments_directory)?;
        directory::remove_partial_files(&segments_directory)?;
        let (mut durable, last) =
            Priority::Reduced.run(|| recovery::recover(&segments_directory, directory.is_uninitialised()))?;
        let (number, previous_end) = last.map_or((1, 0), |(number, end)| (number.saturating_add(1), end));
        let header = durable.next_segment_header(number, previous_end);
        // Free the unused part of the last segment first, so that the log can be opened on a full disk.
        if let Some((last, end)) = last {
            file::truncate_finished_segment(&file::segment_path(&segments_directory, last), end)?;
        }
        let active = ActiveSegment::create(&segments_directory, &header, options.segment_bytes, 0)?;
        durable.add_segment(&header, active.path(), active.end_offset())?;
        directory.mark_initialised()?;
        let inner = Arc::new(SegmentLogInner {
            directory,
            durable_log: Mutex::new(durable),
            sticky_write_fault: StickyWriteFault::default(),
        });
        let reclaimer = SegmentReclaimer::start(Arc::clone(&inner))
            .map_err(|error| StorageFault::from_io(error, "starting the log's reclaimer thread", path))?;
        Ok((
            Self { log: Arc::clone(&inner), segments_directory, active_segment: active, options, reclaimer },
            inner,
        ))
    }

    /// Writes queued batches until the queue is closed and drained, and then marks a clean shutdown.
    fn run(mut self, inbox: &Receiver<WriteRequest>) {
        while let Some(group) = next_commit_group(inbox, self.options.group_commit_bytes_max) {
            let _activity = Stage::LogWrite.activity("syncing the log");
            Stage::LogWrite.sample(|| self.commit(group));
        }
        self.close();
    }

    /// Makes a group of batches durable with one write and one sync, then responds to each request.
    fn commit(&mut self, group: Vec<WriteRequest>) {
        let (mut extent, mut metrics) = {
            let durable_log = self.log.lock_durable_log();
            (durable_log.index_range, durable_log.metrics)
        };
        let mut accepted_requests = Vec::with_capacity(group.len());
        for WriteRequest { batch, reply } in group {
            match self.log.sticky_write_fault.check().and_then(|()| extent.after_batch(&batch)) {
                Ok(after) => {
                    extent = after;
                    metrics.record_batch(&batch);
                    accepted_requests.push((batch, reply));
                }
                Err(fault) => respond(reply, Err(fault)),
            }
        }
        let outcome = self.write(&accepted_requests, extent, metrics);
        let outcome = self.log.sticky_write_fault.record_failure(outcome);
        let has_purge = accepted_requests
            .iter()
            .any(|(batch, _)| batch.ops().iter().any(|op| matches!(op, LogOp::PurgeThrough(_))));
        for (_, reply) in accepted_requests {
            respond(reply, outcome.clone());
        }
        if has_purge && outcome.is_ok() {
            self.reclaim_purged_segments();
        }
    }

    fn write(
        &mut self,
        accepted: &[(LogBatch, oneshot::Sender<Result<(), StorageFault>>)],
        extent: LogIndexRange,
        mut metrics: LogMetrics,
    ) -> Result<(), StorageFault> {
        let ops = || accepted.iter().flat_map(|(batch, _)| batch.ops());
        let mut records = Vec::new();
        // A group of empty batches needs no sync, because all earlier batches are already durable.
        if ops().next().is_some() {
            let length = frame::encoded_length(ops());
            if !self.active_segment.has_room_for(length) {
                self.roll_segment(length)?;
            }
            let started_at = Instant::now();
            records = self.active_segment.append(length, ops())?;
            metrics.sync_count += 1;
            metrics.write_durations.record(started_at.elapsed());
        }
        let mut durable_log = self.log.lock_durable_log();
        durable_log.apply(self.active_segment.number(), ops(), records);
        durable_log.set_segment_end_offset(self.active_segment.number(), self.active_segment.end_offset());
        durable_log.index_range = extent;
        let indexed_range = durable_log.record_disk_positions.range();
        let indexed_range = (!indexed_range.is_empty()).then(|| (indexed_range.start, indexed_range.end - 1));
        assert_eq!(indexed_range, extent.first_and_last(), "exactly the entries of the log have positions");
        durable_log.metrics = metrics;
        drop(durable_log);
        if ops().any(|op| matches!(op, LogOp::PutMeta { key: MetaKey::Vote, .. })) {
            self.append_empty_frame()?;
        }
        Ok(())
    }

    /// Continues in a new segment that has space for a frame of `frame_bytes` bytes.
    fn roll_segment(&mut self, frame_bytes: usize) -> Result<(), StorageFault> {
        let header = self
            .log
            .lock_durable_log()
            .next_segment_header(self.active_segment.number().saturating_add(1), self.active_segment.end_offset());
        let next = ActiveSegment::create(&self.segments_directory, &header, self.options.segment_bytes, frame_bytes)?;
        self.log.lock_durable_log().add_segment(&header, next.path(), next.end_offset())?;
        let previous = std::mem::replace(&mut self.active_segment, next);
        file::truncate_finished_segment(previous.path(), previous.end_offset())
    }

    /// Removes the segments whose entries are all purged, oldest first. Reads in progress can finish, because they hold
    /// the file open.
    fn reclaim_purged_segments(&self) {
        let mut durable_log = self.log.lock_durable_log();
        let begin = durable_log.index_range.begin();
        let first_needed = durable_log
            .record_disk_positions
            .get(begin)
            .map_or(self.active_segment.number(), |position| position.segment_number);
        while let Some(oldest) = durable_log.segments_by_number.first_entry() {
            if *oldest.key() == self.active_segment.number()
                || oldest.get().highest_index.is_some_and(|highest_index| highest_index >= begin)
            {
                break;
            }
            assert!(*oldest.key() < first_needed, "a segment is removed only after all its entries are purged");
            // Close the segment's file handle before queuing its removal, because the operating system frees a file's
            // space only when its last handle is closed.
            let path = oldest.remove().path;
            self.reclaimer.remove(path);
        }
    }

    /// Appends an empty frame to mark a clean shutdown. Errors are ignored, because every acknowledged batch is already
    /// durable.
    fn close(&mut self) {
        if self.log.sticky_write_fault.check().is_ok() {
            drop(self.append_empty_frame());
        }
    }

    /// Appends an empty frame, so that corruption of the earlier frames cannot be mistaken for an interrupted write.
    fn append_empty_frame(&mut self) -> Result<(), StorageFault> {
        if self.active_segment.has_room_for(frame::HEADER_BYTES) {
            self.active_segment.append(frame::HEADER_BYTES, std::iter::empty()).map(drop)
        } else {
            self.roll_segment(0)
        }
    }
}

/// Simulates a power cut while `ops` are written, and returns the operations that recovery would read back. The result
/// must be all of `ops` or `None`; anything else is a bug in the log.
///
/// `is_sector_written` returns whether the sector with a given index reached the disk, and `salt` is the segment's
/// random salt. The simulator uses this function because its disks store no real bytes.
#[must_use]
pub fn simulate_torn_write(ops: &[LogOp], salt: u64, is_sector_written: impl Fn(usize) -> bool) -> Option<Vec<LogOp>> {
    let mut content = Vec::new();
    frame::encode(&mut content, salt, ops.iter());
    for (_, sector) in content.chunks_mut(SECTOR_BYTES).enumerate().filter(|(number, _)| !is_sector_written(*number)) {
        sector.fill(0);
    }
    let operations = frame::find_payload(&content, 0, salt)?;
    let found = frame::decode(&Bytes::from(content), operations)?;
    Some(found.into_iter().map(|(op, _)| op).collect())
}

/// Collects the requests for the next group commit: waits for one request, then adds queued requests until their
/// payloads reach `bytes_max`.
fn next_commit_group(inbox: &Receiver<WriteRequest>, bytes_max: usize) -> Option<Vec<WriteRequest>> {
    let first_request = inbox.recv().ok()?;
    let mut bytes = first_request.batch.payload_bytes();
    let mut group = vec![first_request];
    while bytes < bytes_max {
        let Ok(next) = inbox.try_recv() else { break };
        bytes = bytes.saturating_add(next.batch.payload_bytes());
        group.push(next);
    }
    Some(group)
}

fn respond(reply: oneshot::Sender<Result<(), StorageFault>>, outcome: Result<(), StorageFault>) {
    // Ignore a failed send, which means that the caller has dropped the future.
    drop(reply.send(outcome));
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use futures::executor::block_on;

    use super::*;

    fn small_segment_options() -> LogOptions {
        LogOptions { segment_bytes: 16 << 10, ..LogOptions::default() }
    }

    #[test]
    fn batches_that_wait_together_share_one_sync() {
        let root = tempfile::tempdir().unwrap();
        let (writer, shared) = SegmentWriter::open(root.path(), b"test", LogOptions::default()).unwrap();
        let (queue, inbox) = mpsc::sync_channel(64);
        let responses: Vec<_> = (0..50)
            .map(|index| {
                let (reply, outcome) = oneshot::channel();
                queue.send(WriteRequest { batch: LogBatch::new().put(index, "entry"), reply }).unwrap();
                outcome
            })
            .collect();
        drop(queue);
        writer.run(&inbox);
        for response in responses {
            block_on(response).unwrap().unwrap();
        }
        let metrics = shared.lock_durable_log().metrics;
        assert_eq!((metrics.batch_count, metrics.entry_count, metrics.sync_count), (50, 50, 1));
    }

    #[test]
    fn a_full_disk_is_reported_and_leaves_the_log_usable() {
        let root = tempfile::tempdir().unwrap();
        let (mut writer, shared) = SegmentWriter::open(root.path(), b"test", small_segment_options()).unwrap();
        let fault = writer.roll_segment(1 << 50).unwrap_err();
        assert!(matches!(fault, StorageFault::DiskFull { .. } | StorageFault::Io { .. }), "{fault:?}");
        drop((writer, shared));
        let log = SegmentLog::open(root.path(), b"test", small_segment_options()).unwrap();
        assert_eq!(log.index_bounds().unwrap(), None);
    }

    #[test]
    fn a_group_commit_stops_taking_batches_at_its_byte_limit() {
        let (queue, inbox) = mpsc::sync_channel(64);
        for index in 0..5 {
            let (reply, _) = oneshot::channel();
            queue.send(WriteRequest { batch: LogBatch::new().put(index, vec![0; 100]), reply }).unwrap();
        }
        drop(queue);
        let sizes: Vec<_> = std::iter::from_fn(|| next_commit_group(&inbox, 150)).map(|group| group.len()).collect();
        assert_eq!(sizes, [2, 2, 1]);
    }

    #[test]
    fn after_one_failed_write_every_append_fails_with_that_fault() {
        let root = tempfile::tempdir().unwrap();
        let log = SegmentLog::open(root.path(), b"test", LogOptions::default()).unwrap();
        block_on(log.append(LogBatch::new().put(1, "kept"))).unwrap();
        let first = StorageFault::from_io(std::io::Error::other("device gone"), "appending to the log", root.path());
        drop(log.inner.sticky_write_fault.record_failure::<()>(Err(first.clone())));
        for index in [2, 3] {
            let fault = block_on(log.append(LogBatch::new().put(index, "lost"))).unwrap_err();
            assert_eq!(fault.to_string(), first.to_string());
        }
        assert_eq!(log.index_bounds().unwrap(), Some((1, 1)));
        assert_eq!(log.metrics().sync_count, 1);
    }

    #[test]
    fn every_append_after_a_failed_sync_fails() {
        let root = tempfile::tempdir().unwrap();
        let (mut writer, shared) = SegmentWriter::open(root.path(), b"test", LogOptions::default()).unwrap();
        let mut append = |index: u64, record: &'static str, fails: bool| {
            let (reply, outcome) = oneshot::channel();
            let original_file = fails.then(|| writer.active_segment.make_syncs_fail());
            writer.commit(vec![WriteRequest { batch: LogBatch::new().put(index, record), reply }]);
            original_file.into_iter().for_each(|file| writer.active_segment.replace_file(file));
            block_on(outcome).unwrap()
        };
        append(1, "kept", false).unwrap();
        let fault = append(2, "unknown", true).unwrap_err();
        assert!(fault.to_string().contains("syncing the log"), "{fault}");
        // Appends are still refused after the disk recovers, because the data of the failed sync may have been lost
        // silently.
        assert_eq!(append(2, "refused", false).unwrap_err().to_string(), fault.to_string());
        assert_eq!(shared.lock_durable_log().index_range.first_and_last(), Some((1, 1)));
        drop((writer, shared));
        let log = SegmentLog::open(root.path(), b"test", LogOptions::default()).unwrap();
        assert_eq!(log.index_bounds().unwrap(), Some((1, 1)));
    }

    #[test]
    fn a_torn_write_is_read_back_whole_or_not_at_all() {
        let batch = LogBatch::new().put(7, vec![3; 1_500]).put_meta(MetaKey::Vote, "me");
        let torn = |lost: Option<usize>| simulate_torn_write(batch.ops(), 5, |sector| Some(sector) != lost);
        assert_eq!(torn(None).as_deref(), Some(batch.ops()));
        assert!((0..4).all(|sector| torn(Some(sector)).is_none()));
    }

    /// Returns the number and the length in bytes of each segment file.
    fn segment_files(root: &Path) -> Vec<(u64, u64)> {
        let names = directory::list_names(&root.join(SEGMENTS_DIRECTORY)).unwrap();
        let length = |name: &String| std::fs::metadata(root.join(SEGMENTS_DIRECTORY).join(name)).unwrap().len();
        names.iter().map(|name| (file::parse_segment_number(name).unwrap(), length(name))).collect()
    }

    #[test]
    fn segments_grow_only_for_a_large_write_and_are_removed_once_purged() {
        let root = tempfile::tempdir().unwrap();
        let log = SegmentLog::open(root.path(), b"test", small_segment_options()).unwrap();
        for index in 0..10 {
            block_on(log.append(LogBatch::new().put(index, vec![7; 3_000]))).unwrap();
        }
        block_on(log.append(LogBatch::new().put(10, vec![7; 100_000]))).unwrap();
        let numbers: Vec<_> = segment_files(root.path()).into_iter().map(|(number, _)| number).collect();
        assert!(numbers.len() > 3 && numbers[0] == 1, "{numbers:?}");
        let lengths: Vec<_> = segment_files(root.path()).into_iter().map(|(_, length)| length).collect();
        assert!(lengths.iter().rev().skip(1).all(|length| *length <= 16 << 10), "{lengths:?}");
        assert!(*lengths.last().unwrap() > 100_000, "{lengths:?}");
        block_on(log.append(LogBatch::new().purge_through(8))).unwrap();
        assert_eq!(log.read(0..99, usize::MAX).unwrap().len(), 2);
        drop(log); // segments are removed after the append is acknowledged, and before the drop returns
        let remaining: Vec<_> = segment_files(root.path()).into_iter().map(|(number, _)| number).collect();
        assert!(remaining.len() < numbers.len() && remaining.last() >= numbers.last(), "{numbers:?} {remaining:?}");
        let log = SegmentLog::open(root.path(), b"test", small_segment_options()).unwrap();
        assert_eq!(log.index_bounds().unwrap(), Some((9, 10)));
        assert_eq!(log.read(10..11, 0).unwrap()[0].1.len(), 100_000);
    }

    #[test]
    fn no_segment_is_removed_before_an_older_one() {
        let root = tempfile::tempdir().unwrap();
        let log = SegmentLog::open(root.path(), b"test", small_segment_options()).unwrap();
        for index in 0..20 {
            block_on(log.append(LogBatch::new().put(index, vec![7; 3_000]))).unwrap();
        }
        let before = segment_files(root.path());
        assert!(before.len() > 3, "{before:?}");
        // Delete the oldest segment by hand, so that the log's own attempt to remove it fails.
        std::fs::remove_file(file::segment_path(&root.path().join(SEGMENTS_DIRECTORY), 1)).unwrap();
        block_on(log.append(LogBatch::new().purge_through(18))).unwrap();
        drop(log);
        assert_eq!(segment_files(root.path())[0].0, 2);
    }

    #[test]
    fn a_closed_segment_frees_its_unused_space() {
        let root = tempfile::tempdir().unwrap();
        drop(SegmentLog::open(root.path(), b"test", LogOptions::default()).unwrap());
        drop(SegmentLog::open(root.path(), b"test", LogOptions::default()).unwrap());
        assert_eq!(segment_files(root.path()), [(1, 4096), (2, 64 << 20)]);
    }

    #[test]
    fn a_reader_survives_the_removal_of_its_segment() {
        let root = tempfile::tempdir().unwrap();
        let log = SegmentLog::open(root.path(), b"test", small_segment_options()).unwrap();
        for index in 0..20 {
            block_on(log.append(LogBatch::new().put(index, vec![7; 3_000]))).unwrap();
        }
        let found = log.inner.lock_durable_log().locate_records(0..20, usize::MAX);
        block_on(log.append(LogBatch::new().purge_through(18))).unwrap();
        drop(log);
        assert!(!found[0].path.exists());
        assert_eq!(found[0].read().unwrap(), vec![7; 3_000]);
    }
}
