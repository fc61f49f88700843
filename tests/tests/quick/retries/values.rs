//! Recipes without a session: each change is applied once, and a late request undoes nothing.

use anyhow::{Result, ensure};
use conclave_client::{
    Check, Error, Flag, Flags, Isolation, Keys, Put, Rate, RateLimiter, Record, Stm,
    placement::{PartitionedCache, Ring},
};

use super::{LIMIT, SESSION, applied_once, with_every_fault};

#[tokio::test]
async fn keys_and_leases() -> Result<()> {
    with_every_fault(async |run| {
        let client = &run.client;
        let completed = run
            .with_fault(async {
                let lease = client.grant_lease(SESSION.ttl).await?;
                client.transaction().then(Put::new("k/leased", "").lease(lease)).commit().await?;
                client.revoke_lease(lease).await?;
                let key = client.put_numbered("k/", "", None).await?;
                ensure!(client.delete(&Keys::one(key.clone())).await? == 1);
                Ok(client.put(key, "").await.map(drop)?)
            })
            .await?;
        run.proxy.flush().await;
        applied_once(run.writes("k/").await?, completed)
    })
    .await
}

#[tokio::test]
async fn counter_and_sequence() -> Result<()> {
    with_every_fault(async |run| {
        let completed = run
            .with_fault(async {
                let sequence = run.client.sequence("n");
                ensure!(
                    sequence.next_gapless().await? == 1
                        && sequence.next().await? < run.rival.sequence("n").next().await?
                );
                Ok(())
            })
            .await?;
        run.proxy.flush().await;
        applied_once(run.rival.counter("n").get().await?, completed)
    })
    .await
}

#[tokio::test]
async fn barrier_and_latch() -> Result<()> {
    with_every_fault(async |run| {
        let (barrier, latch) = (run.client.barrier("b"), run.client.latch("l", 2));
        let completed = run
            .with_fault(async {
                tokio::try_join!(barrier.wait(), barrier.open())?;
                barrier.close().await?;
                ensure!(latch.count_down("a").await? == 1);
                ensure!(tokio::try_join!(latch.wait(), latch.count_down("b"))?.1 == 0);
                Ok(())
            })
            .await?;
        run.proxy.flush().await;
        ensure!(!completed || run.writes("b").await? == 0, "the barrier opened again");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn flags_and_configuration() -> Result<()> {
    with_every_fault(async |run| {
        let on = Flag { percent: 100.0, ..Flag::default() };
        let completed =
            run.with_fault(async { Ok(Flags::open(&run.client, "f").await?.set("new", Some(on)).await?) }).await?;
        Flags::open(&run.rival, "f").await?.set("new", None).await?;
        run.proxy.flush().await;
        ensure!(!Flags::open(&run.rival, "f").await?.is_on("new", ""), "a later write was undone");
        applied_once(run.writes("f/value").await? - 1, completed)
    })
    .await
}

#[tokio::test]
async fn stm() -> Result<()> {
    with_every_fault(async |run| {
        let append = async |stm: &mut Stm| {
            let value = stm.get("k").await?.unwrap_or_default();
            stm.put("k", [&value[..], b"x"].concat());
            anyhow::Ok(())
        };
        let completed = run.with_fault(Stm::run(&run.client, Isolation::Serializable, append)).await?;
        Stm::run(&run.rival, Isolation::Serializable, append).await?;
        run.proxy.flush().await;
        let kv = run.rival.get("k").await?.unwrap();
        ensure!(kv.value.len() as i64 == kv.version, "an update was lost");
        applied_once(kv.version - 1, completed)
    })
    .await
}

#[tokio::test]
async fn rate_limiter() -> Result<()> {
    with_every_fault(async |run| {
        let rate = Rate { permits: 1, per_ms: 3_600_000, burst: 2 };
        let completed = run
            .with_fault(async { Ok(RateLimiter::declare(&run.client, "r", rate).await?.try_acquire(1).await?) })
            .await?;
        let limiter = RateLimiter::declare(&run.rival, "r", rate).await?;
        limiter.try_acquire(1).await?;
        run.proxy.flush().await;
        applied_once(matches!(limiter.try_acquire(1).await, Err(Error::Limited { .. })).into(), completed)
    })
    .await
}

#[tokio::test]
async fn ring() -> Result<()> {
    with_every_fault(async |run| {
        let move_to = async |ring: &Ring, node: &str| {
            anyhow::Ok(ring.moved(&ring.plan(&[(node.to_owned(), 1)].into()).await?).await?)
        };
        let ring = Ring::declare(&run.rival, "r", 1).await?;
        ring.plan(&[("first".to_owned(), 1)].into()).await?;
        let completed = run.with_fault(async { move_to(&Ring::open(&run.client, "r").await?, "client").await }).await?;
        ensure!(!completed || ring.placement().await?.node(0) == Some("client"));
        move_to(&ring, "rival").await?;
        run.proxy.flush().await;
        let placement = ring.placement().await?;
        ensure!(placement.node(0) == Some("rival") && placement.moves().is_empty(), "a later plan was undone");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn partitioned_cache() -> Result<()> {
    with_every_fault(async |run| {
        let ring = Ring::declare(&run.rival, "r", 1).await?;
        ring.plan(&[("first".to_owned(), 1)].into()).await?;
        ring.plan(&[("client".to_owned(), 1)].into()).await?;
        let planned = ring.placement().await?;
        let cache = PartitionedCache::new(&run.client, &Ring::open(&run.client, "r").await?, "c");
        let write = async {
            ring.changed(&planned).await?;
            cache.set(b"k", Some("v".into())).await?;
            ensure!(cache.get(b"k").await?.is_some(), "the cache lacks its own write");
            Ok(())
        };
        let serve_and_write = async {
            tokio::select! {
                Err(error) = cache.serve("client", Default::default()) => Err(error.into()),
                written = write => written,
            }
        };
        let completed = run.with_fault(serve_and_write).await?;
        run.proxy.flush().await;
        applied_once(run.writes("c/").await?, completed)
    })
    .await
}

#[tokio::test]
async fn checked_registration() -> Result<()> {
    with_every_fault(async |run| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let (record, check) = (Record::new(&address), Check::Tcp(address.clone()));
        let register = async {
            run.client.register_checked("s", &record, &check, LIMIT).await?;
            ensure!(run.writes("s/").await? > 0, "the instance is not published");
            Ok(run.client.deregister("s", &address).await?)
        };
        let completed = run.with_fault(register).await?;
        run.proxy.flush().await;
        let was_left = !matches!(run.rival.deregister("s", &address).await, Err(Error::NoSuch(_)));
        ensure!(!(completed && was_left), "a late request registered the instance again");
        ensure!(run.writes("s/").await? == 0, "the record outlived its check");
        Ok(())
    })
    .await
}
