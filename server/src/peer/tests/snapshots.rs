//! Tests three members on real disks and sockets. One returns after the others have truncated their logs.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_node::{
    handle::Handle,
    peers::{admission::HandshakeStatus, handshake::LocalIdentity},
    stages::reclaim::KeepLog,
    startup::{InitialMember, Node, NodeConfig},
};
use conclave_state::{mvcc, state};
use conclave_storage::{
    engine::EngineOptions,
    types::{LogIndex, Revision},
};
use conclave_wire::{
    conclave::raft::v1::{Compact, command},
    etcdserverpb::PutRequest,
};

use crate::peer::{Peers, PeersConfig, Timing};

/// A timeout that is generous even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Running {
    node: Node,
    peers: Peers,
}

fn config(dir: &Path, name: &str, addresses: &[SocketAddr]) -> NodeConfig {
    let engine =
        EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 8 << 20, max_open_files: 64, format_guard: None };
    let initial = addresses.iter().zip(["a", "b", "c"]);
    let initial = initial
        .map(|(address, name)| InitialMember { name: name.to_owned(), peer_urls: vec![format!("http://{address}")] });
    NodeConfig {
        initial: Ok(initial.collect()),
        // Small, so that a hundred requests fill several segments and all but a few entries can be truncated.
        log_segment_bytes: 256 << 10,
        max_request_bytes: 100 << 10,
        keep_log: KeepLog { entries: 5, follower_entries: 5, bytes: 64 << 20, flush_entries: u64::MAX },
        ..NodeConfig::sole(dir.join(name), name, "", "http://127.0.0.1:2379", engine)
    }
}

/// Starts one member. A first start waits for the others, so each needs its own thread.
fn start(config: NodeConfig, listener: &TcpListener) -> Running {
    let prepared = Node::prepare(config, &RocksDb).unwrap();
    let identity = prepared.identity();
    let local = LocalIdentity {
        cluster: identity.cluster,
        member: identity.member,
        incarnation: identity.incarnation,
        level: state::LEVEL,
    };
    let others = prepared.members().into_iter().filter(|member| member.id != local.member);
    let long_timeout = Duration::from_secs(5);
    let config = PeersConfig {
        identity: local,
        role: prepared.role(),
        members_at_join: Default::default(),
        members: others.map(|member| (member.id, member.peer_urls)).collect(),
        timing: Timing { election: Duration::from_secs(1), read: long_timeout, write: long_timeout },
        tls: Default::default(),
        requires_certificates: false,
    };
    let listener = listener.try_clone().unwrap();
    listener.set_nonblocking(true).unwrap();
    let peers = Peers::start(
        config,
        vec![(crate::listener::ListenSocket::Tcp(listener), None)],
        prepared.transport(),
        prepared.known_peers().unwrap(),
    )
    .unwrap();
    if prepared.needs_handshake() {
        let mut handshake = peers.handshake_status();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { handshake.wait_for(|now| *now == HandshakeStatus::All).await.map(drop) }).unwrap();
    }
    Running { node: prepared.start().unwrap(), peers }
}

impl Running {
    fn stop(self) {
        // Active transfers hold the store open until their connections close.
        self.peers.stop();
        self.node.stop();
    }

    fn on_runtime<R: Send>(&self, work: impl AsyncFnOnce(Handle) -> R + Send) -> R {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { work(self.node.handle()).await })
    }

    /// Puts values of 40 kB, and compacts, which makes everything durable soon.
    fn write(&self, round: u8) {
        self.on_runtime(async |handle: Handle| {
            let mut revision = 0;
            for number in 0..60_u8 {
                let put = PutRequest {
                    key: Bytes::from(format!("key{number}")),
                    value: Bytes::from(vec![round; 40_000]),
                    ..PutRequest::default()
                };
                revision = handle.propose(command::Kind::Put(put), Bytes::new()).await.unwrap().revision.0;
            }
            let compact = command::Kind::Compact(Compact { revision: revision - 5, automatic: false });
            handle.propose(compact, Bytes::new()).await.unwrap();
        });
    }

    fn applied(&self) -> LogIndex {
        self.node.status().applied
    }

    /// The hash of all keys at the newest revision, and that revision.
    fn hash(&self) -> (Revision, u32) {
        self.on_runtime(async |handle: Handle| {
            let view = handle.linearizable().await.unwrap();
            let hash = mvcc::hash_kv(&view.view, view.position, Revision(0)).unwrap();
            (view.position.revision, hash.hash)
        })
    }
}

fn until(description: &str, mut done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < TIMEOUT, "{description} did not come");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// Waits until all these members follow one of them. A write that overlaps an election may fail.
fn wait_for_leader(members: &[&Running]) {
    until("a leader", || {
        let all: Vec<_> = members.iter().map(|member| member.node.status()).collect();
        all.iter().any(|leader| all.iter().all(|status| status.leader == Some(leader.member)))
    });
}

#[test]
fn a_member_behind_the_truncated_log_gets_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let addresses: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
    let config = |name: &str| config(dir.path(), name, &addresses);
    let [a, b, mut c] = std::thread::scope(|scope| {
        let begin = |index: usize, name: &'static str| {
            scope.spawn({
                let (config, listener) = (config(name), &listeners[index]);
                move || start(config, listener)
            })
        };
        [begin(0, "a"), begin(1, "b"), begin(2, "c")].map(|thread| thread.join().unwrap())
    });
    wait_for_leader(&[&a, &b, &c]);
    a.write(1);
    until("the third member", || c.applied() == a.applied());
    // Truncation timing depends on the reclaim threads, so repeat until a snapshot is needed.
    let mut round = 1;
    while c.node.stats().snapshots_installed.load(Relaxed) == 0 {
        round += 1;
        assert!(round < 20, "the log was never cut");
        c.stop();
        wait_for_leader(&[&a, &b]);
        let flushes = |member: &Running| member.node.stats().flushes.read().0.iter().sum::<u64>();
        let before = (flushes(&a), flushes(&b));
        a.write(round);
        until("a flush", || flushes(&a) > before.0 && flushes(&b) > before.1);
        a.write(round + 100);
        c = start(config("c"), &listeners[2]);
        // Writes continue while the member catches up.
        b.write(round + 200);
        until("catching up", || c.applied() >= a.applied() && c.applied() >= b.applied());
    }
    assert_eq!(c.hash(), a.hash());
    // The member now serves requests normally.
    c.write(99);
    until("the others", || a.applied() == c.applied() && b.applied() == c.applied());
    assert_eq!(a.hash(), c.hash());
    assert_eq!(b.hash(), c.hash());
    assert!(std::fs::read_dir(dir.path().join("c/archive")).unwrap().next().is_none(), "nothing is left over");
    // The state survives a restart.
    c.stop();
    let c = start(config("c"), &listeners[2]);
    wait_for_leader(&[&a, &b, &c]);
    assert_eq!(a.hash(), c.hash());
    [a, b, c].into_iter().for_each(Running::stop);
}
