//! CPU quotas for the processes of a local cluster, so that each behaves like a separate, slower machine.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::fault::LocalClusterFault;

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
/// The cgroup CPU period, in microseconds. A process that exhausts its quota pauses for the rest of the period, so the
/// kernel's default of 100 ms would add up to 100 ms to every network hop.
const CPU_PERIOD_MICROS: u32 = 20_000;

/// A cgroup that limits one process. Drop it after the process has exited, or the empty cgroup remains.
#[derive(Debug)]
pub(crate) struct CpuQuota(PathBuf);

impl CpuQuota {
    /// Limits a running process to this percentage of one core.
    pub(crate) fn apply(pid: u32, percent: u16) -> Result<Self, LocalClusterFault> {
        Self::create(Path::new(CGROUP_MOUNT), pid, percent).map_err(|error| {
            LocalClusterFault::SetupRefused(format!(
                "cannot set a CPU quota under {CGROUP_MOUNT}: {error}. Run as root on a host with the cgroup CPU controller \
                 enabled, or omit --cpu-quota"
            ))
        })
    }

    fn create(mount: &Path, pid: u32, percent: u16) -> io::Result<Self> {
        let (name, micros) = (format!("seriatim-{pid}"), CPU_PERIOD_MICROS / 100 * u32::from(percent));
        let (path, limits) = if mount.join("cgroup.controllers").exists() {
            (mount.join(name), vec![("cpu.max", format!("{micros} {CPU_PERIOD_MICROS}"))])
        } else {
            let limits =
                vec![("cpu.cfs_period_us", CPU_PERIOD_MICROS.to_string()), ("cpu.cfs_quota_us", micros.to_string())];
            (mount.join("cpu").join(name), limits)
        };
        fs::create_dir(&path)?;
        let quota = Self(path);
        for (file, value) in limits.into_iter().chain([("cgroup.procs", pid.to_string())]) {
            fs::write(quota.0.join(file), value)?;
        }
        Ok(quota)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            tracing::warn!(%error, "the cgroup {} cannot be removed: remove it with rmdir", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_get_the_quota_and_a_missing_controller_is_an_error() -> io::Result<()> {
        let mount = tempfile::tempdir()?;
        let read = |file: &str| fs::read_to_string(mount.path().join(file));
        assert!(CpuQuota::create(mount.path(), 7, 15).is_err());

        fs::create_dir(mount.path().join("cpu"))?;
        let _first = CpuQuota::create(mount.path(), 7, 15)?;
        assert_eq!([read("cpu/seriatim-7/cpu.cfs_quota_us")?, read("cpu/seriatim-7/cgroup.procs")?], ["3000", "7"]);

        fs::write(mount.path().join("cgroup.controllers"), "cpu")?;
        let _second = CpuQuota::create(mount.path(), 8, 200)?;
        assert_eq!([read("seriatim-8/cpu.max")?, read("seriatim-8/cgroup.procs")?], ["40000 20000", "8"]);
        Ok(())
    }
}
