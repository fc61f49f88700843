//! Runs the same scenarios on the locks of Rust, Go, Python (threads and asyncio) and `conclavectl lock`.
//!
//! The scenarios check that a lock has one protected holder, and that a lock that no client wants becomes free.

mod driver;
mod faults;
mod usage;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, KeyValue, Keys, Options, Put};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::Kind,
    proxy::Proxy,
    release::Release,
};
use futures::future::try_join_all;

use crate::packages::Packages;
use driver::{Driver, Language, Settings};

/// Outlasts every wait, so expiry cannot hide a lock that was not released.
const LONG_TTL: Duration = Duration::from_secs(120);

struct World {
    cluster: Cluster,
    client: Client,
}

impl World {
    async fn start(size: usize, release: Option<Release>) -> Result<Self> {
        Packages::current()?;
        let mut cluster = Cluster::plan(Kind::Conclave, size, 1)?;
        cluster.flags.extend(["--bcrypt-cost=4", "--auth-token-ttl=3"].map(str::to_owned));
        if let Some(release) = release {
            let program = release.programs()?.join("conclave");
            cluster.members.iter_mut().for_each(|member| member.program = Some(program.clone()));
        }
        cluster.start_members(&Vec::from_iter(0..size))?;
        cluster.wait_for_feature_level(Release::Second.level()).await?;
        Ok(Self { client: Options::new(cluster.urls()).connect().await?, cluster })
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

/// Defines a long test for each scenario, with its number of members and their release.
macro_rules! scenarios {
    ($($name:ident: $scenario:path, $size:literal, $release:expr;)*) => {$(
        #[tokio::test]
        #[ignore = "long: waits for sessions to expire, or needs the last release"]
        async fn $name() -> Result<()> {
            let world = &mut World::start($size, $release).await?;
            $scenario(world).await
        }
    )*};
}

scenarios! {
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
    old_members_use: usage::one_session, 3, Some(Release::Second);
    old_members_proxy: usage::proxy, 1, Some(Release::Second);
    old_members_release_in_an_outage: faults::release_in_an_outage, 1, Some(Release::Second);
    old_members_changed_credentials: faults::changed_credentials, 1, Some(Release::Second);
    old_members_upgrade_and_rollback: faults::upgrade_and_rollback, 3, Some(Release::Second);
}
