//! Starts the `peer` module from the configuration and data directory, and waits for other members on a first start.

use std::{sync::Arc, time::Duration};

use conclave_net::{
    initial_cluster::{same_urls, url_mismatch},
    tls::{self, Dialer},
    url::Endpoint,
};
use conclave_node::{
    datadir::{has_member, note_members},
    peers::{admission::Greeted, bootstrap::GRACE_PERIOD, handshake::Me, membership::Roster},
    startup::{
        Opening, Prepared,
        join::{Claim, JoinAnswer, JoinAsk},
    },
};
use conclave_state::{members::Member, state};
use conclave_storage::{
    failure::Failure,
    fs::RealIo,
    types::{ClusterId, MemberId},
};
use tokio::sync::watch;

use super::{Ends, causes};
use crate::{
    config::{Config, Discovery, Mode},
    discovery,
    peer::{self, Peers, PeersConfig, Timing},
};

/// How often a first start logs the members that it is waiting for.
const SAY_WAITING: Duration = Duration::from_secs(5);

/// How often a waiting first start checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between join attempts: about one election.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// etcd's delay between a member's removal and its exit.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Discovers the initial members if discovery is configured and the data directory holds no member. Returns `None` if a
/// signal arrives first.
pub(super) async fn discover(mut config: Config, ends: &mut Ends) -> Result<Option<Config>, Failure> {
    if has_member(&config.data_dir) {
        return Ok(Some(config));
    }
    let Some(how) = config.discovery.take() else {
        tokio::select! {
            checked = check_own_urls(&config) => checked?,
            _ = ends.next() => return Ok(None),
        }
        return Ok(Some(config));
    };
    let found = tokio::select! {
        found = discovery::members(&config, &how) => found?,
        signal = ends.next() => {
            tracing::info!(signal, "stopping before the members of the new cluster were found");
            return Ok(None);
        }
    };
    config.initial_cluster = Ok(found);
    if let Discovery::Registry(registry) = how {
        config.initial_cluster_token = registry.token;
    }
    Ok(Some(config))
}

/// Checks that this member's entry in `--initial-cluster` resolves to the advertised addresses. A name may appear in DNS only after
/// the member has started, so failed lookups are repeated for 30 seconds, as in etcd.
async fn check_own_urls(config: &Config) -> Result<(), String> {
    let Ok(members) = &config.initial_cluster else { return Ok(()) };
    let (listed, advertised) = (urls(&members[&config.name]), urls(&config.advertise_peer));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        match same_urls(&listed, &advertised) {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(url_mismatch(&config.name, &listed, &advertised)),
            Err(error) if tokio::time::Instant::now() >= deadline => return Err(error),
            Err(error) => tracing::warn!(error, "failed to resolve URL Host"),
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

pub(super) fn start(
    config: &Config,
    listeners: Vec<(peer::ListenSocket, Option<Arc<tls::Server>>)>,
    tls: Arc<Dialer>,
    prepared: &Prepared,
) -> Result<Peers, Failure> {
    let identity = prepared.identity();
    let me = Me {
        cluster: identity.cluster,
        member: identity.member,
        incarnation: identity.incarnation,
        level: state::LEVEL,
    };
    let timing =
        Timing { election: config.election_timeout, read: config.raft_read_timeout, write: config.raft_write_timeout };
    let members = prepared.members().iter().map(Member::address).collect();
    let config = PeersConfig { me, role: prepared.role(), members, named: prepared.named(), timing, tls };
    let known = prepared.known_peers()?;
    Peers::start(config, listeners, prepared.transport(), known).map_err(|error| super::thread_failed(error).into())
}

/// Checks that a new data directory does not replace one that other members know. Returns false if a signal arrives first.
pub(super) async fn check_first_start(prepared: &Prepared, peers: &Peers, ends: &mut Ends) -> Result<bool, Failure> {
    if prepared.must_greet() {
        return greet(peers, ends).await;
    }
    let Some(delay) = prepared.bootstrap_delay().filter(|delay| !delay.is_zero()) else { return Ok(true) };
    tracing::info!(?delay, "listening for members of an existing cluster before creating a new one");
    tokio::select! {
        biased;
        failure = cast_out(peers) => return Err(failure),
        signal = ends.next() => {
            tracing::info!(signal, "stopping before the first start was finished");
            return Ok(false);
        }
        () = tokio::time::sleep(delay) => {}
    }
    // The connection back to that member may have failed, or the member may never have met the old directory.
    prepared.former_peer().map_or(Ok(true), |peer| {
        Err(causes::refused(format!(
            "cannot create a new cluster: member {:x} of an existing cluster with the same ID connected, so this member \
             has lost its data directory. Remove it from that cluster and add it again with an empty directory",
            peer.0
        )))
    })
}

/// Waits until enough initial members have admitted this one. Returns false if a signal arrives first.
async fn greet(peers: &Peers, ends: &mut Ends) -> Result<bool, Failure> {
    let (mut greeted, began, mut next_log) = (peers.greeted(), tokio::time::Instant::now(), SAY_WAITING);
    loop {
        let absent: Vec<_> = match &*greeted.borrow_and_update() {
            Greeted::All => Vec::new(),
            Greeted::Emptied { by, known } => return Err(causes::emptied(by.0, *known)),
            Greeted::Removed { by } => return Err(causes::removed(peers.member(), *by)),
            Greeted::Waiting(members) => members.iter().map(|member| format!("{:x}", member.0)).collect(),
        };
        let (members, waited) = (absent.join(","), began.elapsed());
        if peers
            .try_start(waited)
            .map_err(|error| format!("cannot write known-peers in the data directory: {error}"))?
        {
            if !absent.is_empty() && waited >= GRACE_PERIOD {
                tracing::info!(members, "starting without some initial members; they can join later");
            }
            return Ok(true);
        }
        if waited >= next_log {
            next_log = waited + SAY_WAITING;
            let hint = "start them; if they were removed, start this member with --initial-cluster-state=existing";
            tracing::info!(members, hint, "first start is waiting for more initial members");
        }
        tokio::select! {
            changed = greeted.changed() => changed.map_err(|_| "the peer thread has stopped".to_owned())?,
            signal = ends.next() => {
                tracing::info!(signal, "stopping during the first start");
                return Ok(false);
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Completes when a peer reports that this member was removed or has a different incarnation.
///
/// Applying its own removal does not stop a member: the others need its vote until they learn that the removal is
/// committed. As in etcd, a short delay lets a leader's final messages go out.
pub(super) async fn cast_out(peers: &Peers) -> Failure {
    let mut greeted = peers.greeted();
    loop {
        let now = greeted.borrow_and_update().clone();
        match now {
            Greeted::Emptied { by, known } => return causes::emptied(by.0, known),
            Greeted::Removed { by } => {
                let failure = causes::removed(peers.member(), by);
                tokio::time::sleep(LAST_WORDS).await;
                return failure;
            }
            Greeted::All | Greeted::Waiting(_) => {}
        }
        if greeted.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Logs why a removed member is still running.
pub(super) async fn say_removed(me: MemberId, mut roster: watch::Receiver<Roster>) {
    if roster.wait_for(|roster| roster.removed.contains(&me)).await.is_ok() {
        tracing::info!("this member was removed; exiting once a remaining member confirms the removal");
    }
}

/// Keeps the peer addresses in the data directory up to date.
pub(super) async fn note(folder: std::path::PathBuf, cluster: ClusterId, mut roster: watch::Receiver<Roster>) {
    roster.mark_changed();
    while roster.changed().await.is_ok() {
        let (io, now) = (RealIo::new(&folder), roster.borrow_and_update().clone());
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || note_members(&io, cluster, &now)).await {
            tracing::warn!(%error, "cannot save peer addresses");
        }
    }
}

/// Joins a cluster on first start: requests the member's ID, creates its data directory, and claims the ID. Returns
/// `None` if a signal arrives first.
pub(super) async fn join(
    config: &Config,
    mut opening: Opening,
    tls: &Dialer,
    ends: &mut Ends,
) -> Result<Option<Opening>, Failure> {
    if opening.claim().is_none() {
        return Ok(Some(opening));
    }
    let (mut own, ask) = (urls(&config.advertise_peer), whom_to_ask(config)?);
    let mut said = String::new();
    // A member that responds gets the next request too.
    let mut failures = 0_usize;
    while let Some(claim) = opening.claim() {
        let url = &ask[failures % ask.len()];
        let (cluster, claimed) = match claim {
            Claim::Unknown => (None, None),
            Claim::Known { cluster, member, incarnation } => (Some(cluster), Some((member, incarnation))),
        };
        let question = JoinAsk { peer_urls: own.clone(), claim: claimed };
        let answer = tokio::select! {
            answer = peer::ask(tls, url, &question) => answer,
            signal = ends.next() => {
                tracing::info!(signal, "stopping before this member joined a cluster");
                return Ok(None);
            }
        };
        let why = match answer {
            Ok((theirs, _)) if cluster.is_some_and(|ours| ours != theirs) => {
                return Err(causes::refused(format!(
                    "the data directory belongs to cluster {:x}, but {url} belongs to cluster {:x}. Nothing was \
                     changed",
                    cluster.map_or(0, |cluster| cluster.0),
                    theirs.0
                )));
            }
            Ok((_, JoinAnswer::Expected { let_in, .. })) if claimed.is_some() => {
                return Ok(Some(opening.let_in(let_in)));
            }
            Ok((theirs, JoinAnswer::Expected { member, let_in })) => {
                as_the_start_line_says(config, &let_in.members)?;
                opening = opening.found(theirs, member)?;
                continue;
            }
            Ok((_, JoinAnswer::Taken(member))) => return Err(causes::taken(member)),
            Ok((_, JoinAnswer::Unknown(members))) => {
                // The cluster may know this member's address under another spelling.
                if let Some((_, urls)) = members.iter().find(|(_, urls)| same_urls(urls, &own) == Ok(true))
                    && *urls != own
                {
                    own.clone_from(urls);
                    continue;
                }
                let all: Vec<_> = members.iter().flat_map(|(_, urls)| urls.clone()).collect();
                return Err(causes::unexpected(&own.join(","), &all.join(",")));
            }
            Ok((_, JoinAnswer::Unavailable)) => format!("{url} cannot determine this member's ID yet"),
            Err(why) => why,
        };
        failures += 1;
        if why != said {
            tracing::warn!(target: "conclave", why, "waiting to join the cluster");
            said = why;
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
    Ok(Some(opening))
}

fn urls(urls: &[Endpoint]) -> Vec<String> {
    let mut urls: Vec<_> = urls.iter().map(Endpoint::to_string).collect();
    urls.sort_unstable();
    urls
}

/// Returns the URLs for join requests: those given explicitly, or else the other members of `--initial-cluster`.
fn whom_to_ask(config: &Config) -> Result<Vec<String>, Failure> {
    let asked: Vec<_> = match &config.mode {
        Mode::Join(given) => given.iter().map(Endpoint::to_string).collect(),
        _ => {
            let initial = config.initial_cluster.as_ref().map_err(|why| Failure::from(why.clone()))?;
            initial.iter().filter(|(name, _)| **name != config.name).flat_map(|(_, list)| urls(list)).collect()
        }
    };
    if asked.is_empty() {
        return Err(Failure::from("--initial-cluster names no other member to join through".to_owned()));
    }
    Ok(asked)
}

/// Checks, as etcd does, that `--initial-cluster` matches the cluster. A stale command line would misrepresent the
/// membership.
fn as_the_start_line_says(config: &Config, members: &[(MemberId, Vec<String>)]) -> Result<(), Failure> {
    let (Mode::Existing, Ok(initial)) = (&config.mode, &config.initial_cluster) else { return Ok(()) };
    let mut named: Vec<_> = initial.values().map(|list| urls(list)).collect();
    let mut there: Vec<_> = members
        .iter()
        .map(|(_, list)| {
            let mut list = list.clone();
            list.sort_unstable();
            list
        })
        .collect();
    named.sort_unstable();
    there.sort_unstable();
    let is_named =
        |urls: &Vec<String>| named.contains(urls) || named.iter().any(|one| same_urls(one, urls) == Ok(true));
    if named.len() == there.len() && there.iter().all(is_named) {
        return Ok(());
    }
    let list = |all: &[Vec<String>]| all.iter().map(|urls| urls.join("+")).collect::<Vec<_>>().join(", ");
    Err(Failure::from(format!(
        "--initial-cluster names members at {}, but the cluster has members at {}: use the value that `member add` \
         printed",
        list(&named),
        list(&there)
    )))
}
