//! Scenarios on a healthy cluster.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::Delete;
use conclave_tests::{
    drop_in::Started,
    http1::get,
    process::{Kind, free_ports},
};

use super::{Driver, LONG_TTL, Language, Settings, World, each, start_all, stay_protected};

/// The scenarios that a session survives.
pub(super) async fn one_session(world: &World) -> Result<()> {
    let drivers = start_all(&world.settings(LONG_TTL)).await?;
    contention(world, &drivers).await?;
    each(&drivers, async |driver| cancellation(world, driver).await).await?;
    each(&drivers, async |driver| forced_release(world, driver).await).await?;

    // The runtimes of the other languages do not support a fork without an exec.
    for driver in drivers.iter().filter(|driver| matches!(driver.language, Language::Threads | Language::Asyncio)) {
        driver.hold().await?;
        driver.expect("fork", "ok").await?;
        world.finish(driver, &driver.lock).await?;
    }
    Ok(())
}

/// All languages compete for one lock.
pub(super) async fn contention(world: &World, drivers: &[Driver]) -> Result<()> {
    let journal = tempfile::NamedTempFile::new()?;
    let request = format!("contend locks/shared {}", journal.path().display());
    each(drivers, async |driver| driver.expect(&request, "ok").await).await?;
    ensure!(count_turns(&std::fs::read_to_string(&journal)?)? >= 2 * drivers.len());
    world.until_free("locks/shared").await
}

/// Fails unless the holders followed each other with rising tokens.
fn count_turns(journal: &str) -> Result<usize> {
    let lines: Vec<_> = journal.lines().collect();
    let mut newest = 0;
    for turn in lines.chunks(2) {
        let token: i64 = turn[0].strip_prefix("enter ").context("a holder left twice")?.parse()?;
        ensure!(token > newest && turn[1..] == [format!("leave {token}")], "{turn:?} after token {newest}");
        newest = token;
    }
    Ok(lines.len() / 2)
}

#[test]
fn overlapping_holders_and_repeated_tokens_are_detected() {
    assert_eq!(count_turns("enter 1\nleave 1\nenter 2\nleave 2\n").ok(), Some(2));
    assert!(count_turns("enter 1\nenter 2\nleave 2\nleave 1\n").is_err());
    assert!(count_turns("enter 1\nleave 1\nenter 1\nleave 1\n").is_err());
}

async fn cancellation(world: &World, driver: &Driver) -> Result<()> {
    // While the request is on its way.
    driver.acquire().await?;
    driver.release().await?;
    driver.acquire().await?;
    world.finish(driver, &driver.lock).await?;

    // In the queue.
    let rival = world.block(driver, &driver.lock).await?;
    driver.release().await?;
    world.queue(&driver.lock, 1).await?;
    world.client.revoke_lease(rival).await?;

    // While the grant is on its way.
    let rival = world.block(driver, &driver.lock).await?;
    tokio::try_join!(async { anyhow::Ok(world.client.revoke_lease(rival).await?) }, driver.release())?;
    world.until_free(&driver.lock).await
}

async fn forced_release(world: &World, driver: &Driver) -> Result<()> {
    driver.hold().await?;
    let key = world.queue(&driver.lock, 1).await?.remove(0).key;
    world.client.transaction().then(Delete::key(key)).commit().await?;

    driver.expect("write late", "fenced").await?;
    ensure!(world.client.get("late").await?.is_none());
    driver.until("lost").await?;
    driver.release().await
}

async fn stays_in_namespace(world: &World, driver: &Driver) -> Result<()> {
    let lock = format!("team/{}", driver.lock);
    let rival = world.block(driver, &lock).await?;
    world.client.revoke_lease(rival).await?;
    driver.until("held").await?;

    driver.expect(&format!("write {}.data", driver.lock), "ok").await?;
    ensure!(world.client.get(format!("{lock}.data")).await?.is_some());
    world.finish(driver, &lock).await
}

pub(super) async fn namespace(world: &World) -> Result<()> {
    let mut drivers = start_all(&Settings { namespace: "team/", ..world.settings(LONG_TTL) }).await?;
    // `conclavectl` gets a namespace only from a proxy.
    drivers.retain(|driver| driver.language != Language::Shell);
    each(&drivers, async |driver| stays_in_namespace(world, driver).await).await.map(drop)
}

pub(super) async fn proxy(world: &World) -> Result<()> {
    let (address, _) = free_ports()?;
    let direct = world.settings(LONG_TTL);
    let mut command = Command::new(Kind::Conclave.program()?);
    command.args(["grpc-proxy", "start", "--namespace=team/"]);
    command.args([format!("--listen-addr={address}"), format!("--endpoints={}", direct.endpoints)]);
    let mut proxy = Started::new(command)?;
    proxy.until("started gRPC proxy")?;

    let drivers = start_all(&Settings { endpoints: format!("http://{address}"), ..direct }).await?;
    each(&drivers, async |driver| stays_in_namespace(world, driver).await).await.map(drop)
}

/// Neither a held lock nor an abandoned wait causes any call but heartbeats.
pub(super) async fn idle(world: &World) -> Result<()> {
    let drivers = start_all(&world.settings(LONG_TTL)).await?;
    contention(world, &drivers).await?;
    each(&drivers, Driver::hold).await?;
    stay_protected(&drivers, Duration::from_secs(1)).await?;

    let calls = || -> Result<Vec<String>> {
        let metrics = get(world.cluster.members[0].client, "/metrics")?.1;
        let started = metrics.lines().filter(|line| line.starts_with("grpc_server_started_total"));
        Ok(started.map(str::to_owned).collect())
    };
    let before = calls()?;
    stay_protected(&drivers, Duration::from_secs(5)).await?;
    let mut changed = calls()?;
    // `conclavectl` renews a second lease while its program runs.
    changed.retain(|line| !before.contains(line) && !line.contains("LeaseKeepAlive"));
    ensure!(!before.is_empty() && changed.is_empty(), "{changed:?}");
    Ok(())
}
