//! The requests of `bench`.
//!
//! The load generator (`load::run`) calls `Worker::send_one` repeatedly on each worker, and times the call.
//! `BenchClient` is the worker that is measured. `Fill` runs before `bench get`, to create the keys that it reads.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::Rc,
};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        kv_client::KvClient,
        lease_client::LeaseClient,
        request_op::Request,
        response_op::Response,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

use crate::{
    cli::Bench,
    client::{Client, Fault, Repeat, rpc},
    commands::diagnose::{ChangeStream, Tally},
    failure::Failure,
    load::Worker,
};

/// Seconds that a lease outlives a bench that was killed.
const LEASE_TTL_S: i64 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Put,
    Get,
    Txn,
    Watch,
    Lease,
    Lock,
}

impl Kind {
    pub(super) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "put" => Self::Put,
            "get" => Self::Get,
            "txn" => Self::Txn,
            "watch" => Self::Watch,
            "lease" => Self::Lease,
            "lock" => Self::Lock,
            _ => return None,
        })
    }
}

/// State shared by all clients.
pub(super) struct Shared {
    pub(super) prefix: String,
    keys: u64,
    key_size: usize,
    value: Bytes,
    serializable: bool,
    /// The revision at which a key was seen last, for transactions.
    seen: RefCell<HashMap<Bytes, i64>>,
}

impl Shared {
    pub(super) fn new(args: &Bench, serializable: bool) -> Rc<Self> {
        // Random bytes, so that compression does not understate the cost.
        let value = (0..args.value_size).map(|_| rand::random()).collect::<Vec<u8>>().into();
        let prefix = format!("/conclavectl-bench/{:016x}/", rand::random::<u64>());
        let Bench { keys, key_size, .. } = *args;
        Rc::new(Self { prefix, keys, key_size, value, serializable, seen: RefCell::default() })
    }

    fn key(&self, number: u64) -> Bytes {
        format!("{}{number:0size$}", self.prefix, size = self.key_size).into()
    }

    fn random_key(&self) -> Bytes {
        self.key(rand::random_range(0..self.keys))
    }

    /// Writes a key and returns the revision.
    async fn put(&self, client: &mut Client, key: Bytes) -> Result<i64, Fault> {
        let request = pb::PutRequest { key, value: self.value.clone(), ..Default::default() };
        let response = rpc!(*client, Repeat::No, KvClient.put, request)?;
        Ok(response.header.unwrap_or_default().revision)
    }
}

/// A worker that writes the test keys. All workers share the counter `next`, so each key is written once.
pub(super) struct Fill {
    client: Client,
    shared: Rc<Shared>,
    next: Rc<Cell<u64>>,
}

impl Fill {
    pub(super) fn all(clients: &[Client], shared: &Rc<Shared>) -> Vec<Self> {
        let next = Rc::new(Cell::new(0));
        let fill = |client: &Client| Self { client: client.clone(), shared: shared.clone(), next: next.clone() };
        clients.iter().map(fill).collect()
    }
}

impl Worker for Fill {
    async fn send_one(&mut self) -> Result<(), Fault> {
        let number = self.next.get();
        self.next.set(number + 1);
        self.shared.put(&mut self.client, self.shared.key(number)).await.map(drop)
    }
}

/// One of the `--clients` workers, each of which has one request in flight.
pub(super) struct BenchClient {
    client: Client,
    shared: Rc<Shared>,
    workload: Workload,
}

enum Workload {
    Put,
    Get,
    Txn,
    Watch(Box<WatchedKey>),
    Lease,
    /// With the ID of the lease to which this client's lock keys are attached.
    Lock(i64),
}

/// A key that only one client writes, and that client's watch on it.
struct WatchedKey {
    key: Bytes,
    stream: ChangeStream,
    /// Counts the events. Only `tally.revision` is read: the revision of the latest event.
    tally: Tally,
}

impl WatchedKey {
    /// Waits until the watch has delivered the event of `revision`.
    async fn wait_for_event(&mut self, revision: i64) -> Result<(), Fault> {
        while self.tally.revision < revision {
            let is_open = self.stream.next(&mut self.tally).await;
            if !is_open {
                return Err(Fault::Rejected("the watch ended".to_owned()));
            }
        }
        Ok(())
    }
}

impl BenchClient {
    /// Creates the clients for a run that lasts `seconds`. Granted leases are added to `leases` even on failure.
    pub(super) async fn all(
        clients: Vec<Client>,
        kind: Kind,
        shared: &Rc<Shared>,
        seconds: u32,
        leases: &mut Vec<i64>,
    ) -> Result<Vec<Self>, Failure> {
        let mut all = Vec::new();
        for (number, mut client) in clients.into_iter().enumerate() {
            let workload = match kind {
                Kind::Put => Workload::Put,
                Kind::Get => Workload::Get,
                Kind::Txn => Workload::Txn,
                Kind::Watch => {
                    let key = shared.key(number as u64);
                    let deadline = client.deadline();
                    let stream = ChangeStream::open(&mut client, (key.clone(), Bytes::new()), deadline).await?;
                    Workload::Watch(Box::new(WatchedKey { key, stream, tally: Tally::default() }))
                }
                Kind::Lease => Workload::Lease,
                Kind::Lock => {
                    let lease = grant(&mut client, i64::from(seconds) + LEASE_TTL_S).await?;
                    leases.push(lease);
                    Workload::Lock(lease)
                }
            };
            all.push(Self { client, shared: shared.clone(), workload });
        }
        Ok(all)
    }
}

async fn grant(client: &mut Client, ttl: i64) -> Result<i64, Fault> {
    rpc!(*client, Repeat::No, LeaseClient.lease_grant, pb::LeaseGrantRequest { ttl, id: 0 }).map(|lease| lease.id)
}

async fn revoke(client: &mut Client, id: i64) -> Result<(), Fault> {
    rpc!(*client, Repeat::No, LeaseClient.lease_revoke, pb::LeaseRevokeRequest { id }).map(drop)
}

/// Tries to revoke every lease, and returns the first error.
pub(super) async fn end_leases(client: &mut Client, leases: Vec<i64>) -> Result<(), Failure> {
    let mut ended = Ok(());
    for lease in leases {
        ended = ended.and(revoke(client, lease).await.map_err(Failure::from));
    }
    ended
}

impl Worker for BenchClient {
    async fn send_one(&mut self) -> Result<(), Fault> {
        let client = &mut self.client;
        let shared = &*self.shared;
        match &mut self.workload {
            Workload::Put => shared.put(client, shared.random_key()).await.map(drop),
            Workload::Get => {
                let request = pb::RangeRequest {
                    key: shared.random_key(),
                    serializable: shared.serializable,
                    ..Default::default()
                };
                rpc!(*client, Repeat::No, KvClient.range, request).map(drop)
            }
            Workload::Txn => txn(client, shared).await,
            Workload::Watch(watched) => {
                let revision = shared.put(client, watched.key.clone()).await?;
                match client.deadline().limit(watched.wait_for_event(revision)).await {
                    Some(outcome) => outcome,
                    None => Err(Fault::Rejected("timed out waiting for an event".to_owned())),
                }
            }
            Workload::Lease => {
                let lease = grant(client, LEASE_TTL_S).await?;
                revoke(client, lease).await
            }
            Workload::Lock(lease) => {
                let request = LockRequest { name: shared.random_key(), lease: *lease };
                let key = rpc!(*client, Repeat::No, LockClient.lock, request)?.key;
                rpc!(*client, Repeat::No, LockClient.unlock, UnlockRequest { key }).map(drop)
            }
        }
    }
}

/// Compare-and-swap: writes a key if it is unchanged since last seen, and reads it otherwise.
async fn txn(client: &mut Client, shared: &Shared) -> Result<(), Fault> {
    let key = shared.random_key();
    let seen = shared.seen.borrow().get(&key).copied().unwrap_or_default();
    let unchanged = pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(seen)),
        ..Default::default()
    };
    let write = pb::PutRequest { key: key.clone(), value: shared.value.clone(), ..Default::default() };
    let read = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let request = pb::TxnRequest {
        compare: vec![unchanged],
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(write)) }],
        failure: vec![pb::RequestOp { request: Some(Request::RequestRange(read)) }],
    };

    let reply = rpc!(*client, Repeat::No, KvClient.txn, request)?;
    let newest = match reply.responses.into_iter().next().and_then(|response| response.response) {
        Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => reply.header.unwrap_or_default().revision,
    };
    shared.seen.borrow_mut().insert(key, newest);
    Ok(())
}
