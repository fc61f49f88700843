//! Queues and topics.

use std::{cell::RefCell, time::Duration};

use conclave_client::{
    Error, Keys,
    queue::{Claim, Job, Length, Queue, QueueOptions},
    store::{MAX_BATCH_BYTES, Store as _},
    topic::{Record, Topic, TopicOptions},
};
use futures::{FutureExt, future::join_all};

use super::{Store, drive, steps::Steps, with_timeout};

const LONG_TIMEOUT: QueueOptions =
    QueueOptions { max_jobs: 200, max_attempts: 3, visibility_ms: 600_000, remember_ms: 600_000 };

fn bodies(claims: &[Claim]) -> String {
    claims.iter().map(|claim| String::from_utf8_lossy(&claim.body)).collect()
}

pub(crate) async fn jobs_follow_priority_order_and_delay(store: Store) {
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    let mut worker = queue.worker(&store.long_session().await);
    queue.put(&[Job::new("b"), Job::new("never").delay(Duration::MAX), Job::new("c")]).await.unwrap();
    queue.put(&[Job::new("d"), Job::new("a").priority(9)]).await.unwrap();
    store.link.lose_response();
    let claims = worker.claim(64).await.unwrap();
    assert_eq!(bodies(&claims), "abcd");
    let put_ms = store.client.wall_ms();
    queue.put(&[Job::new("e").delay(Duration::from_millis(300))]).await.unwrap();
    assert_eq!(bodies(&with_timeout("the delay", worker.claim(64)).await.unwrap()), "e");
    assert!(store.client.wall_ms() >= put_ms + 300);
    queue.done(&claims).await.unwrap();
    assert_eq!(queue.length().await.unwrap(), Length { delayed: 1, claimed: 1, ..Length::default() });
}

pub(crate) async fn a_queue_enforces_its_limits(store: Store) {
    assert!(matches!(Queue::open(&store.client, "q").await, Err(Error::NoSuch(_))));
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    assert!(matches!(Topic::open(&store.client, "q").await, Err(Error::Foreign { .. })));
    assert!(matches!(queue.put(&[Job::new(vec![0; MAX_BATCH_BYTES + 1])]).await, Err(Error::TooLarge { .. })));
    for jobs in [vec![], vec![Job::default(); 65], vec![Job::default().key("twice"); 2]] {
        assert!(matches!(queue.put(&jobs).await, Err(Error::BadArgument(_))));
    }
    let largest: Vec<_> = (0..64).map(|n| Job::new(vec![0; MAX_BATCH_BYTES / 64]).key(format!("{n:0128}"))).collect();
    let (ids, batch) = (queue.put(&largest).await.unwrap(), vec![Job::default(); 34]);
    let puts = join_all((0..20).map(|_| queue.put(&batch))).await;
    assert_eq!(puts.iter().filter(|put| matches!(put, Err(Error::Full { most: 200 }))).count(), 16);
    assert_eq!(queue.put(&largest).await.unwrap(), ids, "deduplicated jobs need no capacity");
    queue.done(&queue.worker(&store.long_session().await).claim(64).await.unwrap()).await.unwrap();
    assert_eq!((queue.put(&largest).await.unwrap(), queue.length().await.unwrap().ready), (ids, 136));
    store.put_directly("q/about", r#"{"recipe":"queue","version":2,"settings":{}}"#).await;
    assert!(matches!(Queue::declare(&store.client, "q", LONG_TIMEOUT).await, Err(Error::Foreign { .. })));

    let forgetful = Queue::declare(&store.client, "f", QueueOptions { remember_ms: 0, ..LONG_TIMEOUT }).await.unwrap();
    let put = async || forgetful.put(&[Job::default().key("a/b")]).await.unwrap();
    let first = put().await;
    with_timeout("forgetting", async { while put().await == first {} }).await;
}

pub(crate) async fn only_the_poison_job_becomes_a_dead_letter(store: Store) {
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    let ids = queue.put(&["a", "!", "b"].map(Job::new)).await.unwrap();
    for expected in ["a!b", "a!b", "a", "!", "b"] {
        let session = store.long_session().await;
        let claims = queue.worker(&session).claim(64).await.unwrap();
        assert_eq!(bodies(&claims), expected);
        if expected.contains('!') { store.end(&session).await } else { queue.done(&claims).await.unwrap() }
    }
    let dead = queue.dead_letters("").await.unwrap();
    assert_eq!((dead.len(), &dead[0].id, &*dead[0].why), (1, &ids[1], "its worker is gone"));
    queue.revive(&ids[1]).await.unwrap();
    let (ended, session) = (store.long_session().await, store.long_session().await);
    store.end(&ended).await;
    assert!(matches!(queue.worker(&ended).claim(1).await, Err(Error::SessionLost)));
    queue.worker(&session).claim(1).await.unwrap().remove(0).reject("no").await.unwrap();
    queue.discard(&ids[1]).await.unwrap();
    assert!(matches!(queue.revive(&ids[1]).await, Err(Error::NoSuch(_))));
    assert!(store.client.list(&Keys::prefix("q/job/")).await.unwrap().kvs.is_empty());
}

pub(crate) async fn a_slow_worker_loses_its_job(store: Store) {
    let queue = Queue::declare(&store.client, "q", QueueOptions { visibility_ms: 300, ..LONG_TIMEOUT }).await.unwrap();
    let session = store.long_session().await;
    queue.put(&[Job::new("a")]).await.unwrap();
    let slow = queue.worker(&session).claim(1).await.unwrap().remove(0);
    let next = with_timeout("the time-out", queue.worker(&session).claim(1)).await.unwrap().remove(0);
    assert!(!slow.is_protected() && next.token() > slow.token() && next.attempt() == 2);
    assert!(matches!((slow.run(async {}).await, slow.extend().await), (Err(Error::Fenced), Err(Error::Fenced))));
    next.done_with(vec![("result".into(), "next".into())]).await.unwrap();
    assert!(matches!(slow.done_with(vec![("result".into(), "slow".into())]).await, Err(Error::Fenced)));
    assert_eq!(store.client.get("result").await.unwrap().unwrap().value, "next");
}

/// Uses more claims than one sweep reads.
pub(crate) async fn all_claims_of_a_dead_worker_are_requeued(store: Store) {
    let queue = Queue::declare(&store.client, "q", QueueOptions { max_jobs: 2_000, ..LONG_TIMEOUT }).await.unwrap();
    let session = store.long_session().await;
    let mut worker = queue.worker(&session);
    for _ in 0..17 {
        queue.put(&vec![Job::default(); 64]).await.unwrap();
        drop(worker.claim(64).await.unwrap());
    }
    store.end(&session).await;
    drop(queue.worker(&store.long_session().await).claim(1).await.unwrap());
    assert_eq!(queue.length().await.unwrap().ready, 17 * 64 - 1);
}

pub(crate) async fn an_empty_queue_costs_nothing(store: Store) {
    let (queue, steps) = (Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap(), Steps::default());
    let mut worker =
        Queue::open(&steps.wrap(store.client.clone()), "q").await.unwrap().worker(&store.long_session().await);
    let mut claim = std::pin::pin!(worker.claim(1));
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut claim).await.is_err());
    assert!(steps.count() <= 2 * 4, "more than four requests");
    queue.put(&[Job::new("a")]).await.unwrap();
    assert_eq!(bodies(&with_timeout("the job", claim).await.unwrap()), "a");
}

/// Consumers join, leave and die, while records wait.
pub(crate) async fn a_group_consumes_in_order_with_minimal_rebalancing(store: Store) {
    const PARTITIONS: usize = 60;
    let topic =
        &Topic::declare(&store.client, "t", TopicOptions { partitions: 60, ..Default::default() }).await.unwrap();
    let (handled, group) = (&RefCell::new([0; PARTITIONS]), topic.group("g").unwrap());
    let (mut consumers, mut sessions, mut before) = (Vec::new(), Vec::new(), vec![None; PARTITIONS]);
    for (round, event) in (0..).zip("++++-+x++x-x".chars()) {
        let others = consumers.len();
        if event == '+' {
            sessions.push(store.long_session().await);
            let mut consumer = topic.consumer(&sessions[others], "g", &round.to_string()).await.unwrap();
            consumers.push(
                async move {
                    while let Ok(batch) = consumer.poll(2).await {
                        for (offset, record) in (batch.offset..).zip(&batch.records) {
                            let next = &mut handled.borrow_mut()[batch.partition.number() as usize];
                            assert!(offset <= *next && record.value == offset.to_string(), "a gap");
                            *next = (offset + 1).max(*next);
                        }
                        assert!(matches!(batch.commit().await, Ok(()) | Err(Error::Fenced)));
                    }
                }
                .boxed_local(),
            );
        } else {
            let (consumer, session) = (consumers.remove(0), sessions.remove(0));
            if event == 'x' {
                store.end(&session).await;
            }
            drop(consumer);
        }
        let (count, records) = (consumers.len(), [0, 1, 2].map(|n| Record::new("", (3 * round + n).to_string())));
        let settles = async {
            let mut now = Vec::new();
            while now.is_empty()
                || !now.iter().all(|one: &Option<String>| {
                    one.is_some() && now.iter().filter(|other| *other == one).count() == PARTITIONS / count
                })
            {
                now = group.owners().await.unwrap().into_iter().map(|owner| Some(owner?.name)).collect();
            }
            let appended = join_all((0..60).map(|partition| topic.append(partition, &records))).await;
            assert!(appended.into_iter().all(|offset| offset.unwrap() == 3 * round));
            group.owners().await.unwrap()
        };
        let now = drive(&mut consumers, settles).await;
        let moved = now.iter().zip(&before).filter(|(now, before)| now != before).count();
        assert_eq!(moved, PARTITIONS / count.max(others), "expected the minimum number of moves in round {round}");
        before = now;
    }
    // The backlog is about a thousand batches, so the hang timeout applies to each offset instead of all of them.
    for offset in 1..=36 {
        let reached =
            async { while topic.progress("g").await.unwrap().iter().any(|at| at.committed < Some(offset)) {} };
        drive(&mut consumers, reached).await;
    }
    assert!(topic.progress("g").await.unwrap().iter().all(|at| at.committed == Some(36)));
    assert_eq!(*handled.borrow(), [36; PARTITIONS]);
}

pub(crate) async fn a_topic_keeps_all_records_for_its_first_group(store: Store) {
    let options =
        TopicOptions { partitions: 1, keep_records: 2, keep_ms: 1, drop_unread: Some(false), ..Default::default() };
    let (topic, record) = (Topic::declare(&store.client, "t", options).await.unwrap(), [Record::new("k", "v")]);
    for offset in 0..2 {
        assert_eq!(topic.append(0, &record).await.unwrap(), offset);
    }
    let refusal = topic.append(0, &record).await.unwrap_err();
    assert!(matches!(refusal, Error::TopicFull { .. }) && refusal.to_string().contains("--drop-unread"), "{refusal}");
    topic.trim().await.unwrap();

    let batch = topic.consumer(&store.long_session().await, "g", "c").await.unwrap().poll(9).await.unwrap();
    assert_eq!((batch.offset, batch.records.len()), (0, 2));

    Topic::configure(&store.client, "t", |options| options.drop_unread = Some(true)).await.unwrap();
    assert_eq!(topic.append(0, &record).await.unwrap(), 2);
}

pub(crate) async fn a_group_that_has_only_joined_holds_back_producers(store: Store) {
    let options = TopicOptions { partitions: 1, keep_records: 2, drop_unread: Some(false), ..Default::default() };
    let (topic, session) = (Topic::declare(&store.client, "t", options).await.unwrap(), store.long_session().await);
    let (mut consumer, record) = (topic.consumer(&session, "g", "c").await.unwrap(), [Record::new("k", "v")]);
    let appends = join_all((0..3).map(|_| topic.append(0, &record))).await;
    let is_refused =
        |append: &&Result<u64, Error>| matches!(append, Err(Error::TopicFull { group, .. }) if group == "g");
    assert_eq!(appends.iter().filter(is_refused).count(), 1);
    assert!(matches!(topic.remove_group("g").await, Err(Error::BadArgument(_))));

    consumer.poll(1).await.unwrap().commit().await.unwrap();
    assert_eq!(topic.append(0, &record).await.unwrap(), 2);
    assert_eq!(consumer.poll(9).await.unwrap().offset, 1);
}

pub(crate) async fn a_consumer_overtaken_by_retention_is_notified(store: Store) {
    let options = TopicOptions { partitions: 1, keep_records: 4, ..Default::default() };
    let (topic, session) = (Topic::declare(&store.client, "t", options).await.unwrap(), store.long_session().await);
    let (mut consumer, record) = (topic.consumer(&session, "g", "c").await.unwrap(), [Record::new("k", "v")]);
    assert!(matches!(Topic::declare(&store.client, "t", TopicOptions::default()).await, Err(Error::BadArgument(_))));
    assert!(matches!(topic.append(1, &record).await, Err(Error::NoSuch(_))));
    assert!(matches!(
        topic.append(0, &[Record::new("k", vec![0; MAX_BATCH_BYTES])]).await,
        Err(Error::TooLarge { .. })
    ));
    topic.append(0, &record).await.unwrap();
    consumer.poll(9).await.unwrap().commit().await.unwrap();
    assert!(join_all((0..9).map(|_| topic.append(0, &record))).await.iter().all(Result::is_ok));
    assert_eq!(store.client.list(&Keys::prefix("t/record/")).await.unwrap().kvs.len(), 4);
    assert!(matches!(consumer.poll(9).await, Err(Error::Trimmed { partition: 0, first: 6 })));
    topic.seek("g", 0, 6).await.unwrap();
    let batch = consumer.poll(9).await.unwrap();
    store.end(&session).await;
    assert!(matches!((batch.commit().await, consumer.poll(9).await), (Err(Error::Fenced), Err(Error::SessionLost))));
    let again = topic.consumer(&store.long_session().await, "g", "d").await.unwrap().poll(9).await.unwrap();
    assert_eq!((again.offset, again.records.len()), (6, 4));
}
