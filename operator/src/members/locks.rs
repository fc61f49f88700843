//! Finds how long a client may believe that it holds a lock, once it cannot reach the cluster.

use std::{collections::BTreeSet, time::Duration};

use conclave_wire::{
    conclave::admin::v1::{LeaseEntry, ListLeasesRequest, ListLocksRequest, inspect_client::InspectClient},
    etcdserverpb::{LeaseTimeToLiveRequest, lease_client::LeaseClient},
};
use tonic::{Status, transport::Channel};

use super::{
    Credentials,
    query::{DEADLINE, connect},
};

/// Some clients, such as Patroni, lock with a key that looks like any other. So every lease with a key counts up to this
/// TTL. Longer ones usually only expire data, and waiting for them would prolong the outage for nothing.
const ANY_KEY_UP_TO_MS: i64 = 60_000;
const MAX_KEY_LIST_BYTES: usize = 16 << 20;
/// The limit for reading all pages.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the longest TTL among the leases that hold or await a lock, in seconds.
///
/// # Errors
/// Fails if the leader returns an error or does not respond.
pub(crate) async fn longest_lock_ttl_s(leader_url: &str, tls: Option<&Credentials>) -> Result<u64, Status> {
    let channel = connect(leader_url, tls, DEADLINE).await;
    let channel = channel.ok_or_else(|| Status::unavailable("cannot connect to the leader"))?;
    let longest_ms = tokio::time::timeout(TIMEOUT, longest_lock_ttl_ms(channel)).await;
    let longest_ms = longest_ms.map_err(|_| Status::deadline_exceeded("listing the leases took too long"))??;
    Ok(longest_ms.unsigned_abs().div_ceil(1_000))
}

async fn longest_lock_ttl_ms(channel: Channel) -> Result<i64, Status> {
    let mut inspect = InspectClient::new(channel.clone());
    let of_consul = consul_lock_leases(&mut inspect).await?;

    let mut longest_ms = 0;
    let mut from = None;
    loop {
        let page = inspect.list_leases(ListLeasesRequest { from, id: 0 }).await?.into_inner();
        for lease in page.leases {
            if lease.granted_ms > longest_ms && (of_consul.contains(&lease.id) || may_lock(&channel, &lease).await?) {
                longest_ms = lease.granted_ms;
            }
        }
        from = page.next;
        if from.is_none() {
            return Ok(longest_ms);
        }
    }
}

/// Returns the leases of the Consul sessions that hold a key.
async fn consul_lock_leases(inspect: &mut InspectClient<Channel>) -> Result<BTreeSet<i64>, Status> {
    let mut leases = BTreeSet::new();
    // Starting at the last lease skips the other kind of lock.
    let mut request = ListLocksRequest { from: Some(i64::MAX), ..ListLocksRequest::default() };
    loop {
        let page = inspect.list_locks(request.clone()).await?.into_inner();
        leases.extend(page.consul_locks.iter().map(|lock| lock.lease));
        if page.consul_next.is_empty() {
            return Ok(leases);
        }
        request.consul_from = page.consul_next;
    }
}

async fn may_lock(channel: &Channel, lease: &LeaseEntry) -> Result<bool, Status> {
    if lease.granted_ms <= ANY_KEY_UP_TO_MS {
        return Ok(lease.key_count > 0);
    }
    if lease.key_count == lease.keys.len() as u64 {
        return Ok(lease.keys.iter().any(|key| names_lease(key, lease.id)));
    }

    // The list shows only the first keys.
    let mut leases = LeaseClient::new(channel.clone()).max_decoding_message_size(MAX_KEY_LIST_BYTES);
    let all = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: lease.id, keys: true }).await?.into_inner();
    Ok(all.keys.iter().any(|key| names_lease(key, lease.id)))
}

/// A lock's key has a segment with its lease ID: in hexadecimal, or in decimal as Node's `etcd3` writes it.
fn names_lease(key: &[u8], lease: i64) -> bool {
    let spellings = [format!("{lease:x}"), lease.to_string()];
    key.split(|byte| *byte == b'/').skip(1).any(|segment| spellings.iter().any(|id| id.as_bytes() == segment))
}
