//! The procedures of `docs/operations`. Each leaves three members on their original machines.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use conclave_tests::{
    delay::delay,
    pki::{self, Issued},
};
use futures::future::try_join_all;

use super::members::Members;
use crate::{
    credentials,
    machines::{MEMBERS, SPARES},
    settings::Authorities,
};

const UPGRADE_PAUSE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Work {
    /// The members start as the previous release, and are upgraded in turn.
    Upgrade,
    /// All members and clients get new certificates and keys.
    RenewCertificates,
    /// Conclave's clients get new passwords, and the agents a new token.
    RotateCredentials,
    /// The followers and then the leader restart.
    Restart,
    /// The leadership passes to each member in turn.
    MoveLeader,
    /// A member on a spare machine replaces the leader, and is then replaced by one on the leader's machine.
    ReplaceMember,
    /// Two voters join, one of them leads, and both are removed.
    GrowAndShrink,
    /// A verified backup is taken, and all members are defragmented at once.
    BackupAndDefrag,
}

impl Work {
    pub(super) async fn perform(self, members: &mut Members, authorities: &Authorities) -> Result<()> {
        let leader = members.cluster.leader().await?;
        let leader_last = [1, 2, 3].map(|step| (leader + step) % MEMBERS.len());
        let follower = leader_last[0];
        match self {
            Self::Upgrade => {
                back_up(members, follower).await?;
                members.cluster.members.iter_mut().for_each(|member| member.program = None);
                for member in leader_last {
                    members.restart(member).await?;
                    delay(UPGRADE_PAUSE, "the manual lets clients settle before the next member stops").await;
                }
                members.run(follower, "upgrade finalize").await?;
            }
            Self::RenewCertificates => renew_certificates(members, authorities)?,
            Self::RotateCredentials => credentials::rotate(&members.cluster).await?,
            Self::Restart => {
                for member in leader_last {
                    members.restart(member).await?;
                }
            }
            Self::MoveLeader => {
                for member in leader_last {
                    members.make_leader(member).await?;
                }
            }
            Self::ReplaceMember => {
                members.replace(follower, leader, SPARES.start).await?;
                members.replace(follower, SPARES.start, leader).await?;
            }
            Self::GrowAndShrink => {
                for spare in SPARES {
                    members.add_voter(follower, spare).await?;
                }
                members.make_leader(SPARES.start).await?;
                for spare in SPARES {
                    members.remove(follower, spare).await?;
                }
            }
            Self::BackupAndDefrag => {
                back_up(members, follower).await?;
                try_join_all(MEMBERS.map(|member| members.defragment(member))).await?;
            }
        }
        Ok(())
    }
}

async fn back_up(members: &Members, through: usize) -> Result<()> {
    fs::create_dir_all(members.cluster.dir().join("backups"))?;
    members.run(through, "backup create --to=backups --verify").await.map(drop)
}

fn renew_certificates(members: &Members, authorities: &Authorities) -> Result<()> {
    let root = Issued::from_file(&members.cluster.dir().join("root.pem"));
    let presented_by = |member: usize| {
        pki::get(members.cluster.members[member].client, "/livez", Some(&root)).map(|(_, certificate)| certificate)
    };

    let old = presented_by(MEMBERS.start)?;
    authorities.renew_certificates()?;
    for member in MEMBERS {
        ensure!(presented_by(member)? != old, "m{} still presents the old certificate", member + 1);
    }
    Ok(())
}
