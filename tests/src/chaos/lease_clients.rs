//! Clients that attach keys to leases, then renew, revoke or abandon them.
//!
//! They check these guarantees against one shared clock. A lease lasts for the TTL of its last acknowledged renewal,
//! counted from when that was *sent*, across leader changes and snapshots. A revoked lease and its key disappear
//! immediately and permanently. An abandoned lease eventually expires ([`wait_until_expired`]).
//!
//! Each lease has one key in a reserved range ([`KEYS`]). The history records the key's removal as a delete with
//! unknown outcome ([`deletes`]).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_wire::{
    etcdserverpb as pb,
    mvccpb::{Event, event::EventType},
};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::clients;
use crate::{
    client::Client,
    cluster::{Cluster, eventually},
    history::{Call, LEASED, Op, OpResult, Outcome},
};

/// Above the server's minimum TTL with a round's timers.
const TTL_S: i64 = 2;
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Interval between requests for a lease; several fit in one TTL.
const PAUSE: Duration = Duration::from_millis(300);
/// Limit on renewals before a lease is revoked or abandoned.
const MAX_RENEWALS: usize = 12;

/// Coverage counters, so that a run that exercised nothing fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leases {
    pub granted: usize,
    pub renewed: usize,
    /// Reads that found a key within its lease's TTL.
    pub alive: usize,
    /// Reads that found nothing, after a revocation.
    pub revoked: usize,
    /// Keys deleted by lease expiry.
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
    /// Starts lease clients, with client IDs from `first`.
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
                    let one = LeaseClient { id: first + n, urls, zero, rng, ops, leases, client: None, at: 0 };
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

    /// Stops the clients and returns their puts and counters.
    ///
    /// # Errors
    /// Returns the first violated lease guarantee.
    pub fn stop(self) -> Result<(Vec<Op>, Leases)> {
        self.stop.store(true, SeqCst);
        self.thread.join().ok().context("a lessor panicked")?
    }
}

struct LeaseClient {
    id: usize,
    urls: Vec<String>,
    zero: Instant,
    rng: ChaCha8Rng,
    ops: Vec<Op>,
    leases: Leases,
    client: Option<Client>,
    at: usize,
}

impl LeaseClient {
    async fn work(mut self, stop: Arc<AtomicBool>) -> Result<(Vec<Op>, Leases)> {
        let mut pause = tokio::time::interval(PAUSE);
        pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for n in 0.. {
            if stop.load(SeqCst) {
                break;
            }
            pause.tick().await;
            self.run_lifecycle(n, &stop, &mut pause).await?;
        }
        Ok((self.ops, self.leases))
    }

    /// Runs one lease's lifecycle. Gives up if the grant or put has an unknown outcome.
    async fn run_lifecycle(&mut self, n: usize, stop: &AtomicBool, pause: &mut tokio::time::Interval) -> Result<()> {
        let requested_at = Instant::now();
        let grant =
            async |client: &mut Client| client.lease.lease_grant(pb::LeaseGrantRequest { ttl: TTL_S, id: 0 }).await;
        let Some(granted) = self.send_request(grant).await else { return Ok(()) };
        self.leases.granted += 1;
        let (id, mut until) = (granted.id, requested_at + ttl(granted.ttl)?);
        let key = format!("{LEASED}{}/{n:05}", self.id);
        if !self.put(&key, id, n).await {
            return Ok(());
        }
        for _ in 0..self.rng.random_range(0..MAX_RENEWALS) {
            if stop.load(SeqCst) {
                break;
            }
            pause.tick().await;
            let requested_at = Instant::now();
            let renewal = async |client: &mut Client| client.keep_alive(id).await.map(tonic::Response::new);
            if let Some(renewed) = self.send_request(renewal).await {
                // A zero TTL means the lease is gone, which is valid only after its deadline.
                let is_alive = renewed.ttl > 0;
                ensure!(is_alive || Instant::now() >= until, "lease {id:x} expired early: {renewed:?}");
                if !is_alive {
                    return Ok(());
                }
                self.leases.renewed += 1;
                until = until.max(requested_at + ttl(renewed.ttl)?);
            }
            if !self.key_exists(&key, until).await? {
                return Ok(());
            }
        }
        if self.rng.random() {
            let revoke = async |client: &mut Client| client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await;
            if self.send_request(revoke).await.is_some()
                && let Some(found) = self.read(&key).await
            {
                ensure!(!found, "{key} was found after its lease {id:x} had been revoked");
                self.leases.revoked += 1;
            }
        }
        Ok(())
    }

    /// Returns false if the key is gone. Fails if that response arrives before `until`.
    async fn key_exists(&mut self, key: &str, until: Instant) -> Result<bool> {
        let Some(found) = self.read(key).await else { return Ok(true) };
        let in_time = Instant::now() < until;
        ensure!(found || !in_time, "{key} was deleted with {:?} left on its lease", until - Instant::now());
        self.leases.alive += usize::from(found && in_time);
        Ok(found)
    }

    async fn read(&mut self, key: &str) -> Option<bool> {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let read = async |client: &mut Client| client.kv.range(range.clone()).await;
        Some(!self.send_request(read).await?.kvs.is_empty())
    }

    /// True: the key is there, attached to the lease.
    async fn put(&mut self, key: &str, lease: i64, n: usize) -> bool {
        let (key, value) = (bytes::Bytes::from(key.to_owned()), bytes::Bytes::from(format!("{LEASED}{}-{n}", self.id)));
        let call = Call::Put { key: key.clone(), value: value.clone() };
        let request = pb::PutRequest { key, value, lease, prev_kv: true, ..Default::default() };
        let called = clients::now(self.zero);
        let put = async |client: &mut Client| client.kv.put(request.clone()).await;
        let response = self.send_request(put).await;
        let outcome = response.map_or(Outcome::Unknown, |put| Outcome::Done {
            returned: clients::now(self.zero),
            revision: put.header.map_or(0, |header| header.revision),
            response: OpResult::Put { prev: put.prev_kv },
        });
        let done = matches!(outcome, Outcome::Done { .. });
        self.ops.push(Op { client: self.id, member: self.at, called, call, outcome });
        done
    }

    /// Sends a request. After an error or timeout, the next one goes to a random member.
    async fn send_request<T>(
        &mut self,
        request: impl AsyncFn(&mut Client) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Option<T> {
        if self.client.is_none() {
            self.at = *(0..self.urls.len()).collect::<Vec<_>>().choose(&mut self.rng)?;
            let connecting = tokio::time::timeout(TIMEOUT, Client::connect(&self.urls[self.at])).await;
            self.client = connecting.ok()?.ok();
        }
        let client = self.client.as_mut()?;
        let response = tokio::time::timeout(TIMEOUT, request(client)).await;
        match response {
            Ok(Ok(response)) => Some(response.into_inner()),
            _ => {
                self.client = None;
                None
            }
        }
    }
}

fn ttl(seconds: i64) -> Result<Duration> {
    Ok(Duration::from_secs(u64::try_from(seconds).context("negative TTL")?))
}

/// Waits until all leased keys have expired.
///
/// # Errors
/// Fails if keys remain.
pub async fn wait_until_expired(cluster: &Cluster) -> Result<()> {
    eventually("expiry of all leases", async || {
        let mut client = Client::connect(&cluster.members[0].url()).await?;
        let range = pb::RangeRequest { key: LEASED.into(), range_end: "m".into(), ..Default::default() };
        let kvs = client.kv.range(range).await?.into_inner().kvs;
        ensure!(kvs.is_empty(), "{} keys outlive their leases, the first is {:?}", kvs.len(), kvs[0]);
        Ok(())
    })
    .await
}

/// Converts deletions of leased keys into requests with unknown outcome.
#[must_use]
pub fn deletes(events: &[Event], client: usize) -> Vec<Op> {
    let of_leases = events.iter().filter(|event| event.r#type() == EventType::Delete);
    let keys = of_leases.filter_map(|event| Some(event.kv.as_ref()?.key.clone()));
    let op = |key| Op { client, member: 0, called: 0, call: Call::Delete { key }, outcome: Outcome::Unknown };
    keys.filter(|key| key.starts_with(LEASED.as_bytes())).map(op).collect()
}
