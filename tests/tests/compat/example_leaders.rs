//! Runs the Java and Node.js schedulers of `docs/clients`, whose `lead` must never let two leaders work. The second one
//! uses the package in `clients/node`.
//!
//! All candidates of a scenario append to one file, so its lines are in the order in which they happened. Most of each
//! scenario is waiting, so the two languages run at the same time.

use std::{
    cell::Cell,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys, Options};
use conclave_tests::{
    client::wait_for_keys,
    cluster::{APP, Cluster, PASSWORD, eventually},
    process::{Kind, Process, Server, conclavectl, wait_for_text},
    proxy::Proxy,
};
use rustix::process::Signal;
use tempfile::NamedTempFile;

use super::third_party_clients::foreign;

const QUEUE: &str = "scheduler/";
const LOCKED_PROGRAM: &str = r#"while :; do echo "working with token $CONCLAVE_LOCK_TOKEN"; sleep 0.05; done"#;

/// The candidates of one scenario, and a client that is not disturbed.
struct Race {
    launcher: PathBuf,
    file: &'static str,
    client: Client,
    log: NamedTempFile,
    /// The candidates' `NAME:PASSWORD`.
    login: Option<String>,
}

impl Race {
    async fn new((launcher, file): (&Path, &'static str), options: Options) -> Result<Self> {
        let client = options.connect().await?;
        Ok(Self { launcher: launcher.to_owned(), file, client, log: NamedTempFile::new()?, login: None })
    }

    fn spawn(&self, command: &mut Command) -> Result<Process> {
        let log = File::options().append(true).open(&self.log)?;
        command.envs(self.login.iter().map(|login| ("ETCDCTL_USER", login)));
        Process::spawn_group(command.stdout(log.try_clone()?).stderr(log))
    }

    fn start_example(&self, endpoints: &str) -> Result<Process> {
        self.spawn(Command::new(&self.launcher).arg(self.file).env("ETCDCTL_ENDPOINTS", endpoints))
    }

    fn start_lock(&self, endpoints: &str, ttl: &str) -> Result<Process> {
        let arguments = ["--endpoints", endpoints, "lock", "scheduler", "--ttl", ttl, "--", "sh", "-c", LOCKED_PROGRAM];
        self.spawn(Command::new(conclavectl()?).args(arguments))
    }

    /// Waits until the first candidate in the queue works, and returns its token.
    async fn leader(&self) -> Result<i64> {
        eventually("a leader", async || {
            let queue = self.client.list(&Keys::prefix(QUEUE)).await?.kvs;
            let token = queue.iter().map(|entry| entry.create_revision).min().context("the queue is empty")?;
            let log = fs::read_to_string(&self.log)?;
            ensure!(log.contains(&format!("working with token {token}\n")), "{token} does not work:\n{log}");
            Ok(token)
        })
        .await
    }

    /// Waits until a later leader works, and returns its token.
    async fn leader_after(&self, previous: i64) -> Result<i64> {
        eventually("the next leader", async || {
            let token = self.leader().await?;
            ensure!(token > previous, "{token} still leads");
            Ok(token)
        })
        .await
    }

    async fn wait_for_standby(&self) -> Result<()> {
        wait_for_keys(&self.client, QUEUE, 2).await
    }

    async fn wait_until_stopped(&self, token: i64) -> Result<()> {
        wait_for_text(self.log.path(), &format!("stopped with token {token}\n"), 1).await.map(drop)
    }

    async fn delete_key(&self, token: i64) -> Result<()> {
        let queue = self.client.list(&Keys::prefix(QUEUE)).await?.kvs;
        let entry = queue.into_iter().find(|entry| entry.create_revision == token).context("the key is gone")?;
        self.client.delete(&Keys::one(entry.key)).await?;
        Ok(())
    }

    /// Deletes a leader's key, and delays its reaction, so that a standby that does not wait would start first.
    async fn delete_key_unnoticed(&self, leader: &Process, token: i64) -> Result<()> {
        leader.signal(Signal::STOP)?;
        self.delete_key(token).await?;
        self.outlast_lease(Duration::from_secs(1)).await?;
        leader.signal(Signal::CONT)
    }

    /// Waits until a lease that nobody renews has expired.
    async fn outlast_lease(&self, ttl: Duration) -> Result<()> {
        let lease = self.client.grant_lease(ttl).await?;
        eventually("an expiry", async || {
            ensure!(self.client.lease_time_to_live(lease).await?.is_none(), "the lease still exists");
            Ok(())
        })
        .await
    }

    /// Waits until the lease of the term with this token is renewed.
    async fn wait_for_renewal(&self, token: i64) -> Result<()> {
        let queue = self.client.list(&Keys::prefix(QUEUE)).await?.kvs;
        let lease = queue.iter().find(|entry| entry.create_revision == token).context("the key is gone")?.lease;
        let lowest = Cell::new(Duration::MAX);
        eventually("a renewal", async || {
            let remaining = self.client.lease_time_to_live(lease).await?.context("the lease has ended")?;
            ensure!(remaining > lowest.replace(remaining), "{remaining:?} are left");
            Ok(())
        })
        .await
    }

    fn check_none_stopped(&self) -> Result<()> {
        let log = fs::read_to_string(&self.log)?;
        ensure!(!log.contains("stopped with token"), "{log}");
        Ok(())
    }

    /// Checks that exactly these terms have worked, and that each had stopped before the next one began.
    fn check_terms(&self, expected: &[i64]) -> Result<()> {
        let log = fs::read_to_string(&self.log)?;
        let tokens = log.lines().filter_map(|line| line.split_once(" with token ")).map(|(_, token)| token.parse());
        let mut terms = tokens.collect::<Result<Vec<i64>, _>>()?;
        terms.dedup();
        ensure!(terms == expected, "expected the terms {expected:?}:\n{log}");
        Ok(())
    }
}

async fn in_both_languages(
    kind: Kind,
    scenario: impl AsyncFn(Kind, (&Path, &'static str)) -> Result<()>,
) -> Result<()> {
    let (java, node) = (foreign("guide-java")?, foreign("guide-node")?);
    let run = async |launcher: Option<PathBuf>, file: &'static str| {
        let Some(launcher) = launcher else { return Ok(()) };
        Box::pin(scenario(kind, (&launcher, file))).await.with_context(|| format!("{file} on {}", kind.name()))
    };
    tokio::try_join!(run(java, "Scheduler.java"), run(node, "scheduler.js")).map(drop)
}

async fn cut_off(kind: Kind, example: (&Path, &'static str)) -> Result<()> {
    let server = Server::start(kind, &Default::default())?;
    let race = Race::new(example, Options::new([server.url()])).await?;
    let proxy = Proxy::start(0)?;
    proxy.set_target(server.client);
    let _isolated = race.start_example(&format!("http://{}", proxy.address))?;
    let first = race.leader().await?;
    let standby = race.start_example(&server.url())?;
    race.wait_for_standby().await?;

    proxy.faults.black_hole.store(true, SeqCst);
    let second = race.leader_after(first).await?;
    race.wait_until_stopped(first).await?;

    proxy.faults.heal();
    race.wait_for_standby().await?;
    standby.signal(Signal::TERM)?;
    let third = race.leader_after(second).await?;
    race.wait_until_stopped(second).await?;
    race.check_terms(&[first, second, third])
}

async fn silent_member(kind: Kind, example: (&Path, &'static str)) -> Result<()> {
    let cluster = Cluster::bootstrap(kind, 3, &[]).await?;
    let raft_leader = cluster.leader().await?;
    let race = Race::new(example, Options::new([cluster.urls()[raft_leader].clone()])).await?;
    let _leader = race.start_example(&cluster.urls().join(","))?;
    let first = race.leader().await?;

    cluster.server((raft_leader + 1) % 3)?.pause(true)?;
    race.outlast_lease(Duration::from_secs(10)).await?;
    race.check_terms(&[first])?;
    race.check_none_stopped()?;

    // The leader's watch may be at the silent member.
    race.delete_key(first).await?;
    race.wait_until_stopped(first).await
}

async fn beside_conclavectl(kind: Kind, example: (&Path, &'static str)) -> Result<()> {
    let server = Server::start(kind, &Default::default())?;
    let race = Race::new(example, Options::new([server.url()])).await?;
    let candidate = race.start_example(&server.url())?;
    let first = race.leader().await?;
    let lock = race.start_lock(&server.url(), "10")?;
    race.wait_for_standby().await?;

    race.delete_key_unnoticed(&candidate, first).await?;
    let second = race.leader_after(first).await?;
    race.wait_until_stopped(first).await?;
    race.wait_for_standby().await?;

    race.delete_key_unnoticed(&lock, second).await?;
    let third = race.leader_after(second).await?;
    lock.exit_status().await?;
    race.check_terms(&[first, second, third])
}

async fn rolling_restart_with_a_password(kind: Kind, example: (&Path, &'static str)) -> Result<()> {
    let mut cluster = Cluster::bootstrap(kind, 3, &["--bcrypt-cost=4"]).await?;
    cluster.enable_authentication().await?;
    let mut race = Race::new(example, Options::new(cluster.urls()).user("root", PASSWORD)).await?;
    race.login = Some(format!("{APP}:{PASSWORD}"));
    let endpoints = cluster.urls().join(",");
    let candidate = race.start_example(&endpoints)?;
    let first = race.leader().await?;
    let _lock = race.start_lock(&endpoints, "60")?;
    race.wait_for_standby().await?;

    for n in 0..3 {
        // `Cluster::stop` requires the exit code 0, but etcd ends by the signal.
        let mut server = cluster.members[n].server.take().context("the member is not running")?;
        tokio::task::spawn_blocking(move || server.stop()).await??;
        cluster.start_member(n).await?;
    }
    // Every member has forgotten the leader's token.
    race.wait_for_renewal(first).await?;
    race.check_none_stopped()?;

    candidate.signal(Signal::TERM)?;
    candidate.exit_status().await?;
    let queue = race.client.list(&Keys::prefix(QUEUE)).await?.kvs;
    ensure!(queue.iter().all(|entry| entry.create_revision != first), "the lock was not released");
    let second = race.leader_after(first).await?;
    race.check_terms(&[first, second])
}

async fn behind_other_keys(kind: Kind, example: (&Path, &'static str)) -> Result<()> {
    let server = Server::start(kind, &Default::default())?;
    let race = Race::new(example, Options::new([server.url()])).await?;
    let _leader = race.start_example(&server.url())?;
    let first = race.leader().await?;

    // A service's record stands behind the leader, and ahead of the standby.
    race.client.put("scheduler/record", "value").await?;
    let status = race.start_example(&server.url())?.exit_status().await?;
    let log = fs::read_to_string(&race.log)?;
    let error = r#"the key "scheduler/record" is not a lock key, and blocks the lock "scheduler""#;
    ensure!(!status.success() && log.contains(error), "{status}:\n{log}");

    let queue = race.client.list(&Keys::prefix(QUEUE)).await?.kvs;
    ensure!(queue.len() == 2, "the standby has not left the queue: {queue:?}");
    race.check_none_stopped()?;
    race.check_terms(&[first])
}

#[tokio::test]
async fn a_leader_that_is_cut_off_stops_first_and_stands_by_again() -> Result<()> {
    in_both_languages(Kind::Conclave, cut_off).await
}

#[tokio::test]
async fn a_leader_keeps_its_lock_and_sees_a_deletion_beside_a_silent_member() -> Result<()> {
    in_both_languages(Kind::Conclave, silent_member).await
}

#[tokio::test]
async fn a_leader_and_conclavectl_lock_exclude_each_other_even_if_a_key_is_deleted() -> Result<()> {
    in_both_languages(Kind::Conclave, beside_conclavectl).await
}

#[tokio::test]
async fn a_leader_with_a_password_keeps_its_term_through_a_rolling_restart() -> Result<()> {
    in_both_languages(Kind::Conclave, rolling_restart_with_a_password).await
}

#[tokio::test]
async fn a_candidate_fails_behind_a_key_that_is_no_lock_key() -> Result<()> {
    in_both_languages(Kind::Conclave, behind_other_keys).await
}

#[tokio::test]
#[ignore = "long: repeats every scenario, and waits for leases to expire"]
async fn leaders_behave_alike_on_etcd() -> Result<()> {
    in_both_languages(Kind::Etcd, cut_off).await?;
    in_both_languages(Kind::Etcd, silent_member).await?;
    in_both_languages(Kind::Etcd, rolling_restart_with_a_password).await?;
    in_both_languages(Kind::Etcd, behind_other_keys).await?;
    in_both_languages(Kind::Etcd, beside_conclavectl).await
}
