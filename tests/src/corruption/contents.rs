//! Fills a member, copies its files, and queries all its state.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_wire::etcdserverpb as pb;
use prost::Message as _;
use rand::{Rng, RngExt};

use crate::{
    chaos::watchers,
    client::Client,
    cluster::{Cluster, eventually},
};

/// Flags that make the log rotate, truncate and recycle segments quickly.
pub const SHORT_LOG: [&str; 4] =
    ["--log-segment-bytes=65536", "--max-request-bytes=16384", "--snapshot-count=400", "--snapshot-catchup-entries=50"];
const KEYS: usize = 200;
const LEASE: i64 = 7;

/// Replaces `to` with a copy of `from`, without the ballast.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    let _ = (fs::remove_file(from.join("ballast")), fs::remove_dir_all(to));
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cp failed");
    Ok(())
}

/// Creates the lease and role that [`send_request`] reads.
pub(super) async fn populate(cluster: &Cluster) -> Result<()> {
    cluster.client(0).await?.lease.lease_grant(pb::LeaseGrantRequest { ttl: 86_400, id: LEASE }).await?;
    cluster.ctl(0, &["role", "add", "reader"])?;
    cluster.ctl(0, &["role", "grant-permission", "reader", "read", "key/", "--prefix"])?;
    Ok(())
}

pub(super) async fn write(client: &mut Client, writes: usize, compacts: bool, rng: &mut impl Rng) -> Result<()> {
    for n in 0..writes {
        let key = format!("key/{:03}", rng.random_range(0..KEYS)).into();
        if n % 10 == 9 {
            client.kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            continue;
        }
        let value = (0..rng.random_range(0..200)).map(|_| rng.random_range(b'a'..b'e')).collect();
        let lease = if n % 7 == 0 { LEASE } else { 0 };
        let done = client.kv.put(pb::PutRequest { key, value, lease, ..Default::default() }).await?.into_inner();
        if compacts && n == writes / 2 {
            let revision = done.header.context("missing header")?.revision;
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        }
    }
    Ok(())
}

/// Writes no-op entries until all current log segments are deleted or recycled.
///
/// # Errors
/// Fails on timeout.
pub async fn fill_log(client: &Client, data: &Path) -> Result<()> {
    let heads = || -> Result<Vec<Vec<u8>>> {
        let files = fs::read_dir(data.join("log"))?.filter_map(|file| fs::read(file.ok()?.path()).ok());
        Ok(files.filter(|bytes| bytes.starts_with(b"CNCLVLOG")).map(|bytes| bytes[..64].to_vec()).collect())
    };
    let (before, kv) = (heads()?, &client.kv);
    eventually("log truncation", async || {
        for _ in 0..20 {
            kv.clone()
                .delete_range(pb::DeleteRangeRequest { key: vec![b'x'; 400].into(), ..Default::default() })
                .await?;
        }
        let now = heads()?;
        ensure!(!before.iter().any(|head| now.contains(head)), "a segment is still there");
        Ok(())
    })
    .await
}

/// Reads every table. Responses are appended as they arrive, so that those before an error can be checked.
pub(super) async fn send_request(url: &str, responses: &mut Vec<Vec<u8>>) -> Result<()> {
    let mut client = Client::connect(url).await?;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let now = client.kv.range(all.clone()).await?.into_inner();
    let last = now.header.context("missing header")?.revision;
    responses.extend([last.encode_to_vec(), pb::RangeResponse { header: None, ..now }.encode_to_vec()]);
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
    responses.push(pb::HashKvResponse { header: None, ..hash }.encode_to_vec());
    let first = hash.compact_revision + 1;
    let past = [first, first.midpoint(last)].map(|revision| pb::RangeRequest { revision, ..all.clone() });
    let single =
        (0..KEYS).step_by(20).map(|n| pb::RangeRequest { key: format!("key/{n:03}").into(), ..Default::default() });
    for range in single.chain(past).chain([pb::RangeRequest { count_only: true, ..all }]) {
        responses
            .push(pb::RangeResponse { header: None, ..client.kv.range(range).await?.into_inner() }.encode_to_vec());
    }
    responses.extend(watchers::all_events(url, first, last).await?.iter().map(prost::Message::encode_to_vec));
    let lease = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }).await?;
    responses.push(pb::LeaseTimeToLiveResponse { header: None, ttl: 0, ..lease.into_inner() }.encode_to_vec());
    let role = client.auth.role_get(pb::AuthRoleGetRequest { role: "reader".to_owned() }).await?.into_inner();
    responses.push(pb::AuthRoleGetResponse { header: None, ..role }.encode_to_vec());
    let members = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    responses.push(pb::MemberListResponse { header: None, ..members }.encode_to_vec());
    Ok(())
}
