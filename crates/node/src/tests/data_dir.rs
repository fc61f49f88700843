//! Tests that data directories of earlier versions open intact, and those of later versions are rejected.
//!
//! `golden/data-folder-1.tar.gz` holds a directory of format 1. Never regenerate it, since existing disks fix its
//! meaning. It was copied from a running member, so its last put, a downgrade and an alarm are only in the log.

use std::{path::Path, process::Command};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_state::{
    alarm, lease, members, mvcc,
    state::{LEVEL, Reply},
    version::{self, AgreedVersions, ETCD},
};
use conclave_storage::{
    engine::{Batch, EngineOptions},
    fs::RealIo,
    types::{LeaseId, MemberId, Revision},
};
use conclave_wire::{
    conclave::raft::v1::{Alarm, command::Kind},
    etcdserverpb::PutRequest,
};

use crate::{
    datadir::{Identity, read_identity, write_identity},
    handle::Handle,
    startup::{Mode, Node, NodeConfig, error::StartError},
};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/golden/data-folder-1.tar.gz");
/// The HashKV value when the directory was created.
const HASH: u32 = 1_790_079_051;

fn config(dir: &Path) -> NodeConfig {
    let engine =
        EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, max_open_files: 64, format_guard: None };
    let config = NodeConfig::sole(dir.to_owned(), "golden", "http://127.0.0.1:2380", "http://127.0.0.1:2379", engine);
    NodeConfig { log_segment_bytes: 128 << 10, max_request_bytes: 32 << 10, ..config }
}

fn on_runtime<R>(node: &Node, work: impl AsyncFnOnce(Handle) -> R) -> R {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { work(node.handle()).await })
}

fn put(key: &str, value: String, lease: i64) -> Kind {
    Kind::Put(PutRequest { key: key.to_owned().into(), value: value.into(), lease, ..PutRequest::default() })
}

fn unpacked() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let status = Command::new("tar").args(["-xzf", GOLDEN, "-C"]).arg(temp.path()).status();
    assert!(status.unwrap().success(), "cannot unpack {GOLDEN}");
    temp
}

#[test]
fn the_golden_directory_opens_with_its_data() {
    let temp = unpacked();
    let config = NodeConfig {
        mode: Mode::Resume { cluster: None, member: None, missing_hint: "" },
        ..config(&temp.path().join("data"))
    };
    let node = Node::start(config, &RocksDb).unwrap();
    on_runtime(&node, async |handle| {
        let view = handle.linearizable().await.unwrap();
        let value = |key: &str| mvcc::get(&view.view, key.as_bytes()).map(|kv| (kv.value, kv.version, kv.lease));
        assert_eq!(value("key00"), Some(("value 150".into(), 4, 0)));
        assert_eq!(value("key10"), None);
        assert_eq!(value("leased"), Some(("with a lease".into(), 1, 77)));
        assert_eq!(value("last"), Some(("from the log".into(), 1, 0)));
        assert_eq!((view.position.revision, view.position.compacted), (Revision(204), Revision(150)));
        assert_eq!(mvcc::hash_kv(&view.view, view.position, Revision(0)).unwrap().hash, HASH);
        assert_eq!(lease::keys(&view.view, LeaseId(77)), ["leased"]);
        let [member] = &members::all(&view.view).into_list()[..] else { panic!("one member") };
        assert_eq!((member.name.as_str(), member.peer_urls.len()), ("golden", 1));
        let alarm = alarm::Alarm { kind: alarm::Kind::NO_SPACE, member: MemberId(5) };
        assert_eq!(alarm::all(&view.view), [alarm]);
        // At some point after its start, the member replaces the stored patch version with its own.
        assert_eq!(version::member(&view.view, member.id).map(|member| member.serves.minor()), Some(ETCD.minor()));
        // The member accepts writes, and idempotency records have survived.
        let off = Kind::Alarm(Alarm { r#type: 1, member: 5, raised: false });
        handle.propose(off, Bytes::new()).await.unwrap();
        let again = put("leased", "with a lease".to_owned(), 77);
        let response = handle.propose(again, Bytes::from_static(b"once")).await.unwrap();
        assert!(
            matches!(&response.reply, Reply::Put(reply) if reply.header.as_ref().is_some_and(|h| h.revision == 202))
        );
        let response = handle.propose(put("key00", "new".to_owned(), 0), Bytes::new()).await.unwrap();
        assert_eq!(response.revision, Revision(205));
    });
    node.stop();
}

#[test]
fn a_directory_from_a_later_version_is_rejected() {
    let temp = unpacked();
    let data = temp.path().join("data");
    let engine = conclave_disk::open(&data.join("kv"), &config(&data).engine).unwrap();
    let mut batch = Batch::new(engine.view());
    version::put_cluster(&mut batch, &AgreedVersions { level: 99, ..version::cluster(&engine.view()) });
    engine.write(batch);
    engine.flush();
    drop(engine);
    let Err(rejected) = Node::start(config(&data), &RocksDb) else { panic!("it starts") };
    assert!(matches!(rejected, StartError::Level { agreed: 99, .. }), "{rejected}");
    assert_eq!(rejected.exit(), (crate::startup::error::EXIT_IDENTITY, "newer-data"));
    assert!(rejected.to_string().contains("feature level 99"), "{rejected}");

    let identity = data.join("identity");
    let text = std::fs::read_to_string(&identity).unwrap();
    let (first, rest) = text.split_once('\n').unwrap();
    assert!(first.starts_with("conclave-data 1 "), "{first}");
    let checksum = crc32c::crc32c_append(crc32c::crc32c(b"conclave-data 3"), rest.as_bytes());
    std::fs::write(&identity, format!("conclave-data 3 {checksum:08x}\n{rest}")).unwrap();
    let Err(rejected) = Node::start(config(&data), &RocksDb) else { panic!("it starts") };
    let text = rejected.to_string();
    assert!(text.contains("newer") || text.contains("later"), "{text}");
}

/// Both clusters look new in their replicated state, as does a cluster with an initial member that never started.
#[test]
fn a_cluster_that_an_earlier_version_created_is_not_finalized_automatically() {
    for (created_by, expected_level) in [("0.1.0", version::LAST_AUTOMATIC_LEVEL), (env!("CARGO_PKG_VERSION"), LEVEL)] {
        let temp = tempfile::tempdir().unwrap();
        drop(Node::open(config(temp.path()), &RocksDb).unwrap());
        let files = RealIo::new(temp.path());
        let identity = read_identity(&files).unwrap().unwrap();
        write_identity(&files, &Identity { created_by: created_by.to_owned(), ..identity }).unwrap();

        let node = Node::start(config(temp.path()), &RocksDb).unwrap();
        let level = on_runtime(&node, async |handle| {
            // The leader sets the cluster version only once it has no higher level to propose.
            while handle.agreed_versions().cluster.is_none() {
                handle.applied_more().await;
            }
            handle.agreed_versions().level
        });
        node.stop();
        assert_eq!(level, expected_level, "created by {created_by}");
    }
}
