//! Finds the cluster for a member that was down while all the peers that it knows moved, left or failed.
//!
//! Its *seeds* are the addresses in `--initial-cluster` and `--join`. `node::peers::trust` decides which of them to ask
//! and to trust. This module only asks, and the usual dialers then connect.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use conclave_node::{handle::Handle, peers::handshake};
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_state::{members, state::LEVEL};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::peer::v1 as pb;
use futures::future::join_all;

use super::{dial, guard::Guard, start::HELLO_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the seeds in `urls` while this member has no leader. Completes once it has caught up with its cluster.
pub(crate) async fn search(guard: Arc<Guard>, handle: Handle, urls: Vec<String>) {
    guard.set_seeds(&urls, &members::initial_members(&handle.read_view().view));

    let mut leader_seen = Instant::now();
    let mut logged_seeds = Vec::new();
    while guard.has_seeds() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if handle.status().leader.is_some() {
            if handle.linearizable().await.is_ok() {
                guard.forget_seeds();
            }
            leader_seen = Instant::now();
            continue;
        }

        let seeds = guard.seeds_to_ask(leader_seen.elapsed());
        if !seeds.is_empty() && seeds != logged_seeds {
            let urls = seeds.join(",");
            tracing::info!(target: "conclave", urls, "no leader; looking for members at the addresses in the flags");
            logged_seeds.clone_from(&seeds);
        }
        join_all(seeds.iter().map(|url| ask(&guard, url))).await;
    }
}

/// Asks the process at `url` for its IDs.
async fn ask(guard: &Guard, url: &str) {
    // A member replies at once to a join request without addresses, and neither records nor logs it.
    let purpose = pb::Purpose::Join.into();
    let hello = pb::Hello { protocol: PROTOCOL, level: LEVEL, purpose, ..pb::Hello::default() };
    match dial::ask(guard.tls(), url, &hello, HELLO_TIMEOUT).await {
        Ok(reply) => guard.identify_seed(url, &handshake::read_reply(&reply, MemberId(0)).0),
        Err(error) => tracing::debug!(target: "conclave", error, "an address in the flags did not answer"),
    }
}
