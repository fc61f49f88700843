//! Many workers on one queue, settings that change under them, and programs that consume a topic.

use std::{
    cell::RefCell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use conclave_client::{
    Client, Error, Keys, Session,
    queue::{Job, Length, Queue, QueueOptions},
    store::{self, BoxFuture},
    topic::{Record, Topic, TopicOptions},
};
use conclave_wire::etcdserverpb::{RequestOp, TxnRequest, TxnResponse};
use futures::{FutureExt, future::LocalBoxFuture};

use super::{Store, drive, with_timeout};

const LONG_TIMEOUT: QueueOptions =
    QueueOptions { max_jobs: 10_000, max_attempts: 5, visibility_ms: 600_000, remember_ms: 600_000 };

/// Counts requests, including watches. It has no background tasks, so a worker that is not polled is like a frozen process.
#[derive(Clone)]
struct Counting {
    client: Client,
    requests: Arc<AtomicUsize>,
}

impl Counting {
    fn new(client: &Client) -> Self {
        Self { client: client.clone(), requests: Arc::default() }
    }

    fn counted(&self) -> &dyn store::Store {
        self.requests.fetch_add(1, SeqCst);
        &self.client
    }
}

impl store::Store for Counting {
    fn read(&self, reads: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        self.counted().read(reads)
    }

    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        self.counted().write(request)
    }

    fn give_back(&self, request: TxnRequest) {
        self.counted().give_back(request);
    }

    fn changed(&self, keys: Keys, after: i64) -> BoxFuture<'_, Result<(), Error>> {
        self.counted().changed(keys, after)
    }

    fn pause(&self, ms: u64) -> BoxFuture<'_, ()> {
        self.client.pause(ms)
    }

    fn steady_ms(&self) -> u64 {
        self.client.steady_ms()
    }

    fn wall_ms(&self) -> u64 {
        self.client.wall_ms()
    }

    fn random(&self) -> u64 {
        self.client.random()
    }
}

/// The ID and token of each job that was done.
type Done = RefCell<Vec<(String, i64)>>;

fn worker<'a>(queue: &'a Queue, session: &Session, batch: usize, done: &'a Done) -> LocalBoxFuture<'a, ()> {
    let mut worker = queue.worker(session);
    let work = async move {
        while let Ok(claims) = worker.claim(batch).await {
            assert!(claims.len() <= batch, "{claims:?}");
            queue.done(&claims).await.unwrap();
            done.borrow_mut().extend(claims.iter().map(|claim| (claim.id().to_owned(), claim.token())));
        }
    };
    work.boxed_local()
}

async fn until_waiting(store: &Store, name: &str, workers: usize) {
    let line = Keys::prefix(format!("{name}/worker/idle/"));
    while store.client.list(&line).await.unwrap().kvs.len() != workers {}
}

async fn until_done(queue: &Queue, done: &Done, jobs: usize) {
    while queue.length().await.unwrap() != Length::default() || done.borrow().len() < jobs {}
}

fn assert_claimed_once_in_order(name: &str, done: &Done, ids: &[String]) {
    let mut done = done.take();
    done.sort();
    assert!(done.iter().map(|(id, _)| id).eq(ids), "{name}: a job was lost or repeated");
    assert!(done.is_sorted_by_key(|(_, token)| *token), "{name}: a job overtook another");
}

#[derive(Clone, Copy, Debug)]
enum Load {
    Backlog { batch: usize },
    OneByOne,
}

/// Returns the workers' requests per job, after checking that they claimed each job once and in order.
async fn requests_per_job(store: &Store, load: Load, workers: usize) -> f64 {
    let name = format!("{load:?}-{workers}");
    let producer = Queue::declare(&store.client, &name, LONG_TIMEOUT).await.unwrap();
    let counting = Counting::new(&store.client);
    let queue = Queue::open(&counting, &name).await.unwrap();
    let session = store.long_session().await;
    let done = Done::default();
    let start = |batch| (0..workers).map(|_| worker(&queue, &session, batch, &done)).collect::<Vec<_>>();

    let mut ids = Vec::new();
    let mut running;
    match load {
        Load::Backlog { batch } => {
            for _ in 0..5 * batch {
                ids.extend(producer.put(&vec![Job::default(); 64]).await.unwrap());
            }
            running = start(batch);
            drive(&mut running, until_done(&producer, &done, ids.len())).await;
        }
        Load::OneByOne => {
            running = start(1);
            drive(&mut running, until_waiting(store, &name, workers)).await;
            counting.requests.store(0, SeqCst);
            for _ in 0..30 {
                ids.extend(producer.put(&[Job::default()]).await.unwrap());
                drive(&mut running, until_done(&producer, &done, ids.len())).await;
                drive(&mut running, until_waiting(store, &name, workers)).await;
            }
        }
    }
    let requests = counting.requests.load(SeqCst);

    assert_claimed_once_in_order(&name, &done, &ids);
    requests as f64 / ids.len() as f64
}

pub(crate) async fn ten_times_the_workers_cost_at_most_twice_the_requests(store: Store) {
    for load in [Load::Backlog { batch: 1 }, Load::Backlog { batch: 4 }, Load::OneByOne] {
        let few = requests_per_job(&store, load, 4).await;
        let many = requests_per_job(&store, load, 40).await;

        println!("{load:?}: {few:.2} requests per job with 4 workers, and {many:.2} with 40");
        assert!(many <= 2.0 * few, "{load:?}");
    }
}

pub(crate) async fn a_claim_returns_small_bodies_without_another_read(store: Store) {
    let counting = Counting::new(&store.client);
    let queue = Queue::declare(&counting, "q", LONG_TIMEOUT).await.unwrap();
    let mut worker = queue.worker(&store.long_session().await);

    for (bytes, expected_requests) in [(1, 3), (0, 2), (2, 2), (100_000, 2), (100_001, 3), (3, 3), (4, 2)] {
        queue.put(&[Job::new(vec![b'x'; bytes])]).await.unwrap();
        counting.requests.store(0, SeqCst);
        let claims = worker.claim(1).await.unwrap();
        assert_eq!((claims[0].body.len(), counting.requests.load(SeqCst)), (bytes, expected_requests));
    }
}

pub(crate) async fn workers_with_different_batch_sizes_keep_the_order(store: Store) {
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    let session = store.long_session().await;
    let mut ids = Vec::new();
    for _ in 0..8 {
        ids.extend(queue.put(&vec![Job::default(); 64]).await.unwrap());
    }

    let done = Done::default();
    let mut running = [1, 1, 2, 3, 5, 7, 21, 33, 64].map(|batch| worker(&queue, &session, batch, &done));
    drive(&mut running, until_done(&queue, &done, ids.len())).await;
    assert_claimed_once_in_order("q", &done, &ids);
}

pub(crate) async fn a_stuck_or_cancelled_waiter_keeps_no_job_waiting(store: Store) {
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    let frozen = Queue::open(&Counting::new(&store.client), "q").await.unwrap();
    let session = store.long_session().await;

    // The one worker that runs stands behind frozen ones, and then between two whose tasks are blocked.
    for (stuck, position) in [(&frozen, 2), (&queue, 1)] {
        let done = Done::default();
        let mut line = Vec::new();
        for index in 0..3 {
            line.push(worker(if index == position { &queue } else { stuck }, &session, 64, &done));
            drive(&mut line, until_waiting(&store, "q", index + 1)).await;
        }

        queue.put(&["a", "b"].map(Job::new)).await.unwrap();
        drive(&mut line[position..=position], until_done(&queue, &done, 2)).await;
        drive(&mut line, until_waiting(&store, "q", 3)).await;

        drop(line);
        with_timeout("the cancelled workers to leave", until_waiting(&store, "q", 0)).await;
    }
}

/// A worker that was blocked may run again just before its own deletion of its key arrives.
pub(crate) async fn a_waiter_that_loses_its_place_returns_to_the_line(store: Store) {
    let queue = Queue::declare(&store.client, "q", LONG_TIMEOUT).await.unwrap();
    let session = store.long_session().await;
    let done = Done::default();
    let mut line = [(); 3].map(|()| worker(&queue, &session, 1, &done));

    // The earlier rounds give the first waiter time to read its position.
    for position in [2, 1, 0] {
        drive(&mut line, until_waiting(&store, "q", 3)).await;
        let waiters = store.client.list(&Keys::prefix("q/worker/idle/")).await.unwrap().kvs;
        store.client.delete(&Keys::one(waiters[position].key.clone())).await.unwrap();
    }
    drive(&mut line, until_waiting(&store, "q", 3)).await;
}

pub(crate) async fn running_clients_follow_the_limits_of_a_queue(store: Store) {
    let first = QueueOptions { max_jobs: 1, max_attempts: 1, visibility_ms: 600_000, remember_ms: 0 };
    let queue = Queue::declare(&store.client, "q", first).await.unwrap();
    let mut worker = queue.worker(&store.long_session().await);
    queue.put(&[Job::new("a")]).await.unwrap();
    let running = worker.claim(1).await.unwrap().remove(0);

    store.ctl("queue create q --max-jobs=3 --max-attempts=2 --visibility=20m --remember=1h").await.unwrap();
    assert_eq!(running.visibility(), Duration::from_secs(600));
    running.fail("", Duration::ZERO).await.unwrap();
    let again = worker.try_claim(1).await.unwrap().remove(0);
    assert_eq!((again.attempt(), again.visibility()), (2, Duration::from_secs(1_200)));

    let ids = queue.put(&[Job::new("b").key("b")]).await.unwrap();
    queue.put(&[Job::new("c")]).await.unwrap();
    assert_eq!(queue.put(&[Job::new("b").key("b")]).await.unwrap(), ids);

    store.ctl("queue create q --max-jobs=2").await.unwrap();
    assert!(matches!(queue.put(&[Job::new("d")]).await, Err(Error::Full { most: 2 })));
    assert_eq!(queue.length().await.unwrap(), Length { ready: 2, claimed: 1, ..Length::default() });
}

pub(crate) async fn a_program_handles_each_record_at_least_once(store: Store) {
    let topic = Topic::declare(&store.client, "t", TopicOptions { partitions: 2, ..Default::default() }).await.unwrap();
    topic.append(0, &["a", "b"].map(|value| Record::new("k", value))).await.unwrap();
    topic.append(1, &[Record::new("k", "c")]).await.unwrap();
    let dir = tempfile::tempdir().unwrap();

    // The first run dies after it has read its input.
    let crashes = format!("cat; ! mkdir {}/crashed 2>/dev/null || kill -KILL $$", dir.path().display());
    let printed = store.ctl(&format!("topic consume t g --count=3 --retry-in=0s -- sh -c '{crashes}'")).await.unwrap();
    let first = "partition=0 offset=0 key=k value=a\npartition=0 offset=1 key=k value=b\n";
    assert_eq!(printed, format!("{first}partition=1 offset=0 key=k value=c\n{first}"));
    assert!(topic.progress("g").await.unwrap().iter().all(|at| at.committed == Some(at.kept.end)));

    // A partition that always fails does not delay the other, and stays uncommitted.
    let picky = "test $CONCLAVE_TOPIC_PARTITION$CONCLAVE_TOPIC_OFFSET = 10 -a $CONCLAVE_TOPIC_TOKEN -gt 0 && cat";
    let printed =
        store.ctl(&format!("topic consume t h --count=1 --retry-in=1h -w json -- sh -c '{picky}' 2>&1")).await;
    let printed = printed.unwrap();
    assert!(printed.contains(r#""value":"c""#) && printed.contains("exit status 1"), "{printed}");
    let committed: Vec<_> = topic.progress("h").await.unwrap().iter().map(|at| at.committed).collect();
    assert_eq!(committed, [None, Some(1)]);

    assert!(store.ctl("topic consume t h -- /nowhere").await.unwrap_err().contains("cannot run"));
    assert!(store.ctl("topic consume t h --count=1 2>&1 | cat").await.unwrap().contains("-- PROGRAM"));
    assert!(!store.ctl("topic consume t h --count=1 2>&1 >/dev/null").await.unwrap().contains("PROGRAM"));
    assert!(store.ctl("topic seek t h 0 1 2>&1").await.unwrap().contains("offset 1 of partition 0"));
}
