//! Each tenant's concurrent workloads. They deliberately write even when no longer protected.

use std::{cell::RefCell, future::poll_fn, sync::Arc, task::Poll, time::Duration};

use conclave_client::{
    Error, Isolation, Stm,
    placement::{Assigner, Shard},
    queue::{Claim, Job, Queue, QueueOptions},
    store::{BoxFuture, Store},
    topic::{Record, Topic, TopicOptions},
};

use super::{
    checker::{Held, MAX_JOBS, SHARDS, number},
    commits, pacing,
    store::SimStore,
};

impl Held for Claim {
    fn is_believed_held(&self) -> bool {
        self.is_protected()
    }
}

impl Held for Shard {
    fn is_believed_held(&self) -> bool {
        self.is_protected()
    }
}

/// Runs all workloads. Returns if a join fails and a new session is needed.
pub(super) async fn all(store: SimStore) {
    let store = &store;
    let each = async {
        futures::try_join!(
            queue(store),
            topic(store),
            shards(store),
            commits::transactions(store),
            commits::sagas(store),
            transfers(store),
            pacing::cron(store),
            pacing::permits(store)
        )
    };
    tokio::select! {
        biased;
        _ = each => {}
        () = store.release_all() => {}
    }
}

pub(super) async fn random_delay(store: &SimStore, up_to_ms: u64) {
    let up_to_ms = if store.checker().is_busy { up_to_ms } else { 100 };
    store.pause(1 + store.random() % up_to_ms).await;
}

/// Retries until the attempt succeeds.
pub(super) async fn retry<T>(store: &SimStore, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(Error::Fenced) => store.checker().counts.fenced += 1,
            Err(Error::Full { .. } | Error::Blocked { .. } | Error::Held | Error::SessionLost) => {}
            Err(error) => assert!(error.is_transient(), "a recipe fails: {error}"),
        }
        random_delay(store, 400).await;
    }
}

pub(super) async fn repeat_forever(
    store: &SimStore,
    mut step: impl AsyncFnMut() -> Result<(), Error>,
) -> Result<(), Error> {
    loop {
        retry(store, &mut step).await;
    }
}

/// Generates work items, each with its own number.
pub(super) async fn make(store: &SimStore, mut chunk: impl AsyncFnMut(u64) -> Result<(), Error>) -> Result<(), Error> {
    while store.checker().is_busy {
        let number = store.random();
        retry(store, async || chunk(number).await).await;
        random_delay(store, 2_000).await;
    }
    Ok(())
}

async fn queue(store: &SimStore) -> Result<(), Error> {
    let options = QueueOptions { max_jobs: MAX_JOBS, max_attempts: 1_000, visibility_ms: 1_000, ..Default::default() };
    let queue = retry(store, async || Queue::declare(store, "t/queue", options).await).await;
    let mut worker = queue.worker(store);
    let puts = make(store, async |number| {
        if store.random().is_multiple_of(4) {
            // No limit may lose a job, or forget a key that a retry needs.
            let change = |options: &mut QueueOptions| match number % 4 {
                0 => options.max_jobs = 2 + (number >> 8) as u32 % (MAX_JOBS - 1),
                1 => options.max_attempts = 1_000 + (number >> 8) as u32 % 1_000,
                2 => options.visibility_ms = 500 + (number >> 8) as u32 % 2_000,
                _ => options.remember_ms = 3_600_000 + (number >> 8) as u32 % 3_600_000,
            };
            Queue::configure(store, "t/queue", change).await?;
        }
        let job = Job::new(number.to_string()).key(number.to_string()).priority(number as u8);
        queue.put(&[job.delay(Duration::from_millis(number % 2 * 300))]).await?;
        store.checker().jobs.push(number);
        Ok(())
    });
    let works = repeat_forever(store, async || {
        let claims: Vec<_> = worker.claim(2).await?.into_iter().map(Arc::new).collect();
        claims.iter().for_each(|claim| store.checker().gains(format!("job {}", claim.id()), claim.token(), claim));
        for claim in claims {
            random_delay(store, 1_000).await;
            if store.random().is_multiple_of(4) {
                claim.extend().await?;
                random_delay(store, 1_500).await;
            }
            let (claim, fails) = (Arc::into_inner(claim).expect("the only one"), store.random().is_multiple_of(10));
            let result = ([b"t/result/", &claim.body[..]].concat().into(), "".into());
            store.checker().counts.jobs_repeated += u64::from(claim.attempt() > 1);
            if fails { claim.fail("", Duration::ZERO).await? } else { claim.done_with(vec![result]).await? }
        }
        Ok(())
    });
    futures::try_join!(puts, works).map(drop)
}

async fn topic(store: &SimStore) -> Result<(), Error> {
    let options = TopicOptions { partitions: 4, ..Default::default() };
    let topic = retry(store, async || Topic::declare(store, "t/topic", options).await).await;
    let mut consumer = topic.consumer(store, "all", "tenant").await?;
    let appends = make(store, async |number| {
        if store.random().is_multiple_of(4) {
            // Each limit stays above what a run appends, so no change may delete a record.
            let factor = 1 << ((number >> 8) % 8);
            let change = |options: &mut TopicOptions| match number % 3 {
                0 => options.keep_records = 1_000 * factor,
                1 => options.keep_bytes = 20_000 * factor,
                _ => options.keep_ms = 3_600_000 * factor,
            };
            Topic::configure(store, "t/topic", change).await?;
        }
        let (partition, record) = (number as usize % 4, Record::new("", number.to_string()));
        let offset = topic.append(partition as u32, std::slice::from_ref(&record)).await?;
        store.checker().appended.push((partition, offset as usize, record.value));
        Ok(())
    });
    let reads = repeat_forever(store, async || {
        let batch = consumer.poll(8).await?;
        for (offset, record) in (batch.offset as usize..).zip(&batch.records) {
            store.checker().handles(batch.partition.number() as usize, offset, &record.value);
        }
        random_delay(store, 500).await;
        batch.commit().await
    });
    futures::try_join!(appends, reads).map(drop)
}

/// Works on a shard until [`Shard::run`] cancels that. Returns the shard's number and token.
async fn serve(store: &SimStore, shard: Arc<Shard>) -> (u32, i64) {
    let work = poll_fn(|_| {
        let mut checker = store.checker();
        if !checker.is_busy {
            checker.resumed_shards.insert(shard.number());
        }
        Poll::<()>::Pending
    });
    assert!(matches!(shard.run(work).await, Err(Error::Fenced)));
    (shard.number(), shard.token())
}

async fn shards(store: &SimStore) -> Result<(), Error> {
    let assigner = retry(store, async || Assigner::declare(store, "t/shards", SHARDS).await).await;
    let mut member = assigner.join(store, "tenant", 1).await?;
    let mut ever_had = Vec::new();
    let tasks = RefCell::new(Vec::<BoxFuture<'_, _>>::new());
    let cancelled = RefCell::new(Vec::new());

    let run_tasks = poll_fn(|context| {
        tasks.borrow_mut().retain_mut(|task| {
            task.as_mut().poll(context).map(|shard| cancelled.borrow_mut().push(shard)).is_pending()
        });
        Poll::<Result<(), Error>>::Pending
    });
    let step = async || {
        let unserved = cancelled.take();
        let moves = tokio::select! {
            biased;
            moves = member.next() => moves?,
            () = store.pause(store.random() % 1_500) => Default::default(),
        };
        for shard in member.shards() {
            assert!(!unserved.contains(&(shard.number(), shard.token())), "T8 is broken: {shard:?} is not served");
        }

        for shard in moves.gained.into_iter().map(Arc::new) {
            store.checker().gains(format!("shard {}", shard.number()), shard.token(), &shard);
            store.checker().counts.shards_gained += 1;
            tasks.borrow_mut().push(Box::pin(serve(store, Arc::clone(&shard))));
            ever_had.push(shard);
        }
        if !store.checker().is_busy {
            // With only weights of 0, no worker would have to serve.
            member.set_weight(1).await?;
        } else if store.random().is_multiple_of(10) {
            member.set_weight(store.random() as u32 % 4).await?;
        }
        let Some(shard) = ever_had.iter().rev().nth(store.random() as usize % 4) else { return Ok(()) };
        shard.put(format!("t/fenced/{}", shard.number()), shard.token().to_string()).await.map(drop)
    };
    futures::try_join!(run_tasks, repeat_forever(store, step)).map(drop)
}

async fn transfers(store: &SimStore) -> Result<(), Error> {
    let transfer = async |chance: u64| {
        let isolation = if chance.is_multiple_of(2) { Isolation::Serializable } else { Isolation::Snapshot };
        let body = async |stm: &mut Stm| {
            let mut sum = 0;
            for (index, change) in (chance % 3..).zip([-1, 1, 0]) {
                let key = format!("t/account/{}", index % 3);
                let balance = number(stm.get(key.clone()).await?.as_ref());
                sum += balance;
                if change != 0 {
                    stm.put(key, (balance + change).to_string());
                }
            }
            assert_eq!(sum, 0, "T7 is broken");
            Ok(())
        };
        Stm::run(store, isolation, body).await
    };
    make(store, transfer).await
}
