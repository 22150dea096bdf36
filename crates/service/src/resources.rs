//! Detects the memory and CPU cores available to this process, taking cgroup limits into account.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;

/// Returns the number of CPU cores available to the process, taking its CPU quota into account.
#[must_use]
pub fn available_cores() -> NonZeroUsize {
    std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)
}

/// Returns the memory that the process may use, in bytes, if the kernel reports it.
#[must_use]
pub fn memory_limit_bytes() -> Option<usize> {
    read_memory_limit(|path| fs::read_to_string(path).ok())
}

fn read_memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let machine = read(Path::new("/proc/meminfo"))?;
    let kibibytes: usize = machine.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    let mut lowest = kibibytes.saturating_mul(1_024);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let limit = |group: &Path| read(&Path::new(root).join(group).join(file))?.trim().parse().ok();
        lowest = Path::new(group.trim_start_matches('/')).ancestors().filter_map(limit).fold(lowest, usize::min);
    }
    Some(lowest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_is_the_lowest_of_the_machine_and_all_enclosing_cgroups() {
        for (groups, file, limit, expected) in [
            ("0::/", "memory.max", "max\n", 8_192),
            ("0::/", "memory.max", "4000\n", 4_000),
            ("0::/system.slice/node.service", "system.slice/memory.max", "3000\n", 3_000),
            ("5:cpu:/\n4:memory:/docker/1", "memory/memory.limit_in_bytes", "2000\n", 2_000),
            ("4:memory:/", "memory/memory.limit_in_bytes", "9223372036854771712\n", 8_192),
        ] {
            let file = format!("/sys/fs/cgroup/{file}");
            let files = [("/proc/meminfo", "MemTotal:  8 kB\n"), ("/proc/self/cgroup", groups), (&file, limit)];
            let read = |path: &Path| Some(files.iter().find(|(name, _)| Path::new(name) == path)?.1.to_owned());
            assert_eq!(read_memory_limit(read), Some(expected), "{groups}");
        }
    }
}
