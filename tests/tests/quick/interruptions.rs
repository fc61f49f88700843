//! The Rust library through blocking calls, stop requests, lapses of protection, new passwords and restarts.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{
    Client, Config, ConfigOptions, Error, Keys, Leader, Options, Record, Registration, Scheduler, Session,
    SessionOptions, State,
    placement::Assigner,
    queue::{Job, Queue},
};
use conclave_tests::{
    client::{in_time, wait_for_keys},
    cluster::{Cluster, eventually},
    delay::delay,
    process::{Kind, Server},
};
use futures::FutureExt;
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, watch},
    time::timeout,
};

/// Its protection lapses soon after the member is paused, but the session survives.
const RECOVERING: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(600), grace: Duration::from_secs(2), delay: Duration::ZERO };

async fn start() -> Result<(Server, Client)> {
    let server = Server::start(Kind::Conclave, &Default::default())?;
    let client = Options::new([server.url()]).connect().await?;
    Ok((server, client))
}

/// Enables authentication for `root` and `app`, which both have the password `first`. Returns a client of `root`.
async fn require_passwords(urls: Vec<String>) -> Result<Client> {
    let admin = Options::new(&urls).connect().await?.admin();
    for user in ["root", "app"] {
        admin.add_user(user, Some("first")).await?;
        admin.grant_role(user, "root").await?;
    }
    admin.enable_auth().await?;
    Ok(Options::new(urls).user("root", "first").connect().await?)
}

async fn until_alive(session: &Session) -> Result<()> {
    eventually("a live session", async || (session.state() == State::Alive).then_some(()).context("not alive")).await
}

#[test]
fn a_session_reconnects_while_the_applications_runtime_stands_still() -> Result<()> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let mut cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let application = runtime()?;
    let client = application.block_on(Options::new(cluster.urls()).connect())?;
    let session = application.block_on(Session::begin(&client, RECOVERING))?;

    // This call stays in the middle of reconnecting, which must not hold up the session.
    cluster.kill(0)?;
    let mut stuck = pin!(client.get("k"));
    ensure!(application.block_on(async { timeout(Duration::from_millis(200), &mut stuck).await }).is_err());

    runtime()?.block_on(async {
        in_time("a lapse", session.unprotected()).await?;
        cluster.start_member(0).await?;
        until_alive(&session).await
    })
}

#[tokio::test]
async fn work_that_blocks_through_a_loss_is_no_success() -> Result<()> {
    let (_server, client) = start().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let leader = session.election("e").campaign("").await?;

    let runtime = Handle::current();
    let blocking_work = async { std::thread::spawn(move || runtime.block_on(session.close())).join() };
    let outcome = leader.run(blocking_work).await;
    ensure!(matches!(outcome, Err(Error::SessionLost)), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn the_default_grace_period_fits_any_ttl() -> Result<()> {
    let (_server, client) = start().await?;
    for ttl_ms in [1_000, 4_999, 5_000, 60_000] {
        Session::begin(&client, SessionOptions { ttl: Duration::from_millis(ttl_ms), ..Default::default() }).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_stopped_leader_resigns_once_its_work_has_returned() -> Result<()> {
    let (_server, client) = start().await?;
    let stop = Notify::new();
    let work = async |leader: Arc<Leader>| {
        let queued = wait_for_keys(&client, "e/", 2);
        let standby = client.lead_until("e", "standby", queued, async |_| anyhow::Ok(())).await?;
        ensure!(standby.is_none() && client.participants("e", 0).await?.len() == 1, "the standby did not leave");

        ensure!(!leader.should_stop());
        stop.notify_one();
        leader.stop_requested().await;
        ensure!(leader.should_stop());
        Ok(leader.guard().put("saved", "").await?)
    };

    let saved = in_time("the stop", client.lead_until("e", "leader", stop.notified(), work)).await??;
    ensure!(saved.is_some() && client.leader("e").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn an_error_of_the_work_ends_a_candidate_unless_leadership_was_lost() -> Result<()> {
    let (_server, client) = start().await?;
    let terms = AtomicUsize::new(0);
    let work = async |leader: Arc<Leader>| {
        ensure!(terms.fetch_add(1, SeqCst) == 0, "its own error");
        client.delete(&Keys::prefix("e/")).await?;
        Ok(leader.guard().put("late", "").await?)
    };

    let outcome = in_time("the error", client.try_lead("e", "", work)).await?;
    assert_eq!(outcome.map_err(|error| error.to_string()), Err("its own error".to_owned()));
    ensure!(client.leader("e").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn recipes_resume_after_a_lapse_of_protection() -> Result<()> {
    let (server, client) = start().await?;
    let session = Session::begin(&client, RECOVERING).await?;
    let mut waiting = Assigner::declare(&client, "waiting", 1).await?.join(&session, "worker", 1).await?;
    let mut busy = Assigner::declare(&client, "busy", 1).await?.join(&session, "worker", 1).await?;
    let mut scheduler = Scheduler::join(&client, &session, "cron", "* * * * * *".parse()?).await?;
    let queue = Queue::declare(&client, "jobs", Default::default()).await?;
    queue.put(&[Job::new("job")]).await?;
    let run = scheduler.next().await?;
    let waiting_shard = waiting.next().await?.gained.remove(0);
    let busy_shard = busy.next().await?.gained.remove(0);

    // One member awaits `next` during the lapse, and the other calls it only afterwards.
    server.pause(true)?;
    ensure!(in_time("a revocation", waiting.next()).await??.revoked.len() == 1);
    ensure!(matches!(in_time("a lapse", busy_shard.run(pending::<()>())).await?, Err(Error::Fenced)));
    server.pause(false)?;
    let claims = in_time("a job", queue.worker(&session).claim(1)).await??;
    ensure!(claims[0].attempt() == 1);
    until_alive(&session).await?;
    ensure!(in_time("a revocation", busy.next()).await??.revoked.len() == 1);

    for (mut member, former) in [(waiting, waiting_shard), (busy, busy_shard)] {
        let gained = in_time("the shard", member.next()).await??.gained;
        ensure!(gained[0].token() > former.token() && !former.is_protected(), "{gained:?}");
    }
    ensure!(in_time("a run", scheduler.next()).await??.interrupted == Some(run.time_s));
    Ok(())
}

#[tokio::test]
async fn candidates_and_configurations_wait_for_a_new_password() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let root = require_passwords(cluster.urls()).await?;
    let (password, source) = watch::channel("wrong");
    let options = Options::new(cluster.urls()).user_with("app", move || source.borrow().to_string());
    ensure!(matches!(options.clone().connect().await, Err(Error::Login(_))));
    password.send_replace("first");
    let client = options.connect().await?;
    let fixed = Options::new(cluster.urls()).user("app", "first").connect().await?;
    let mut config = Config::<u32>::open(&client, "limit", ConfigOptions::new(1)).await?;

    // The restart makes the configuration's watch log in again.
    root.admin().change_password("app", "second").await?;
    cluster.stop(0).await?;
    cluster.start_member(0).await?;
    let candidate = client.clone();
    let leading =
        tokio::spawn(async move { candidate.lead_until("e", "", pending::<()>(), |_| async { anyhow::Ok(()) }).await });
    for _ in 0..3 {
        ensure!(matches!(client.get("k").await, Err(Error::Login(_))));
    }
    ensure!(matches!(in_time("a refusal", fixed.lead("e", "", async |_| Ok(()))).await?, Err(Error::Login(_))));

    password.send_replace("second");
    root.put("limit/value", "2").await?;
    ensure!(in_time("a term", leading).await???.is_some());
    ensure!(*in_time("the new value", config.changed()).await??.value == 2);
    Ok(())
}

#[tokio::test]
async fn calls_that_give_up_share_one_login() -> Result<()> {
    let (server, _) = start().await?;
    let root = require_passwords(vec![server.url()]).await?;
    let (began, mut logins) = mpsc::unbounded_channel();
    let (password, source) = watch::channel(Some("first"));
    let read_password = move || {
        let _ = began.send(());
        let known = Handle::current().block_on(source.clone().wait_for(Option::is_some)).ok().and_then(|known| *known);
        known.unwrap_or_default().to_owned()
    };
    let client = Options::new([server.url()]).user_with("app", read_password).connect().await?;
    logins.try_recv()?;

    password.send_replace(None);
    root.admin().change_password("app", "second").await?;
    tokio::select! {
        outcome = client.get("k") => bail!("the call did not wait for a login: {outcome:?}"),
        _ = logins.recv() => {}
    }
    ensure!(client.get("k").now_or_never().is_none());

    password.send_replace(Some("second"));
    client.get("k").await?;
    ensure!(logins.is_empty(), "the login was started again");
    Ok(())
}

#[tokio::test]
async fn a_rolling_restart_with_passwords_keeps_locks_and_registrations() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let client = require_passwords(cluster.urls()).await?;
    let _registration = Registration::begin(&client, "web", Record::new("a:1")).await?;
    let guard = Session::begin(&client, SessionOptions::default()).await?.mutex("l").lock().await?;
    let registered = client.get("web/a:1").await?;

    let restarts = async {
        for member in 0..3 {
            cluster.stop(member).await?;
            cluster.start_member(member).await?;
        }
        delay(SessionOptions::default().grace, "a session that has not resumed would expire").await;
        anyhow::Ok(())
    };
    tokio::select! {
        restarted = restarts => restarted?,
        () = guard.unprotected() => bail!("the lock lost its protection"),
    }
    assert_eq!(client.get("web/a:1").await?, registered);
    Ok(())
}
