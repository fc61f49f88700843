//! Clients that attach keys to leases, renew some, revoke some and forget the others.
//!
//! What they may rely on, by the one clock that all of them share: a lease lives as long as its last acknowledged renewal
//! said, counted from when that was *asked for*, whoever leads meanwhile and whatever member installs a state; a lease
//! that was revoked is gone with its key, at once and for good; one that nobody renews is gone in the end ([`gone`]).
//!
//! Each lease has one key, of its own, in a range that nobody else touches ([`KEYS`]): that a key of it is deleted without
//! anybody asking is what leases are for, and the history takes it for a delete that was never answered ([`deletes`]).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_proto::{
    etcdserverpb as pb,
    mvccpb::{Event, event::EventType},
};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::clients;
use crate::{
    client::Client,
    cluster::{Cluster, eventually},
    history::{Answer, Call, LEASED, Op, Outcome},
};

/// Above the least that a server grants with the timers of a round.
const TTL_S: i64 = 2;
const PATIENCE: Duration = Duration::from_millis(1_500);
/// Between two requests for one lease: several in the life of a lease.
const PAUSE: Duration = Duration::from_millis(300);
/// Requests for a lease that is renewed, before it is revoked or forgotten.
const MOST_RENEWALS: usize = 12;

/// What was seen, so that a run without it does not pass for a good one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leases {
    pub granted: usize,
    pub renewed: usize,
    /// Reads that found a key whose lease had to live.
    pub alive: usize,
    /// Reads that found nothing, after a revocation.
    pub revoked: usize,
    /// Keys that went because nobody renewed their lease.
    pub expired: usize,
}

impl Leases {
    pub fn add(&mut self, other: Self) {
        self.granted += other.granted;
        self.renewed += other.renewed;
        self.alive += other.alive;
        self.revoked += other.revoked;
        self.expired += other.expired;
    }
}

/// Running lessors.
#[derive(Debug)]
pub struct Lessors {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<(Vec<Op>, Leases)>>,
}

impl Lessors {
    /// So many; `first` is the number of the first of them among all clients.
    #[must_use]
    pub fn start(urls: Vec<String>, lessors: usize, first: usize, zero: Instant, seed: u64) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let stopping = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            tokio::task::LocalSet::new().block_on(&runtime, async move {
                let mut tasks = tokio::task::JoinSet::new();
                for n in 0..lessors {
                    let rng = ChaCha8Rng::seed_from_u64(seed ^ (n as u64 + 1) << 24);
                    let (urls, ops, leases) = (urls.clone(), Vec::new(), Leases::default());
                    let one = One { id: first + n, urls, zero, rng, ops, leases, client: None, at: 0 };
                    tasks.spawn_local(one.work(Arc::clone(&stopping)));
                }
                let (mut ops, mut leases) = (Vec::new(), Leases::default());
                for done in tasks.join_all().await {
                    let (more, seen) = done?;
                    ops.extend(more);
                    leases.add(seen);
                }
                Ok((ops, leases))
            })
        });
        Self { stop, thread }
    }

    /// Ends them; the puts that they made, and what they saw.
    ///
    /// # Errors
    /// The first lease that did not keep what was promised.
    pub fn stop(self) -> Result<(Vec<Op>, Leases)> {
        self.stop.store(true, SeqCst);
        self.thread.join().ok().context("a lessor panicked")?
    }
}

struct One {
    id: usize,
    urls: Vec<String>,
    zero: Instant,
    rng: ChaCha8Rng,
    ops: Vec<Op>,
    leases: Leases,
    client: Option<Client>,
    at: usize,
}

impl One {
    async fn work(mut self, stop: Arc<AtomicBool>) -> Result<(Vec<Op>, Leases)> {
        let mut pause = tokio::time::interval(PAUSE);
        pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for n in 0.. {
            if stop.load(SeqCst) {
                break;
            }
            pause.tick().await;
            self.life(n, &stop, &mut pause).await?;
        }
        Ok((self.ops, self.leases))
    }

    /// One lease, from its grant to what becomes of it. Whatever is not answered ends it: nothing is known then.
    async fn life(&mut self, n: usize, stop: &AtomicBool, pause: &mut tokio::time::Interval) -> Result<()> {
        let asked = Instant::now();
        let grant =
            async |client: &mut Client| client.lease.lease_grant(pb::LeaseGrantRequest { ttl: TTL_S, id: 0 }).await;
        let Some(granted) = self.ask(grant).await else { return Ok(()) };
        self.leases.granted += 1;
        let (id, mut until) = (granted.id, asked + ttl(granted.ttl)?);
        let key = format!("{LEASED}{}/{n:05}", self.id);
        if !self.put(&key, id, n).await {
            return Ok(());
        }
        for _ in 0..self.rng.random_range(0..MOST_RENEWALS) {
            if stop.load(SeqCst) {
                break;
            }
            pause.tick().await;
            let asked = Instant::now();
            let renewal = async |client: &mut Client| client.keep_alive(id).await.map(tonic::Response::new);
            if let Some(renewed) = self.ask(renewal).await {
                // Without a time the lease is gone: it must have run out.
                let lives = renewed.ttl > 0;
                ensure!(lives || Instant::now() >= until, "lease {id:x} was gone when it had to live: {renewed:?}");
                if !lives {
                    return Ok(());
                }
                self.leases.renewed += 1;
                until = until.max(asked + ttl(renewed.ttl)?);
            }
            if !self.looks(&key, until).await? {
                return Ok(());
            }
        }
        if self.rng.random() {
            let revoke = async |client: &mut Client| client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await;
            if self.ask(revoke).await.is_some()
                && let Some(found) = self.read(&key).await
            {
                ensure!(!found, "{key} was found after its lease {id:x} had been revoked");
                self.leases.revoked += 1;
            }
        }
        Ok(())
    }

    /// Whether the key is there; an error if it is not, and had to be when the answer came.
    async fn looks(&mut self, key: &str, until: Instant) -> Result<bool> {
        let Some(found) = self.read(key).await else { return Ok(true) };
        let in_time = Instant::now() < until;
        ensure!(found || !in_time, "{key} was gone though its lease was to live for {:?}", until - Instant::now());
        self.leases.alive += usize::from(found && in_time);
        Ok(found)
    }

    async fn read(&mut self, key: &str) -> Option<bool> {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let read = async |client: &mut Client| client.kv.range(range.clone()).await;
        Some(!self.ask(read).await?.kvs.is_empty())
    }

    /// True: the key is there, attached to the lease.
    async fn put(&mut self, key: &str, lease: i64, n: usize) -> bool {
        let (key, value) = (bytes::Bytes::from(key.to_owned()), bytes::Bytes::from(format!("{LEASED}{}-{n}", self.id)));
        let call = Call::Put { key: key.clone(), value: value.clone() };
        let request = pb::PutRequest { key, value, lease, prev_kv: true, ..Default::default() };
        let called = clients::now(self.zero);
        let put = async |client: &mut Client| client.kv.put(request.clone()).await;
        let answer = self.ask(put).await;
        let outcome = answer.map_or(Outcome::Unknown, |put| Outcome::Done {
            returned: clients::now(self.zero),
            revision: put.header.map_or(0, |header| header.revision),
            answer: Answer::Put { prev: put.prev_kv },
        });
        let done = matches!(outcome, Outcome::Done { .. });
        self.ops.push(Op { client: self.id, member: self.at, called, call, outcome });
        done
    }

    /// Asks some member. Who does not answer, or refuses, is left for another one.
    async fn ask<T>(
        &mut self,
        request: impl AsyncFn(&mut Client) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Option<T> {
        if self.client.is_none() {
            self.at = *(0..self.urls.len()).collect::<Vec<_>>().choose(&mut self.rng)?;
            let connecting = tokio::time::timeout(PATIENCE, Client::connect(&self.urls[self.at])).await;
            self.client = connecting.ok()?.ok();
        }
        let client = self.client.as_mut()?;
        let answer = tokio::time::timeout(PATIENCE, request(client)).await;
        match answer {
            Ok(Ok(answer)) => Some(answer.into_inner()),
            _ => {
                self.client = None;
                None
            }
        }
    }
}

fn ttl(seconds: i64) -> Result<Duration> {
    Ok(Duration::from_secs(u64::try_from(seconds).context("a time is positive")?))
}

/// When nobody renews any more all leases run out, and their keys go.
///
/// # Errors
/// The keys that stay.
pub async fn gone(cluster: &Cluster) -> Result<()> {
    eventually("end of all leases", async || {
        let mut client = Client::connect(&cluster.members[0].url()).await?;
        let range = pb::RangeRequest { key: LEASED.into(), range_end: "m".into(), ..Default::default() };
        let kvs = client.kv.range(range).await?.into_inner().kvs;
        ensure!(kvs.is_empty(), "{} keys outlive their leases, the first is {:?}", kvs.len(), kvs[0]);
        Ok(())
    })
    .await
}

/// The deletes that nobody asked for by name, as requests that were never answered.
#[must_use]
pub fn deletes(events: &[Event], client: usize) -> Vec<Op> {
    let of_leases = events.iter().filter(|event| event.r#type() == EventType::Delete);
    let keys = of_leases.filter_map(|event| Some(event.kv.as_ref()?.key.clone()));
    let op = |key| Op { client, member: 0, called: 0, call: Call::Delete { key }, outcome: Outcome::Unknown };
    keys.filter(|key| key.starts_with(LEASED.as_bytes())).map(op).collect()
}
