//! Clients that hold a lock and write throughout a procedure.
//!
//! Each member has its own writer, which never fails over. If the cluster splits, both sides therefore get writes.

use std::{
    collections::BTreeMap,
    ops::RangeBounds,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_tests::{client::Client, cluster::eventually};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue, v3lockpb::LockRequest};
use tokio::{
    sync::RwLock,
    time::{MissedTickBehavior, interval, timeout},
};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than any trial, so that only a fault can end the lease.
const LEASE_SECONDS: i64 = 3600;
const LEASE: i64 = 7;
const LOCK: &str = "lock";

#[derive(Clone)]
struct Write {
    key: String,
    revision: i64,
    /// The holder's key existed when the write was applied.
    held_lock: bool,
}

#[derive(Default)]
struct History {
    acknowledged: Vec<Write>,
    attempts: usize,
}

pub(super) struct Clients {
    history: Mutex<History>,
    /// Each request holds a read guard until its result is recorded.
    in_flight: RwLock<()>,
    /// The holder's key, whose creation revision is its fencing token.
    holder: KeyValue,
}

impl Clients {
    /// Takes the lock through the first member, and starts writers that run as long as the runtime.
    pub(super) async fn start(urls: Vec<String>) -> Result<Arc<Self>> {
        let holder = eventually("lock", async || {
            let mut client = Client::connect(&urls[0]).await?;
            // An earlier attempt may have granted it. Without the lease, the next call fails.
            let _ = client.lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: LEASE_SECONDS }).await;
            client.lock.lock(LockRequest { name: LOCK.into(), lease: LEASE }).await?;
            read_directory(&mut client, LOCK).await?.pop().context("the lock has no key")
        });
        let clients = Arc::new(Self { history: Mutex::default(), in_flight: RwLock::new(()), holder: holder.await? });
        for (n, url) in urls.into_iter().enumerate() {
            tokio::spawn(Arc::clone(&clients).keep_writing(n, url));
        }
        Ok(clients)
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no writer panics")
    }

    async fn keep_writing(self: Arc<Self>, writer: usize, url: String) {
        let mut ticker = interval(WRITE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut connection = None;
        for number in 0..u32::MAX {
            ticker.tick().await;
            let _in_flight = self.in_flight.read().await;
            let write = self.write(&mut connection, &url, format!("writes/{writer}/{number}"));
            let result = timeout(WRITE_TIMEOUT, write).await;

            let mut history = self.history();
            history.attempts += 1;
            history.acknowledged.extend(result.ok().and_then(Result::ok));
        }
    }

    /// Keeps the connection only if the write succeeds.
    async fn write(&self, connection: &mut Option<Client>, url: &str, key: String) -> Result<Write> {
        let mut client = match connection.take() {
            Some(client) => client,
            None => Client::connect(url).await?,
        };
        let holds_lock = pb::Compare {
            key: self.holder.key.clone(),
            target: pb::compare::CompareTarget::Create.into(),
            target_union: Some(pb::compare::TargetUnion::CreateRevision(self.holder.create_revision)),
            ..Default::default()
        };
        let put = pb::PutRequest { key: key.clone().into(), ..Default::default() };
        let put = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
        let txn = pb::TxnRequest { compare: vec![holds_lock], success: put.clone(), failure: put };

        let response = client.kv.txn(txn).await?.into_inner();
        *connection = Some(client);
        Ok(Write { key, revision: response.header.context("no header")?.revision, held_lock: response.succeeded })
    }

    pub(super) fn attempts(&self) -> usize {
        self.history().attempts
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.history().acknowledged.len()
    }

    /// Accepts the loss of the writes made so far at these revisions.
    pub(super) async fn forget(&self, revisions: impl RangeBounds<i64>) {
        let _idle = self.in_flight.write().await;
        self.history().acknowledged.retain(|write| !revisions.contains(&write.revision));
    }

    /// Checks that the member has every acknowledged write at its revision, and that the lock is still held.
    pub(super) async fn check(&self, url: &str) -> Result<()> {
        let acknowledged = self.history().acknowledged.clone();
        let (stored, lock_keys, lease) = eventually(&format!("read from {url}"), async || {
            let mut client = Client::connect(url).await?;
            let stored = read_directory(&mut client, "writes").await?;
            Ok((stored, read_directory(&mut client, LOCK).await?, client.keep_alive(LEASE).await?))
        })
        .await?;

        ensure!(lock_keys == [self.holder.clone()] && lease.ttl > 0, "{url}: the lock is {lock_keys:?}, {lease:?}");
        compare(&acknowledged, &stored).context(url.to_owned())
    }
}

async fn read_directory(client: &mut Client, name: &str) -> Result<Vec<KeyValue>> {
    let range =
        pb::RangeRequest { key: format!("{name}/").into(), range_end: format!("{name}0").into(), ..Default::default() };
    Ok(client.kv.range(range).await?.into_inner().kvs)
}

fn compare(acknowledged: &[Write], stored: &[KeyValue]) -> Result<()> {
    let stored: BTreeMap<Bytes, i64> = stored.iter().map(|kv| (kv.key.clone(), kv.mod_revision)).collect();
    for Write { key, revision, held_lock } in acknowledged {
        let found = stored.get(key.as_bytes());
        ensure!(found == Some(revision), "{key} was acknowledged at revision {revision}, but is at {found:?}");
        ensure!(*held_lock, "the lock was free at revision {revision}");
    }
    Ok(())
}

#[test]
fn a_lost_or_moved_write_and_a_free_lock_are_reported() {
    let stored = [KeyValue { key: "a".into(), mod_revision: 5, ..Default::default() }];
    let passes =
        |key: &str, revision, held_lock| compare(&[Write { key: key.into(), revision, held_lock }], &stored).is_ok();
    assert!(passes("a", 5, true));
    assert!(!passes("b", 5, true) && !passes("a", 4, true) && !passes("a", 5, false));
}
