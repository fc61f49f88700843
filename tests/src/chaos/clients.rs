//! Clients that send requests continuously and record their start, end and response.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tonic::{Code, Status};

use crate::{
    client::Client,
    history::{Call, Op, OpResult, Outcome, Time, Txn},
};

/// Longer than an election takes, so that some requests outlive a change of leaders and others do not.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Interval between a client's requests, which leaves CPU for the members.
const PAUSE: Duration = Duration::from_millis(10);
/// Few enough to cause contention.
const KEYS: usize = 24;
/// Maximum age of a historical read, in revisions. Some such reads hit compacted history.
const BACK: i64 = 1_500;
/// Keys of a small range.
const SOME: usize = 4;

/// Live progress counters.
#[derive(Debug, Default)]
pub struct Progress {
    pub done: AtomicUsize,
}

/// Running clients.
#[derive(Debug)]
pub struct Clients {
    pub progress: Arc<Progress>,
    pub zero: Instant,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Op>>,
}

impl Clients {
    /// Starts clients, spread over the members.
    #[must_use]
    pub fn start(urls: Vec<String>, clients: usize, seed: u64) -> Self {
        let (progress, stop, zero) = (Arc::<Progress>::default(), Arc::<AtomicBool>::default(), Instant::now());
        let (shared, stopping) = (Arc::clone(&progress), Arc::clone(&stop));
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                let mut tasks = tokio::task::JoinSet::new();
                for id in 0..clients {
                    let rng = ChaCha8Rng::seed_from_u64(seed ^ (id as u64 + 1) << 32);
                    let progress = Arc::clone(&shared);
                    let one = ChaosClient {
                        id,
                        at: id % urls.len(),
                        urls: urls.clone(),
                        zero,
                        rng,
                        progress,
                        ops: Vec::new(),
                        known: BTreeMap::new(),
                        last: 1,
                    };
                    tasks.spawn(one.work(Arc::clone(&stopping)));
                }
                tasks.join_all().await.into_iter().flatten().collect()
            })
        });
        Self { progress, zero, stop, thread }
    }

    /// Stops the clients and returns their history.
    ///
    /// # Errors
    /// Fails if a client panicked.
    pub fn stop(self) -> Result<Vec<Op>> {
        self.stop.store(true, SeqCst);
        self.thread.join().ok().context("a client panicked")
    }
}

struct ChaosClient {
    id: usize,
    /// Index of the current member.
    at: usize,
    urls: Vec<String>,
    zero: Instant,
    rng: ChaCha8Rng,
    progress: Arc<Progress>,
    ops: Vec<Op>,
    /// Mod revisions that were seen.
    known: BTreeMap<Bytes, i64>,
    /// The last revision that was seen.
    last: i64,
}

/// Nanoseconds since `zero`.
#[must_use]
pub fn now(zero: Instant) -> Time {
    u64::try_from(zero.elapsed().as_nanos()).expect("less than 500 years")
}

fn key(n: usize) -> Bytes {
    format!("k{:02}", n % KEYS).into()
}

impl ChaosClient {
    async fn work(mut self, stop: Arc<AtomicBool>) -> Vec<Op> {
        let mut client: Option<Client> = None;
        let mut pause = tokio::time::interval(PAUSE);
        pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !stop.load(SeqCst) {
            pause.tick().await;
            let Some(connected) = &mut client else {
                let connecting = tokio::time::timeout(TIMEOUT, Client::connect(&self.urls[self.at])).await;
                client = connecting.ok().and_then(Result::ok);
                if client.is_none() {
                    self.move_on();
                }
                continue;
            };
            let call = self.call();
            let called = now(self.zero);
            let outcome = match tokio::time::timeout(TIMEOUT, send_request(connected, &call)).await {
                Ok(Ok((revision, response))) => Outcome::Done { returned: now(self.zero), revision, response },
                Ok(Err(error)) => rejection(&error),
                Err(_) => Outcome::Unknown,
            };
            self.learn(&outcome);
            if matches!(outcome, Outcome::Unknown)
                || (matches!(outcome, Outcome::Rejected) && self.rng.random_ratio(1, 10))
            {
                client = None;
                self.move_on();
            }
            self.ops.push(Op { client: self.id, member: self.at, called, call, outcome });
        }
        self.ops
    }

    /// Usually switches to a random member.
    fn move_on(&mut self) {
        if self.rng.random_range(0..10) < 7 {
            self.at = self.rng.random_range(0..self.urls.len());
        }
    }

    fn learn(&mut self, outcome: &Outcome) {
        let Outcome::Done { revision, response, .. } = outcome else {
            return;
        };
        self.progress.done.fetch_add(1, SeqCst);
        self.last = self.last.max(*revision);
        let found = match response {
            OpResult::Read { kvs } => kvs.as_slice(),
            OpResult::Txn { found: Some(kv), .. } => std::slice::from_ref(kv),
            _ => &[],
        };
        self.known.extend(found.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
    }

    fn call(&mut self) -> Call {
        let (n, at) = (self.ops.len(), self.rng.random_range(0..KEYS));
        let value = |part: &str| Bytes::from(format!("{}-{n}{part}", self.id));
        match self.rng.random_range(0..20) {
            0..=5 => Call::Put { key: key(at), value: value("") },
            6 => Call::Delete { key: key(at) },
            7..=10 => {
                let mod_revision = self.known.get(&key(at)).copied().unwrap_or(0);
                let puts = vec![(key(at), value("a")), (key(at + 1), value("b"))];
                let delete = (self.rng.random_range(0..4) == 0).then(|| key(at + 2));
                Call::Txn(Txn { key: key(at), mod_revision, puts, delete })
            }
            11..=14 => Call::Read { from: key(at), to: Bytes::new(), linearizable: true, at: 0 },
            15 => Call::Read { from: key(0), to: "l".into(), linearizable: true, at: 0 },
            16 => Call::Read {
                from: key(0),
                to: "l".into(),
                linearizable: true,
                at: self.rng.random_range((self.last - BACK).max(1)..=self.last),
            },
            _ => {
                let first = at.min(KEYS - SOME - 1);
                Call::Read { from: key(first), to: key(first + SOME), linearizable: false, at: 0 }
            }
        }
    }
}

/// Classifies an error. Only rejections before proposal and failed connects are known to have no effect.
fn rejection(status: &Status) -> Outcome {
    // Only historical reads can fail with "compacted".
    if status.code() == Code::OutOfRange && status.message().contains("compacted") {
        return Outcome::Rejected;
    }
    let texts = ["too many requests", "database space exceeded", "tcp connect error"];
    let before = texts.iter().any(|text| status.message().contains(text));
    if before && matches!(status.code(), Code::Unknown | Code::ResourceExhausted | Code::Unavailable) {
        return Outcome::Rejected;
    }
    Outcome::Unknown
}

/// Sends a request and returns the revision and response.
///
/// # Errors
/// Returns the server's error.
pub async fn send_request(client: &mut Client, call: &Call) -> Result<(i64, OpResult), Status> {
    let revision = |header: Option<pb::ResponseHeader>| header.map_or(0, |header| header.revision);
    match call {
        Call::Put { key, value } => {
            let put = pb::PutRequest { prev_kv: true, ..put(key, value) };
            let response = client.kv.put(put).await?.into_inner();
            Ok((revision(response.header), OpResult::Put { prev: response.prev_kv }))
        }
        Call::Delete { key } => {
            let delete = pb::DeleteRangeRequest { key: key.clone(), prev_kv: true, ..Default::default() };
            let response = client.kv.delete_range(delete).await?.into_inner();
            let prev = only(response.prev_kvs).map_err(wrong)?;
            if response.deleted != i64::from(prev.is_some()) {
                return Err(wrong(anyhow::anyhow!("deleted {} but returned {prev:?}", response.deleted)));
            }
            Ok((revision(response.header), OpResult::Delete { prev }))
        }
        Call::Txn(txn) => {
            let response = client.kv.txn(request(txn)).await?.into_inner();
            let found = match response.responses.into_iter().next().and_then(|op| op.response) {
                Some(Response::ResponseRange(range)) => only(range.kvs).map_err(wrong)?,
                _ => None,
            };
            Ok((revision(response.header), OpResult::Txn { succeeded: response.succeeded, found }))
        }
        Call::Read { from, to, linearizable, at } => {
            let (key, range_end) = (from.clone(), to.clone());
            let range =
                pb::RangeRequest { key, range_end, serializable: !linearizable, revision: *at, ..Default::default() };
            let response = client.kv.range(range).await?.into_inner();
            Ok((revision(response.header), OpResult::Read { kvs: response.kvs }))
        }
    }
}

/// Fails the run on a malformed response. Treating it as an unknown outcome would hide it.
fn wrong(error: anyhow::Error) -> Status {
    panic!("invalid response: {error:#}")
}

fn only(mut kvs: Vec<KeyValue>) -> Result<Option<KeyValue>> {
    if kvs.len() > 1 {
        bail!("more than one key: {kvs:?}");
    }
    Ok(kvs.pop())
}

fn put(key: &Bytes, value: &Bytes) -> pb::PutRequest {
    pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() }
}

fn request(txn: &Txn) -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: txn.key.clone(),
        target_union: Some(TargetUnion::ModRevision(txn.mod_revision)),
        ..Default::default()
    };
    let puts = txn.puts.iter().map(|(key, value)| op(Request::RequestPut(put(key, value))));
    let delete = |key: &Bytes| pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let delete = txn.delete.iter().map(|key| op(Request::RequestDeleteRange(delete(key))));
    let read = pb::RangeRequest { key: txn.key.clone(), ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare],
        success: puts.chain(delete).collect(),
        failure: vec![op(Request::RequestRange(read))],
    }
}
