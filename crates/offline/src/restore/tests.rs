//! Tests restore and recovery on synthetic backups and data directories.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod etcd_format;
mod owner;

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_node::{
    datadir::{DataDir, DataDirError, Identity, Opened, OriginKind, read_identity},
    startup::{InitialMember, Mode, Node, NodeConfig, error::StartError},
};
use conclave_replica::log::{EntryKind, HardState, LogBatch, LogEntry, LogStore};
use conclave_state::{
    alarm::{self, Alarm},
    bump::{self, Bump},
    lease,
    members::{self, Configuration, Member},
    mvcc,
    snapshot::{SnapshotMeta, SnapshotWriter, TrailerBuilder},
    state::{Committed, RecordAction, State, record_action},
    version::{self, AgreedVersions, Version},
};
use conclave_storage::{
    engine::{Engine, EngineOptions, Family, Read},
    fs::RealIo,
    types::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term},
};
use conclave_wire::{
    conclave::{
        admin::v1 as admin,
        raft::v1::{self as entry, command::Kind},
    },
    etcdserverpb as pb,
};
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const OLD: ClusterId = ClusterId(0xc1);
const URL: &str = "http://10.0.0.1:2380";

fn put(key: &str, value: &str, lease: i64) -> Kind {
    Kind::Put(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
        ..Default::default()
    })
}

fn entry(kind: Kind) -> entry::Entry {
    let header = entry::Header { required_level: 1, ..Default::default() };
    entry::Entry { header: Some(header), command: Some(entry::Command { kind: Some(kind) }) }
}

fn committed(index: u64, kind: Kind) -> Committed {
    Committed { index: LogIndex(index), term: Term(3), entry: Some(entry(kind)), membership: false }
}

/// Returns a history with key versions, deletions, a compaction, a lease and an alarm.
fn commands() -> Vec<Kind> {
    let grant = |id| Kind::LeaseGrant(entry::LeaseGrant { ttl_ms: 600_000, id });
    let alarm = |member, kind| Kind::Alarm(entry::Alarm { r#type: kind, member, raised: true });
    let mut all = vec![grant(7), put("leased", "x", 7)];
    all.extend((0..40).map(|n| put(&format!("key{}", n % 13), &format!("value {n}"), 0)));
    let gone = pb::DeleteRangeRequest { key: "key3".into(), range_end: "key6".into(), ..Default::default() };
    all.push(Kind::DeleteRange(gone));
    all.push(Kind::Compact(entry::Compact { revision: 20, ..Default::default() }));
    all.extend((0..9).map(|n| put(&format!("late{n}"), &"long ".repeat(9_000), 0)));
    all.push(alarm(0xa, pb::AlarmType::Nospace as i32));
    all
}

fn initial_members() -> Vec<Member> {
    vec![
        Member::initial(MemberId(0xa), vec![URL.to_owned()]),
        Member::initial(MemberId(0xb), vec!["http://b:1".to_owned()]),
    ]
}

fn bootstrap(state: &mut State) {
    let voters: Vec<_> = initial_members().iter().map(|member| member.id).collect();
    state.bootstrap(&initial_members(), Configuration::of_voters(&voters).encode().to_vec());
}

/// The old cluster's state.
fn old_state() -> State {
    let engine = Engine::memory();
    let mut state = State::open(engine.clone());
    bootstrap(&mut state);
    for (n, kind) in commands().into_iter().enumerate() {
        let applied = state.apply(vec![committed(n as u64 + 1, kind)]).unwrap();
        assert!(applied[0].reply.is_ok(), "{:?}", applied[0].reply);
    }
    let mut batch = conclave_storage::engine::Batch::new(engine.view());
    let stored = lease::get_stored(&engine.view(), LeaseId(7)).unwrap();
    lease::put_checkpoint(&mut batch, LeaseId(7), lease::StoredLease { remaining_ms: Some(1), ..stored });
    let downgrade = Some(Version { major: 3, minor: 6, patch: 0 });
    version::put_cluster(&mut batch, &AgreedVersions { level: 1, cluster: Some(version::ETCD.minor()), downgrade });
    engine.write(batch);
    State::open(engine)
}

fn snapshot_of(state: &State) -> (Vec<u8>, Vec<u8>) {
    let view = state.read_view();
    let (index, term) = state.applied();
    let conf_state = Bytes::copy_from_slice(state.conf_state());
    let meta = SnapshotMeta { cluster: OLD, index, term, revision: view.position.revision, conf_state };
    let mut writer = SnapshotWriter::new(view.view.clone(), meta, view.position.compacted);
    let (mut bytes, mut saving, mut number) = (Vec::new(), TrailerBuilder::new(), 0);
    while let Some(chunk) = writer.chunk(number) {
        saving.pass(&chunk.bytes);
        bytes.extend_from_slice(&chunk.bytes);
        number += 1;
    }
    let saved = [bytes.clone(), saving.end()].concat();
    (bytes, saved)
}

struct Bench {
    dir: tempfile::TempDir,
    bare: Vec<u8>,
    saved: Vec<u8>,
}

impl Bench {
    fn new() -> Self {
        let (bare, saved) = snapshot_of(&old_state());
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("backup"), &saved).unwrap();
        Self { dir, bare, saved }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn restore(&self, data: &str) -> Restore {
        Restore {
            increments: None,
            file: self.path("backup"),
            bare: false,
            data_dir: self.path(data),
            name: "m1".to_owned(),
            initial: vec![
                InitialMember { name: "m1".to_owned(), peer_urls: vec![URL.to_owned()] },
                InitialMember { name: "m2".to_owned(), peer_urls: vec!["http://10.0.0.2:2380".to_owned()] },
            ],
            token: "t".to_owned(),
            bump: Bump::By(1_000),
        }
    }
}

fn run(restore: &Restore) -> Result<Restored, RestoreFailed> {
    restore.run(&mut |_, _, _| {})
}

fn state_in(dir: &Path) -> State {
    State::open(conclave_disk::open(&dir.join("kv"), &EngineOptions::default()).unwrap())
}

/// Returns every key with its value, lease, modification revision and version.
fn keys(state: &State) -> Vec<(Bytes, Bytes, i64, i64, i64)> {
    let view = state.read_view();
    let mut found = Vec::new();
    let mut cursor = view.view.scan(Family::Cur, &[], None);
    while cursor.valid() {
        let kv = mvcc::get(&view.view, cursor.key()).unwrap();
        found.push((kv.key, kv.value, kv.lease, kv.mod_revision, kv.version));
        cursor.next();
    }
    found
}

fn hash(state: &State) -> u32 {
    let view = state.read_view();
    mvcc::hash_kv(&view.view, view.position, Revision(0)).unwrap().hash
}

#[test]
fn restore_creates_a_new_cluster_with_the_same_keys() {
    let bench = Bench::new();
    let old = old_state();
    let mut stages = Vec::new();
    let restored = bench.restore("data").run(&mut |stage, at, total| stages.push((stage, at, total))).unwrap();
    let all = bench.saved.len() as u64;
    assert!(stages.contains(&(Stage::Checking, all, all)) && stages.contains(&(Stage::Writing, all, all)));
    assert_eq!(
        (restored.held.keys, restored.held.counts.leases, restored.held.alarms.len()),
        (keys(&old).len() as u64, 1, 1)
    );
    let DataDirError::Failed { .. } = DataDir::open_read_only(&bench.path("nothing")).unwrap_err() else { panic!() };

    let state = state_in(&bench.path("data"));
    let (position, before) = (state.read_view().position, old.read_view().position);
    assert_eq!(keys(&state), keys(&old));
    assert_eq!((position.revision, position.compacted), (Revision(before.revision.0 + 1_000), position.revision));
    let view = &state.read_view().view;
    assert_eq!(lease::get_stored(view, LeaseId(7)).unwrap().remaining_ms, None, "the lease restarts with its full TTL");
    assert_eq!(lease::keys(view, LeaseId(7)), ["leased"]);
    assert_eq!(members::all(view).voters().size(), 2);
    assert!(members::get(view, MemberId(0xa)).is_none() && alarm::all(view) == Vec::<Alarm>::new());
    assert_eq!(version::cluster(view), AgreedVersions::FIRST);
    assert_eq!(state.applied(), old.applied());
    drop(state);

    let dir = DataDir::open_read_only(&bench.path("data")).unwrap();
    let identity = dir.identity();
    assert_eq!((identity.cluster, identity.member, identity.initialised), (restored.cluster, restored.member, false));
    let origin = identity.origin.as_ref().unwrap();
    assert_eq!((origin.cluster, origin.revision, origin.began), (OLD, before.revision, position.revision));
    assert!(matches!(&origin.how, OriginKind::Restored { snapshot } if snapshot.len() == 64));
    let (log, recovered) = LogStore::open(RealIo::new(&dir.log_dir()), dir.log_options()).unwrap();
    assert_eq!((recovered.base, recovered.last), (old.applied(), old.applied().0));
    assert_eq!((recovered.hard_state.term, recovered.hard_state.vote), (Term(3), None));
    drop(log);
}

/// A watch may start at the new cluster's first revision, which has no events.
#[test]
fn revisions_of_the_old_cluster_are_compacted() {
    let bench = Bench::new();
    let restored = run(&bench.restore("data")).unwrap();
    let mut state = state_in(&bench.path("data"));
    let start_revision = restored.origin.began;
    let feed = |state: &State, from| mvcc::feed(&state.read_view().view, state.read_view().position, from, 1 << 20);
    assert_eq!(feed(&state, Revision(start_revision.0 - 1)).unwrap_err(), conclave_state::error::Error::Compacted);
    assert!(feed(&state, start_revision).unwrap().changes.is_empty());
    state.apply(vec![committed(state.applied().0.next().0, put("after", "x", 0))]).unwrap();
    for from in [start_revision, start_revision.next()] {
        let changes = feed(&state, from).unwrap().changes;
        assert_eq!(changes.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [start_revision.next()], "from {from}");
    }
}

#[test]
fn a_zero_bump_keeps_revisions_and_history() {
    let bench = Bench::new();
    let old = old_state();
    let restored = run(&Restore { bump: Bump::By(0), ..bench.restore("data") }).unwrap();
    let state = state_in(&bench.path("data"));
    assert_eq!(state.read_view().position, old.read_view().position);
    assert_eq!((hash(&state), restored.origin.began), (hash(&old), restored.origin.revision));
    let feed = |state: &State| {
        mvcc::feed(&state.read_view().view, state.read_view().position, Revision(20), 1 << 24).unwrap().changes
    };
    assert_eq!(feed(&state), feed(&old));
}

/// Restores the old state as if its cluster had this feature level.
fn restore_at_level(bench: &Bench, level: u32, bump: Bump, data: &str) -> (Restored, State) {
    let mut old = old_state();
    let published = |member| Kind::MemberVersion(entry::MemberVersion { member, level, ..Default::default() });
    for kind in [published(0xa), published(0xb), Kind::AgreedLevel(entry::AgreedLevel { level })] {
        let mut next = committed(old.applied().0.next().0, kind);
        next.entry.as_mut().unwrap().header.as_mut().unwrap().proposer_term = next.term.0;
        old.apply(vec![next]).unwrap();
    }

    fs::write(bench.path("backup"), snapshot_of(&old).1).unwrap();
    (run(&Restore { bump, ..bench.restore(data) }).unwrap(), state_in(&bench.path(data)))
}

#[test]
fn the_default_bump_is_fixed_below_level_6() {
    let bench = Bench::new();
    let (default, state) = restore_at_level(&bench, 5, Bump::ToClock, "default");
    let (explicit, _) = restore_at_level(&bench, 5, Bump::By(1_000_000_000), "explicit");
    assert_eq!((default.cluster, default.origin.began), (explicit.cluster, explicit.origin.began));
    assert!(!bump::is_pending(&state.read_view().view));
}

#[test]
fn only_the_first_entry_completes_a_default_bump_and_none_changes_an_explicit_one() {
    let bench = Bench::new();
    let (default, mut pending) = restore_at_level(&bench, 6, Bump::ToClock, "default");
    let (explicit, mut exact) = restore_at_level(&bench, 6, Bump::By(1), "explicit");
    assert_ne!(default.cluster, explicit.cluster, "members with different states must not form a cluster");
    assert!(bump::is_pending(&pending.read_view().view));

    for (state, expected) in [(&mut pending, Revision(1 << 42)), (&mut exact, explicit.origin.began)] {
        for revision in [1 << 42, 1 << 43] {
            let kind = Kind::RevisionBump(entry::RevisionBump { revision });
            state.apply(vec![committed(state.applied().0.next().0, kind)]).unwrap();
        }
        let view = state.read_view();
        assert_eq!((view.position.revision, view.position.compacted), (expected, expected));
        assert!(!bump::is_pending(&view.view));
        mvcc::check_large_values(&view.view, expected).unwrap();
        assert_eq!(keys(state), keys(&old_state()));
    }
}

#[test]
fn ids_depend_on_all_restore_inputs() {
    let bench = Bench::new();
    let restore = bench.restore("a");
    let first = run(&restore).unwrap();
    let second = Restore { name: "m2".to_owned(), data_dir: bench.path("b"), ..restore.clone() };
    let second = run(&second).unwrap();
    assert_eq!((first.cluster, &first.members), (second.cluster, &second.members));
    assert_ne!(first.member, second.member);
    assert_eq!(hash(&state_in(&bench.path("a"))), hash(&state_in(&bench.path("b"))));
    // The trailer does not affect the IDs.
    fs::write(bench.path("bare"), &bench.bare).unwrap();
    let bare = Restore { file: bench.path("bare"), bare: true, data_dir: bench.path("c"), ..restore.clone() };
    assert_eq!(run(&bare).unwrap().cluster, first.cluster);

    let mut later = old_state();
    let next = later.applied().0.next();
    later.apply(vec![committed(next.0, put("one", "more", 0))]).unwrap();
    fs::write(bench.path("later"), snapshot_of(&later).1).unwrap();
    let others = [
        Restore { token: "u".to_owned(), ..restore.clone() },
        Restore { bump: Bump::By(1_001), ..restore.clone() },
        Restore { bump: Bump::By(0), ..restore.clone() },
        Restore { file: bench.path("later"), ..restore.clone() },
    ];
    for (n, other) in others.into_iter().enumerate() {
        let other = run(&Restore { data_dir: bench.path(&format!("other{n}")), ..other }).unwrap();
        assert_ne!((other.cluster, other.member), (first.cluster, first.member), "{n}");
    }
}

/// All start modes accept a restored directory and treat it as a first start.
#[test]
fn a_restored_directory_opens_in_every_start_mode() {
    let bench = Bench::new();
    let restore = bench.restore("data");
    let restored = run(&restore).unwrap();
    let config = |mode, token: &str| NodeConfig {
        mode,
        initial: Ok(restore.initial.clone()),
        token: token.to_owned(),
        ..NodeConfig::sole(restore.data_dir.clone(), "m1", URL, "http://10.0.0.1:2379", EngineOptions::default())
    };
    let resume = |cluster| Mode::Resume { cluster, member: None, missing_hint: "" };
    for mode in [Mode::New, Mode::Bootstrap, Mode::Join, resume(None), resume(Some(restored.cluster))] {
        let opening = Node::open(config(mode, "t"), &RocksDb).unwrap();
        assert!(opening.claim().is_none(), "it has a cluster");
        let prepared = opening.prepare().unwrap();
        assert!(prepared.needs_handshake() && prepared.members().len() == 2);
    }
    for mode in [Mode::Bootstrap, resume(Some(OLD))] {
        assert!(matches!(Node::open(config(mode, "another"), &RocksDb), Err(StartError::Unexpected { .. })));
    }
    // A restored log that is lost before the first start is not recreated.
    fs::remove_dir_all(bench.path("data/log")).unwrap();
    assert!(matches!(
        Node::open(config(Mode::New, "t"), &RocksDb),
        Err(StartError::DataDir(DataDirError::Incomplete { .. }))
    ));
}

/// Tries truncations and random bit flips. Not even the directory may be created.
#[test]
fn a_damaged_file_is_refused_before_anything_is_written() {
    let bench = Bench::new();
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let rejected = |bytes: &[u8], bare: bool, description: &str| {
        fs::write(bench.path("damaged"), bytes).unwrap();
        let restore = Restore { file: bench.path("damaged"), bare, ..bench.restore("data") };
        assert!(matches!(run(&restore), Err(RestoreFailed::File(_))), "{description}");
        assert!(!bench.path("data").exists(), "{description}");
    };
    for (bytes, bare) in [(&bench.saved, false), (&bench.bare, true)] {
        let mut cuts: Vec<usize> = (0..bytes.len()).step_by(bytes.len() / 40).collect();
        cuts.extend([1, 8, 47, 48, bytes.len() - 1, bytes.len() - 32, bytes.len() - 48, bytes.len() - 49]);
        for cut in cuts {
            rejected(&bytes[..cut], bare, &format!("cut at {cut}, bare: {bare}"));
        }
        for _ in 0..60 {
            let (at, bit) = (rng.random_range(0..bytes.len()), rng.random_range(0..8));
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << bit;
            rejected(&damaged, bare, &format!("bit {bit} of byte {at}, bare: {bare}"));
        }
        let mut longer = bytes.clone();
        longer.push(0);
        rejected(&longer, bare, "a byte more");
    }
    // A file without a trailer is accepted only with `bare`.
    rejected(&bench.bare, false, "no end");
    run(&bench.restore("data")).unwrap();
}

#[test]
fn a_newer_feature_level_is_rejected() {
    let bench = Bench::new();
    let engine = Engine::memory();
    let mut state = State::open(engine.clone());
    bootstrap(&mut state);
    state.apply(vec![committed(1, put("k", "v", 0))]).unwrap();
    let mut batch = conclave_storage::engine::Batch::new(engine.view());
    version::put_cluster(&mut batch, &AgreedVersions { level: 99, ..AgreedVersions::FIRST });
    engine.write(batch);
    fs::write(bench.path("newer"), snapshot_of(&State::open(engine)).1).unwrap();
    let error = run(&Restore { file: bench.path("newer"), ..bench.restore("data") }).unwrap_err();
    assert!(error.to_string().contains("feature level 99"), "{error}");
    assert!(!bench.path("data").exists());
}

#[test]
fn a_non_empty_directory_is_left_untouched() {
    let bench = Bench::new();
    run(&bench.restore("data")).unwrap();
    let identity = fs::read(bench.path("data/identity")).unwrap();
    let error = run(&bench.restore("data")).unwrap_err();
    assert!(matches!(error, RestoreFailed::Directory(DataDirError::Occupied(_))), "{error}");
    assert_eq!(fs::read(bench.path("data/identity")).unwrap(), identity);
    fs::create_dir(bench.path("foreign")).unwrap();
    fs::write(bench.path("foreign/archive"), "x").unwrap();
    let error = run(&bench.restore("foreign")).unwrap_err();
    assert!(matches!(error, RestoreFailed::Directory(DataDirError::NotOurs { .. })), "{error}");
    // An existing empty directory, such as a volume root, is accepted.
    fs::create_dir_all(bench.path("empty/lost+found")).unwrap();
    run(&bench.restore("empty")).unwrap();
    // An unknown member name is rejected before anything is written.
    let error = run(&Restore { name: "m9".to_owned(), ..bench.restore("none") }).unwrap_err();
    assert!(matches!(error, RestoreFailed::Members(_)) && !bench.path("none").exists(), "{error}");
    let error = run(&Restore { bump: Bump::By(u64::MAX), ..bench.restore("none") }).unwrap_err();
    assert!(matches!(error, RestoreFailed::Revision { .. }) && !bench.path("none").exists(), "{error}");
}

#[test]
fn an_unfinished_restore_cannot_start_and_can_be_redone() {
    use conclave_node::datadir::RestoreDir;
    let bench = Bench::new();
    let data = bench.path("data");
    let building = RestoreDir::begin(&data).unwrap();
    fs::write(data.join("kv/half"), "x").unwrap();
    drop(building);
    for _ in 0..2 {
        let error = DataDir::open(&data).unwrap_err();
        assert!(error.to_string().contains("conclavectl snapshot restore"), "{error}");
    }
    let error = Recovery::open(&data).err().unwrap();
    assert!(matches!(error, RecoverFailed::Directory(DataDirError::Unfinished { .. })), "{error}");
    run(&bench.restore("data")).unwrap();
    assert!(!data.join("kv/half").exists());
    assert!(matches!(DataDir::open(&data).unwrap(), Opened::Existing(_)));
}

/// A stopped member with three entries that it does not know to be committed.
fn stopped(path: &Path) -> Identity {
    let Opened::Fresh(fresh) = DataDir::open(path).unwrap() else { panic!("it is empty") };
    let identity = Identity::new(OLD, MemberId(0xa), 77);
    let mut dir = fresh.initialize(identity.clone()).unwrap();
    let mut state = State::open(conclave_disk::open(&dir.kv_dir(), &EngineOptions::default()).unwrap());
    bootstrap(&mut state);
    let (mut log, _) = LogStore::open(RealIo::new(&dir.log_dir()), dir.log_options()).unwrap();
    let mut all = commands();
    all.pop();
    let known = all.len() as u64;
    all.extend((0..3).map(|n| put("tail", &n.to_string(), 0)));
    let of = |(n, kind): (usize, &Kind)| LogEntry {
        index: LogIndex(n as u64 + 1),
        term: Term(3),
        kind: EntryKind::Normal,
        data: Bytes::from(entry(kind.clone()).encode_to_vec()),
    };
    let entries = all.iter().enumerate().map(of).collect();
    let hard_state = HardState { term: Term(4), vote: Some(MemberId(0xb)), commit: LogIndex(known) };
    let batch = LogBatch { ready: 1, entries, hard_state: Some(hard_state), ..LogBatch::default() };
    let _ = log.persist(&batch).unwrap();
    let entries = all.into_iter().take(known as usize).enumerate();
    state.apply(entries.map(|(n, kind)| committed(n as u64 + 1, kind)).collect()).unwrap();
    dir.mark_initialised().unwrap();
    fs::write(path.join("known-peers"), fs::read(golden("known-peers")).unwrap()).unwrap();
    identity
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/src/datadir/golden").join(name)
}

#[test]
fn a_restored_directory_has_the_format_that_its_store_needs() {
    for (level, format) in [(1, 1), (conclave_state::state::LEVEL, 2)] {
        let engine = Engine::memory();
        bootstrap(&mut State::open(engine.clone()));
        let mut batch = conclave_storage::engine::Batch::new(engine.view());
        version::put_cluster(&mut batch, &AgreedVersions { level, ..AgreedVersions::FIRST });
        engine.write(batch);
        let mut state = State::open(engine);
        state.apply(vec![committed(1, put("large", &"value".repeat(9_000), 0))]).unwrap();

        let bench = Bench::new();
        fs::write(bench.path("backup"), snapshot_of(&state).1).unwrap();
        run(&bench.restore("data")).unwrap();
        let identity = fs::read_to_string(bench.path("data/identity")).unwrap();
        assert!(identity.starts_with(&format!("conclave-data {format} ")), "{identity}");
    }
}

#[test]
fn recovery_refuses_a_fenced_member() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    stopped(&path);
    fs::write(conclave_node::datadir::diverged_marker(&path), "").unwrap();

    let mut recovery = Recovery::open(&path).unwrap();
    let unreachable = |member: &Member| (member.id, conclave_node::startup::survivors::PeerState::Unreachable);
    recovery.check_peers(&recovery.members().iter().map(unreachable).collect()).unwrap();
    assert!(matches!(recovery.run(Bump::By(0)), Err(RecoverFailed::Fenced(_))));
    assert!(!Recovery::open(&path).unwrap().is_resumed());
}

#[test]
fn recovery_finishes_with_the_largest_bump_that_it_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    stopped(&path);
    let recover = |bump: i64| {
        let mut recovery = Recovery::open(&path).unwrap();
        let unreachable = |member: &Member| (member.id, conclave_node::startup::survivors::PeerState::Unreachable);
        recovery.check_peers(&recovery.members().iter().map(unreachable).collect()).unwrap();
        recovery.run(Bump::By(bump.unsigned_abs())).ok()
    };

    let limit = i64::MAX / 2;
    let recovered = (limit - 100..limit).rev().find_map(recover).unwrap();
    assert!(recovered.origin.began.0 >= limit, "the rest of the log takes the revision past the limit");
}

#[test]
fn recovery_bootstraps_a_cluster_from_the_survivors_data() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    let old = stopped(&path);
    let mut recovery = Recovery::open(&path).unwrap();
    let gone = recovery
        .members()
        .iter()
        .map(|member| (member.id, conclave_node::startup::survivors::PeerState::Unreachable))
        .collect();
    recovery.check_peers(&gone).unwrap();
    let (last, applied) = recovery.indexes().unwrap();
    assert!(!recovery.is_resumed() && last > applied && recovery.members().len() == 2);
    assert!(matches!(Recovery::open(&path), Err(RecoverFailed::Directory(DataDirError::Locked(_)))));
    let recovered = recovery.run(Bump::By(500)).unwrap();
    assert!(recovered.cluster != OLD && recovered.member != old.member);
    assert_eq!(recovered.origin.began.0, recovered.origin.revision.0 + 500);

    let state = state_in(&path);
    let view = state.read_view();
    assert_eq!(mvcc::get(&view.view, b"tail").unwrap().value, "2", "the end of the log is in it");
    assert_eq!((view.position.revision, view.position.compacted), (recovered.origin.began, recovered.origin.began));
    let this = members::all(&view.view).into_list();
    assert_eq!(this, [Member::initial(recovered.member, vec![URL.to_owned()])]);
    let base = state.applied();
    assert_eq!(base.0, last);
    drop((view, state));
    let dir = DataDir::open_read_only(&path).unwrap();
    assert!(dir.identity().initialised && dir.identity().incarnation != old.incarnation);
    assert_eq!(dir.identity().origin.as_ref().unwrap().how, OriginKind::Recovered);
    assert!(!path.join("known-peers").exists() && path.join("known-peers.aside-4d").exists());
    assert!(path.join("log.aside-4d/hard-state").exists());
    let (_, recovered) = LogStore::open(RealIo::new(&dir.log_dir()), dir.log_options()).unwrap();
    assert_eq!((recovered.base, recovered.hard_state.term), (base, Term(4)));
    assert_eq!(recovered.hard_state.vote, None, "the vote belongs to the old cluster");
}

#[test]
fn a_member_that_never_ran_is_not_recovered() {
    let dir = tempfile::tempdir().unwrap();
    for path in [dir.path().join("none"), dir.path().to_owned()] {
        assert!(matches!(Recovery::open(&path), Err(RecoverFailed::Directory(DataDirError::Failed { .. }))));
    }
    let path = dir.path().join("data");
    let Opened::Fresh(fresh) = DataDir::open(&path).unwrap() else { panic!("it is empty") };
    fresh.initialize(Identity::new(OLD, MemberId(0xa), 7)).unwrap();
    assert!(matches!(Recovery::open(&path), Err(RecoverFailed::Empty)));
}

/// Dropped and replaced records occur only in the rewritten families, and history only in its own families.
#[test]
fn every_record_has_a_restore_action() {
    let state = old_state();
    let view = state.read_view();
    let mut seen = std::collections::BTreeSet::new();
    for family in Family::ALL {
        let mut cursor = view.view.scan(family, &[], None);
        while cursor.valid() {
            let outcome = record_action(&conclave_storage::engine::Key::decode(family, cursor.key()).unwrap());
            seen.insert((family, format!("{outcome:?}")));
            let small = matches!(family, Family::Members | Family::Meta);
            assert_eq!(matches!(outcome, RecordAction::Dropped | RecordAction::Replaced), small, "{family:?}");
            assert_eq!(
                outcome == RecordAction::History,
                matches!(family, Family::Log | Family::Idx | Family::Gone),
                "{family:?}"
            );
            cursor.next();
        }
    }
    assert!(seen.len() >= 10, "{seen:?}");
}

/// The format is stable: every later version must read this file.
#[test]
fn restored_identity_format_is_stable() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = fs::read(golden("identity-restored")).unwrap();
    fs::write(dir.path().join("identity"), &bytes).unwrap();
    let identity = read_identity(&RealIo::new(dir.path())).ok().flatten().unwrap();
    let origin = identity.origin.clone().unwrap();
    assert_eq!((identity.cluster, identity.member, origin.cluster), (ClusterId(0xc2), MemberId(0xa3), OLD));
    assert_eq!((origin.revision, origin.began, origin.compacted), (Revision(52), Revision(1_052), Revision(1_052)));
    conclave_node::datadir::write_identity(&RealIo::new(dir.path()), &identity).ok().unwrap();
    assert_eq!(fs::read(dir.path().join("identity")).unwrap(), bytes);
}

fn increment(revision: i64, entries: Vec<admin::LogEntry>) -> admin::LogResponse {
    let header = Some(pb::ResponseHeader { cluster_id: OLD.0, revision, ..Default::default() });
    admin::LogResponse { header, applied_index: entries.last().unwrap().index, entries }
}

#[test]
fn increment_format_is_stable() {
    let golden = include_bytes!("golden/increment");
    let response = increment(7, vec![admin::LogEntry { index: 9, term: 3, membership: true, data: "x".into() }]);
    assert_eq!(encode_increment(&response), golden);
    assert_eq!(decode_increment(&mut &golden[..]).unwrap(), response);
    for at in 0..golden.len() {
        let mut altered = *golden;
        altered[at] ^= 2;
        assert!(decode_increment(&mut &altered[..]).is_err() && decode_increment(&mut &golden[..at]).is_err(), "{at}");
    }
}

/// On replay, the old cluster's alarm rejects the put again.
#[test]
fn increments_must_continue_from_their_snapshot() {
    let (bench, old) = (Bench::new(), old_state().read_view());
    let (last, revision) = (old.applied.0, old.position.revision.0);
    let one = |index, term, required_level| {
        let header = Some(entry::Header { required_level, ..Default::default() });
        let data = entry::Entry { header, ..entry(put("refused", "", 0)) }.encode_to_vec().into();
        vec![admin::LogEntry { index, term, membership: false, data }]
    };
    let restore = |response: &admin::LogResponse, until| {
        fs::write(bench.path("increments"), encode_increment(response)).unwrap();
        run(&Restore {
            increments: Some(Increments { file: bench.path("increments"), until }),
            ..bench.restore("data")
        })
    };
    let intact = increment(revision, one(last + 1, 3, 1));
    for (response, until, reason) in [
        (&increment(revision, one(last + 2, 3, 1)), Until::End, "lack entry"),
        (&increment(revision, one(last, 4, 1)), Until::End, "diverge from"),
        (&increment(revision + 1, one(last + 1, 3, 1)), Until::End, "diverge from"),
        (&admin::LogResponse { header: None, ..intact.clone() }, Until::End, "diverge from"),
        (&increment(revision, one(last + 1, 3, 99)), Until::End, "later version"),
        (&intact, Until::Revision(Revision(revision + 1)), "end at revision"),
    ] {
        let rejection = restore(response, until).unwrap_err().to_string();
        assert!(rejection.contains(reason) && !bench.path("data").exists(), "{rejection}");
    }
    let restored = restore(&intact, Until::End).unwrap();
    assert_eq!((restored.origin.index.0, restored.origin.revision.0), (last + 1, revision));
    assert_ne!(restored.cluster, run(&bench.restore("without")).unwrap().cluster);
}
