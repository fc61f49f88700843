//! Runs the same scenarios on the locks of Rust, Go, Python (threads and asyncio) and `conclavectl lock`.
//!
//! The scenarios check that a lock has one protected holder, and that a lock that no client wants becomes free.

mod candidate;
mod cuts;
mod driver;
mod faults;
mod leaders;
mod networks;
mod steps;
mod tokens;
mod usage;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, KeyValue, Keys, Options, Put};
use conclave_tests::{
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    issuer::Issuer,
    process::Kind,
    proxy::Proxy,
    release::Release,
};
use futures::future::try_join_all;

use crate::client_packages::Packages;
use driver::{Driver, Language, Settings};

/// Outlasts every wait, so expiry cannot hide a lock that was not released.
const LONG_TTL: Duration = Duration::from_secs(120);
/// The answer when a command asks for a password.
const NEW_PASSWORD: &str = "changed";

struct World {
    cluster: Cluster,
    client: Client,
    issuer: Issuer,
}

impl World {
    async fn start(size: usize, release: Option<Release>) -> Result<Self> {
        Packages::current()?;
        let mut cluster = Cluster::plan(Kind::Conclave, size, 1)?;
        cluster.flags.extend(["--bcrypt-cost=4", "--auth-token-ttl=3"].map(str::to_owned));
        let issuer = Issuer::new();
        cluster.flags.push(issuer.flag());
        let program = release.map(Release::programs).transpose()?.map(|programs| programs.join("conclave"));
        cluster.members.iter_mut().for_each(|member| member.program.clone_from(&program));
        cluster.start_members(&Vec::from_iter(0..size))?;
        cluster.wait_for_feature_level(Release::LATEST.level()).await?;
        Ok(Self { client: Options::new(cluster.urls()).connect().await?, cluster, issuer })
    }

    fn as_root(&self, line: &str) -> Result<()> {
        let ctl = Bare::conclavectl(self.cluster.members[0].client)?;
        ctl.succeed(line.split(' ').chain(["--user=root:root"]), &format!("{NEW_PASSWORD}\n")).map(drop)
    }

    async fn enable_auth(&mut self) -> Result<()> {
        for line in ["user add root:root", "role add app", "role grant-permission app --prefix readwrite locks/"] {
            self.as_root(line)?;
        }
        self.as_root("auth enable")?;
        self.client = Options::new(self.cluster.urls()).user("root", "root").connect().await?;
        Ok(())
    }

    /// Adds a user that may take locks. Its name is also its password.
    fn add_user(&self, user: &str) -> Result<()> {
        self.as_root(&format!("user add {user}:{user}"))?;
        self.as_root(&format!("user grant-role {user} app"))
    }

    fn settings(&self, ttl: Duration) -> Settings {
        Settings { endpoints: self.cluster.urls().join(","), ttl, ..Settings::default() }
    }

    /// Returns a TCP relay to the first member, and the settings to use it.
    fn relay(&self, ttl: Duration) -> Result<(Proxy, Settings)> {
        let relay = Proxy::start(1)?;
        relay.set_target(self.cluster.members[0].client);
        let settings = Settings { endpoints: format!("http://{}", relay.address), ..self.settings(ttl) };
        Ok((relay, settings))
    }

    /// Waits until a lock's queue has this length, and returns it.
    async fn queue(&self, lock: &str, length: usize) -> Result<Vec<KeyValue>> {
        eventually("the length of the queue", async || {
            let queue = self.client.list(&Keys::prefix(format!("{lock}/"))).await?.kvs;
            ensure!(queue.len() == length, "expected {length} keys: {queue:?}");
            Ok(queue)
        })
        .await
    }

    async fn until_free(&self, lock: &str) -> Result<()> {
        self.queue(lock, 0).await.map(drop)
    }

    /// Takes a free lock in the way of etcd's mutex, and lets the driver queue behind it. Returns the lease that holds it.
    async fn block(&self, driver: &Driver, lock: &str) -> Result<i64> {
        let lease = self.client.grant_lease(10 * LONG_TTL).await?;
        self.client.transaction().then(Put::new(format!("{lock}/{lease:x}"), "").lease(lease)).commit().await?;
        driver.acquire().await?;
        self.queue(lock, 2).await?;
        driver.expect("state", "waiting").await?;
        Ok(lease)
    }

    /// Checks that the driver holds the lock with its only key, and that it can release it.
    async fn finish(&self, driver: &Driver, lock: &str) -> Result<()> {
        driver.until("held").await?;
        let token = self.queue(lock, 1).await?[0].create_revision;
        ensure!(driver.ask("state").await? == format!("held {token}"));
        driver.release().await?;
        self.until_free(lock).await
    }
}

async fn start_all(settings: &Settings) -> Result<Vec<Driver>> {
    try_join_all(Language::ALL.map(|language| Driver::start(language, settings))).await
}

/// Runs a step on all drivers at once.
#[track_caller]
fn each<T>(drivers: &[Driver], step: impl AsyncFn(&Driver) -> Result<T>) -> impl Future<Output = Result<Vec<T>>> {
    let caller = std::panic::Location::caller();
    async move {
        let step = &step;
        let steps = drivers.iter().map(|driver| async move {
            step(driver).await.with_context(|| format!("{:?} at {caller}", driver.language))
        });
        try_join_all(steps).await
    }
}

/// Checks twice a second that all drivers are protected.
async fn stay_protected(drivers: &[Driver], time: Duration) -> Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    for _ in 0..=2 * time.as_secs() {
        ticks.tick().await;
        each(drivers, async |driver| driver.expect("state", "held").await).await?;
    }
    Ok(())
}

#[tokio::test]
async fn sample() -> Result<()> {
    let world = World::start(1, None).await?;
    usage::one_session(&world).await?;
    usage::proxy(&world).await
}

/// Defines a test for each scenario, with its number of members and their release.
macro_rules! scenarios {
    (#[$kind:meta] $($name:ident: $scenario:path, $size:literal, $release:expr;)*) => {$(
        #[tokio::test]
        #[$kind]
        async fn $name() -> Result<()> {
            let world = &mut World::start($size, $release).await?;
            $scenario(world).await
        }
    )*};
}

scenarios! {
    /// Short enough for CI.
    blocked_work_keeps_the_leadership: leaders::blocked_work, 1, None;
    a_stopped_leader_hands_over_once_its_work_returns: leaders::stop, 1, None;
    a_deposed_leader_resumes_or_reports: leaders::deleted_key, 1, None;
    a_wrong_first_password_fails: leaders::wrong_first_password, 1, None;
    candidates_outlast_a_late_password_file: leaders::late_password_file, 1, None;
    no_check_passes_after_a_pause: steps::pause, 1, None;
    blocking_steps_see_a_loss: steps::blocking, 1, None;
    leaders_survive_a_silent_member_behind_a_balancer: networks::grpc_balancer, 3, None;
    a_cut_read_is_repeated: cuts::read, 1, None;
    a_cut_write_is_not_reported_as_refused: cuts::write, 1, None;
    many_rust_sessions_resume: networks::many_rust_sessions, 1, None;
    a_member_is_not_taken_for_a_balancer: networks::direct_connection, 1, None;
    rust_outlasts_a_late_signing_key: tokens::rust_with_a_late_key, 1, None;
    rust_names_the_fault_of_a_token_file: tokens::rust_with_an_unusable_file, 1, None;
}

scenarios! {
    #[ignore = "long: waits for sessions to expire, or needs the last release"]
    a_prompt_password_file_keeps_the_leadership: leaders::prompt_password_file, 1, None;
    an_early_password_file_keeps_the_leadership: leaders::early_password_file, 1, None;
    a_leader_outlives_its_token_but_not_its_binding: tokens::renewal_and_unbinding, 1, None;
    a_paused_leader_resumes_or_reports: leaders::pause, 1, None;
    default_timing_survives_a_silent_member: leaders::silent_member, 3, None;
    no_check_passes_after_a_suspend: steps::suspend, 1, None;
    a_slow_transfer_keeps_the_leadership: networks::slow_link, 1, None;
    observing_commands_survive_a_silent_member_behind_a_balancer: networks::commands_through_a_balancer, 3, None;
    rust_calls_survive_a_silent_member_behind_a_balancer: networks::rust_calls_through_a_balancer, 3, None;
    use_on_three_members: usage::one_session, 3, None;
    namespace: usage::namespace, 1, None;
    idle_clients: usage::idle, 1, None;
    release_in_an_outage: faults::release_in_an_outage, 1, None;
    paused_process: faults::paused_process, 1, None;
    killed_process: faults::killed_process, 1, None;
    silent_connection: faults::silent_connection, 1, None;
    partition: faults::partition, 1, None;
    changed_credentials: faults::changed_credentials, 1, None;
    leader_loss: faults::leader_loss, 3, None;
    hung_member: faults::hung_member, 3, None;
    quorum_loss: faults::quorum_loss, 3, None;
    upgrade_and_rollback: faults::upgrade_and_rollback, 3, Some(Release::LATEST);
}
