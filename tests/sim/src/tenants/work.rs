//! Each tenant's concurrent workloads. They deliberately write even when no longer protected.

use std::{sync::Arc, time::Duration};

use conclave_client::{
    Error, Isolation, Scheduler, Stm,
    commit::{Participant, Stage, TwoPhase, TwoPhaseOptions},
    placement::{Assigner, Shard},
    queue::{Claim, Job, Queue, QueueOptions},
    store::{BoxFuture, Store},
    topic::{Record, Topic, TopicOptions},
};
use serde_json::Value;

use super::{
    checker::{Held, MAX_JOBS, number},
    store::Door,
};

impl Held for Claim {
    fn is_believed(&self) -> bool {
        self.is_protected()
    }
}

impl Held for Shard {
    fn is_believed(&self) -> bool {
        self.is_protected()
    }
}

/// Runs all workloads. Returns if a join fails and a new session is needed.
pub(super) async fn all(door: Door) {
    let door = &door;
    let each = async {
        futures::try_join!(queue(door), topic(door), shards(door), transactions(door), transfers(door), cron(door))
    };
    tokio::select! {
        biased;
        _ = each => {}
        () = door.give_back_all() => {}
    }
}

async fn dawdle(door: &Door, up_to_ms: u64) {
    let up_to_ms = if door.books().is_busy { up_to_ms } else { 100 };
    door.pause(1 + door.random() % up_to_ms).await;
}

/// Retries until the attempt succeeds.
async fn insist<T>(door: &Door, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(Error::Fenced) => door.books().counts.fenced += 1,
            Err(Error::Full { .. } | Error::Blocked { .. } | Error::Held | Error::SessionLost) => {}
            Err(error) => assert!(error.is_transient(), "a recipe fails: {error}"),
        }
        dawdle(door, 400).await;
    }
}

async fn for_ever(door: &Door, mut turn: impl AsyncFnMut() -> Result<(), Error>) -> Result<(), Error> {
    loop {
        insist(door, &mut turn).await;
    }
}

/// Generates work items, each with its own number.
async fn make(door: &Door, mut piece: impl AsyncFnMut(u64) -> Result<(), Error>) -> Result<(), Error> {
    while door.books().is_busy {
        let number = door.random();
        insist(door, async || piece(number).await).await;
        dawdle(door, 2_000).await;
    }
    Ok(())
}

async fn queue(door: &Door) -> Result<(), Error> {
    let options = QueueOptions { max_jobs: MAX_JOBS, max_attempts: 1_000, visibility_ms: 1_000, ..Default::default() };
    let queue = insist(door, async || Queue::declare(door, "t/queue", options).await).await;
    let mut worker = queue.worker(door);
    let puts = make(door, async |number| {
        let job = Job::new(number.to_string()).key(number.to_string()).priority(number as u8);
        queue.put(&[job.delay(Duration::from_millis(number % 2 * 300))]).await?;
        door.books().jobs.push(number);
        Ok(())
    });
    let works = for_ever(door, async || {
        let claims: Vec<_> = worker.claim(2).await?.into_iter().map(Arc::new).collect();
        claims.iter().for_each(|claim| door.books().gains(format!("job {}", claim.id()), claim.token(), claim));
        for claim in claims {
            dawdle(door, 1_000).await;
            if door.random().is_multiple_of(4) {
                claim.extend().await?;
                dawdle(door, 1_500).await;
            }
            let (claim, fails) = (Arc::into_inner(claim).expect("the only one"), door.random().is_multiple_of(10));
            let result = ([b"t/result/", &claim.body[..]].concat().into(), "".into());
            door.books().counts.jobs_again += u64::from(claim.attempt() > 1);
            if fails { claim.fail("", Duration::ZERO).await? } else { claim.done_with(vec![result]).await? }
        }
        Ok(())
    });
    futures::try_join!(puts, works).map(drop)
}

async fn topic(door: &Door) -> Result<(), Error> {
    let options = TopicOptions { partitions: 4, ..Default::default() };
    let topic = insist(door, async || Topic::declare(door, "t/topic", options).await).await;
    let mut consumer = topic.consumer(door, "all", "tenant").await?;
    let appends = make(door, async |number| {
        let (partition, record) = (number as usize % 4, Record::new("", number.to_string()));
        let offset = topic.append(partition as u32, std::slice::from_ref(&record)).await?;
        door.books().appended.push((partition, offset as usize, record.value));
        Ok(())
    });
    let reads = for_ever(door, async || {
        let batch = consumer.poll(8).await?;
        for (offset, record) in (batch.offset as usize..).zip(&batch.records) {
            door.books().handles(batch.partition.number() as usize, offset, &record.value);
        }
        dawdle(door, 500).await;
        batch.commit().await
    });
    futures::try_join!(appends, reads).map(drop)
}

async fn shards(door: &Door) -> Result<(), Error> {
    let assigner = insist(door, async || Assigner::declare(door, "t/shards", 5).await).await;
    let (mut member, mut ever_had) = (assigner.join(door, "tenant", 1).await?, Vec::new());
    let turn = async || {
        let moves = tokio::select! {
            biased;
            moves = member.next() => moves?,
            () = door.pause(door.random() % 1_500) => Default::default(),
        };
        for shard in moves.gained.into_iter().map(Arc::new) {
            door.books().gains(format!("shard {}", shard.number()), shard.token(), &shard);
            door.books().counts.shards_gained += 1;
            ever_had.push(shard);
        }
        if door.random().is_multiple_of(10) {
            member.set_weight(door.random() as u32 % 4).await?;
        }
        let Some(shard) = ever_had.iter().rev().nth(door.random() as usize % 4) else { return Ok(()) };
        shard.put(format!("t/fenced/{}", shard.number()), shard.token().to_string()).await.map(drop)
    };
    for_ever(door, turn).await
}

/// A slow participant that loses responses.
struct Bank(Door, usize);

impl Bank {
    async fn change(&self, id: &str, change: impl Fn(Stage) -> Stage) -> Result<Stage, String> {
        dawdle(&self.0, 200).await;
        let mut books = self.0.books();
        let is_lost = books.is_busy && self.0.random().is_multiple_of(10);
        let stage = &mut books.stages.entry(id.to_owned()).or_default()[self.1];
        *stage = change(*stage);
        if is_lost { Err("no response".to_owned()) } else { Ok(*stage) }
    }
}

impl Participant for Bank {
    fn prepare<'a>(&'a self, id: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async {
            let stage = self.change(id, |stage| if stage == Stage::Begun { Stage::Prepared } else { stage }).await?;
            (stage == Stage::Prepared).then_some(()).ok_or_else(|| "too late".to_owned())
        })
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(self.change(id, move |stage| stage.towards(goal)))
    }
}

async fn transactions(door: &Door) -> Result<(), Error> {
    let options = TwoPhaseOptions { three_phases: door.random().is_multiple_of(2), ..Default::default() };
    let banks = insist(door, async || TwoPhase::declare(door, "t/commit", options).await).await;
    let banks = banks.with("a", Arc::new(Bank(door.clone(), 0))).with("b", Arc::new(Bank(door.clone(), 1)));
    let runs = make(door, async |number| {
        let done = banks.run(door, &number.to_string(), &[("a", Value::Null), ("b", Value::Null)]).await?;
        door.books().outcomes.push((number.to_string(), done.stage));
        Ok(())
    });
    let recovers = for_ever(door, async || {
        banks.needs_recovery(door).await?;
        let all = banks.recover(door).await?;
        all.into_iter().try_for_each(|(_, outcome)| outcome.map(|_| door.books().counts.commits_recovered += 1))
    });
    futures::try_join!(runs, recovers).map(drop)
}

async fn transfers(door: &Door) -> Result<(), Error> {
    let transfer = async |chance: u64| {
        let isolation = if chance.is_multiple_of(2) { Isolation::Serializable } else { Isolation::Snapshot };
        let body = async |stm: &mut Stm| {
            let mut sum = 0;
            for (place, change) in (chance % 3..).zip([-1, 1, 0]) {
                let key = format!("t/account/{}", place % 3);
                let balance = number(stm.get(key.clone()).await?.as_ref());
                sum += balance;
                if change != 0 {
                    stm.put(key, (balance + change).to_string());
                }
            }
            assert_eq!(sum, 0, "T7 is broken");
            Ok(())
        };
        Stm::run(door, isolation, body).await
    };
    make(door, transfer).await
}

async fn cron(door: &Door) -> Result<(), Error> {
    let mut scheduler = Scheduler::join(door, door, "t/cron", "* * * * * *".parse()?).await?;
    let turn = async || {
        let run = scheduler.next().await?;
        assert!(door.books().times.insert(run.time_s), "T6 is broken: {}", run.time_s);
        door.books().counts.times_run += 1;
        run.done().await
    };
    for_ever(door, turn).await
}
