//! Checks that a cluster is dead before one of its members is made into a new cluster.
//!
//! `conclavectl recover --new-cluster` is meant for a cluster that has lost its quorum for good. If the old cluster
//! could still run, two clusters would accept writes to the same data. The caller passes what status requests have
//! shown about the other members to [`ensure_cluster_is_dead`], which tries the peer URLs of the rest.

use std::{
    collections::BTreeMap,
    fmt,
    io::{ErrorKind, Read},
    net::{TcpStream, ToSocketAddrs},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use conclave_state::members::{Member, Members, Voters};
use conclave_storage::types::{ClusterId, MemberId};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member waits for the caller to speak first. A proxy without a backend closes the connection within this time.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The known state of another member of the old cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// It answered a status request.
    Serving {
        cluster: ClusterId,
        has_leader: bool,
    },
    /// A process listens at this peer URL.
    Listening(String),
    Unreachable,
}

/// Another member of the old cluster.
#[derive(Clone, Debug)]
pub struct OldPeer {
    member: Member,
    state: PeerState,
}

impl fmt::Display for OldPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.member.name.is_empty() { "unnamed" } else { &self.member.name };
        write!(f, "member {:x} ({name}) ", self.member.id.0)?;
        match &self.state {
            PeerState::Serving { cluster, has_leader } => {
                write!(f, "serves cluster {:x} and has {} leader", cluster.0, if *has_leader { "a" } else { "no" })
            }
            PeerState::Listening(url) => write!(f, "accepts connections at {url}"),
            PeerState::Unreachable => write!(f, "does not respond"),
        }
    }
}

/// The old cluster has a leader, or could elect one.
#[derive(Debug, thiserror::Error)]
#[error(
    "{reason} ({}). Recovery would create a second cluster with the same data, so nothing was changed. Start this \
     member normally, or stop the other members first",
    .peers.iter().map(OldPeer::to_string).collect::<Vec<_>>().join("; ")
)]
pub struct ClusterAlive {
    reason: String,
    peers: Vec<OldPeer>,
}

/// Checks that the member `local_id` may abandon its cluster, and returns the other members.
///
/// # Errors
/// If the cluster has a leader, or could elect one with this member.
pub fn ensure_cluster_is_dead(
    cluster: ClusterId,
    members: &[Member],
    local_id: MemberId,
    known: &BTreeMap<MemberId, PeerState>,
) -> Result<Vec<OldPeer>, ClusterAlive> {
    let peers = probe(members.iter().filter(|member| member.id != local_id), known);
    let voters = Members::from(members.to_vec()).voters();
    match liveness_evidence(&peers, &voters, cluster) {
        Some(reason) => Err(ClusterAlive { reason, peers }),
        None => Ok(peers),
    }
}

/// Probes the peer URLs of the members whose state is not `known`.
fn probe<'a>(others: impl Iterator<Item = &'a Member>, known: &BTreeMap<MemberId, PeerState>) -> Vec<OldPeer> {
    let probe_member = &|member: &Member| {
        let dial = || member.peer_urls.iter().find(|url| listens(url)).cloned().map(PeerState::Listening);
        let state = known.get(&member.id).cloned().or_else(dial).unwrap_or(PeerState::Unreachable);
        OldPeer { member: member.clone(), state }
    };
    thread::scope(|scope| {
        let probes: Vec<_> = others.map(|member| scope.spawn(move || probe_member(member))).collect();
        probes.into_iter().map(|probe| probe.join().expect("a probe does not panic")).collect()
    })
}

fn listens(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    if url.starts_with("unix") {
        return UnixStream::connect(address).is_ok();
    }
    address.to_socket_addrs().into_iter().flatten().any(|address| {
        let Ok(mut stream) = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) else { return false };
        match stream.set_read_timeout(Some(HANG_UP_TIMEOUT)).and_then(|()| stream.read(&mut [0])) {
            Ok(bytes) => bytes > 0,
            // A timeout is the usual sign of a member: it has kept the connection open.
            Err(error) => error.kind() != ErrorKind::ConnectionReset,
        }
    })
}

/// Why the old cluster must not be abandoned, if it has a leader or could elect one together with this member.
fn liveness_evidence(peers: &[OldPeer], voters: &Voters, cluster: ClusterId) -> Option<String> {
    let with_leader = PeerState::Serving { cluster, has_leader: true };
    let without_leader = PeerState::Serving { cluster, has_leader: false };
    if peers.iter().any(|peer| peer.state == with_leader) {
        return Some(format!("cluster {:x} is alive: it has a leader", cluster.0));
    }

    // An open port counts: stopping an unrelated process costs less than splitting a cluster.
    let listening = |peer: &OldPeer| matches!(peer.state, PeerState::Listening(_));
    let peer = |id| peers.iter().find(|peer| peer.member.id == id);
    let is_available_peer = |id| peer(id).is_some_and(|peer| peer.state == without_leader || listening(peer));
    // The only voter that is no peer is this member.
    let is_available = |id| peer(id).is_none() || is_available_peer(id);

    // At least one other voter must be available. A sole voter is a quorum, but leaves no cluster behind.
    (voters.iter().any(is_available_peer) && voters.has_quorum(is_available)).then(|| {
        format!(
            "cluster {:x} can elect a leader: {} of its {} voters are available if this member runs",
            cluster.0,
            voters.count(is_available),
            voters.size()
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::net::TcpListener;

    use super::{PeerState::Unreachable, *};

    const CLUSTER: ClusterId = ClusterId(0xc);

    fn voters(ids: std::ops::RangeInclusive<u64>) -> Voters {
        Voters::among(ids.map(|id| (MemberId(id), true)))
    }

    #[test]
    fn a_member_without_a_vote_completes_no_quorum() {
        let peer = |id, state| OldPeer { member: Member::initial(MemberId(id), Vec::new()), state };
        let peers = [peer(2, PeerState::Serving { cluster: CLUSTER, has_leader: false }), peer(3, Unreachable)];
        assert_eq!(liveness_evidence(&peers, &voters(2..=3), CLUSTER), None);
        assert!(liveness_evidence(&peers, &voters(2..=2), CLUSTER).is_some());
    }

    #[test]
    fn a_leader_or_a_possible_quorum_blocks_recovery() {
        let serving = |cluster, has_leader| PeerState::Serving { cluster: ClusterId(cluster), has_leader };
        for (states, alive) in [
            (vec![serving(0xc, true), Unreachable, Unreachable, Unreachable], true),
            (vec![serving(0xc, false), Unreachable], true),
            (vec![serving(0xc, false), serving(0xc, false), Unreachable, Unreachable], true),
            (vec![serving(0xc, false), Unreachable, Unreachable, Unreachable], false),
            (vec![PeerState::Listening(String::new()), Unreachable, Unreachable, Unreachable], false),
            (vec![serving(0xd, true), Unreachable], false),
            (vec![Unreachable, Unreachable], false),
            (vec![], false),
        ] {
            let peer = |(id, state)| OldPeer { member: Member::initial(MemberId(id), Vec::new()), state };
            let peers: Vec<_> = (2..).zip(states).map(peer).collect();
            assert_eq!(
                liveness_evidence(&peers, &voters(1..=peers.len() as u64 + 1), CLUSTER).is_some(),
                alive,
                "{peers:?}"
            );
        }
    }

    #[test]
    fn an_open_peer_port_blocks_recovery_unless_it_hangs_up() {
        let check = |listener: &TcpListener| {
            let member = Member::initial(MemberId(2), vec![format!("http://{}", listener.local_addr().unwrap())]);
            liveness_evidence(&probe([&member].into_iter(), &BTreeMap::new()), &voters(1..=2), CLUSTER)
        };
        let [member, proxy] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        assert!(check(&member).is_some());
        let dir = tempfile::tempdir().unwrap();
        let url = format!("unix://{}/peer", dir.path().display());
        assert!(!listens(&url));
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("peer")).unwrap();
        assert!(listens(&url));
        thread::scope(|scope| {
            // A drop would not hang up while another test's child holds a copy of the socket before its exec.
            scope.spawn(|| proxy.accept().unwrap().0.shutdown(std::net::Shutdown::Both).unwrap());
            assert_eq!(check(&proxy), None);
        });
    }
}
