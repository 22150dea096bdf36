//! The free space of a simulated disk, which shrinks as its node writes to the log.

use std::io;

use node::disk_reserve::{DiskSpace, FreeSpace, SpaceGauge};
use seams::saturating;
use storage::StorageFault;

use super::{DiskConditions, write_error};

const CAPACITY_BYTES: u64 = 512 << 20;
/// The free space below which a node with a simulated disk is below its reserve.
pub const DISK_RESERVE_BYTES: u64 = CAPACITY_BYTES / 8;

/// The space that is left on a nearly full disk.
#[derive(Debug, Clone, Copy)]
pub struct SpaceLimit {
    /// The free space.
    pub available_bytes: u64,
    /// The space that each byte of the log takes. It is large, so that small workloads can fill a disk.
    pub bytes_per_log_byte: u64,
}

impl DiskConditions {
    /// Limits the free space, or lifts the limit. The limit survives node restarts.
    pub fn limit_space(&self, limit: Option<SpaceLimit>) {
        self.state().space_limit = limit;
    }

    /// Whether the node has written more than the limited space can hold.
    pub fn has_used_up_space(&self) -> bool {
        self.state().space_limit.is_some_and(|limit| limit.available_bytes == 0)
    }

    /// Takes the space for a write to the log, and fails if there is not enough.
    pub(super) fn take_space(&self, disk: &str, log_bytes: usize) -> Result<(), StorageFault> {
        if let Some(limit) = &mut self.state().space_limit {
            let bytes = saturating::to_u64(log_bytes) * limit.bytes_per_log_byte;
            limit.available_bytes = limit.available_bytes.saturating_sub(bytes);
        }
        if self.has_used_up_space() { Err(write_error(disk, io::ErrorKind::StorageFull)) } else { Ok(()) }
    }
}

impl SpaceGauge for DiskConditions {
    fn free_space(&self) -> FreeSpace {
        let available_bytes = self.state().space_limit.map_or(CAPACITY_BYTES, |limit| limit.available_bytes);
        let space = Some(DiskSpace { available_bytes, capacity_bytes: CAPACITY_BYTES });
        FreeSpace { log: space, tables: space }
    }
}
