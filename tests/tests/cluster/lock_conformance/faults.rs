//! Scenarios in which a process, a connection, a login or a member fails.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Context, Result};
use conclave_tests::release::Release;
use rustix::process::Signal;

use super::{Driver, LONG_TTL, Language, Settings, World, each, start_all, stay_protected, usage};

const SHORT_TTL: Duration = Duration::from_secs(10);

async fn holders(settings: &Settings) -> Result<Vec<Driver>> {
    let drivers = start_all(settings).await?;
    each(&drivers, Driver::hold).await?;
    Ok(drivers)
}

pub(super) async fn release_in_an_outage(world: &World) -> Result<()> {
    let (relay, settings) = world.relay(LONG_TTL)?;
    let holders = holders(&settings).await?;
    let waiters = start_all(&settings).await?;
    each(&waiters, async |driver| world.block(driver, &driver.lock).await).await?;

    relay.faults.black_hole.store(true, SeqCst);
    each(&waiters, Driver::release).await?;
    stay_protected(&holders, Duration::from_secs(1)).await?;
    each(&holders, Driver::release).await?;
    relay.faults.heal();

    each(&holders, async |driver| world.until_free(&driver.lock).await).await?;
    each(&waiters, async |driver| world.queue(&driver.lock, 1).await).await.map(drop)
}

pub(super) async fn paused_process(world: &World) -> Result<()> {
    let drivers = holders(&world.settings(SHORT_TTL)).await?;
    let steps = each(&drivers, async |driver| {
        driver.signal(Signal::STOP)?;
        world.until_free(&driver.lock).await?;
        driver.signal(Signal::CONT)?;
        // A program under `conclavectl` cannot ask before it acts. Until it is stopped, only fencing protects its work.
        if driver.language == Language::Shell {
            driver.until("lost").await?;
        }
        driver.expect("state", "lost").await?;
        driver.expect("write late", "fenced").await
    });
    steps.await.map(drop)
}

pub(super) async fn killed_process(world: &World) -> Result<()> {
    let drivers = holders(&world.settings(SHORT_TTL)).await?;
    drivers.iter().try_for_each(|driver| driver.signal(Signal::KILL))?;
    each(&drivers, async |driver| world.until_free(&driver.lock).await).await.map(drop)
}

/// The only endpoint is a balancer. Its open connections go silent, while new ones work.
pub(super) async fn silent_connection(world: &World) -> Result<()> {
    let (balancer, settings) = world.relay(2 * SHORT_TTL)?;
    let (backend, _) = world.relay(settings.ttl)?;
    balancer.set_target(backend.address);
    let drivers = holders(&settings).await?;

    balancer.set_target(world.cluster.members[0].client);
    backend.faults.black_hole.store(true, SeqCst);
    stay_protected(&drivers, settings.ttl).await?;
    each(&drivers, async |driver| world.finish(driver, &driver.lock).await).await.map(drop)
}

async fn stops_before_the_lock_is_free(world: &World, driver: &Driver) -> Result<()> {
    world.until_free(&driver.lock).await?;
    driver.expect("state", "lost").await
}

pub(super) async fn partition(world: &World) -> Result<()> {
    let (relay, settings) = world.relay(SHORT_TTL)?;
    let drivers = holders(&settings).await?;
    relay.faults.black_hole.store(true, SeqCst);
    each(&drivers, async |driver| stops_before_the_lock_is_free(world, driver).await).await.map(drop)
}

pub(super) async fn changed_credentials(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    let world = &*world;
    let changes = [("a", "user passwd a --interactive=false"), ("b", "user delete b"), ("c", "user revoke-role c app")];
    for (user, change) in changes {
        world.add_user(user)?;
        let drivers = holders(&Settings { user, ..world.settings(SHORT_TTL) }).await?;

        // Neither another user's change nor the expiry of a token costs a lock.
        world.as_root(&format!("user add other-{user}:other"))?;
        stay_protected(&drivers, SHORT_TTL / 2).await?;

        world.as_root(change)?;
        each(&drivers, async |driver| stops_before_the_lock_is_free(world, driver).await).await.context(change)?;
    }
    Ok(())
}

/// Holders and waiters outlast `fault`, and their sessions work afterwards.
async fn survive(world: &mut World, fault: impl AsyncFnOnce(&mut World, &[Driver]) -> Result<()>) -> Result<()> {
    let holders = holders(&world.settings(LONG_TTL)).await?;
    let waiters = start_all(&world.settings(LONG_TTL)).await?;
    let rivals = each(&waiters, async |driver| world.block(driver, &driver.lock).await).await?;

    fault(world, &holders).await?;

    let world = &*world;
    each(&holders, async |driver| world.finish(driver, &driver.lock).await).await?;
    each(&waiters, async |driver| driver.expect("state", "waiting").await).await?;
    for rival in rivals {
        world.client.revoke_lease(rival).await?;
    }
    each(&waiters, async |driver| world.finish(driver, &driver.lock).await).await?;
    usage::contention(world, &holders).await
}

/// The leader dies while locks are held, awaited and handed over.
pub(super) async fn leader_loss(world: &mut World) -> Result<()> {
    survive(world, async |world, drivers| {
        let leader = world.cluster.leader().await?;
        let mut server = world.cluster.members[leader].server.take().context("the leader runs")?;
        let mut handovers = world.client.watch(conclave_client::Keys::prefix("locks/shared/"), 1);
        let kill = async {
            handovers.next().await?;
            server.kill()
        };
        tokio::try_join!(usage::contention(world, drivers), kill).map(drop)
    })
    .await
}

pub(super) async fn hung_member(world: &World) -> Result<()> {
    let drivers = holders(&world.settings(3 * SHORT_TTL)).await?;
    for member in &world.cluster.members {
        let server = member.server.as_ref().context("the member runs")?;
        server.pause(true)?;
        // Longer than the grace period, so each of its clients has to move.
        stay_protected(&drivers, 2 * SHORT_TTL).await?;
        server.pause(false)?;
        world.cluster.leader().await?;
    }
    each(&drivers, async |driver| world.finish(driver, &driver.lock).await).await.map(drop)
}

pub(super) async fn quorum_loss(world: &mut World) -> Result<()> {
    let drivers = holders(&world.settings(SHORT_TTL)).await?;
    world.cluster.kill(1)?;
    world.cluster.kill(2)?;
    each(&drivers, async |driver| driver.until("lost").await).await?;
    each(&drivers, Driver::release).await?;

    world.cluster.start_members(&[1, 2])?;
    world.cluster.leader().await?;
    each(&drivers, async |driver| world.until_free(&driver.lock).await).await.map(drop)
}

pub(super) async fn upgrade_and_rollback(world: &mut World) -> Result<()> {
    survive(world, async |world, drivers| {
        for program in [None, Some(Release::LATEST.programs()?.join("conclave")), None] {
            for member in 0..world.cluster.members.len() {
                world.cluster.stop(member).await?;
                world.cluster.members[member].program.clone_from(&program);
                world.cluster.start_member(member).await?;
                world.cluster.leader().await?;
                stay_protected(drivers, Duration::from_secs(1)).await?;
            }
        }
        Ok(())
    })
    .await
}
