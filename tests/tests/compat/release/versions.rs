//! The previous release's `conclavectl` and this one, with a server that they share.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, Result};
use conclave_client::Keys;
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server, conclavectl, succeed},
    release::Release,
};
use tempfile::TempDir;

pub(super) const OLD: usize = 0;
pub(super) const NEW: usize = 1;

pub(super) struct Versions {
    pub(super) server: Server,
    programs: [PathBuf; 2],
    pub(super) dir: TempDir,
}

impl Versions {
    pub(super) fn start() -> Result<Self> {
        let programs = [Release::LATEST.programs()?.join("conclavectl"), conclavectl()?];
        Ok(Self { server: Server::start(Kind::Conclave, &Options::default())?, programs, dir: tempfile::tempdir()? })
    }

    /// Runs a shell line that starts with the arguments of `conclavectl`, and returns its output.
    pub(super) async fn ctl(&self, version: usize, line: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("exec \"$0\" --endpoints={} --command-timeout=30s {line}", self.server.url()));
        shell.arg(&self.programs[version]).current_dir(&self.dir);
        succeed(shell).await
    }

    pub(super) async fn wait_for_keys(&self, prefix: &'static str, count: usize) -> Result<()> {
        let client = conclave_client::Options::new([self.server.url()]).connect().await?;
        let check = async || {
            let found = client.list(&Keys::prefix(prefix)).await?.kvs.len();
            (found == count).then_some(()).with_context(|| format!("{found} keys"))
        };
        eventually(prefix, check).await
    }
}
