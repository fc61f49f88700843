//! The ways in which a member's machine fails.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::disks::{Disk, DiskFault},
    delay::delay,
    process::Kind,
};

use crate::{
    machines::{APPLICATIONS, MEMBERS, Machines},
    servers::Servers,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Event {
    /// The machine stops without closing its connections.
    PowerLoss,
    /// The member reaches its clients, but not its peers.
    CutFromPeers,
    /// The member reaches its peers, but not its clients.
    CutFromClients,
    /// No sync returns.
    HungDisk,
    /// The member crashes, and its next start waits for the peers.
    SlowStart,
    /// As above, and the member's store is damaged.
    SlowRepair,
    /// The first name server of all machines does not respond, while the member crashes and starts again.
    SilentNameServer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Victim {
    Leader,
    Follower,
}

impl Victim {
    /// Returns the number of the member that has this role now.
    pub(crate) async fn find(self, servers: &Servers) -> Result<usize> {
        Ok((servers.leader().await? + usize::from(self == Self::Follower)) % MEMBERS.len())
    }
}

impl Event {
    /// Applies the event to the machine `victim` for `length`, and waits until its member is back.
    pub(crate) async fn apply(
        self,
        machines: &Machines,
        servers: &mut Servers,
        victim: usize,
        length: Duration,
        dir: &Path,
    ) -> Result<()> {
        let mut disk = Disk::make(dir, false)?;
        match self {
            Self::PowerLoss => {
                machines.cut(victim, MEMBERS.start..APPLICATIONS.end)?;
                servers.kill(victim)?;
            }
            Self::CutFromPeers => machines.cut(victim, MEMBERS)?,
            Self::CutFromClients => machines.cut(victim, APPLICATIONS)?,
            Self::HungDisk => disk.inject(DiskFault::Slow(length), servers.pid(victim)?)?,
            Self::SlowStart | Self::SlowRepair => {
                servers.kill(victim)?;
                machines.cut(victim, MEMBERS)?;
                // The other systems do not repair a store.
                let repairing = servers.cluster().filter(|cluster| cluster.kind == Kind::Conclave);
                if let (Self::SlowRepair, Some(cluster)) = (self, repairing) {
                    fs::remove_file(cluster.members[victim].data_dir.join("kv/CURRENT"))?;
                }
                servers.start(victim)?;
            }
            Self::SilentNameServer => {
                machines.silence_first_name_server()?;
                servers.kill(victim)?;
                servers.start(victim)?;
            }
        }
        delay(length, "the event lasts this long").await;

        if self == Self::HungDisk {
            let status = fs::read_to_string(format!("/proc/{}/status", servers.pid(victim)?))?;
            ensure!(!status.contains("TracerPid:\t0\n"), "strace does not hold the member's syncs");
            disk.clear_fault();
        }
        // A member must rejoin even while names resolve slowly.
        if self != Self::SilentNameServer {
            machines.heal()?;
        }
        if self == Self::PowerLoss {
            servers.start(victim)?;
        }
        servers.leader().await.context("the member did not return")?;
        Ok(())
    }
}
