//! Scenarios in which the application competes with a rival that takes another way to another member.

use std::{future::pending, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Error, Keys, Put, Session, SessionOptions, Successor};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
};
use tokio::{sync::mpsc, task::JoinSet};

/// Outlasts a scenario, so that expiry cannot hide a fault.
const LONG_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(900), grace: Duration::from_secs(600), delay: Duration::ZERO };
/// Can expire while the cluster is disturbed.
const SHORT_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(3), grace: Duration::from_secs(3), delay: Duration::ZERO };

/// The application and its rival, each with a session.
pub(crate) struct Contenders {
    pub(crate) app: Client,
    pub(crate) app_session: Session,
    pub(crate) rival: Client,
    pub(crate) rival_session: Session,
}

impl Contenders {
    pub(crate) async fn connect(cluster: &mut Cluster) -> Result<Self> {
        let app = cluster.app().await?;
        let rival = cluster.root(cluster.voter_besides(cluster.subject())).await?;
        let app_session = Session::begin(&app, LONG_SESSION).await?;
        let rival_session = Session::begin(&rival, LONG_SESSION).await?;
        Ok(Self { app, app_session, rival, rival_session })
    }

    /// Ends a session without involving its holder, as an expiry would.
    pub(crate) async fn expire(&self, session: &Session) -> Result<()> {
        match self.rival.revoke_lease(session.id()).await {
            Err(Error::SessionLost) => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    async fn wait_for_queue(&self, name: &str, length: usize) -> Result<()> {
        eventually("complete queue", async || {
            let kvs = self.rival.list(&Keys::prefix(format!("{name}/"))).await?.kvs;
            ensure!(kvs.len() == length, "{name} has {kvs:?} instead of {length} keys");
            Ok(())
        })
        .await
    }
}

pub(crate) async fn lock(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let first = contenders.app_session.mutex("lock").lock().await?;
    let enqueue = async |session: &Session, position| {
        let mutex = session.mutex("lock");
        let waiter = tokio::spawn(async move { mutex.lock().await });
        contenders.wait_for_queue("lock", position).await.map(|()| waiter)
    };
    let second = enqueue(&contenders.rival_session, 2).await?;
    let third = enqueue(&Session::begin(&contenders.rival, LONG_SESSION).await?, 3).await?;

    cluster.disturb().await?;
    cluster.attempt(first.put("guarded", "first")).await?;
    cluster.heal().await?;
    ensure!(!(second.is_finished() && first.is_protected()), "a waiter ended beside the holder: {:?}", second.await);

    contenders.expire(&contenders.app_session).await?;
    let second = in_time("second holder", second).await???;
    let stale = contenders.app.transaction().when(first.fence()).then(Put::new("guarded", "stale")).commit().await?;
    ensure!(!stale.succeeded && second.token() > first.token(), "the first holder is not fenced off");
    ensure!(!third.is_finished(), "the third waiter did not wait for the second");

    let token = second.token();
    second.release().await?;
    ensure!(in_time("third holder", third).await???.token() > token, "the token did not rise");
    Ok(())
}

/// The application leads with a session that the disturbance may end. It must know that before its rival leads.
pub(crate) async fn election(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let session = Session::begin(&contenders.app, SHORT_SESSION).await?;
    let leader = session.election("election").campaign("app").await?;
    let election = contenders.rival_session.election("election");
    let mut rival = tokio::spawn(async move { election.campaign("rival").await });
    contenders.wait_for_queue("election", 2).await?;

    cluster.disturb().await?;
    let early = tokio::time::timeout(SHORT_SESSION.ttl + Duration::from_secs(1), &mut rival).await;
    ensure!(!(matches!(early, Ok(Ok(Ok(_)))) && leader.guard().is_protected()), "the election has two leaders");
    cluster.heal().await?;

    contenders.expire(&session).await?;
    let outcome = match early {
        Ok(outcome) => outcome,
        Err(_) => in_time("successor", rival).await?,
    };
    let _successor = outcome??;
    ensure!(leader.proclaim("stale").await.is_err(), "the former leader can still proclaim");
    let observed = contenders.app.leader("election").await?.context("no leader")?;
    ensure!(observed.value == "rival", "the application sees {observed:?}");
    Ok(())
}

/// The application is asked to step down, but a task of its work outlasts the disturbance. The rival must wait for it.
pub(crate) async fn handover(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let mut loops = JoinSet::new();
    let mut campaign = |client: &Client| {
        let latch = client.leader_latch("handover", "").session_options(LONG_SESSION);
        let (elected, terms) = mpsc::unbounded_channel();
        let work = move |leader| {
            let _ = elected.send(leader);
            pending::<Result<(), Error>>()
        };
        loops.spawn(async move { latch.run(work).await });
        terms
    };
    let mut app_terms = campaign(&contenders.app);
    let leader = in_time("first leader", app_terms.recv()).await?.context("the application's loop has ended")?;
    let mut rival_terms = campaign(&contenders.rival);

    eventually("request to step down", async || {
        let outcome = contenders.rival.hand_over("handover", Successor::FirstWaiter, Duration::ZERO).await;
        ensure!(leader.should_stop(), "{outcome:?}");
        Ok(())
    })
    .await?;

    cluster.disturb().await?;
    cluster.attempt(leader.guard().put("guarded", "stopping")).await?;
    cluster.heal().await?;
    ensure!(rival_terms.is_empty() || !leader.guard().is_protected(), "the rival leads beside the application's work");

    let token = leader.guard().token();
    drop(leader);
    let successor = in_time("successor", rival_terms.recv()).await?.context("the rival's loop has ended")?;
    ensure!(successor.guard().token() > token, "the token did not rise");
    Ok(())
}

pub(crate) async fn cancelled_attempts(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let mutex = contenders.app_session.mutex("retried");
    let rival = contenders.rival_session.mutex("retried");
    let held = rival.lock().await?;

    cluster.disturb().await?;
    for patience_ms in [1, 10, 100, 300] {
        let attempt = tokio::time::timeout(Duration::from_millis(patience_ms), mutex.lock()).await;
        ensure!(!matches!(attempt, Ok(Ok(_))), "the lock has two holders");
    }
    cluster.heal().await?;

    held.release().await?;
    let granted = in_time("grant to the retry", mutex.lock()).await??;
    contenders.wait_for_queue("retried", 1).await?;
    ensure!(matches!(rival.try_lock().await, Err(Error::Held)), "the granted lock was removed");
    granted.put("guarded", "retry").await?;
    Ok(())
}
