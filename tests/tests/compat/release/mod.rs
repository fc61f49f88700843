//! The data of each release opens whole, and the previous release can be upgraded. `README.md` describes the fixtures.

mod crash_loops;
mod data;
mod finalize;
mod full_stop;
mod handovers;
mod interfaces;
mod messages;
mod pacing;
mod queues;
mod sequences;
mod upgrade;
mod versions;

use std::{fs::File, net::SocketAddr, path::Path};

use anyhow::Result;
use conclave_tests::{
    cluster::{Cluster, Layout, MemberAddresses},
    process::{Kind, Options, Server},
    release::Release,
};
use tempfile::TempDir;

fn unpack(release: Release, name: &str) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    release.unpack(name, dir.path())?;
    Ok(dir)
}

/// Starts this version on the data directory `default` in `dir`.
fn serve(dir: &Path) -> Result<Server> {
    Server::start(Kind::Conclave, &Options { data_dir: Some(dir.join("default")), ..Options::default() })
}

/// The stopped members that a fixture holds.
pub(crate) struct Recorded {
    pub(crate) cluster: Cluster,
    /// The members' data names their peer addresses, so only one test at a time can run them. Declared last, so that
    /// the members have ended when the next test gets its turn.
    _turn: File,
}

impl Recorded {
    pub(crate) fn unpack(release: Release, name: &str, size: u8) -> Result<Self> {
        let turn = File::create(std::env::temp_dir().join("conclave-recorded-members.lock"))?;
        turn.lock()?;

        // These are the addresses in `record.py`.
        let peers = (1..=size).map(|number| SocketAddr::from(([127, 22, 38, number], 22380)));
        let addresses = peers.map(|peer| Ok(MemberAddresses { peer, ..MemberAddresses::free()? }));
        let addresses = addresses.collect::<Result<_>>()?;
        let layout =
            Layout { kind: Kind::Conclave, size: size.into(), seed: 0, flags: Vec::new(), dir: None, addresses };
        let cluster = Cluster::configure(&layout)?;
        release.unpack(name, cluster.dir())?;
        Ok(Self { cluster, _turn: turn })
    }
}
