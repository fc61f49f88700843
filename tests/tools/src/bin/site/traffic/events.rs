//! What happens to the instances and the members, and which failed requests the goals allow.

use std::{net::SocketAddr, ops::Range, time::Duration};

use anyhow::{Result, ensure};
use conclave_tests::{chaos::network::ADDRESSES, cluster::eventually_within, delay::delay, http1};
use rustix::process::Signal;

use super::{
    POLL_PAUSE, Site,
    instances::{CHECK_TIME, Instances},
};
use crate::{
    machines::{APPLICATIONS, MEMBERS},
    servers::{CONSUL_PORT, Servers},
};

/// The time in which every route must stop using an instance that has left the registry.
const ROUTE_DELAY: Duration = Duration::from_secs(3);
const REJOIN_TIMEOUT: Duration = Duration::from_secs(120);
const WARM_UP: Duration = Duration::from_secs(10);
const SILENCE_BEFORE_DEPLOYMENT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Event {
    /// Each instance is replaced in turn by one with a new address.
    Deployment,
    /// A new instance listens 10 s before it is ready.
    SlowStart,
    /// A program gets SIGKILL.
    ProgramKilled,
    /// A program accepts requests, and responds to none.
    ProgramHangs,
    /// The leader is down for 10 s.
    LeaderKilled,
    /// The first member is down for 45 s.
    MemberDown,
    /// A member's packets are dropped, and a deployment begins 20 s later. Each member has a turn, because a route may
    /// use any of them.
    SilentMember,
    /// As above, but only the first member has a turn, and it still reaches the applications.
    CutOffMember,
    /// Two members are down for 45 s.
    NoQuorum,
    /// All members are down for 60 s.
    NoMember,
}

impl Event {
    /// The time from the start of the event in which requests may fail.
    pub(super) fn allowance(self) -> Duration {
        match self {
            Self::ProgramKilled => ROUTE_DELAY,
            Self::ProgramHangs => CHECK_TIME + ROUTE_DELAY,
            _ => Duration::ZERO,
        }
    }

    /// How long requests are counted after the event. After an outage, that includes the expiry of any lost session.
    pub(super) fn aftermath(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::NoQuorum | Self::NoMember) { 12 } else { 3 })
    }

    /// Applies the event, and returns once three members and three instances run again.
    pub(super) async fn apply(
        self,
        site: Site<'_>,
        servers: &mut Servers,
        instances: &mut Instances<'_>,
    ) -> Result<()> {
        let length = |seconds| Duration::from_secs(site.args.seconds.unwrap_or(seconds));
        match self {
            Self::Deployment => instances.replace_all(MEMBERS.start).await,
            Self::SlowStart => instances.replace_oldest(WARM_UP, MEMBERS.start).await,
            Self::ProgramKilled | Self::ProgramHangs => {
                let signal = if self == Self::ProgramKilled { Signal::KILL } else { Signal::USR1 };
                let _broken = instances.break_oldest(signal)?;
                delay(self.allowance() + ROUTE_DELAY, "later requests must avoid the program").await;
                instances.add(Duration::ZERO, MEMBERS.start).await
            }
            Self::LeaderKilled => {
                let leader = servers.leader().await?;
                take_down(servers, leader..leader + 1, length(10)).await
            }
            Self::MemberDown => take_down(servers, 0..1, length(45)).await,
            Self::NoQuorum => take_down(servers, 0..2, length(45)).await,
            Self::NoMember => take_down(servers, MEMBERS, length(60)).await,
            Self::SilentMember => {
                for member in MEMBERS {
                    site.machines.cut(member, MEMBERS.start..APPLICATIONS.end)?;
                    deploy_without(member, site, servers, instances).await?;
                }
                Ok(())
            }
            Self::CutOffMember => {
                site.machines.cut(MEMBERS.start, MEMBERS)?;
                deploy_without(MEMBERS.start, site, servers, instances).await
            }
        }
    }
}

/// Replaces the instances while `member` is cut off, and then lets it return with its outdated catalog.
async fn deploy_without(member: usize, site: Site<'_>, servers: &Servers, instances: &mut Instances<'_>) -> Result<()> {
    delay(SILENCE_BEFORE_DEPLOYMENT, "the routes have this long to leave the member").await;
    instances.replace_all((member + 1) % MEMBERS.len()).await?;
    delay(ROUTE_DELAY, "a route that stayed with the member fails now").await;

    site.machines.heal()?;
    wait_until_all_vote(servers).await?;
    delay(ROUTE_DELAY, "the member must be back before the next one fails").await;
    Ok(())
}

async fn take_down(servers: &mut Servers, members: Range<usize>, length: Duration) -> Result<()> {
    members.clone().try_for_each(|member| servers.kill(member))?;
    delay(length, "the outage lasts this long").await;
    members.into_iter().try_for_each(|member| servers.start(member))?;
    wait_until_all_vote(servers).await
}

/// Consul removes a failed server, and gives it a vote again only some time after its return.
async fn wait_until_all_vote(servers: &Servers) -> Result<()> {
    eventually_within(REJOIN_TIMEOUT, "vote for each member", async || {
        delay(POLL_PAUSE, "each attempt connects to all members").await;
        let leader = SocketAddr::new(ADDRESSES[servers.leader().await?].parse()?, CONSUL_PORT);
        let (_, members) = http1::get(leader, "/v1/operator/raft/configuration")?;
        ensure!(members.matches(r#""Voter":true"#).count() == MEMBERS.len(), "{members}");
        Ok(())
    })
    .await
}
