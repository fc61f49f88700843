//! Disks that are slow, fail, are full or lose their power under running members.
//!
//! There are two kinds, and a round has one of them. A *shim* is a file system of ours (`shim`), which knows what was synced
//! (`medium`) and so can lose the rest. On the machine's *own* file system `strace` is attached to the member, and delays
//! its calls or has them fail.

mod medium;
mod shim;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::Rng;

use shim::Shim;

use crate::process::end_tracer;

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ailment {
    /// Each sync takes so long.
    Slow(Duration),
    /// The write or sync with this number fails with EIO, and all behind it.
    Failing { after: u32 },
    /// ENOSPC.
    Full,
    /// Nothing becomes durable any more; see [`Disk::lose_power`].
    Off,
}

/// One member's.
pub struct Disk {
    at: PathBuf,
    kind: Kind,
}

enum Kind {
    Shim { shim: Shim, _mounted: fuser::BackgroundSession },
    Own { tracer: Option<Child> },
}

/// Whether both kinds can be had.
///
/// # Errors
/// Why not.
pub fn possible() -> Result<()> {
    let traced = Command::new("strace").args(["-o", "/dev/null", "true"]).status().context("strace")?;
    ensure!(traced.success(), "strace may not trace");
    let folder = tempfile::tempdir()?;
    Disk::make(folder.path(), true).map(drop)
}

impl Disk {
    /// An empty one at this folder.
    ///
    /// # Errors
    /// If it cannot be mounted.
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

    /// From now on, and in the place of what it had before. `user`: the process of its member.
    ///
    /// # Errors
    /// If the tracer does not start.
    pub fn ail(&mut self, ailment: Ailment, user: u32) -> Result<()> {
        self.cure();
        match &mut self.kind {
            Kind::Shim { shim, .. } => shim.state().ailment = Some(ailment),
            Kind::Own { tracer } => {
                // `write` is left alone, which sockets take too.
                let inject = match ailment {
                    Ailment::Slow(time) => format!("fdatasync,fsync:delay_enter={}", time.as_micros()),
                    Ailment::Failing { after } => format!("fdatasync,fsync,pwrite64:error=EIO:when={after}+"),
                    Ailment::Full => "fallocate,pwrite64:error=ENOSPC".to_owned(),
                    Ailment::Off => return Ok(()),
                };
                let mut strace = Command::new("strace");
                strace.args(["-f", "-qq", "-o", "/dev/null", "--trace=fdatasync,fsync,pwrite64,fallocate"]);
                strace.args([format!("--inject={inject}"), format!("--attach={user}")]);
                *tracer = Some(strace.stdin(Stdio::null()).stderr(Stdio::null()).spawn().context("strace")?);
            }
        }
        Ok(())
    }

    /// It is well again.
    pub fn cure(&mut self) {
        match &mut self.kind {
            Kind::Shim { shim, .. } => shim.state().ailment = None,
            Kind::Own { tracer } => {
                if let Some(mut tracer) = tracer.take() {
                    end_tracer(&mut tracer);
                }
            }
        }
    }

    /// Forgets what it may forget, and is well again; how many files lost something. To be called when it was
    /// [`Ailment::Off`] while its member was killed, since a process does not end before its sync has.
    pub fn lose_power(&mut self, rng: &mut impl Rng) -> usize {
        let Kind::Shim { shim, .. } = &self.kind else { return 0 };
        let mut state = shim.state();
        state.ailment = None;
        state.medium.power_off(rng)
    }

    /// Copies what would go with this process to `FOLDER.kept`, as far as that can be done.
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
        self.cure();
    }
}
