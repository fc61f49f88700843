//! Finds, signals and reaps descendant processes.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait},
};

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    pub(super) name: String,
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
    has_terminal: bool,
}

/// One end of a pipe that a process has open.
pub(super) struct PipeEnd {
    /// The pipe's device and inode.
    pub(super) pipe: (u64, u64),
    pub(super) is_writer: bool,
    pub(super) is_standard_input: bool,
}

impl Process {
    pub(super) fn own() -> Option<Self> {
        Self::read(Path::new("/proc/self"))
    }

    fn read(directory: &Path) -> Option<Self> {
        Self::parse(&fs::read(directory.join("stat")).ok()?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        // The name can contain any bytes, including parentheses.
        let stat = String::from_utf8_lossy(stat);
        let (pid, rest) = stat.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(") ")?;
        // The first field after it is the state.
        let fields: Vec<_> = rest.split(' ').collect();
        let field = |index: usize| fields.get(index)?.parse::<i32>().ok();
        Some(Self {
            pid: pid.parse().ok()?,
            name: name.to_owned(),
            parent: field(1)?,
            group: field(2)?,
            session: field(3)?,
            has_terminal: field(4)? != 0,
        })
    }

    /// Returns the command line, which is empty once the process has exited.
    pub(super) fn arguments(&self) -> Vec<String> {
        let line = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&line).split_terminator('\0').map(str::to_owned).collect()
    }

    pub(super) fn pipe_ends(&self) -> Vec<PipeEnd> {
        let pipe_end = |link: fs::DirEntry| {
            let file = fs::metadata(link.path()).ok().filter(|file| file.file_type().is_fifo())?;
            // The permissions of the link show how the file was opened.
            let is_writer = !link.metadata().ok()?.permissions().readonly();
            Some(PipeEnd { pipe: (file.dev(), file.ino()), is_writer, is_standard_input: link.file_name() == "0" })
        };
        fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten().filter_map(pipe_end).collect()
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid) {
            // It may have exited since it was listed.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Whether this process has a controlling terminal.
pub(super) fn has_terminal() -> bool {
    Process::own().is_some_and(|own| own.has_terminal)
}

fn all() -> impl Iterator<Item = Process> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| Process::read(&entry.path()))
}

pub(super) fn children(parent: Pid) -> Vec<Process> {
    all().filter(|process| process.parent == parent.as_raw_nonzero().get()).collect()
}

/// Lists the processes below `root`, each after its parent.
pub(super) fn descendants(root: Pid) -> Vec<Process> {
    let mut by_parent: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in all() {
        by_parent.entry(process.parent).or_default().push(process);
    }

    let mut found = Vec::new();
    let mut pending = by_parent.remove(&root.as_raw_nonzero().get()).unwrap_or_default();
    while let Some(process) = pending.pop() {
        pending.extend(by_parent.remove(&process.pid).unwrap_or_default());
        found.push(process);
    }
    found
}

pub(super) fn signal_descendants(root: Pid, signal: Signal) {
    descendants(root).iter().for_each(|process| process.signal(signal));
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
        signal_descendants(getpid(), Signal::KILL);
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Process;

    #[test]
    fn stat_parsing_handles_any_process_name() {
        for (name, parsed) in [(&b"sh"[..], "sh"), (b"a) Z 1 \xff", "a) Z 1 \u{fffd}")] {
            let stat = [b"18 (", name, b") S 17 16 12 0 -1 0"].concat();
            let expected =
                Process { pid: 18, name: parsed.to_owned(), parent: 17, group: 16, session: 12, has_terminal: false };
            assert_eq!(Process::parse(&stat), Some(expected));
        }
        assert_eq!(Process::parse(b""), None);
    }
}
