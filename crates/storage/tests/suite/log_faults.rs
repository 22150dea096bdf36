//! Tests that the log reports corruption as a fault that names the location, and never returns wrong data.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures::executor::block_on;
use storage::{LogBatch, LogEngine, LogOptions, MetaKey, SegmentLog, StorageFault};

/// The block size in which segments are written. A segment's header is in its first block.
const BLOCK_BYTES: usize = 4096;

fn open(path: &Path) -> Result<SegmentLog, StorageFault> {
    let options = LogOptions { segment_bytes: 3 * BLOCK_BYTES, ..LogOptions::default() };
    SegmentLog::open(path, b"cluster a, node 1", options)
}

/// Creates a log with entries 1 to 9 in three segments, syncing each entry separately.
fn log_with_nine_entries(path: &Path) -> SegmentLog {
    let log = open(path).unwrap();
    for index in 1..=9 {
        let vote = format!("vote {index}");
        block_on(log.append(LogBatch::new().put(index, vec![7; 1_200]).put_meta(MetaKey::Vote, vote))).unwrap();
    }
    log
}

fn create_closed_log(path: &Path) {
    drop(log_with_nine_entries(path));
}

/// Returns the paths of the log's segment files, oldest first.
fn segment_paths(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(path.join("segments")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Copies the log's directory, which yields the state that a crash would leave now.
fn crash_image(path: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("segments")).unwrap();
    for name in ["IDENTITY", "FORMAT"] {
        fs::copy(path.join(name), copy.path().join(name)).unwrap();
    }
    for file in segment_paths(path) {
        fs::copy(&file, copy.path().join("segments").join(file.file_name().unwrap())).unwrap();
    }
    copy
}

fn edit_file(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut content = fs::read(file).unwrap();
    change(&mut content);
    fs::write(file, content).unwrap();
}

/// Returns the length of a segment file, excluding its trailing zero bytes.
fn used_bytes(file: &Path) -> usize {
    fs::read(file).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1
}

type RecoveredContent = (Vec<(u64, Bytes)>, Option<Bytes>);

fn read_entries_and_vote(log: &SegmentLog) -> Result<RecoveredContent, StorageFault> {
    Ok((log.read(0..u64::MAX, usize::MAX)?, log.meta(MetaKey::Vote)?))
}

#[test]
fn a_flipped_byte_in_a_closed_log_never_yields_wrong_data() {
    let root = tempfile::tempdir().unwrap();
    create_closed_log(root.path());
    let expected = read_entries_and_vote(&open(crash_image(root.path()).path()).unwrap()).unwrap();
    assert_eq!(expected.0.len(), 9);
    assert_eq!(expected.1.as_deref(), Some(&b"vote 9"[..]));
    let mut detected = 0;
    for number in 0..segment_paths(root.path()).len() {
        for position in (0..used_bytes(&segment_paths(root.path())[number])).step_by(61) {
            let copy = crash_image(root.path());
            edit_file(&segment_paths(copy.path())[number], |content| content[position] ^= 0x10);
            match open(copy.path()).and_then(|log| read_entries_and_vote(&log)) {
                Ok(recovered) => assert_eq!(recovered, expected, "segment {number}, byte {position}"),
                Err(StorageFault::Corruption { .. }) => detected += 1,
                Err(other) => panic!("segment {number}, byte {position}: {other:?}"),
            }
        }
    }
    assert!(detected > 100, "only {detected} flips were noticed");
}

#[test]
fn corruption_in_an_open_log_is_reported_with_the_entry_and_the_file() {
    let root = tempfile::tempdir().unwrap();
    let log = log_with_nine_entries(root.path());
    let first = segment_paths(root.path())[0].clone();
    let offset = fs::read(&first).unwrap().windows(100).position(|window| window == [7; 100]).unwrap();
    edit_file(&first, |content| content[offset + 50] ^= 1);
    let StorageFault::Corruption { location, corrupt_item: subject, .. } = log.read(1..4, usize::MAX).unwrap_err()
    else {
        panic!("expected a corruption fault")
    };
    assert_eq!((subject.as_str(), location), ("log entry 1", first));
    assert_eq!(log.read(2..10, usize::MAX).unwrap().len(), 8);
    let message = log.read(1..2, usize::MAX).unwrap_err().to_string();
    assert!(message.contains("needs a new node"), "{message}");
}

#[test]
fn a_torn_last_write_loses_only_its_own_batch() {
    let root = tempfile::tempdir().unwrap();
    let log = log_with_nine_entries(root.path());
    let last = segment_paths(root.path()).len() - 1;
    let begin = used_bytes(&segment_paths(root.path())[last]).next_multiple_of(8);
    block_on(log.append(LogBatch::new().put(10, vec![9; 1_000]).put(11, vec![9; 1_000]))).unwrap();
    let end = used_bytes(&segment_paths(root.path())[last]);
    assert!(end > begin + 2_000, "the batch follows the others");
    for cut in (begin..end).step_by(97) {
        let copy = crash_image(root.path());
        edit_file(&segment_paths(copy.path())[last], |content| content[cut..].fill(0));
        let log = open(copy.path()).unwrap();
        assert_eq!(log.index_bounds().unwrap(), Some((1, 9)), "cut at {cut}");
        assert_eq!(read_entries_and_vote(&log).unwrap().1.as_deref(), Some(&b"vote 9"[..]));
        block_on(log.append(LogBatch::new().put(10, "again"))).unwrap();
        drop(log);
        let log = open(copy.path()).unwrap();
        assert_eq!(log.read(9..20, usize::MAX).unwrap()[1], (10, Bytes::from_static(b"again")), "cut at {cut}");
    }
    let copy = crash_image(root.path());
    drop(log);
    assert_eq!(open(copy.path()).unwrap().index_bounds().unwrap(), Some((1, 11)));
}

#[test]
fn stale_frames_after_the_last_write_are_never_read() {
    let root = tempfile::tempdir().unwrap();
    let log = log_with_nine_entries(root.path());
    let copy = crash_image(root.path());
    drop(log);
    let last = segment_paths(copy.path()).pop().unwrap();
    let end = used_bytes(&last);
    // Simulate stale data by copying the segment's complete frames to the space after its last write.
    edit_file(&last, |content| {
        let frames = content[..end].to_vec();
        content[end.next_multiple_of(8)..][..frames.len()].copy_from_slice(&frames);
    });
    assert_eq!(open(copy.path()).unwrap().index_bounds().unwrap(), Some((1, 9)));
}

#[test]
fn an_invalid_frame_before_a_valid_frame_is_corruption() {
    let root = tempfile::tempdir().unwrap();
    create_closed_log(root.path());
    let copy = crash_image(root.path());
    let last = segment_paths(copy.path()).pop().unwrap();
    let offset = fs::read(&last).unwrap().windows(100).position(|window| window == [7; 100]).unwrap();
    edit_file(&last, |content| content[offset] ^= 1);
    let fault = open(copy.path()).unwrap_err();
    assert!(matches!(&fault, StorageFault::Corruption { location, .. } if *location == last), "{fault:?}");
    assert!(fault.to_string().contains("later writes follow it"), "{fault}");
}

#[test]
fn a_missing_segment_is_a_fault() {
    let root = tempfile::tempdir().unwrap();
    create_closed_log(root.path());
    let count = segment_paths(root.path()).len();
    assert!(count >= 3, "the test needs a middle segment");
    for missing in 0..count - 1 {
        let copy = crash_image(root.path());
        fs::remove_file(&segment_paths(copy.path())[missing]).unwrap();
        let fault = open(copy.path()).unwrap_err();
        let is_expected_fault = if missing == 0 {
            matches!(fault, StorageFault::MissingEntry { index: 1, first_index: 1, end_index: 10, .. })
        } else {
            matches!(fault, StorageFault::Corruption { .. }) && fault.to_string().contains("is followed by segment")
        };
        assert!(is_expected_fault, "{missing}: {fault:?}");
    }
    let copy = crash_image(root.path());
    segment_paths(copy.path()).iter().for_each(|file| fs::remove_file(file).unwrap());
    assert!(open(copy.path()).unwrap_err().to_string().contains("it has no segment"));
}

#[test]
fn a_misnamed_segment_is_a_fault_but_an_equivalent_one_is_read() {
    let root = tempfile::tempdir().unwrap();
    create_closed_log(root.path());
    let files = segment_paths(root.path());
    let copy = crash_image(root.path());
    fs::copy(&files[0], &segment_paths(copy.path())[1]).unwrap();
    assert!(open(copy.path()).unwrap_err().to_string().contains("it is the header of segment 1"));

    let other = tempfile::tempdir().unwrap();
    create_closed_log(other.path());
    let copy = crash_image(root.path());
    fs::copy(&segment_paths(other.path())[0], &segment_paths(copy.path())[0]).unwrap();
    let log = open(copy.path()).and_then(|log| read_entries_and_vote(&log));
    // The substituted segment has valid frames and the same content, so the substitution cannot be detected.
    assert!(log.is_ok_and(|(entries, _)| entries.len() == 9));
}
