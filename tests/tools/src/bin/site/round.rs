//! One round: deploys a site, applies an event, and collects each application's outcome.

use std::{
    collections::BTreeSet,
    fmt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys};
use conclave_tests::{cluster::eventually, delay::delay};

use crate::{
    Args,
    applications::{Application, Library},
    beacon::Beacon,
    events::{Event, Victim},
    machines::{MEMBERS, Machines},
    name,
    routes::{Route, start_relays},
    servers::{Servers, System},
    verdict::{self, Outcome},
};

/// More would use up each other's connection timeouts on a small host.
const CONCURRENT_STARTS: usize = 4;
/// How long the applications are observed after the member is back.
const AFTERMATH: Duration = Duration::from_secs(6);

/// A round has only one route, because the applications of all five would overload a host with two cores.
#[derive(Clone, Copy)]
pub(crate) struct Round {
    event: Event,
    role: Victim,
    route: Route,
}

impl Round {
    /// Returns each selected combination that has applications.
    pub(crate) fn plan(args: &Args) -> Vec<Self> {
        let mut rounds = Vec::new();
        for &route in args.routes.iter().filter(|route| !Application::plan(args, **route).is_empty()) {
            for &event in &args.events {
                rounds.extend(args.victims.iter().map(|&role| Self { event, role, route }));
            }
        }
        rounds
    }
}

/// Shows the arguments that select this round.
impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--routes={} --events={} --victims={}", name(self.route), name(self.event), name(self.role))
    }
}

pub(crate) async fn run(args: &Args, machines: &Machines, round: Round, dir: &Path) -> Result<()> {
    let Round { event, role, route } = round;
    let mut applications = Application::plan(args, route);
    let mut servers = Servers::deploy(args, machines, dir).await?;
    let expected_victim = role.find(&servers).await?;
    let _relays = start_relays(args, machines, &servers, route, expected_victim, dir).await?;

    for batch in applications.chunks_mut(CONCURRENT_STARTS) {
        batch.iter_mut().try_for_each(|application| application.start(args, machines, expected_victim, dir))?;
        wait_for_locks(batch).await?;
        // Twins are next to each other, so both hold their locks now.
        batch.iter_mut().for_each(Application::stand_by);
    }

    let victim = role.find(&servers).await?;
    let observer = match servers.cluster() {
        Some(cluster) => Some(cluster.root((victim + 1) % MEMBERS.len()).await?),
        None => None,
    };
    let mut beacon = Beacon { client: observer.clone(), written: Vec::new() };
    let before = beacon.during(wait_until_settled(&applications, observer.as_ref())).await??;

    let began = Instant::now();
    let has_slow_locks = applications.iter().any(|application| application.library == Library::ConsulLock);
    let length = Duration::from_secs(args.seconds.unwrap_or(if has_slow_locks { 50 } else { 15 }));
    let has_returned = beacon.during(event.apply(machines, &mut servers, victim, length, dir)).await?;
    beacon.during(delay(AFTERMATH, "the member's return must cost nothing either")).await?;

    let after = StoredKeys::read(observer.as_ref()).await?;
    let ended = StoredKeys(&before.0 - &after.0);
    let now = Instant::now();
    let mut outcomes = Vec::new();
    for application in &applications {
        let twin = applications.iter().find(|other| other.name == application.twin).context("no twin")?;
        let takeover = twin.journal.lock().took_over_at;
        let journal = application.journal.lock();
        outcomes.push(Outcome {
            application,
            lost_lock_after: journal.lost_at.or(takeover).map(|at| at.saturating_duration_since(began)),
            lost_lock_key: ended.count(&application.name) > 0,
            lost_registration: ended.count(&application.service()) > 0,
            overlap: takeover.map(|at| journal.overlap(at, now)).unwrap_or_default(),
            watcher_lag: journal.is_watching().then(|| journal.lag(&beacon.written, began, now)),
        });
    }

    verdict::print(&outcomes);
    has_returned?;
    if args.system == System::Conclave { verdict::check(event, &outcomes) } else { Ok(()) }
}

/// Waits until every application watches, is registered and has a standby. Returns the keys that show this.
async fn wait_until_settled(applications: &[Application], observer: Option<&Client>) -> Result<StoredKeys> {
    eventually("complete site", async || {
        let keys = StoredKeys::read(observer).await?;
        for application in applications.iter().filter(|application| application.library.registers_and_watches()) {
            let name = &application.name;
            ensure!(application.journal.lock().is_watching(), "{name} does not watch");
            ensure!(keys.count(&application.service()) > 0, "{name} is not registered");
            ensure!(keys.count(name) >= 2, "{name} has no standby");
        }
        for application in applications {
            ensure!(
                application.journal.lock().lost_at.is_none(),
                "{} lost its lock without an event",
                application.name
            );
        }
        Ok(keys)
    })
    .await
}

async fn wait_for_locks(applications: &[Application]) -> Result<()> {
    eventually("lock", async || {
        for application in applications {
            ensure!(application.journal.lock().has_held, "{} does not hold its lock", application.name);
        }
        Ok(())
    })
    .await
}

/// Every key with the revision of its creation, which tells it from one that expired and was written again.
struct StoredKeys(BTreeSet<(Vec<u8>, i64)>);

impl StoredKeys {
    async fn read(observer: Option<&Client>) -> Result<Self> {
        let Some(client) = observer else { return Ok(Self(BTreeSet::new())) };
        let listing = client.list(&Keys::between("a", "z")).await?;
        Ok(Self(listing.kvs.iter().map(|kv| (kv.key.to_vec(), kv.create_revision)).collect()))
    }

    /// Counts the keys of a lock or service.
    fn count(&self, name: &str) -> usize {
        let prefix = format!("{name}/");
        self.0.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())).count()
    }
}
