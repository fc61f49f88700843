//! Tests a complete member with a real disk, threads, runtimes and RocksDB.

use std::{path::Path, thread, time::Duration};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_replica::raft::message::LeaseTime;
use conclave_state::{
    error::Error,
    lease, members, mvcc,
    state::Reply,
    watch::{Create, Input, Outbox},
};
use conclave_storage::{
    engine::EngineOptions,
    types::{ClusterId, LeaseId, LogIndex, MemberId, Revision},
};
use conclave_wire::{
    conclave::raft::v1::{Compact, LeaseGrant, LeaseRevoke, command},
    etcdserverpb::PutRequest,
};
use tokio::{task::JoinSet, time::Interval};

use crate::{
    datadir::DataDirError,
    handle::Handle,
    startup::{
        Mode, Node, NodeConfig,
        error::{EXIT_IDENTITY, StartError},
    },
};

const RUNTIMES: u64 = 4;
/// Concurrent proposers per runtime.
const CLIENTS: u64 = 64;
const PUTS: u64 = 2_500;

fn config(dir: &Path) -> NodeConfig {
    let engine =
        EngineOptions { block_cache_bytes: 16 << 20, memtable_bytes: 16 << 20, max_open_files: 64, format_guard: None };
    let mut config =
        NodeConfig::sole(dir.join("data"), "one", "http://127.0.0.1:2380", "http://127.0.0.1:2379", engine);
    // Small enough that several segments are used and truncated.
    config.log_segment_bytes = 4 << 20;
    config
}

fn start(dir: &Path) -> Node {
    Node::start(config(dir), &RocksDb).unwrap()
}

/// Returns the polling interval for time-dependent conditions.
fn poll_interval() -> Interval {
    tokio::time::interval(Duration::from_millis(5))
}

/// Runs `work` on its own runtime, as an API thread does.
fn on_runtime<R: Send>(node: &Node, work: impl AsyncFnOnce(Handle) -> R + Send) -> R {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { work(node.handle()).await })
}

fn put(key: &str, value: &str) -> command::Kind {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    command::Kind::Put(PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() })
}

async fn put_many(handle: Handle, runtime: u64) {
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let handle = handle.clone();
        clients.spawn(async move {
            let mut last = Revision(0);
            for n in (client..PUTS).step_by(CLIENTS as usize) {
                let key = format!("{runtime}/{n:05}");
                let response = handle.propose(put(&key, &format!("value of {key}")), Bytes::new()).await.unwrap();
                assert!(matches!(response.reply, Reply::Put(_)));
                assert!(response.revision > last, "one client's writes are in order");
                last = response.revision;
                // An acknowledged write is readable.
                let view = handle.linearizable().await.unwrap();
                assert!(view.position.revision >= response.revision);
                assert!(mvcc::get(&view.view, key.as_bytes()).is_some());
            }
        });
    }
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
}

fn check_all(node: &Node) {
    let view = on_runtime(node, async |handle: Handle| handle.linearizable().await.unwrap());
    assert_eq!(view.position.revision, Revision(1 + (RUNTIMES * PUTS) as i64));
    for runtime in 0..RUNTIMES {
        for n in 0..PUTS {
            let key = format!("{runtime}/{n:05}");
            let found = mvcc::get(&view.view, key.as_bytes()).unwrap();
            assert_eq!(found.value, format!("value of {key}"));
        }
    }
}

#[test]
fn ten_thousand_puts_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    thread::scope(|scope| {
        for runtime in 0..RUNTIMES {
            let node = &node;
            scope.spawn(move || on_runtime(node, async |handle| put_many(handle, runtime).await));
        }
    });
    check_all(&node);
    let syncs: u64 = node.stats().log_syncs.read().0.iter().sum();
    assert!(syncs < RUNTIMES * PUTS / 4, "{syncs} syncs: proposals do not share them");
    let applied = node.status().applied;
    node.stop();

    let node = start(dir.path());
    assert!(node.status().applied >= applied, "a clean stop leaves nothing to apply again");
    check_all(&node);
    node.stop();
}

/// Copies a running member's files to simulate a power failure: the log is synced, but the store is not flushed.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[test]
fn acknowledged_writes_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let puts = async |handle: Handle, keys: std::ops::Range<u32>| {
        for n in keys {
            handle.propose(put(&format!("{n}"), "x"), Bytes::new()).await.unwrap();
        }
    };
    on_runtime(&node, async |handle| puts(handle, 0..100).await);
    let crashed = tempfile::tempdir().unwrap();
    copy(&dir.path().join("data"), &crashed.path().join("data"));
    node.stop();

    // Start twice: the second start finds a store flushed before the end of the log, or no store.
    for boot in 1..=2_u32 {
        let node = start(crashed.path());
        on_runtime(&node, async |handle: Handle| {
            let view = handle.linearizable().await.unwrap();
            assert_eq!(view.position.revision, Revision(1 + i64::from(100 * boot)));
            for n in 0..100 * boot {
                assert!(mvcc::get(&view.view, format!("{n}").as_bytes()).is_some(), "key {n} is lost");
            }
            puts(handle, 100 * boot..100 * (boot + 1)).await;
        });
        node.stop();
    }
}

#[test]
fn a_backup_gets_the_entries_after_the_one_that_it_has() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    on_runtime(&node, async |handle: Handle| {
        for key in ["a", "b", "c"] {
            handle.propose(put(key, "x"), Bytes::new()).await.unwrap();
        }
        let last = handle.linearizable().await.unwrap().applied;

        let entries = handle.entries(LogIndex(last.0 - 2), last).unwrap();
        let indexes: Vec<_> = entries.iter().map(|entry| entry.index.0).collect();
        assert_eq!(indexes, [last.0 - 2, last.0 - 1, last.0]);
    });
    node.stop();
}

#[test]
fn a_member_publishes_itself() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let status = node.status();
    on_runtime(&node, async |handle: Handle| {
        let mut check = poll_interval();
        loop {
            let known = members::get(&handle.read_view().view, status.member).unwrap();
            if known.name == "one" {
                assert_eq!(known.client_urls, ["http://127.0.0.1:2379"]);
                return;
            }
            check.tick().await;
        }
    });
    node.stop();
    // A restart keeps the identity regardless of its settings.
    let mut other = config(dir.path());
    other.initial = Err(conclave_net::initial_cluster::InitialClusterError::V2Discovery);
    let node = Node::start(other, &RocksDb).unwrap();
    assert_eq!((node.status().member, node.status().cluster), (status.member, status.cluster));
    node.stop();
}

#[test]
fn a_second_process_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let second = Node::start(config(dir.path()), &RocksDb).map(|_| ());
    assert!(matches!(second, Err(StartError::DataDir(DataDirError::Locked(_)))));
    node.stop();
}

#[test]
fn a_member_that_is_not_in_the_initial_cluster_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut wrong = config(dir.path());
    wrong.name = "two".to_owned();
    assert!(matches!(Node::start(wrong, &RocksDb).map(|_| ()), Err(StartError::NotInitial(name)) if name == "two"));
}

#[test]
fn resume_rejects_a_missing_or_different_member() {
    let dir = tempfile::tempdir().unwrap();
    let resume = |cluster, member| NodeConfig {
        mode: Mode::Resume { cluster, member, missing_hint: "restore it" },
        ..config(dir.path())
    };
    let rejected = |config: NodeConfig| Node::start(config, &RocksDb).map(|_| ()).unwrap_err();
    assert!(matches!(rejected(resume(None, None)), StartError::Nothing { found: "it does not exist", .. }));
    assert!(!dir.path().join("data").exists(), "a refused start makes nothing");
    std::fs::create_dir(dir.path().join("data")).unwrap();
    let empty = rejected(resume(None, None));
    assert!(matches!(empty, StartError::Nothing { found: "it is empty", .. }));
    assert_eq!(empty.exit(), (EXIT_IDENTITY, "empty-data"));
    drop(Node::prepare(config(dir.path()), &RocksDb).unwrap());
    assert!(matches!(rejected(resume(None, None)), StartError::Nothing { found: "its member has never run", .. }));

    let node = Node::start(NodeConfig { mode: Mode::Bootstrap, ..config(dir.path()) }, &RocksDb).unwrap();
    let status = node.status();
    node.stop();
    for right in [
        resume(None, None),
        resume(Some(status.cluster), Some(status.member)),
        NodeConfig { mode: Mode::Bootstrap, ..config(dir.path()) },
    ] {
        Node::start(right, &RocksDb).unwrap().stop();
    }
    let other = ClusterId(status.cluster.0 + 1);
    let wrong = rejected(resume(Some(other), Some(status.member)));
    assert!(matches!(wrong, StartError::Unexpected { description: "cluster", .. }));
    assert_eq!(wrong.exit(), (EXIT_IDENTITY, "identity-mismatch"));
    assert!(matches!(rejected(resume(None, Some(MemberId(1)))), StartError::Unexpected { description: "member", .. }));
    let another = NodeConfig { mode: Mode::Bootstrap, token: "another".to_owned(), ..config(dir.path()) };
    assert!(matches!(rejected(another), StartError::Unexpected { .. }));
}

/// A restart may use a different token, for example after the operator has lost the first Pod.
#[test]
fn a_sole_initial_member_keeps_its_ids() {
    let dir = tempfile::tempdir().unwrap();
    let started = Node::prepare(config(dir.path()), &RocksDb).unwrap().identity().clone();
    let again = Node::start(NodeConfig { token: "another".to_owned(), ..config(dir.path()) }, &RocksDb).unwrap();
    let status = again.status();
    assert_eq!((status.cluster, status.member), (started.cluster, started.member));
    on_runtime(&again, async |handle: Handle| {
        let grant = command::Kind::LeaseGrant(LeaseGrant { id: 7, ttl_ms: 60_000 });
        handle.propose(grant, Bytes::new()).await.expect("it has its own vote");
    });
    again.stop();
}

#[test]
fn leases_expire_by_the_leaders_clock() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    on_runtime(&node, async |handle: Handle| {
        for (id, ttl_ms) in [(7, 300), (8, 60_000)] {
            handle.propose(command::Kind::LeaseGrant(LeaseGrant { id, ttl_ms }), Bytes::new()).await.unwrap();
        }
        let LeaseTime { remaining_ms: remaining, granted_ms } =
            handle.lease_remaining(LeaseId(8)).await.unwrap().unwrap();
        assert!(remaining <= 60_000 && remaining > 50_000 && granted_ms == 60_000);
        assert_eq!(handle.lease_renew(LeaseId(8)).await.unwrap(), Some(60_000));
        assert_eq!(handle.lease_renew(LeaseId(9)).await.unwrap(), None);
        let mut check = poll_interval();
        while lease::get(&handle.read_view().view, LeaseId(7)).is_some() {
            check.tick().await;
        }

        let revoke = |id| command::Kind::LeaseRevoke(LeaseRevoke { id });
        let again = handle.propose(revoke(7), Bytes::new()).await;
        assert_eq!(again.map(|_| ()), Err(Error::LeaseNotFound));
        // The timers learn of an expiry after readers do, but before any later entry is answered.
        assert_eq!(handle.leases_by_time().unwrap(), [LeaseId(8)]);
        handle.propose(revoke(8), Bytes::new()).await.unwrap();
    });
    node.stop();
}

#[test]
fn watchers_get_events_and_compaction_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    on_runtime(&node, async |handle: Handle| {
        let inbox = handle.watch_inbox();
        let stream = inbox.next_stream();
        let outbox = Outbox::new(1 << 20);
        assert!(inbox.send(Input::Open { stream, outbox: outbox.clone() }));
        let create = Create {
            watch_id: 0,
            ranges: vec![mvcc::KeyRange::One(Bytes::from_static(b"a"))],
            start: Revision(0),
            progress_notify: false,
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
            keys_only: false,
        };
        assert!(inbox.send(Input::Create { stream, create }));
        let mut frames = Vec::new();
        while frames.is_empty() {
            std::future::poll_fn(|cx| outbox.poll_take(cx, &mut frames).map(|_| ())).await;
        }
        for value in ["1", "2", "3"] {
            handle.propose(put("a", value), Bytes::new()).await.unwrap();
        }
        while frames.len() < 4 {
            std::future::poll_fn(|cx| outbox.poll_take(cx, &mut frames).map(|_| ())).await;
        }
        let compact = command::Kind::Compact(Compact { revision: 3, automatic: false });
        handle.propose(compact, Bytes::new()).await.unwrap();
        assert_eq!(handle.read_view().position.compacted, Revision(3));
        // A flush soon makes the compaction durable; space is reclaimed afterwards.
        let mut check = poll_interval();
        while node.stats().flushes.read().0.iter().sum::<u64>() == 0 {
            check.tick().await;
        }
    });
    node.stop();
}

#[test]
fn a_small_store_is_flushed_long_before_its_memtables_are_full() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig { engine: EngineOptions::default(), ..config(dir.path()) };
    let node = Node::start(config, &RocksDb).unwrap();
    on_runtime(&node, async |handle: Handle| {
        let flushes = || node.stats().flushes.read().0.iter().sum::<u64>();
        for _ in 0..10 {
            handle.propose(put("a", &"x".repeat(100_000)), Bytes::new()).await.unwrap();
        }
        assert_eq!(flushes(), 0, "under 1 MiB");

        handle.propose(put("a", &"x".repeat(100_000)), Bytes::new()).await.unwrap();
        let flushed = async {
            let mut check = poll_interval();
            while flushes() == 0 {
                check.tick().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), flushed).await.expect("a flush");
    });
    node.stop();
}

#[test]
fn a_request_that_is_too_large_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    on_runtime(&node, async |handle: Handle| {
        let large = "x".repeat(1_572_864 + 200);
        let rejected = handle.propose(put("a", &large), Bytes::new()).await;
        assert_eq!(rejected.map(|_| ()), Err(Error::RequestTooLarge));
        assert_eq!(handle.proposals_pending(), 0);
        let fits = "x".repeat(1_500_000);
        handle.propose(put("a", &fits), Bytes::new()).await.unwrap();
    });
    node.stop();
}

#[test]
fn a_stopped_member_rejects_proposals() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let handle = runtime.block_on(async { node.handle() });
    // The runtime is not running here, so `stop` must not wait for its tasks.
    node.stop();
    runtime.block_on(async {
        assert_eq!(handle.propose(put("a", "b"), Bytes::new()).await.map(|_| ()), Err(Error::Stopped));
    });
}

#[test]
fn a_directory_that_never_ran_listens_for_former_peers() {
    let dir = tempfile::tempdir().unwrap();
    let (peer, client) = ("http://127.0.0.1:1", "http://127.0.0.1:2");
    let prepare = || {
        Node::prepare(NodeConfig::sole(dir.path().join("data"), "a", peer, client, EngineOptions::default()), &RocksDb)
            .unwrap()
    };
    assert!(prepare().bootstrap_delay().is_some());
    assert!(prepare().bootstrap_delay().is_some(), "an interrupted first start does not count");
    prepare().start().unwrap().stop();
    assert_eq!(prepare().bootstrap_delay(), None);
}
