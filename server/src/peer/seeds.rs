//! Asks the *seeds*, the addresses in `--initial-cluster` and `--join`, for their IDs. `node::peers::seeds` decides when.

use std::{sync::Arc, time::Duration};

use conclave_net::tls::Dialer;
use conclave_node::peers::{guard::Guard, handshake, seeds::SeedSearch};
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_state::state::LEVEL;
use conclave_storage::types::MemberId;
use conclave_wire::conclave::peer::v1 as pb;
use futures::future::join_all;

use super::{dial, start::HELLO_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Completes once this member has caught up with its cluster.
pub(super) async fn search(mut search: SeedSearch, guard: Arc<Guard>, tls: Arc<Dialer>) {
    let mut logged_seeds = Vec::new();
    while guard.has_seeds() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let seeds = search.step().await;
        if !seeds.is_empty() && seeds != logged_seeds {
            let urls = seeds.join(",");
            tracing::info!(target: "conclave", urls, "no leader; looking for members at the addresses in the flags");
            logged_seeds.clone_from(&seeds);
        }
        join_all(seeds.iter().map(|url| ask(&guard, &tls, url))).await;
    }
}

/// Asks the process at `url` for its IDs.
async fn ask(guard: &Guard, tls: &Dialer, url: &str) {
    // A member replies at once to a join request without addresses, and neither records nor logs it.
    let purpose = pb::Purpose::Join.into();
    let hello = pb::Hello { protocol: PROTOCOL, level: LEVEL, purpose, ..pb::Hello::default() };
    match dial::ask(tls, url, &hello, HELLO_TIMEOUT).await {
        Ok(reply) => guard.identify_seed(url, &handshake::read_reply(&reply, MemberId(0)).0),
        Err(error) => tracing::debug!(target: "conclave", error, "an address in the flags did not answer"),
    }
}
