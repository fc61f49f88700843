//! Finds, signals and reaps descendant processes.

use std::{collections::BTreeMap, fs, path::Path};

use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait},
};

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    pid: i32,
    parent: i32,
    group: i32,
}

impl Stat {
    fn read(directory: &Path) -> Option<Self> {
        Self::parse(&fs::read(directory.join("stat")).ok()?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        // The name can contain any bytes, including parentheses.
        let stat = String::from_utf8_lossy(stat);
        let (pid, rest) = stat.split_once(" (")?;
        // The fields after it begin with the state, parent and group.
        let fields: Vec<_> = rest.rsplit_once(") ")?.1.split(' ').collect();
        let field = |index: usize| fields.get(index)?.parse().ok();
        Some(Self { pid: pid.parse().ok()?, parent: field(1)?, group: field(2)? })
    }
}

/// Returns the ID of this process's group.
pub(super) fn own_group() -> Option<i32> {
    Stat::read(Path::new("/proc/self")).map(|own| own.group)
}

/// Sends `signal` to every process below `root`, but not to `root` itself or to the process group `skipped_group`.
pub(super) fn signal_descendants(root: Pid, signal: Signal, skipped_group: Option<i32>) {
    let mut children: BTreeMap<i32, Vec<Stat>> = BTreeMap::new();
    for stat in fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| Stat::read(&entry.path())) {
        children.entry(stat.parent).or_default().push(stat);
    }

    let mut pending = children.remove(&root.as_raw_nonzero().get()).unwrap_or_default();
    while let Some(process) = pending.pop() {
        pending.extend(children.remove(&process.pid).unwrap_or_default());
        if Some(process.group) != skipped_group
            && let Some(pid) = Pid::from_raw(process.pid)
        {
            // It may have exited since it was listed.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Reaps the children that have exited, and returns whether any remain.
pub(super) fn reap(mut exited: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => exited(pid, status),
            // `ECHILD` means that there are no children. `Ok(None)` means that they are all still running.
            outcome => return outcome.err() != Some(Errno::CHILD),
        }
    }
}

/// Kills every descendant of this process, which must be a *subreaper*: Linux then makes it the parent of its orphaned
/// descendants, so none is left once it has no children.
pub(super) async fn kill_all() {
    while reap(|_, _| {}) {
        signal_descendants(getpid(), Signal::KILL, /* skipped_group */ None);
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Stat;

    #[test]
    fn stat_parsing_handles_any_process_name() {
        for stat in [&b"18 (sh) S 17 16 12 0 -1 0"[..], b"18 (a) Z 1 \xff) R 17 16 12 0 -1 0"] {
            assert_eq!(Stat::parse(stat), Some(Stat { pid: 18, parent: 17, group: 16 }));
        }
        assert_eq!(Stat::parse(b""), None);
    }
}
