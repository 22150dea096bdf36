//! Measures the free space of a node's volumes.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use rustix::fs::{FallocateFlags, fallocate};
use seams::sync::Mutex;
use service::health::{DiskSpace, create_unnamed_file};

use super::{MEASUREMENT_INTERVAL, reserve_bytes};

/// The free space of the volumes that hold the log and the tables, which may be the same. `None` if it is not known.
#[derive(Debug, Clone, Copy, Default)]
pub struct FreeSpace {
    /// The space of the volume that holds the Raft log.
    pub log: Option<DiskSpace>,
    /// The space of the volume that holds the tables.
    pub tables: Option<DiskSpace>,
}

/// The source of a node's free disk space, which simulations replace.
pub trait SpaceGauge: Debug + Send + Sync {
    /// Returns the latest measurement. Does not block.
    fn free_space(&self) -> FreeSpace;
}

/// Measures real volumes on a thread of its own, because a hung disk would block the caller.
#[derive(Debug)]
pub(crate) struct VolumeGauge(Mutex<FreeSpace>);

impl VolumeGauge {
    /// Measures the volumes of the two directories until the gauge is dropped.
    pub(crate) fn start(log_directory: PathBuf, tables_directory: PathBuf) -> io::Result<Arc<Self>> {
        let gauge = Arc::new(Self(Mutex::default()));
        let watched = Arc::downgrade(&gauge);
        let mut ballast = Ballast::default();
        let run = move || {
            while let Some(gauge) = watched.upgrade() {
                ballast.adjust(&tables_directory);
                let space =
                    FreeSpace { log: DiskSpace::read(&log_directory), tables: DiskSpace::read(&tables_directory) };
                *gauge.0.lock() = space;
                drop(gauge);
                thread::sleep(MEASUREMENT_INTERVAL);
            }
        };
        thread::Builder::new().name("disk-reserve".to_owned()).spawn(run)?;
        Ok(gauge)
    }
}

impl SpaceGauge for VolumeGauge {
    fn free_space(&self) -> FreeSpace {
        *self.0.lock()
    }
}

/// A quarter of the reserve, held in an unnamed file and released if another program takes the rest. The file also
/// disappears when the process ends, which leaves room for a restart.
#[derive(Default)]
struct Ballast(Option<(File, u64)>);

impl Ballast {
    fn adjust(&mut self, directory: &Path) {
        let Some(space) = DiskSpace::read(directory) else { return };
        let reserve = reserve_bytes(space);
        let bytes = reserve / 4;
        // Also release a ballast of the wrong size, after the volume was resized.
        self.0.take_if(|(_, held)| space.available_bytes < reserve / 2 || held.abs_diff(bytes) > bytes / 2);
        if self.0.is_none() && space.available_bytes > reserve * 2 {
            // Keep the file even if the file system cannot preallocate, so that the attempt is not repeated.
            let allocate = |file: &File| {
                let _unsupported = fallocate(file, FallocateFlags::empty(), 0, bytes);
            };
            self.0 = create_unnamed_file(directory).ok().inspect(allocate).map(|file| (file, bytes));
        }
    }
}
