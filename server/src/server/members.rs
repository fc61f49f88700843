//! Follows this member's membership of its cluster, from joining to removal.
//!
//! 1. [`join`] obtains an ID from an existing cluster, if this member was added to one.
//! 2. [`connect`] starts the connections to the other members, and [`persist_addresses`] saves their addresses.
//! 3. [`wait_until_expelled`] completes when the other members no longer accept this member.
//!
//! An *incarnation* is a random number that identifies a data directory. Members record each other's, to recognize one
//! that has lost its directory, and with it its votes.

use std::{sync::Arc, time::Duration};

use conclave_net::{
    initial_cluster::same_urls,
    tls::{self, Dialer},
    url::Endpoint,
};
use conclave_node::{
    datadir::save_members,
    handle::Handle,
    peers::{admission::HandshakeStatus, handshake::LocalIdentity, membership::MemberList},
    startup::{
        Opening, Prepared,
        join::{Claim, JoinRequest, JoinResponse},
    },
};
use conclave_state::{members::Member, state};
use conclave_storage::{
    failure::Failure,
    fs::RealIo,
    types::{ClusterId, MemberId},
};
use tokio::sync::watch;

use super::{StopSignals, causes};
use crate::{
    config::{Config, Mode},
    listener::ListenSocket,
    peer::{self, Peers, PeersConfig, Timing},
};

/// Delay between join attempts: about one election.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// etcd's delay between a member's removal and its exit.
const REMOVAL_EXIT_DELAY: Duration = Duration::from_secs(1);

/// Starts the connections to other members. Their addresses come from the stored member table and, if this member has
/// just joined, from the newer list in the join response.
pub(super) fn connect(
    config: &Config,
    listeners: Vec<(ListenSocket, Option<Arc<tls::Server>>)>,
    tls: Arc<Dialer>,
    prepared: &Prepared,
) -> Result<Peers, Failure> {
    let identity = prepared.identity();
    let local = LocalIdentity {
        cluster: identity.cluster,
        member: identity.member,
        incarnation: identity.incarnation,
        level: state::LEVEL,
    };
    let timing =
        Timing { election: config.election_timeout, read: config.raft_read_timeout, write: config.raft_write_timeout };
    let members = prepared.members();
    warn_of_ignored_peer_urls(config, identity.member, &members);
    let requires_certificates =
        config.tls.peer.requires_client_cert() && listeners.iter().all(|(_, tls)| tls.is_some());
    let config = PeersConfig {
        identity: local,
        role: prepared.role(),
        members: members.iter().map(Member::address).collect(),
        members_at_join: prepared.members_at_join(),
        timing,
        tls,
        requires_certificates,
    };
    let known = prepared.known_peers()?;
    Peers::start(config, listeners, prepared.transport(), known).map_err(|error| super::thread_failed(error).into())
}

/// Warns if `--initial-advertise-peer-urls` differs from the stored URLs, which are the ones that other members dial.
///
/// That is no error: the flag may be out of date, or spell the same address differently.
fn warn_of_ignored_peer_urls(config: &Config, local_id: MemberId, members: &[Member]) {
    let advertised = sorted_urls(&config.advertise_peer);
    let is_advertised = |member: &Member| member.peer_urls.iter().any(|url| advertised.contains(url));
    let Some(local) = members.iter().find(|member| member.id == local_id) else { return };
    // A restart does not need the flag, so its default says nothing about the member's address.
    let is_default = advertised == ["http://localhost:2380"];
    if is_default || is_advertised(local) {
        return;
    }

    let hint = if members.iter().any(is_advertised) {
        "the data directory was created for another member; restore each member with its own name and peer URLs"
    } else {
        "if this member has moved, update its peer URLs in the member list"
    };
    let stored = local.peer_urls.join(",");
    tracing::warn!(stored, hint, "--initial-advertise-peer-urls differs from the stored URLs, which other members use");
}

/// Marks a member whose Raft has just started as behind, and looks for its cluster if it finds no leader.
pub(super) fn begin_catching_up(config: &Config, peers: &Peers, handle: &Handle) {
    handle.readiness().set_catching_up(true);
    tokio::task::spawn_local(peers.search_seeds(handle.clone(), &config.seed_urls));
}

/// Completes when a peer reports that this member was removed or has a different incarnation.
///
/// Applying its own removal does not stop a member: the others need its vote until they learn that the removal is
/// committed. As in etcd, a short delay lets a leader's final messages go out.
pub(super) async fn wait_until_expelled(peers: &Peers) -> Failure {
    let mut handshake = peers.handshake_status();
    loop {
        let status = handshake.borrow_and_update().clone();
        match status {
            // `Emptied` means that the peer knows another incarnation of this member, normally because the disk was
            // wiped. But if this directory's log has held entries, both directories ran Raft in separate clusters.
            HandshakeStatus::Emptied { by, known } if peers.has_history() => return causes::created_twice(by, known),
            HandshakeStatus::Emptied { by, known } => return causes::emptied(by.0, known),
            HandshakeStatus::Removed { by } => {
                let failure = causes::removed(peers.member(), by);
                tokio::time::sleep(REMOVAL_EXIT_DELAY).await;
                return failure;
            }
            HandshakeStatus::All | HandshakeStatus::Waiting(_) => {}
        }
        if handshake.changed().await.is_err() {
            // The peer thread has stopped, so no report can arrive.
            std::future::pending::<()>().await;
        }
    }
}

/// Sends clients away as soon as this member learns of its removal, from its log or from a peer.
///
/// It runs for a while longer, but cannot renew their sessions, so each moment here would shorten their protection.
pub(super) async fn turn_clients_away_after_removal(
    handle: Handle,
    mut member_list: watch::Receiver<MemberList>,
    mut handshake: watch::Receiver<HandshakeStatus>,
) {
    let local_id = handle.status().member;
    tokio::select! {
        Ok(_) = member_list.wait_for(|member_list| member_list.removed.contains(&local_id)) => {}
        Ok(_) = handshake.wait_for(|status| matches!(status, HandshakeStatus::Removed { .. })) => {}
        else => return,
    }

    handle.readiness().set_removed();
    tracing::info!("this member was removed; exiting once a remaining member confirms the removal");
}

/// Keeps the peer addresses in the data directory up to date.
pub(super) async fn persist_addresses(
    dir: std::path::PathBuf,
    cluster: ClusterId,
    mut member_list: watch::Receiver<MemberList>,
) {
    member_list.mark_changed();
    while member_list.changed().await.is_ok() {
        let io = RealIo::new(&dir);
        let current = member_list.borrow_and_update().clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || save_members(&io, cluster, &current)).await {
            tracing::warn!(%error, "cannot save peer addresses");
        }
    }
}

/// Joins a cluster on first start: requests the member's ID, creates its data directory, and claims the ID. Returns
/// `None` if a signal arrives first.
///
/// That takes two successful requests. While the directory is empty, the claim is `Unknown`, and the request looks the
/// ID up by the peer URLs. Once the directory is initialized, the claim is `Known`, and the request binds the ID to its
/// incarnation. A member that restarts in between continues with the second request.
pub(super) async fn join(
    config: &Config,
    mut opening: Opening,
    listeners: &[(ListenSocket, Option<Arc<tls::Server>>)],
    tls: &Dialer,
    stop_signals: &mut StopSignals,
) -> Result<Option<Opening>, Failure> {
    // Only a member that has yet to join has a claim to make.
    if opening.claim().is_none() {
        return Ok(Some(opening));
    }

    let mut own_urls = sorted_urls(&config.advertise_peer);
    let seed_urls = join_urls(config)?;
    let mut logged_reason = String::new();
    let mut seed_index = 0_usize;
    while let Some(claim) = opening.claim() {
        let url = &seed_urls[seed_index];
        let (own_cluster, claimed) = match claim {
            Claim::Unknown => (None, None),
            Claim::Known { cluster, member, incarnation } => (Some(cluster), Some((member, incarnation))),
        };
        let request = JoinRequest { peer_urls: own_urls.clone(), claim: claimed };
        let response = tokio::select! {
            response = peer::request_join_with_proof(listeners, tls, url, &request) => response,
            signal = stop_signals.next() => {
                tracing::info!(signal, "stopping before this member joined a cluster");
                return Ok(None);
            }
        };

        if let (Some(own_cluster), Ok((their_cluster, _))) = (own_cluster, &response) {
            check_same_cluster(own_cluster, *their_cluster, url)?;
        }
        let reason = match response {
            // Second step: the cluster has accepted the claim.
            Ok((_, JoinResponse::Expected { join_grant, .. })) if claimed.is_some() => {
                return Ok(Some(opening.record_admission(join_grant)));
            }
            // First step: the cluster has named this member's ID, which the next request claims.
            Ok((their_cluster, JoinResponse::Expected { member, join_grant })) => {
                check_initial_cluster(config, &join_grant.members)?;
                opening = opening.initialize(their_cluster, member)?;
                continue;
            }
            Ok((_, JoinResponse::AlreadyClaimed(member))) => return Err(causes::already_claimed(member)),
            Ok((_, JoinResponse::Unknown(members))) => {
                // The cluster may know this member's address under another spelling.
                if let Some((_, urls)) = members.iter().find(|(_, urls)| same_urls(urls, &own_urls) == Ok(true))
                    && *urls != own_urls
                {
                    own_urls.clone_from(urls);
                    continue;
                }
                let all: Vec<_> = members.iter().flat_map(|(_, urls)| urls.clone()).collect();
                return Err(causes::unexpected(&own_urls.join(","), &all.join(",")));
            }
            Ok((_, JoinResponse::Unavailable)) => format!("{url} cannot determine this member's ID yet"),
            Err(reason) => reason,
        };

        seed_index = (seed_index + 1) % seed_urls.len();
        if reason != logged_reason {
            tracing::warn!(target: "conclave", reason, "waiting to join the cluster");
            logged_reason = reason;
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
    Ok(Some(opening))
}

fn check_same_cluster(own: ClusterId, theirs: ClusterId, url: &str) -> Result<(), Failure> {
    if own == theirs {
        return Ok(());
    }
    Err(causes::rejected(format!(
        "the data directory belongs to cluster {:x}, but {url} belongs to cluster {:x}. Nothing was changed",
        own.0, theirs.0
    )))
}

pub(super) fn sorted_urls(urls: &[Endpoint]) -> Vec<String> {
    let mut urls: Vec<_> = urls.iter().map(Endpoint::to_string).collect();
    urls.sort_unstable();
    urls
}

/// Returns the URLs for join requests: those given explicitly, or else the other members of `--initial-cluster`.
fn join_urls(config: &Config) -> Result<Vec<String>, Failure> {
    let seed_urls: Vec<_> = match &config.mode {
        Mode::Join(given) => given.iter().map(Endpoint::to_string).collect(),
        _ => {
            let initial = config.initial_cluster.as_ref().map_err(|reason| Failure::from(reason.to_string()))?;
            initial.iter().filter(|(name, _)| **name != config.name).flat_map(|(_, list)| sorted_urls(list)).collect()
        }
    };
    if seed_urls.is_empty() {
        return Err(Failure::from("--initial-cluster names no other member to join through".to_owned()));
    }
    Ok(seed_urls)
}

/// Checks, as etcd does, that `--initial-cluster` matches the cluster. A stale command line would misrepresent the
/// membership.
fn check_initial_cluster(config: &Config, members: &[(MemberId, Vec<String>)]) -> Result<(), Failure> {
    let (Mode::Existing, Ok(initial)) = (&config.mode, &config.initial_cluster) else { return Ok(()) };
    let mut named: Vec<_> = initial.values().map(|list| sorted_urls(list)).collect();
    let mut existing: Vec<_> = members
        .iter()
        .map(|(_, list)| {
            let mut list = list.clone();
            list.sort_unstable();
            list
        })
        .collect();
    named.sort_unstable();
    existing.sort_unstable();

    let is_named =
        |urls: &Vec<String>| named.contains(urls) || named.iter().any(|listed| same_urls(listed, urls) == Ok(true));
    if named.len() == existing.len() && existing.iter().all(is_named) {
        return Ok(());
    }

    let list = |all: &[Vec<String>]| all.iter().map(|urls| urls.join("+")).collect::<Vec<_>>().join(", ");
    Err(Failure::from(format!(
        "--initial-cluster names members at {}, but the cluster has members at {}: use the value that `member add` \
         printed",
        list(&named),
        list(&existing)
    )))
}
