//! Queues and topics whose producers have filled a prefix quota.

use std::time::Duration;

use conclave_client::{
    Error, Keys,
    queue::{Job, Length, Queue, QueueOptions},
    topic::{Record, Topic, TopicOptions},
};

use super::{Kind, Store, with_timeout};

const OPTIONS: QueueOptions = QueueOptions { max_jobs: 200, max_attempts: 2, visibility_ms: 600_000, remember_ms: 1 };

/// Repeats `add` until the quota refuses it, and returns how often it succeeded.
async fn fill<T>(add: impl AsyncFn() -> Result<T, Error>) -> usize {
    for count in 0..1_000 {
        if let Err(error) = add().await {
            assert!(error.to_string().contains("quota"), "{error}");
            return count;
        }
    }
    panic!("the quota never applied");
}

async fn store_with_quota(limit: &str) -> Store {
    let store = Store::begin(Kind::Conclave).await;
    store.ctl(&format!("quota set r/ {limit}")).await.unwrap();
    store
}

#[tokio::test]
async fn a_full_queue_drains_beside_a_producer_that_takes_all_space() {
    for limit in ["--keys=40", "--keys=41", "--bytes=3000"] {
        let store = store_with_quota(limit).await;
        let queue = Queue::declare(&store.client, "r", OPTIONS).await.unwrap();
        let produce = async || queue.put(&[Job::new("job")]).await;
        let mut waiting = fill(&produce).await;
        assert!(waiting > 10, "{limit}: {waiting}");

        let mut workers = [queue.worker(&store.long_session().await), queue.worker(&store.long_session().await)];
        for round in 0..200 {
            let claims = with_timeout("a claim", workers[round % 2].claim(64)).await.unwrap();
            if round < 10 {
                waiting += fill(&produce).await;
            }
            queue.done(&claims).await.unwrap();
            waiting -= claims.len();
            if waiting == 0 {
                break;
            }
        }
        assert_eq!(queue.length().await.unwrap(), Length::default(), "{limit}");
    }
}

#[tokio::test]
async fn the_jobs_of_a_full_queue_become_due_fail_and_outlive_their_workers() {
    for limit in ["--keys=20", "--bytes=2000"] {
        let store = store_with_quota(limit).await;
        let queue = Queue::declare(&store.client, "r", OPTIONS).await.unwrap();
        let jobs = fill(async || queue.put(&[Job::new("job").delay(Duration::from_millis(1))]).await).await;

        let session = store.long_session().await;
        let _lost = with_timeout("a claim", queue.worker(&session).claim(1)).await.unwrap();
        store.end(&session).await;

        let mut worker = queue.worker(&store.long_session().await);
        for _ in 1..2 * jobs {
            let claim = with_timeout("a claim", worker.claim(1)).await.unwrap().remove(0);
            claim.fail(&"reason ".repeat(40), Duration::ZERO).await.unwrap();
        }
        assert_eq!(queue.length().await.unwrap(), Length { dead: jobs as i64, ..Length::default() }, "{limit}");
    }
}

#[tokio::test]
async fn making_space_costs_no_other_worker_its_claim() {
    let store = store_with_quota("--keys=20").await;
    let queue = Queue::declare(&store.client, "r", OPTIONS).await.unwrap();
    fill(async || queue.put(&[Job::new("job")]).await).await;
    let claims = queue.worker(&store.long_session().await).try_claim(64).await.unwrap();

    for _ in 0..2 {
        let refusal = queue.worker(&store.long_session().await).try_claim(1).await.unwrap_err();
        assert!(refusal.to_string().contains("quota"), "{refusal}");
    }
    queue.done(&claims).await.unwrap();
}

#[tokio::test]
async fn a_first_group_reads_a_topic_that_has_filled_its_quota() {
    for limit in ["--keys=60", "--bytes=7000"] {
        let store = store_with_quota(limit).await;
        let topic = Topic::declare(&store.client, "r", TopicOptions::default()).await.unwrap();
        let mut unread = fill(async || topic.append(3, &[Record::new("k", "v".repeat(100))]).await).await;
        assert!(unread > 10, "{limit}: {unread}");

        let mut consumer = topic.consumer(&store.long_session().await, "billing", "web-17").await.unwrap();
        while unread > 0 {
            let batch = with_timeout("records", consumer.poll(4)).await.unwrap();
            unread -= batch.records.len();
            batch.commit().await.unwrap();
        }
    }
}

#[tokio::test]
async fn retention_makes_space_in_a_topic_that_has_filled_its_quota() {
    // The records share the quota with the settings, the extent, and a reserve of four keys.
    let store = store_with_quota("--keys=10").await;
    let options = TopicOptions { partitions: 1, keep_records: 4, drop_unread: Some(true), ..Default::default() };
    let topic = Topic::declare(&store.client, "r", options).await.unwrap();
    for offset in 0..12 {
        assert_eq!(topic.append(0, &[Record::new("k", "v")]).await.unwrap(), offset);
    }
    assert_eq!(topic.read(0, 8, 64).await.unwrap().len(), 4);
    assert_eq!(store.client.list(&Keys::prefix("r/")).await.unwrap().kvs.len(), 10);
}
