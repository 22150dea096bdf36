//! A node's storage: either a dedicated file system, which supports disk fault injection, or a plain directory.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::rng::SeededRng;

/// Size of a node's file system; its image is sparse.
const IMAGE_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// The file extension of disk images. An image is named `<node>.<pid>.image`, where `pid` is the test runner's process
/// id.
const IMAGE_EXTENSION: &str = "image";
/// The file system's block size, which is the smallest allocation used to fill a disk.
const BLOCK_BYTES: u64 = 4096;
/// Directory of the log's segments in a node's data directory.
const LOG_DIRECTORY: &str = "log";
/// A Python script that shuts a mounted file system down as a power cut would, losing unsynced data
/// (`EXT4_IOC_SHUTDOWN` without flushing the journal). Neither the standard library nor the system's tools offer this
/// call.
const POWER_CUT_SCRIPT: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";

/// A node's disk.
#[derive(Debug)]
pub(super) struct LiveDisk {
    /// The mount point, or the plain directory.
    root: PathBuf,
    image: Option<PathBuf>,
}

fn run_command(program: &str, arguments: &[&OsStr]) -> io::Result<()> {
    let output = Command::new(program).args(arguments).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Returns the mount point of every fault test disk on this machine, with the process id of the test runner that
/// created it.
pub(super) fn mounted_disks() -> Vec<(PathBuf, u32)> {
    let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
    let runner = |source: &str| {
        let device = Path::new(source).file_name()?.to_str()?;
        let image = fs::read_to_string(format!("/sys/block/{device}/loop/backing_file")).ok()?;
        let (_, pid) = image.trim_end().strip_suffix(IMAGE_EXTENSION)?.strip_suffix('.')?.rsplit_once('.')?;
        pid.parse::<u32>().ok()
    };
    mounts.into_iter().flatten().filter_map(|mount| Some((mount.mount_point, runner(&mount.mount_source?)?))).collect()
}

/// Unmounts the file systems left behind by runners that exited without cleaning up, and returns their mount points.
/// Thaws them first, because a frozen file system blocks even killed processes.
pub(super) fn unmount_orphaned() -> Vec<PathBuf> {
    let mut unmounted = Vec::new();
    for (root, runner) in mounted_disks() {
        if !Path::new("/proc").join(runner.to_string()).exists() {
            let disk = LiveDisk { root, image: Some(PathBuf::new()) };
            disk.thaw_if_frozen();
            // Unmount lazily, because the aborted run's processes may still be exiting and have open files.
            match run_command("umount", &["--lazy".as_ref(), disk.root.as_os_str()]) {
                Ok(()) => unmounted.push(disk.root),
                Err(error) => tracing::warn!(%error, "a file system left by an aborted run could not be unmounted"),
            }
        }
    }
    unmounted
}

/// Returns the reason why this machine cannot inject disk faults, or `None` if it can.
pub(super) fn unsupported_reason() -> Option<String> {
    let probe = std::env::temp_dir().join(format!("seriatim-chaos-probe-{}", std::process::id()));
    let result = LiveDisk::with_file_system(&probe.join("disk")).and_then(|disk| {
        let cut = disk.cut_power();
        disk.unmount().and(cut)
    });
    if let Err(error) = fs::remove_dir_all(&probe) {
        tracing::debug!(%error, "the probe directory could not be removed");
    }
    result.err().map(|error| error.to_string())
}

impl LiveDisk {
    /// Creates a disk backed by a plain directory.
    pub(super) fn with_plain_directory(root: &Path) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        Ok(Self { root: root.to_owned(), image: None })
    }

    /// Creates and mounts a dedicated file system, backed by an image file next to the mount point.
    pub(super) fn with_file_system(root: &Path) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let image = root.with_extension(format!("{}.{IMAGE_EXTENSION}", std::process::id()));
        File::create(&image)?.set_len(IMAGE_BYTES)?;
        // the nodes run as root, so reserve no blocks for root; otherwise they could still write to a full disk
        let options = ["-q", "-F", "-m", "0"].map(OsStr::new);
        run_command("mkfs.ext4", &[&options[..], &[image.as_os_str()]].concat())?;
        let disk = Self { root: root.to_owned(), image: Some(image) };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> io::Result<()> {
        match &self.image {
            Some(image) => {
                run_command("mount", &["-o".as_ref(), "loop".as_ref(), image.as_os_str(), self.root.as_os_str()])
            }
            None => Ok(()),
        }
    }

    /// Unmounts the file system. No process may still be using it.
    pub(super) fn unmount(&self) -> io::Result<()> {
        if self.image.is_none() {
            return Ok(());
        }
        run_command("umount", &[self.root.as_os_str()])
    }

    /// Thaws the file system if it is frozen. While it is frozen, even a killed process cannot exit.
    pub(super) fn thaw_if_frozen(&self) {
        if self.image.is_some()
            && let Err(error) = self.thaw()
        {
            tracing::trace!(%error, "the disk was not stalled");
        }
    }

    /// The node's data directory.
    pub(super) fn data_directory(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Simulates a power cut: all later I/O on the disk fails, and unsynced data is lost.
    pub(super) fn cut_power(&self) -> io::Result<()> {
        run_command("python3", &["-c".as_ref(), POWER_CUT_SCRIPT.as_ref(), self.root.as_os_str()])
    }

    /// Remounts the file system after a simulated power cut. No process may still be using the disk.
    pub(super) fn restore_power(&self) -> io::Result<()> {
        self.unmount()?;
        self.mount()
    }

    fn filler_path(&self) -> PathBuf {
        self.root.join("filler")
    }

    /// Allocates the space that is free now, but none that the node frees meanwhile.
    pub(super) fn fill(&self) -> io::Result<()> {
        let file = File::options().append(true).create(true).open(self.filler_path())?;
        let free = statvfs(&self.root)?;
        let mut bytes = free.f_bavail * free.f_frsize;
        let end = file.metadata()?.len() + bytes;
        while bytes >= BLOCK_BYTES {
            let length = file.metadata()?.len();
            bytes = bytes.min(end.saturating_sub(length));
            if bytes == 0 {
                break;
            }
            match fallocate(&file, FallocateFlags::empty(), length, bytes) {
                Ok(()) => {}
                Err(Errno::NOSPC) => bytes /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Self::fill`] occupied.
    pub(super) fn remove_filler(&self) -> io::Result<()> {
        fs::remove_file(self.filler_path())
    }

    /// Blocks every write and sync until [`Self::thaw`].
    pub(super) fn freeze(&self) -> io::Result<()> {
        run_command("fsfreeze", &["-f".as_ref(), self.root.as_os_str()])
    }

    /// Unblocks the writes and syncs that [`Self::freeze`] blocked.
    pub(super) fn thaw(&self) -> io::Result<()> {
        run_command("fsfreeze", &["-u".as_ref(), self.root.as_os_str()])
    }

    /// Deletes the node's data.
    pub(super) fn wipe(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.data_directory()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) | Ok(()) => Ok(()),
        }
    }

    /// Flips a random bit in either the log or the tables, with equal probability. Chooses only non-zero bytes, because
    /// preallocated space is zero. Returns the location, or `None` if there is no such byte. No process may be using
    /// the disk.
    pub(super) fn flip_bit(&self, rng: &SeededRng) -> io::Result<Option<FlippedBit>> {
        let root = self.data_directory();
        let filled =
            ledger_files(&root)?.into_iter().filter(|file| fs::metadata(file).is_ok_and(|found| found.len() > 0));
        let (log_files, other_files): (Vec<PathBuf>, Vec<PathBuf>) =
            filled.partition(|file| file.starts_with(root.join(LOG_DIRECTORY)) && !file.ends_with("INTEGRITY"));
        let is_in_log = rng.chance(500);
        let Some(file) = rng.pick(if is_in_log { &log_files } else { &other_files }) else { return Ok(None) };
        let mut content = fs::read(file)?;
        let length = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let start = usize::try_from(rng.next_u64()).unwrap_or_default() % length.max(1);
        let mut written = content.iter_mut().enumerate().skip(start).filter(|(_, byte)| **byte != 0);
        let Some((offset, byte)) = written.next() else { return Ok(None) };
        *byte ^= 1 << rng.between(0..=7);
        fs::write(file, content)?;
        let name = file.strip_prefix(&root).unwrap_or(file).display();
        Ok(Some(FlippedBit { location: format!("{name} at byte {offset}"), is_in_log }))
    }

    /// Flips a bit in one of the running node's current SST files. Returns the location, or `None` if there is no such
    /// file.
    pub(super) fn flip_table_bit(&self, rng: &SeededRng) -> io::Result<Option<String>> {
        let flip = || {
            let ledger = self.data_directory().join("ledger");
            let mut tables = ledger_files(&ledger.join(fs::read_to_string(ledger.join("CURRENT_LEDGER"))?.trim()))?;
            tables.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
            let Some(path) = rng.pick(&tables) else { return Ok(None) };
            let file = File::options().read(true).write(true).open(path)?;
            let (offset, mut byte) = (rng.next_u64() % file.metadata()?.len().max(1), [0]);
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ 1 << rng.between(0..=7)], offset)?;
            file.sync_data()?;
            Ok(path.file_name().map(|name| format!("byte {offset} of {}", name.display())))
        };
        // Tolerate a missing or empty file, because RocksDB creates and deletes files concurrently.
        flip().or_else(|error: io::Error| {
            if [io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof].contains(&error.kind()) {
                Ok(None)
            } else {
                Err(error)
            }
        })
    }
}

/// The location of a flipped bit.
#[derive(Debug)]
pub(super) struct FlippedBit {
    /// The file and the offset, for messages.
    pub(super) location: String,
    /// Whether the bit is in the log, which a node reads completely at startup.
    pub(super) is_in_log: bool,
}

/// The ledger's files below a data directory, without locks, keys and RocksDB's text log.
fn ledger_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if path.is_dir() {
            found.extend(ledger_files(&path)?);
        } else if name != "LOCK" && !name.ends_with(".key") && !name.starts_with("LOG") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
