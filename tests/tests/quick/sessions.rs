//! Tests the client library's sessions and locks with killed holders, flapping links and paused holders.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::{Error, Options as ClientOptions, Session, SessionOptions, State};
use conclave_tests::{
    client::{in_time, wait_for_keys},
    cluster::{Cluster, eventually},
    holder::Holder,
    process::{Kind, Options, Server},
    proxy::Proxy,
};

/// Runs a [`Holder`].
const PROGRAM: &str = env!("CARGO_BIN_EXE_holder");
/// The TTL exceeds every test timeout, so an earlier end proves that the failure was detected.
const LONG: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(600), grace: Duration::from_millis(600), delay: Duration::ZERO };

async fn session(url: &str, options: SessionOptions) -> Result<Session> {
    Ok(Session::begin(&ClientOptions::new([url]).connect().await?, options).await?)
}

#[tokio::test]
async fn a_killed_holder_is_noticed() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let client = ClientOptions::new(cluster.urls()).connect().await?;
    // Only the holder's grace period is under test. A short one would leave the waiter unprotected after a stall.
    let mut next = Session::begin(&client, SessionOptions { grace: Duration::from_secs(30), ..LONG }).await?;
    for member in &cluster.members {
        // Each member detects its own broken streams.
        let holder = Holder::start(Path::new(PROGRAM), &member.url(), "a")?;
        let token = holder.token;
        let waits = tokio::spawn(async move { (next.mutex("a").lock().await, next) });
        wait_for_keys(&client, "a/", 2).await?;
        holder.kill()?;
        let (guard, session) = in_time("lock for the next waiter", waits).await??;
        let guard = guard?;
        ensure!(guard.token() > token && guard.is_protected(), "{guard:?}");
        guard.release().await?;
        next = session;
    }
    Ok(())
}

#[tokio::test]
async fn a_session_survives_a_flapping_link() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    let holds = session(&format!("http://{}", proxy.address), LONG).await?;
    let guard = holds.mutex("a").lock().await?;
    let other = session(&server.url(), LONG).await?;
    for _ in 0..3 {
        // First nothing gets through, then the connection is closed too.
        proxy.faults.black_hole.store(true, std::sync::atomic::Ordering::SeqCst);
        let ended = tokio::time::timeout(Duration::from_millis(150), holds.ended()).await;
        ensure!(ended.is_err(), "ended unexpectedly");
        proxy.faults.cut_one_in.store(1, std::sync::atomic::Ordering::SeqCst);
        proxy.faults.black_hole.store(false, std::sync::atomic::Ordering::SeqCst);
        let ended = tokio::time::timeout(Duration::from_millis(150), holds.ended()).await;
        ensure!(ended.is_err(), "ended unexpectedly");
        proxy.faults.heal();
        // Wait out the safe period, so that only a new stream can keep the session alive.
        let ended = tokio::time::timeout(LONG.grace * 2, holds.ended()).await;
        ensure!(ended.is_err(), "ended unexpectedly");
        eventually("live session", async || {
            ensure!(holds.state() == State::Alive, "{:?}", holds.state());
            Ok(())
        })
        .await?;
        ensure!(matches!(other.mutex("a").try_lock().await, Err(Error::Held)), "another client got the lock");
    }
    guard.release().await?;
    Ok(())
}

#[tokio::test]
async fn a_paused_holder_is_fenced() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut sleeps = Holder::start(Path::new(PROGRAM), &server.url(), "a")?;
    ensure!(sleeps.write("owner")? == "written", "the holder's write was rejected");
    sleeps.pause(true)?;
    // Its connection stays open, so the session ends only after its TTL of 5 s.
    let next = session(&server.url(), LONG).await?;
    let guard = in_time("lock for the next waiter", next.mutex("a").lock()).await??;
    ensure!(guard.token() > sleeps.token, "{guard:?}");
    sleeps.pause(false)?;
    ensure!(sleeps.write("owner")? == "refused", "it wrote without the lock");
    let owner = ClientOptions::new([server.url()]).connect().await?.get("owner").await?.expect("written before");
    ensure!(owner.value == sleeps.token.to_string(), "{owner:?}");
    Ok(())
}

/// Runs the same checks with Conclave's extensions or the plain etcd API.
async fn shared_locks(kind: Kind) -> Result<()> {
    let server = Server::start(kind, &Options::default())?;
    let client = ClientOptions::new([server.url()]).connect().await?;
    let (one, other) = (Session::begin(&client, LONG).await?, Session::begin(&client, LONG).await?);

    let reads = [one.rw_lock("rw").read().await?, other.rw_lock("rw").read().await?];
    let writer = one.clone();
    let writes = tokio::spawn(async move { writer.rw_lock("rw").write().await });
    wait_for_keys(&client, "rw/", 3).await?;
    let reader = other.clone();
    let late = tokio::spawn(async move { reader.rw_lock("rw").read().await });
    wait_for_keys(&client, "rw/", 4).await?;
    for guard in reads {
        ensure!(!writes.is_finished() && !late.is_finished(), "a waiter jumped the queue");
        guard.release().await?;
    }
    let write = in_time("write lock", writes).await???;
    ensure!(!late.is_finished(), "a reader ran alongside a writer");
    let token = write.token();
    drop(write);
    ensure!(in_time("late read lock", late).await???.token() > token, "tokens must increase");

    let two = one.semaphore("two", 2);
    let (first, _second) = (two.acquire().await?, two.acquire().await?);
    ensure!(matches!(other.semaphore("two", 2).try_acquire().await, Err(Error::Held)), "a third permit was granted");
    wait_for_keys(&client, "two/", 2).await?;
    let waits = other.semaphore("two", 2);
    let waits = tokio::spawn(async move { waits.acquire().await });
    wait_for_keys(&client, "two/", 3).await?;
    first.release().await?;
    let _third = in_time("third permit", waits).await???;

    // A cancelled waiter leaves the queue.
    let held = one.mutex("a").lock().await?;
    let gives_up = other.clone();
    let gives_up = tokio::spawn(async move { gives_up.mutex("a").lock().await });
    wait_for_keys(&client, "a/", 2).await?;
    gives_up.abort();
    wait_for_keys(&client, "a/", 1).await?;
    // Closing a session releases all its locks.
    one.close().await;
    ensure!(!held.is_protected(), "still protected after the session closed");
    ensure!(matches!(held.release().await, Err(Error::SessionLost)), "release must report the lost session");
    let _held = in_time("lock", other.mutex("a").lock()).await??;
    Ok(())
}

#[tokio::test]
async fn shared_locks_work_on_conclave() -> Result<()> {
    shared_locks(Kind::Conclave).await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn shared_locks_work_on_etcd() -> Result<()> {
    shared_locks(Kind::Etcd).await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn elections_pass_leadership_in_order() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let server = Server::start(kind, &Options::default())?;
        let client = ClientOptions::new([server.url()]).connect().await?;
        let (one, other) = (Session::begin(&client, LONG).await?, Session::begin(&client, LONG).await?);
        let first = one.election("office").campaign("one").await?;
        let mut observer = other.election("office").observe();
        ensure!(in_time("a leader", observer.next()).await?? == "one", "wrong leader");
        first.proclaim("one, still").await?;
        ensure!(in_time("proclaimed value", observer.next()).await?? == "one, still", "proclaimed value");
        let candidate = other.clone();
        let second = tokio::spawn(async move { candidate.election("office").campaign("other").await });
        wait_for_keys(&client, "office/", 2).await?;
        // Its work is cancelled before another candidate leads.
        let work = first.run(std::future::pending::<()>());
        let (worked, ()) = tokio::join!(work, one.clone().close());
        ensure!(matches!(worked, Err(Error::SessionLost)), "{worked:?}");
        ensure!(first.proclaim("too late").await.is_err(), "a former leader could proclaim");
        let _second = in_time("next leader", second).await???;
        ensure!(in_time("next leader", observer.next()).await?? == "other", "wrong leader");
    }
    Ok(())
}

#[tokio::test]
async fn invalid_options_return_clear_errors() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    ensure!(matches!(ClientOptions::new(Vec::<String>::new()).connect().await, Err(Error::NoEndpoint)), "no endpoint");
    ensure!(matches!(ClientOptions::new(["ftp://a:1"]).connect().await, Err(Error::BadEndpoint(_))), "a bad endpoint");
    let silent = ClientOptions::new(["http://127.0.0.1:1"]).deadline(Duration::from_millis(200)).connect().await;
    ensure!(matches!(silent, Err(Error::Unreachable { .. } | Error::Deadline)), "{silent:?}");
    // One reachable endpoint is enough.
    let client = ClientOptions::new(["http://127.0.0.1:1".to_owned(), server.url()]).connect().await?;
    let second = Duration::from_secs(1);
    for (options, expected) in [
        (SessionOptions { ttl: second / 2, ..LONG }, "ttl_ms"),
        (SessionOptions { ttl: second * 90_000, ..LONG }, "ttl_ms"),
        (SessionOptions { grace: second * 601, ..LONG }, "grace_ms"),
        (SessionOptions { grace: second / 100, ..LONG }, "grace_ms"),
    ] {
        match Session::begin(&client, options).await {
            Err(Error::Refused { text, .. }) if text.contains(expected) => {}
            response => anyhow::bail!("{options:?}: {:?}", response.map(|session| session.id())),
        }
    }
    let session = Session::begin(&client, LONG).await?;
    let lost = session.clone();
    session.close().await;
    ensure!(lost.state() == State::Lost, "{:?}", lost.state());
    ensure!(matches!(lost.mutex("a").lock().await, Err(Error::SessionLost)), "locked with a lost session");
    ensure!(matches!(client.put_in(&lost, "a", "b").await, Err(Error::SessionLost)), "wrote with a lost session");
    Ok(())
}
