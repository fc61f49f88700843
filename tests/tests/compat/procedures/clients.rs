//! Clients that hold a lock and write throughout a procedure.
//!
//! Each member has its own writer, which never fails over. If the cluster splits, both sides therefore get writes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::eventually,
    writers::{Workload, Writers, check_kept, prefix_range},
};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue, v3lockpb::LockRequest};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than any trial, so that only a fault can end the lease.
const LEASE_SECONDS: i64 = 3600;
const LEASE: i64 = 7;
const LOCK: &str = "lock";

pub(super) struct Clients {
    pub(super) writers: Writers,
    /// The holder's key, whose creation revision is its fencing token.
    holder: KeyValue,
}

impl Clients {
    /// Takes the lock through the first member, and starts the writers.
    pub(super) async fn start(urls: Vec<String>) -> Result<Self> {
        let holder = eventually("lock", async || {
            let mut client = Client::connect(&urls[0]).await?;
            // An earlier attempt may have granted it. Without the lease, the next call fails.
            let _ = client.lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: LEASE_SECONDS }).await;
            client.lock.lock(LockRequest { name: LOCK.into(), lease: LEASE }).await?;
            read_directory(&mut client, LOCK).await?.pop().context("the lock has no key")
        });
        let holder = holder.await?;

        let holds_lock = pb::Compare {
            key: holder.key.clone(),
            target: pb::compare::CompareTarget::Create.into(),
            target_union: Some(pb::compare::TargetUnion::CreateRevision(holder.create_revision)),
            ..Default::default()
        };
        let workload = Workload {
            writers: urls.len(),
            prefix: "writes".to_owned(),
            pause: WRITE_INTERVAL,
            timeout: WRITE_TIMEOUT,
            retries: false,
            invariant: Some(holds_lock),
        };
        let writers = Writers::run(workload, async move |writer, _| Client::connect(&urls[writer]).await);
        Ok(Self { writers, holder })
    }

    pub(super) fn attempts(&self) -> usize {
        self.writers.acknowledged().attempts
    }

    /// Checks that the member has every acknowledged write at its revision, and that the lock is still held.
    pub(super) async fn check(&self, url: &str) -> Result<()> {
        let acknowledged = self.writers.acknowledged().values.clone();
        let (stored, lock_keys, lease) = eventually(&format!("read from {url}"), async || {
            let mut client = Client::connect(url).await?;
            let stored = read_directory(&mut client, "writes").await?;
            Ok((stored, read_directory(&mut client, LOCK).await?, client.keep_alive(LEASE).await?))
        })
        .await?;

        ensure!(lock_keys == [self.holder.clone()] && lease.ttl > 0, "{url}: the lock is {lock_keys:?}, {lease:?}");
        check_kept(&acknowledged, &stored).context(url.to_owned())
    }
}

async fn read_directory(client: &mut Client, name: &str) -> Result<Vec<KeyValue>> {
    Ok(client.kv.range(prefix_range(&format!("{name}/"))).await?.into_inner().kvs)
}
