//! Recipes that hold keys on a session: no second holder, rising tokens and no leaked key.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use conclave_client::{Discovery, Error, Guard, Guards, Keys, Leader, Record, Registration, Session};
use conclave_tests::cluster::eventually;

use super::{Run, SESSION, applied_once, with_every_fault};

enum Held {
    One(Guard),
    Several(Guards),
    Leader(Leader),
}

impl Held {
    fn guard(&self) -> &Guard {
        match self {
            Self::One(guard) => guard,
            Self::Several(guards) => guards.get("l").unwrap(),
            Self::Leader(leader) => leader.guard(),
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::One(guard) => guard.release().await,
            Self::Several(guards) => guards.release().await,
            Self::Leader(leader) => leader.resign().await,
        }
    }
}

/// The last permit of the lock `l` passes from the rival to the client and back. The client's session stays alive.
async fn contend(run: &Run, permits: u32, acquire: impl AsyncFn(&Session) -> Result<Held, Error>) -> Result<()> {
    let (session, rival) = run.sessions().await?;
    let lock = rival.semaphore("l", permits);
    let _others = futures::future::try_join_all((1..permits).map(|_| lock.acquire())).await?;
    let first = lock.acquire().await?;
    let (token, is_released) = (Cell::new(first.token()), Cell::new(false));
    let release_when_contended = async {
        run.rival.watch(Keys::prefix("l/"), token.get() + 1).next().await?;
        is_released.set(true);
        anyhow::Ok(first.release().await?)
    };
    let hold = async {
        let held = acquire(&session).await?;
        ensure!(is_released.get(), "granted while the rival holds the lock");
        ensure!(token.replace(held.guard().token()) < token.get(), "the token did not rise");
        held.guard().put("fenced", "").await?;
        ensure!(matches!(lock.try_acquire().await, Err(Error::Held)), "a second holder");
        Ok(held.release().await?)
    };
    let completed = run.with_fault(async { tokio::try_join!(release_when_contended, hold).map(drop) }).await?;
    let next = lock.acquire().await?;
    let writes = run.writes("fenced").await?;
    run.proxy.flush().await;
    ensure!(next.token() > token.get() && run.writes("fenced").await? == writes, "the former holder is not fenced off");
    next.release().await?;
    drop((lock.acquire().await?, rival.mutex("k").lock().await?));
    applied_once(writes, completed)
}

async fn until_empty(run: &Run, prefix: &'static str) -> Result<()> {
    eventually("clean-up", async || (run.writes(prefix).await? == 0).then_some(()).context(prefix)).await
}

#[tokio::test]
async fn mutex() -> Result<()> {
    with_every_fault(async |run| contend(run, 1, async |session| session.mutex("l").lock().await.map(Held::One)).await)
        .await
}

#[tokio::test]
async fn mutex_on_a_plain_lease() -> Result<()> {
    with_every_fault(async |run| {
        run.proxy.is_like_etcd.store(true, std::sync::atomic::Ordering::SeqCst);
        contend(run, 1, async |session| session.mutex("l").lock().await.map(Held::One)).await
    })
    .await
}

#[tokio::test]
async fn read_lock() -> Result<()> {
    with_every_fault(async |run| {
        contend(run, 1, async |session| session.rw_lock("l").read().await.map(Held::One)).await
    })
    .await
}

#[tokio::test]
async fn semaphore() -> Result<()> {
    with_every_fault(async |run| {
        contend(run, 2, async |session| session.semaphore("l", 2).acquire().await.map(Held::One)).await
    })
    .await
}

#[tokio::test]
async fn several_mutexes() -> Result<()> {
    with_every_fault(async |run| {
        contend(run, 1, async |session| session.mutexes(["k", "l"]).lock().await.map(Held::Several)).await
    })
    .await
}

#[tokio::test]
async fn election() -> Result<()> {
    let campaign = async |session: &Session| {
        let leader = session.election("l").campaign("first").await?;
        leader.proclaim("second").await?;
        // The grant can precede the previous leader's release, so its value may be observed first.
        let mut observer = session.election("l").observe();
        while observer.next().await? != "second" {}
        Ok(Held::Leader(leader))
    };
    with_every_fault(async |run| contend(run, 1, &campaign).await).await
}

#[tokio::test]
async fn try_lock_behind_a_waiter() -> Result<()> {
    with_every_fault(async |run| {
        let (session, rival) = run.sessions().await?;
        let lock = rival.mutex("l");
        let held = lock.lock().await?;
        let waiter = tokio::spawn(async move { lock.lock().await?.release().await });
        run.rival.watch(Keys::prefix("l/"), held.token() + 1).next().await?;
        run.with_fault(async {
            let outcome = session.mutex("l").try_lock().await;
            ensure!(matches!(outcome, Err(Error::Held)), "{outcome:?}");
            Ok(())
        })
        .await?;
        held.release().await?;
        waiter.await??;
        run.proxy.flush().await;
        until_empty(run, "l/").await
    })
    .await
}

#[tokio::test]
async fn leader_latch() -> Result<()> {
    with_every_fault(async |run| {
        let latch = run.client.leader_latch("l", "").session_options(SESSION);
        let lead = latch.run(|leader| async move { leader.guard().put("fenced", "").await.map(drop) });
        let completed = run.with_fault(async { Ok(lead.await?) }).await?;
        run.proxy.flush().await;
        until_empty(run, "l/").await?;
        applied_once(run.writes("fenced").await?, completed)
    })
    .await
}

#[tokio::test]
async fn double_barrier() -> Result<()> {
    with_every_fault(async |run| {
        let (session, rival) = run.sessions().await?;
        let round = async |session: &Session| session.double_barrier("b", 2).enter().await?.leave().await;
        let completed =
            run.with_fault(async { Ok(tokio::try_join!(round(&session), round(&rival)).map(drop)?) }).await?;
        run.proxy.flush().await;
        ensure!(!completed || run.writes("b/members/").await? == 0, "a member reappeared");
        until_empty(run, "b/members/").await?;
        applied_once(run.writes("b/round").await?, completed)
    })
    .await
}

#[tokio::test]
async fn registration_and_discovery() -> Result<()> {
    with_every_fault(async |run| {
        run.with_fault(async {
            let service = Discovery::begin(&run.client, "web").await?;
            let mut registration = Registration::begin_with(&run.client, "web", Record::new("a:1"), SESSION).await?;
            registration.update(|record| record.address = "b:2".to_owned()).await;
            run.proxy.flush().await;
            service.refresh().await?;
            let (instances, _) = service.instances();
            ensure!(matches!(&instances[..], [only] if only.id == "b:2"), "{instances:?}");
            Ok(())
        })
        .await?;
        run.proxy.flush().await;
        until_empty(run, "web/").await
    })
    .await
}
