//! Checks that a process can write to its directories.
//!
//! Free space alone does not reveal a quota, exhausted inodes, a read-only remount or a hung device. So a background
//! thread also writes and syncs a small unnamed file. Health checks only read the thread's latest result, and never
//! touch the disk.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use seams::sync::Mutex;

use super::HealthReport;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which an unfinished test write is reported as a hung disk.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// The size of the test write. It is one block, so that no file system stores the content in the inode.
const PROBE_BYTES: usize = 4_096;
/// The free space below which a disk is reported as full, because a single bundle or database commit may not fit.
const DISK_FULL_THRESHOLD_BYTES: u64 = 1 << 20;
/// The free space, in bytes, below which the low disk space warning is raised. The free space must also be below 5% of
/// the capacity (see `CAPACITY_TO_LOW_SPACE_RATIO`).
const LOW_SPACE_THRESHOLD_BYTES: u64 = 1 << 30;
const CAPACITY_TO_LOW_SPACE_RATIO: u64 = 20;

/// The free space and capacity of a file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    /// The space that an unprivileged process can still use.
    pub available_bytes: u64,
    /// The size of the file system.
    pub capacity_bytes: u64,
}

impl DiskSpace {
    /// Reads the free space and capacity of a directory's file system. Returns `None` if no size is reported, as on
    /// some network file systems.
    #[must_use]
    pub fn read(directory: &Path) -> Option<Self> {
        let statistics = rustix::fs::statvfs(directory).ok().filter(|statistics| statistics.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
        Some(Self { available_bytes: bytes(statistics.f_bavail), capacity_bytes: bytes(statistics.f_blocks) })
    }
}

/// The latest results of the disk checks for a directory. Empty until a directory is watched.
#[derive(Debug, Default)]
pub(super) struct DiskProbe(Mutex<DiskProbeResults>);

#[derive(Debug, Default)]
struct DiskProbeResults {
    /// The free space and capacity of the probed file system that has the least free space.
    space: Option<DiskSpace>,
    disk_full_message: Option<String>,
    low_space_message: Option<String>,
    unwritable_message: Option<String>,
    /// The directory and start time of the probe in flight.
    probe_in_flight: Option<(PathBuf, Instant)>,
}

impl DiskProbe {
    /// Starts a thread that probes `directory` periodically until the last reference to this probe is dropped.
    pub(super) fn watch(self: &Arc<Self>, directory: &Path, subdirectories: &'static [&str]) -> io::Result<()> {
        // Check the free space now, so that a process on a full disk does not appear ready before the first probe
        // finishes.
        let space = DiskSpace::read(directory);
        self.lock_results().record(directory, space, Ok(()));
        let (probe, directory) = (Arc::downgrade(self), directory.to_owned());
        let run = move || {
            while probe.upgrade().map(|probe| probe.probe_directories(&directory, subdirectories)).is_some() {
                std::thread::sleep(PROBE_INTERVAL);
            }
        };
        std::thread::Builder::new().name("disk-probe".to_owned()).spawn(run).map(drop)
    }

    pub(super) fn space(&self) -> Option<DiskSpace> {
        self.lock_results().space
    }

    pub(super) fn add_conditions(&self, report: &mut HealthReport, now: Instant) {
        let findings = self.lock_results();
        let hung = findings.probe_in_flight.as_ref().filter(|(_, since)| now.duration_since(*since) > PROBE_TIMEOUT);
        let hung = hung.map(|(directory, _)| {
            format!("a write to {} has not finished within {PROBE_TIMEOUT:?}. Check the disk", directory.display())
        });
        report.add_not_ready_condition("disk_full", findings.disk_full_message.clone());
        report.add_not_ready_condition("disk_unwritable", hung.or_else(|| findings.unwritable_message.clone()));
        report.add_warning_condition("disk_low", findings.low_space_message.clone());
    }

    fn probe_directories(&self, root: &Path, subdirectories: &[&str]) {
        let (mut findings, mut devices) = (DiskProbeResults::default(), BTreeSet::new());
        for directory in std::iter::once(root.to_owned()).chain(subdirectories.iter().map(|name| root.join(name))) {
            self.lock_results().probe_in_flight = Some((directory.clone(), Instant::now()));
            let write_result = write_test_file(&directory, &mut devices);
            if directory == root || directory.exists() {
                findings.record(&directory, DiskSpace::read(&directory), write_result);
            }
        }
        *self.lock_results() = findings;
    }

    fn lock_results(&self) -> MutexGuard<'_, DiskProbeResults> {
        self.0.lock()
    }
}

impl DiskProbeResults {
    fn record(&mut self, directory: &Path, space: Option<DiskSpace>, write_result: io::Result<()>) {
        self.space = self.space.into_iter().chain(space).min_by_key(|space| space.available_bytes);
        let directory = directory.display();
        let shortage =
            |state: &str| format!("the disk holding {directory} is {state}. Free some space or enlarge the volume");
        let (finding, message) = match (write_result, space) {
            (Err(error), _) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                (&mut self.disk_full_message, shortage("full"))
            }
            (Err(error), _) => (
                &mut self.unwritable_message,
                format!("{directory} cannot be written: {error}. Check the disk, the mount and the permissions"),
            ),
            (Ok(()), Some(space)) if space.available_bytes < DISK_FULL_THRESHOLD_BYTES => {
                (&mut self.disk_full_message, shortage("full"))
            }
            (Ok(()), Some(space))
                if space.available_bytes
                    < LOW_SPACE_THRESHOLD_BYTES.min(space.capacity_bytes / CAPACITY_TO_LOW_SPACE_RATIO) =>
            {
                (
                    &mut self.low_space_message,
                    shortage(&format!("nearly full ({} MiB free)", space.available_bytes >> 20)),
                )
            }
            (Ok(()), _) => return,
        };
        finding.get_or_insert(message);
    }
}

/// Creates a test file in `directory`, and writes and syncs it once per device. The file is unnamed, so a crash leaves
/// nothing behind.
fn write_test_file(directory: &Path, synced_devices: &mut BTreeSet<u64>) -> io::Result<()> {
    let mut file = create_unnamed_file(directory)?;
    if synced_devices.insert(file.metadata()?.dev()) {
        file.write_all(&[1; PROBE_BYTES])?;
        file.sync_data()?;
    }
    Ok(())
}

/// Creates a file in `directory` that disappears when it is closed.
///
/// # Errors
/// If the directory cannot be written.
pub fn create_unnamed_file(directory: &Path) -> io::Result<File> {
    match rustix::fs::open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::WUSR) {
        // Fall back to creating and unlinking a named file, because some file systems, such as NFS, do not support
        // `O_TMPFILE`.
        Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL) => {
            let path = directory.join(".write-test");
            let file = File::create(&path)?;
            fs::remove_file(path).map(|()| file)
        }
        opened => Ok(opened?.into()),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn active_conditions(probe: &DiskProbe, now: Instant) -> Vec<&'static str> {
        let mut report = HealthReport::default();
        probe.add_conditions(&mut report, now);
        report.active_conditions().map(|condition| condition.name).collect()
    }

    #[test]
    fn free_space_and_write_errors_raise_conditions() {
        for (available, error, expected) in [
            (1 << 31, None, &[][..]),
            (1 << 29, None, &["disk_low"]),
            (1 << 19, None, &["disk_full"]),
            (1 << 31, Some(ErrorKind::QuotaExceeded), &["disk_full"]),
            (1 << 31, Some(ErrorKind::StorageFull), &["disk_full"]),
            (1 << 31, Some(ErrorKind::ReadOnlyFilesystem), &["disk_unwritable"]),
        ] {
            let (probe, space) =
                (DiskProbe::default(), DiskSpace { available_bytes: available, capacity_bytes: 1 << 40 });
            probe.lock_results().record(Path::new("data"), Some(space), error.map_or(Ok(()), |kind| Err(kind.into())));
            assert_eq!(active_conditions(&probe, Instant::now()), expected, "{available} {error:?}");
        }
    }

    #[test]
    fn a_hung_write_fails_readiness() {
        let (probe, since) = (DiskProbe::default(), Instant::now());
        probe.lock_results().probe_in_flight = Some(("data".into(), since));
        assert!(active_conditions(&probe, since + PROBE_TIMEOUT).is_empty());
        assert_eq!(active_conditions(&probe, since + PROBE_TIMEOUT * 2), ["disk_unwritable"]);
    }

    #[test]
    fn a_missing_directory_is_reported_as_unwritable_until_it_is_created() {
        let (probe, parent) = (DiskProbe::default(), tempfile::tempdir().unwrap());
        let directory = parent.path().join("data");
        probe.probe_directories(&directory, &["optional"]);
        assert_eq!(active_conditions(&probe, Instant::now()), ["disk_unwritable"]);
        fs::create_dir(&directory).unwrap();
        probe.probe_directories(&directory, &["optional"]);
        assert!(!active_conditions(&probe, Instant::now()).contains(&"disk_unwritable"));
        assert_eq!(directory.read_dir().unwrap().count(), 0);
    }
}
