//! Tells a backup which history its snapshot belongs to.
//!
//! A cluster ID is derived from flags, so a cluster that loses its disks and bootstraps again has the same ID. The
//! incarnation of a data directory is random, and a member remembers those of its peers. Two snapshots therefore come
//! from the same bootstrap if their members have an incarnation in common.

use std::path::Path;

use conclave_node::datadir::{KnownPeers, read_identity};
use conclave_storage::fs::RealIo;
use http::HeaderValue;
use ring::digest::{SHA256, digest};

use crate::Api;

/// Keeps the header below the 8 KiB that gRPC clients accept by default.
const MAX_FINGERPRINTS: usize = 256;

/// Returns the value of `LINEAGE_HEADER`. A member that cannot read its identity files serves the snapshot without it.
pub(crate) async fn header(api: &Api) -> Option<HeaderValue> {
    let data_dir = api.data_dir.clone();
    api.readers.run(move || read(&data_dir)).await.ok()?
}

fn read(data_dir: &Path) -> Option<HeaderValue> {
    let own = read_identity(&RealIo::new(data_dir)).ok()??.incarnation;
    let peers = KnownPeers::open(RealIo::new(data_dir)).ok()?;
    let all: Vec<_> = [own].into_iter().chain(peers.incarnations()).take(MAX_FINGERPRINTS).map(fingerprint).collect();
    all.join(",").try_into().ok()
}

/// Headers are sent before the caller is authorized, so they must not reveal a value of the peer handshake.
fn fingerprint(incarnation: u64) -> String {
    digest(&SHA256, &incarnation.to_be_bytes()).as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
