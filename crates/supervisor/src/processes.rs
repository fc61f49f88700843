//! Reads, signals and reaps single processes.

use std::{
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, wait},
};

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    pub name: String,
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

    pub(super) fn find(pid: i32) -> Option<Self> {
        Self::read(Path::new(&format!("/proc/{pid}")))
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
        send_signal(self.pid, signal);
    }
}

/// Whether this process has a controlling terminal.
pub(super) fn has_terminal() -> bool {
    Process::own().is_some_and(|own| own.has_terminal)
}

pub(super) fn send_signal(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        // It may have exited since it was listed.
        let _ = kill_process(pid, signal);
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
