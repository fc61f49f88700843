//! Derives the default budget from the memory that this process may use.

use std::{fs, path::Path};

use rustix::process::{Resource, getrlimit};

const MIN_DEFAULT_BYTES: u64 = 32 << 20;
const MAX_DEFAULT_BYTES: u64 = 4 << 30;

/// A third of the memory that the block cache leaves. The rest is for Raft's queues, compactions and the allocator.
#[must_use]
pub fn default_budget(block_cache_bytes: usize) -> usize {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let limits = [
        cgroup_limit(&read),
        physical_memory(&read),
        getrlimit(Resource::Data).current,
        getrlimit(Resource::As).current,
    ];
    let limit = limits.into_iter().flatten().min().unwrap_or(u64::MAX);
    let share = limit.saturating_sub(block_cache_bytes as u64) / 3;
    usize::try_from(share.clamp(MIN_DEFAULT_BYTES, MAX_DEFAULT_BYTES)).unwrap_or(usize::MAX)
}

fn physical_memory(read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let info = read(Path::new("/proc/meminfo"))?;
    let kib = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.split_whitespace().next()?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

/// The lowest limit of this process's cgroup and its ancestors, in version 1 or 2.
///
/// A container without a cgroup namespace sees the host's path, but has its own group mounted at the root. The walk ends there.
pub(super) fn cgroup_limit(read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    // A line is `ID:CONTROLLERS:PATH`. Version 2 lists no controllers.
    let limit_of_group = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (mount, files): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };

        let dirs = Path::new(group.trim_start_matches('/')).ancestors();
        let paths = dirs.flat_map(|dir| files.iter().map(move |file| Path::new(mount).join(dir).join(file)));
        paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
    };
    groups.lines().filter_map(limit_of_group).min()
}
