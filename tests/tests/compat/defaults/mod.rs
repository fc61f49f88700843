//! The safe defaults leave ordinary use alone, on a new cluster and on one that the previous release created.

mod absence;
mod access;
mod ctl;
mod frameworks;
mod peers;
mod server;
mod state;

use anyhow::Result;
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{Cluster, eventually},
    release::Release,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    New,
    /// The previous release created the cluster, and the upgrade is not finalized.
    Upgraded,
}

impl Origin {
    const ALL: [Self; 2] = [Self::New, Self::Upgraded];

    /// Starts a planned cluster with the version that creates it. Write its first data, and then call [`Self::upgrade`].
    async fn create(self, cluster: &mut Cluster) -> Result<()> {
        let (program, level) = match self {
            Self::New => (None, LEVEL),
            Self::Upgraded => (Some(Release::LATEST.programs()?.join("conclave")), Release::LATEST.level()),
        };
        cluster.members.iter_mut().for_each(|member| member.program.clone_from(&program));
        cluster.start_members(&Vec::from_iter(0..cluster.members.len()))?;
        cluster.wait_for_feature_level(level).await
    }

    /// Restarts the members of an older cluster as this version, one at a time.
    async fn upgrade(self, cluster: &mut Cluster) -> Result<()> {
        if self == Self::New {
            return Ok(());
        }
        for member in 0..cluster.members.len() {
            cluster.stop(member).await?;
            cluster.members[member].program = None;
            cluster.start_members(&[member])?;
        }
        Ok(())
    }
}

/// Finalizes an upgrade. `arguments` go to `conclavectl`, such as a login.
async fn finalize(cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let line = [&["upgrade", "finalize"], arguments].concat();
    eventually("finalization", async || cluster.run_conclavectl(0, &line)).await?;
    cluster.wait_for_feature_level(LEVEL).await
}
