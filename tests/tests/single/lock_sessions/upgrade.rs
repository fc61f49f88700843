//! Locks of both versions' clients, on a member that is upgraded and rolled back.

use anyhow::{Result, ensure};
use conclave_client::{Error, Keys, Options, Session};
use conclave_tests::{
    client::in_time,
    etcdctl::Bare,
    process::{self, Kind, Server, free_ports},
    release::Release,
};

use super::{LONG, until_queue_has};

#[tokio::test]
#[ignore = "long: needs the programs of an earlier release"]
async fn holders_and_waiters_keep_their_keys_through_an_upgrade_and_a_rollback() -> Result<()> {
    let released = Release::V0_1.programs()?;
    let dir = tempfile::tempdir()?;
    let new = process::Options {
        data_dir: Some(dir.path().join("data")),
        addresses: Some(free_ports()?),
        ..Default::default()
    };
    let old = process::Options { program: Some(released.join("conclave")), ..new.clone() };
    let mut server = Server::start(Kind::Conclave, &old)?;
    let client = Options::new([server.url()]).connect().await?.namespace("team/");
    let session = Session::begin(&client, LONG).await?;
    let old_ctl = Bare::new(server.client).by(released.join("conclavectl"));

    for version in [&new, &old, &new] {
        let held = session.mutex("a").lock().await?;
        let dropped = session.mutex("dropped").lock().await?;
        let mutex = session.mutex("a");
        let waiter = tokio::spawn(async move { mutex.lock().await });
        until_queue_has(&client, "a", 2).await?;
        let queue = client.participants("a", 0).await?;
        // This round trip follows the waiter's event.
        let forced = session.mutex("forced").lock().await?;

        server.kill()?;
        drop(dropped);
        server = Server::start(Kind::Conclave, version)?;

        in_time("released lock", session.mutex("dropped").try_lock()).await??.release().await?;
        ensure!(held.is_protected() && matches!(session.mutex("a").try_lock().await, Err(Error::Held)));
        assert_eq!(client.participants("a", 0).await?, queue);
        client.delete(&Keys::prefix("forced/")).await?;
        in_time("notice of the loss", forced.lost()).await?;

        let old_waiter = old_ctl.follow(&["lock", "team/a", "echo", "ran"])?;
        until_queue_has(&client, "a", 3).await?;
        held.release().await?;
        let next = in_time("handover", waiter).await???;
        ensure!(old_waiter.lines.try_recv().is_err(), "two holders");
        next.release().await?;
        old_waiter.until("ran")?;
        until_queue_has(&client, "a", 0).await?;
    }
    Ok(())
}
