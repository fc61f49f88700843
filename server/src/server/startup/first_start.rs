//! Holds back Raft on a new data directory until it is safe to start.
//!
//! A new directory may stand in for a wiped one, whose votes and acknowledgements are lost. So each directory has a
//! random *incarnation*, which the other members record in the handshake. The *gate* (`node::peers::admission`)
//! collects their replies, and decides whether a first start may run Raft. An *objection* is a refused handshake with
//! a member that has data, which shows that the cluster already exists.

use std::time::Duration;

use conclave_node::{
    peers::{
        admission::HandshakeStatus,
        bootstrap::{GRACE_PERIOD, Objection},
    },
    startup::{Prepared, bootstrap::StartRole},
};
use conclave_storage::failure::Failure;

use crate::{
    peer::Peers,
    server::{StopSignals, causes, members::wait_until_expelled},
};

/// How often a first start logs the members that it is waiting for.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How often a waiting first start checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks that a new data directory does not replace one that other members know. Returns false if a signal arrives
/// first.
///
/// A first start with peers waits until they admit it. One that would create a cluster of one has no peers to ask. But
/// the cluster may have grown before this member lost its data, and those members would still dial it. So it listens
/// for them during `--bootstrap-delay`. Any other start continues at once.
pub(crate) async fn check(prepared: &Prepared, peers: &Peers, stop_signals: &mut StopSignals) -> Result<bool, Failure> {
    if prepared.needs_handshake() {
        return wait_for_admission(prepared.role(), peers, stop_signals).await;
    }

    // Only a start that would create a cluster of one has a delay.
    let Some(delay) = prepared.bootstrap_delay().filter(|delay| !delay.is_zero()) else { return Ok(true) };
    tracing::info!(?delay, "listening for members of an existing cluster before creating a new one");
    tokio::select! {
        biased;
        failure = wait_until_expelled(peers) => return Err(failure),
        signal = stop_signals.next() => {
            tracing::info!(signal, "stopping before the first start was finished");
            return Ok(false);
        }
        () = tokio::time::sleep(delay) => {}
    }

    let began_empty = prepared.identity().origin.is_none();
    if began_empty && let Some(objection) = peers.gate().objection() {
        return Err(causes::cluster_exists(&objection));
    }
    // A former peer causes no objection if this member was restored, if the connection back to that peer failed, or if
    // it never met the old directory.
    if let Some(peer) = peers.gate().former_peer() {
        return Err(causes::rejected(format!(
            "cannot create a new cluster: member {:x} of an existing cluster with the same ID connected, so this \
             member has lost its data directory. Replace this member (docs/operations/replacing-a-member.md)",
            peer.0
        )));
    }
    Ok(true)
}

/// Waits until enough initial members have admitted this one. Returns false if a signal arrives first.
async fn wait_for_admission(role: StartRole, peers: &Peers, stop_signals: &mut StopSignals) -> Result<bool, Failure> {
    let mut handshake = peers.handshake_status();
    let started = tokio::time::Instant::now();
    let mut next_log = WAITING_LOG_INTERVAL;
    let mut has_logged_objection = false;
    loop {
        let absent: Vec<_> = match &*handshake.borrow_and_update() {
            HandshakeStatus::All => Vec::new(),
            HandshakeStatus::Emptied { by, known } => return Err(causes::emptied(by.0, *known)),
            HandshakeStatus::Removed { by } => return Err(causes::removed(peers.member(), *by)),
            HandshakeStatus::Waiting(members) => members.iter().map(|member| format!("{:x}", member.0)).collect(),
        };
        let objection = peers.gate().objection().filter(|_| role == StartRole::Initial);
        if let Some(objection) = &objection {
            if objection.peer.cluster == peers.gate().identity().cluster {
                return Err(causes::cluster_exists(objection));
            }
            if !has_logged_objection {
                has_logged_objection = true;
                next_log = Duration::ZERO;
            }
        }

        let members = absent.join(",");
        let waited = started.elapsed();
        let may_start = peers
            .gate()
            .try_start(waited)
            .map_err(|error| format!("cannot write known-peers in the data directory: {error}"))?;
        if may_start {
            let gave_up_on_absent = !absent.is_empty() && waited >= GRACE_PERIOD;
            if gave_up_on_absent {
                tracing::info!(members, "starting without some initial members; they can join later");
            }
            return Ok(true);
        }

        if waited >= next_log {
            next_log = waited + WAITING_LOG_INTERVAL;
            match &objection {
                Some(objection) => log_other_cluster(objection, &members),
                None => log_absent(peers, &members),
            }
        }

        tokio::select! {
            changed = handshake.changed() => changed.map_err(|_| "the peer thread has stopped".to_owned())?,
            signal = stop_signals.next() => {
                tracing::info!(signal, "stopping during the first start");
                return Ok(false);
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

fn log_other_cluster(Objection { peer, peer_urls, .. }: &Objection, absent: &str) {
    let urls = peer_urls.join(",");
    let reason = format!("member {:x} of cluster {:x} at {urls} has data", peer.member.0, peer.cluster.0);
    let hint = "this member's data directory is empty. If it belongs to that cluster, whose IDs change in a restore or \
                recovery, mount its data directory or replace this member (docs/operations/replacing-a-member.md). A \
                new cluster starts once that cluster has stopped and all initial members run";
    tracing::warn!(reason, absent, hint, "first start is waiting because it met another cluster");
}

fn log_absent(peers: &Peers, members: &str) {
    let hint = "if they are running, correct the connection errors in this log; if they are down, start them; if they \
                were removed, start this member with --initial-cluster-state=existing";
    tracing::info!(members, hint, "first start is waiting for more initial members");
    for member in peers.gate().unidentified() {
        let member = format_args!("{:x}", member.0);
        let hint = "it may hold the cluster's data; correct the connection error, or stop that member";
        tracing::warn!(%member, hint, "first start is waiting for a member that answers but fails the handshake");
    }
}
