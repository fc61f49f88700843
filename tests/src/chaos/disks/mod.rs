//! Injects disk faults into running members: slow syncs, I/O errors, full disks and power loss.
//!
//! A round uses one of two disk kinds. A FUSE file system (`shim`) tracks synced data (`medium`) and can lose the rest.
//! On the host's *own* file system, `strace` delays or fails the member's system calls.
//!
//! The FUSE file system is stricter than ext4: syncing a file does not make its name durable.

mod medium;
mod shim;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::Rng;

use shim::Shim;

use crate::process::{Process, end_tracer};

/// A disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each sync takes this long.
    Slow(Duration),
    /// Writes and syncs fail with EIO, starting at call number `after`.
    Failing { after: u32 },
    /// ENOSPC.
    Full,
    /// Nothing becomes durable any more; see [`Disk::lose_power`].
    Off,
}

/// One member's disk.
pub struct Disk {
    at: PathBuf,
    kind: Kind,
}

enum Kind {
    Shim { shim: Shim, _mounted: fuser::BackgroundSession },
    Own { tracer: Option<Process> },
}

/// Checks that both disk kinds are available.
///
/// # Errors
/// Fails if `strace` or FUSE does not work.
pub fn possible() -> Result<()> {
    let traced = Command::new("strace").args(["-o", "/dev/null", "true"]).status().context("strace")?;
    ensure!(traced.success(), "strace is not permitted to trace");
    let dir = tempfile::tempdir()?;
    Disk::make(dir.path(), true).map(drop)
}

impl Disk {
    /// Creates an empty disk at this directory.
    ///
    /// # Errors
    /// Fails if it cannot be mounted.
    pub fn make(at: &Path, is_shim: bool) -> Result<Self> {
        fs::create_dir_all(at)?;
        let kind = if is_shim {
            let shim = Shim::new();
            let mounted = fuser::spawn_mount(shim.clone(), at, &fuser::Config::default()).context("FUSE")?;
            Kind::Shim { shim, _mounted: mounted }
        } else {
            Kind::Own { tracer: None }
        };
        Ok(Self { at: at.to_owned(), kind })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Injects a fault, replacing the current one. `user` is the member's PID.
    ///
    /// # Errors
    /// Fails if the tracer does not start.
    pub fn inject(&mut self, fault: DiskFault, user: u32) -> Result<()> {
        self.clear_fault();
        match &mut self.kind {
            Kind::Shim { shim, .. } => shim.state().fault = Some(fault),
            Kind::Own { tracer } => {
                // Skip `write`, which sockets also use.
                let inject = match fault {
                    DiskFault::Slow(time) => format!("fdatasync,fsync:delay_enter={}", time.as_micros()),
                    DiskFault::Failing { after } => format!("fdatasync,fsync,pwrite64:error=EIO:when={after}+"),
                    DiskFault::Full => "fallocate,pwrite64:error=ENOSPC".to_owned(),
                    DiskFault::Off => return Ok(()),
                };
                let mut strace = Command::new("strace");
                strace.args(["-f", "-qq", "-o", "/dev/null", "--trace=fdatasync,fsync,pwrite64,fallocate"]);
                strace.args([format!("--inject={inject}"), format!("--attach={user}")]);
                *tracer = Some(Process::spawn(strace.stdin(Stdio::null()).stderr(Stdio::null()))?);
            }
        }
        Ok(())
    }

    /// Clears the fault.
    pub fn clear_fault(&mut self) {
        match &mut self.kind {
            Kind::Shim { shim, .. } => shim.state().fault = None,
            Kind::Own { tracer } => {
                if let Some(mut tracer) = tracer.take() {
                    end_tracer(&mut tracer);
                }
            }
        }
    }

    /// Randomly drops unsynced data, clears the fault and returns the number of affected files. The disk must be
    /// [`DiskFault::Off`] during the kill, because a process finishes its sync before it exits.
    pub fn lose_power(&mut self, rng: &mut impl Rng) -> usize {
        let Kind::Shim { shim, .. } = &self.kind else { return 0 };
        let mut state = shim.state();
        state.fault = None;
        state.medium.power_off(rng)
    }

    /// Copies an in-memory disk to `DIR.kept`, best effort.
    pub fn keep(&self) {
        if let Kind::Shim { .. } = self.kind {
            let kept = self.at.with_extension("kept");
            let _ = Command::new("cp").args(["-a", "--sparse=always"]).args([&self.at, &kept]).status();
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A tracer ends with its member too.
        self.clear_fault();
    }
}
