//! Prepares a cluster for a test of an upgrade.

use std::process::Command;

use anyhow::Result;

use super::Cluster;
use crate::{process::stdout_of, release::Release};

impl Cluster {
    /// Makes every planned member start as the previous release.
    ///
    /// # Errors
    /// Fails if that release cannot be built.
    pub fn use_previous_release(&mut self) -> Result<()> {
        let program = Release::LATEST.programs()?.join("conclave");
        self.members.iter_mut().for_each(|member| member.program = Some(program.clone()));
        Ok(())
    }

    /// Lets the previous release restore the recorded state of `release` into every planned member. The cluster then has
    /// the feature level of `release`, like one that was upgraded since and never finalized.
    ///
    /// # Errors
    /// Fails if the restore does.
    pub fn restore_data_of(&self, release: Release) -> Result<()> {
        let recorded = tempfile::tempdir()?;
        release.unpack("data.tar.gz", recorded.path())?;
        let conclavectl = Release::LATEST.programs()?.join("conclavectl");

        for n in 0..self.members.len() {
            let mut restore = Command::new(&conclavectl);
            restore.args(["snapshot", "restore", "snapshot.archive"]).args(self.restore_flags(n).split(' '));
            restore.current_dir(&recorded);
            stdout_of(restore)?;
        }
        Ok(())
    }
}
