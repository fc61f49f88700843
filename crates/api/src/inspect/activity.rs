//! Activity: this member's requests and watchers, by key prefix and by client.
//!
//! Requests are counted only for a minute after a report was requested. At other times, a request costs a load of one flag.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    mem,
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    state::{self, Request},
    watch::{Input, StreamId, WatcherInfo},
};
use conclave_wire::{
    conclave::admin::v1 as pb,
    etcdserverpb::{TxnRequest, request_op},
};

use crate::{
    Api,
    pipeline::{codec, status::Status},
};

const COUNTING_TIME: Duration = Duration::from_secs(60);
/// A report covers the current window and the one before it.
const WINDOW: Duration = Duration::from_secs(10);
/// After this many requests in a window, one in `SAMPLING_RATIO` is counted.
const EXACT_REQUESTS: u64 = 2_000;
const SAMPLING_RATIO: u32 = 64;
/// Further prefixes and clients count only towards the total.
const MAX_TRACKED: usize = 4_096;
const MAX_REPORTED: usize = 100;
const MAX_PREFIX_BYTES: usize = 128;
const CENSUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    pub(crate) address: Option<IpAddr>,
    pub(crate) user: String,
}

#[derive(Default)]
pub(crate) struct Activity {
    is_counting: AtomicBool,
    /// Requests in the current window, up to `EXACT_REQUESTS`.
    requests: AtomicU64,
    windows: Mutex<Option<Windows>>,
    watch_clients: Mutex<HashMap<StreamId, Client>>,
}

struct Windows {
    last_report: Instant,
    previous_start: Instant,
    current_start: Instant,
    /// The previous and the current window together.
    both: Table,
    current: Table,
}

#[derive(Clone, Default)]
struct Table {
    prefixes: BTreeMap<Vec<u8>, Counts>,
    clients: BTreeMap<Client, Counts>,
    total: Counts,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    reads: u64,
    writes: u64,
    watchers: u64,
    lagging_watchers: u64,
}

/// Attributes a watch stream to its client until dropped.
pub(crate) struct WatchClient<'a>(&'a Activity, StreamId);

impl Drop for WatchClient<'_> {
    fn drop(&mut self) {
        lock(&self.0.watch_clients).remove(&self.1);
    }
}

pub(crate) async fn report(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::ActivityRequest = codec::decode(message)?;
    let (reply, census) = mpsc::sync_channel(1);
    if !api.handle.watch_inbox().send(Input::Census { reply }) {
        return Err(Error::RequestTooManyRequests.into());
    }
    let (inspector, header) = (Arc::clone(&api.inspector), Some(api.current_header()));
    let report = api
        .readers
        .run(move || census.recv_timeout(CENSUS_TIMEOUT).map(|watchers| inspector.activity.report(&watchers)));
    let report = report.await?.map_err(|_| Error::Timeout)?;
    Ok(codec::encode(&pb::ActivityResponse { header, ..report }))
}

impl Activity {
    #[inline]
    pub(crate) fn is_counting(&self) -> bool {
        self.is_counting.load(Relaxed)
    }

    #[cold]
    pub(crate) fn count(&self, request: &Request<'_>, client: impl FnOnce() -> Client) {
        let Some((key, is_write)) = accessed_key(request) else { return };
        let weight = if self.requests.load(Relaxed) < EXACT_REQUESTS {
            self.requests.fetch_add(1, Relaxed);
            1
        } else if rand::random_ratio(1, SAMPLING_RATIO) {
            u64::from(SAMPLING_RATIO)
        } else {
            return;
        };
        let client = client();
        if let Some(windows) = self.windows().as_mut() {
            for table in [&mut windows.both, &mut windows.current] {
                table.add(
                    key,
                    &client,
                    |counts| if is_write { counts.writes += weight } else { counts.reads += weight },
                );
            }
        }
    }

    pub(crate) fn attribute(&self, stream: StreamId, client: Client) -> WatchClient<'_> {
        lock(&self.watch_clients).insert(stream, client);
        WatchClient(self, stream)
    }

    /// Locks the windows, after starting the next one or ending the count if it is time.
    fn windows(&self) -> MutexGuard<'_, Option<Windows>> {
        let mut guard = lock(&self.windows);
        if guard.take_if(|windows| windows.last_report.elapsed() > COUNTING_TIME).is_some() {
            self.is_counting.store(false, Relaxed);
            self.requests.store(0, Relaxed);
        }
        if let Some(windows) = guard.as_mut().filter(|windows| windows.current_start.elapsed() > WINDOW) {
            windows.both = mem::take(&mut windows.current);
            windows.previous_start = mem::replace(&mut windows.current_start, Instant::now());
            self.requests.store(0, Relaxed);
        }
        guard
    }

    /// Starts or prolongs the count, and returns the requests so far with the time that they cover.
    fn requests(&self) -> (Table, Duration) {
        let (mut guard, now) = (self.windows(), Instant::now());
        let (both, current) = Default::default();
        let windows =
            guard.get_or_insert(Windows { last_report: now, previous_start: now, current_start: now, both, current });
        windows.last_report = now;
        self.is_counting.store(true, Relaxed);
        (windows.both.clone(), now - windows.previous_start)
    }

    fn report(&self, watchers: &[WatcherInfo]) -> pb::ActivityResponse {
        let (mut table, period) = self.requests();
        let clients = lock(&self.watch_clients).clone();
        // The member's own watchers have no client.
        for (watcher, client) in watchers.iter().filter_map(|watcher| Some((watcher, clients.get(&watcher.stream)?))) {
            table.add(&watcher.key, client, |counts| {
                counts.watchers += 1;
                counts.lagging_watchers += u64::from(watcher.lagging);
            });
        }
        let of_client = |(Client { address, user }, load)| pb::Load {
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            user,
            ..load
        };
        pb::ActivityResponse {
            header: None,
            seconds: period.as_secs_f64(),
            prefixes: busiest(table.prefixes)
                .map(|(prefix, load)| pb::Load { prefix: prefix.into(), ..load })
                .collect(),
            clients: busiest(table.clients).map(of_client).collect(),
            total: Some(table.total.into()),
        }
    }
}

impl Table {
    fn add(&mut self, key: &[u8], client: &Client, add: impl Fn(&mut Counts)) {
        let rows = [
            row(&mut self.prefixes, prefix_of(key).to_vec()),
            row(&mut self.clients, client.clone()),
            Some(&mut self.total),
        ];
        rows.into_iter().flatten().for_each(add);
    }
}

impl From<Counts> for pb::Load {
    fn from(Counts { reads, writes, watchers, lagging_watchers }: Counts) -> Self {
        Self { reads, writes, watchers, lagging_watchers, ..Self::default() }
    }
}

fn row<K: Ord>(rows: &mut BTreeMap<K, Counts>, name: K) -> Option<&mut Counts> {
    if rows.len() < MAX_TRACKED { Some(rows.entry(name).or_default()) } else { rows.get_mut(&name) }
}

fn busiest<K>(rows: BTreeMap<K, Counts>) -> impl Iterator<Item = (K, pb::Load)> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|(_, counts)| Reverse(counts.reads + counts.writes + counts.watchers));
    rows.into_iter().take(MAX_REPORTED).map(|(name, counts)| (name, counts.into()))
}

/// Returns the first two directories of a key, or the key itself if it has none.
fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    slashes.take(2).last().map_or(key, |(at, _)| &key[..=at])
}

/// Returns the first key of a request, and whether the request writes.
fn accessed_key<'a>(request: &Request<'a>) -> Option<(&'a [u8], bool)> {
    match *request {
        Request::Range { key, .. } => Some((key, false)),
        Request::Put(put) | Request::PutBelow(put) => Some((&put.key[..], true)),
        Request::DeleteRange(delete) => Some((&delete.key[..], true)),
        Request::Txn(txn) => Some((first_key(txn)?, !state::is_read_only(txn))),
        _ => None,
    }
}

fn first_key(txn: &TxnRequest) -> Option<&[u8]> {
    txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        request_op::Request::RequestRange(range) => Some(&range.key[..]),
        request_op::Request::RequestPut(put) => Some(&put.key[..]),
        request_op::Request::RequestDeleteRange(delete) => Some(&delete.key[..]),
        request_op::Request::RequestTxn(txn) => first_key(txn),
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
