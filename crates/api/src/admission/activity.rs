//! The load report: this member's requests, their cost and its watchers, by key prefix and by client.
//!
//! The Inspect service calls [`Activity::report`], which turns counting on for a minute. During that minute, requests
//! report their keys ([`Activity::count`]) and their cost ([`Activity::charge`]). At other times, a request only reads
//! one flag.
//!
//! Counts are kept in *windows* of ten seconds. The first requests of a window are counted exactly. Later requests are
//! sampled, and each sample has a *weight*: the number of requests that it stands for.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    mem,
    net::IpAddr,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use conclave_state::{
    state::{self, Request},
    watch::{StreamId, WatcherInfo},
};
use conclave_storage::sync::lock;
use conclave_wire::{
    conclave::admin::v1 as pb,
    etcdserverpb::{TxnRequest, request_op},
};

use super::request::{Cost, Protocol, Sender};

const COUNTING_TIME: Duration = Duration::from_secs(60);
/// A report covers the current window and the one before it.
const WINDOW: Duration = Duration::from_secs(10);
/// After this many requests in a window, one in `SAMPLING_RATIO` is counted.
const EXACT_REQUESTS: u64 = 2_000;
const SAMPLING_RATIO: u32 = 64;
/// A request with this much work or traffic always has its cost counted exactly.
const EXPENSIVE_WORK: Duration = Duration::from_millis(1);
const EXPENSIVE_BYTES: usize = 64 << 10;
/// A table with this many prefixes or clients forgets the lighter half, which then counts only towards the total.
const MAX_TRACKED: usize = 4_096;
const MAX_REPORTED: usize = 100;
const MAX_PREFIX_BYTES: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    address: Option<IpAddr>,
    user: String,
    protocol: Protocol,
}

impl From<Sender<'_>> for Client {
    fn from(Sender { protocol, origin, user }: Sender<'_>) -> Self {
        Self { address: origin.map(|origin| origin.ip()), user: user.to_owned(), protocol }
    }
}

/// Chooses the requests to count. Holds how many it has seen in the current window, up to `EXACT_REQUESTS`.
#[derive(Default)]
struct Sampler(AtomicU64);

impl Sampler {
    /// Returns the weight of the next request, or `None` to skip it.
    fn next_weight(&self) -> Option<u32> {
        if self.0.load(Relaxed) < EXACT_REQUESTS {
            self.0.fetch_add(1, Relaxed);
            return Some(1);
        }
        rand::random_ratio(1, SAMPLING_RATIO).then_some(SAMPLING_RATIO)
    }
}

#[derive(Default)]
pub(crate) struct Activity {
    is_counting: AtomicBool,
    access_sampler: Sampler,
    cost_sampler: Sampler,
    /// `None` while requests are not counted.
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
    work: Duration,
    received_bytes: u64,
    sent_bytes: u64,
}

impl Counts {
    /// Estimates a row's load in microseconds. The transport's work is not measured, so this adds 10 µs for each
    /// request or watcher, and 1 µs for each 1,000 bytes.
    fn estimated_load_us(&self) -> u128 {
        let transport =
            10 * (self.reads + self.writes + self.watchers) + (self.received_bytes + self.sent_bytes) / 1_000;
        self.work.as_micros() + u128::from(transport)
    }
}

/// Attributes a watch stream to its client until dropped.
pub(crate) struct WatchClient<'a> {
    activity: &'a Activity,
    stream: StreamId,
}

impl Drop for WatchClient<'_> {
    fn drop(&mut self) {
        lock(&self.activity.watch_clients).remove(&self.stream);
    }
}

impl Activity {
    #[inline]
    pub(crate) fn is_counting(&self) -> bool {
        self.is_counting.load(Relaxed)
    }

    /// Counts one read or write.
    #[cold]
    pub(super) fn count(&self, sender: Sender<'_>, key: &[u8], is_write: bool) {
        let Some(weight) = self.access_sampler.next_weight().map(u64::from) else { return };
        self.add(sender, key, |counts| if is_write { counts.writes += weight } else { counts.reads += weight });
    }

    /// Adds a request's work and traffic.
    #[cold]
    pub(super) fn charge(&self, sender: Sender<'_>, key: &[u8], cost: Cost) {
        let is_expensive = cost.work >= EXPENSIVE_WORK || cost.received_bytes + cost.sent_bytes >= EXPENSIVE_BYTES;
        let weight = if is_expensive { Some(1) } else { self.cost_sampler.next_weight() };
        let Some(weight) = weight else { return };
        self.add(sender, key, |counts| {
            counts.work += cost.work * weight;
            counts.received_bytes += cost.received_bytes as u64 * u64::from(weight);
            counts.sent_bytes += cost.sent_bytes as u64 * u64::from(weight);
        });
    }

    fn add(&self, sender: Sender<'_>, key: &[u8], update: impl Fn(&mut Counts)) {
        let client = Client::from(sender);
        if let Some(windows) = self.advance_windows().as_mut() {
            windows.both.add(key, &client, &update);
            windows.current.add(key, &client, &update);
        }
    }

    fn restart_sampling(&self) {
        self.access_sampler.0.store(0, Relaxed);
        self.cost_sampler.0.store(0, Relaxed);
    }

    /// Records which client owns a watch stream, so that reports can group its watchers by client.
    pub(crate) fn attribute(&self, stream: StreamId, client: Client) -> WatchClient<'_> {
        lock(&self.watch_clients).insert(stream, client);
        WatchClient { activity: self, stream }
    }

    /// Locks the windows, after starting the next one or ending the count if it is time.
    fn advance_windows(&self) -> MutexGuard<'_, Option<Windows>> {
        let mut guard = lock(&self.windows);
        if guard.as_ref().is_some_and(|windows| windows.last_report.elapsed() > COUNTING_TIME) {
            *guard = None;
            self.is_counting.store(false, Relaxed);
            self.restart_sampling();
        }
        if let Some(windows) = guard.as_mut().filter(|windows| windows.current_start.elapsed() > WINDOW) {
            // The window that ends becomes the previous one. The new window is empty, so it adds nothing to `both`.
            windows.both = mem::take(&mut windows.current);
            windows.previous_start = mem::replace(&mut windows.current_start, Instant::now());
            self.restart_sampling();
        }
        guard
    }

    /// Starts or prolongs the count, and returns the requests so far with the time that they cover.
    fn keep_counting(&self) -> (Table, Duration) {
        let mut guard = self.advance_windows();
        let now = Instant::now();
        let windows = guard.get_or_insert(Windows {
            last_report: now,
            previous_start: now,
            current_start: now,
            both: Table::default(),
            current: Table::default(),
        });
        windows.last_report = now;
        self.is_counting.store(true, Relaxed);
        (windows.both.clone(), now - windows.previous_start)
    }

    pub(crate) fn report(&self, watchers: &[WatcherInfo]) -> pb::ActivityResponse {
        let (mut table, period) = self.keep_counting();
        let clients = lock(&self.watch_clients).clone();
        for watcher in watchers {
            // The member's own watchers have no client.
            let Some(client) = clients.get(&watcher.stream) else { continue };
            table.add(&watcher.key, client, |counts| {
                counts.watchers += 1;
                counts.lagging_watchers += u64::from(watcher.lagging);
            });
        }

        let of_client = |(Client { address, user, protocol }, load)| pb::Load {
            protocol: protocol.name().to_owned(),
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
    fn add(&mut self, key: &[u8], client: &Client, update: impl Fn(&mut Counts)) {
        if !key.is_empty() {
            update(row(&mut self.prefixes, prefix_of(key).to_vec()));
        }
        update(row(&mut self.clients, client.clone()));
        update(&mut self.total);
    }
}

impl From<Counts> for pb::Load {
    fn from(Counts { reads, writes, watchers, lagging_watchers, work, received_bytes, sent_bytes }: Counts) -> Self {
        let work_seconds = work.as_secs_f64();
        Self { reads, writes, watchers, lagging_watchers, work_seconds, received_bytes, sent_bytes, ..Self::default() }
    }
}

/// Finds or adds a row. A full table first drops its lighter half.
fn row<K: Ord>(rows: &mut BTreeMap<K, Counts>, name: K) -> &mut Counts {
    if rows.len() >= MAX_TRACKED {
        *rows = heaviest_first(mem::take(rows)).take(MAX_TRACKED / 2).collect();
    }
    rows.entry(name).or_default()
}

fn heaviest_first<K>(rows: BTreeMap<K, Counts>) -> impl Iterator<Item = (K, Counts)> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|(_, counts)| Reverse(counts.estimated_load_us()));
    rows.into_iter()
}

fn busiest<K>(rows: BTreeMap<K, Counts>) -> impl Iterator<Item = (K, pb::Load)> {
    heaviest_first(rows).take(MAX_REPORTED).map(|(name, counts)| (name, counts.into()))
}

/// Returns the first two directories of a key, or the key itself if it has none. A leading slash ends no directory, so
/// `/registry/pods/default/web` gives `/registry/pods/`. Only the first [`MAX_PREFIX_BYTES`] are considered.
pub(super) fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    slashes.take(2).last().map_or(key, |(at, _)| &key[..=at])
}

/// Returns the first key of a request, and whether the request writes.
pub(crate) fn accessed_key<'a>(request: &Request<'a>) -> Option<(&'a [u8], bool)> {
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn one_expensive_request_leads_the_report_among_countless_clients() {
        let activity = Activity::default();
        activity.report(&[]);
        let send = |number: u32, user, work| {
            let sender = Sender { protocol: Protocol::Dns, origin: Some((Ipv4Addr::from(number), 1).into()), user };
            activity.charge(sender, number.to_string().as_bytes(), Cost { work, ..Cost::default() });
        };

        (0..5_000).for_each(|number| send(number, "light", EXPENSIVE_WORK));
        send(5_000, "heavy", Duration::from_secs(1));
        (5_001..10_000).for_each(|number| send(number, "light", EXPENSIVE_WORK));

        let (table, _) = activity.keep_counting();
        assert!(table.clients.len() <= MAX_TRACKED && table.prefixes.len() <= MAX_TRACKED);
        let report = activity.report(&[]);
        assert_eq!(report.clients.len(), MAX_REPORTED);
        assert_eq!(report.clients[0].user, "heavy");
        assert_eq!(report.prefixes[0].prefix, "5000");
    }
}
