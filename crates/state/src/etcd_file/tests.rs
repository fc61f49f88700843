//! Round-trip tests. The process test `data::migration` tests against real etcd.

use std::path::Path;

use conclave_storage::{
    engine::{Engine, Family, Read},
    types::{LeaseId, LogIndex, Revision, Term},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb as pb,
};

use super::{
    bolt::Reader,
    fuzzing::{bolt, export, import, import_with},
    *,
};
use crate::{
    auth, lease, mvcc, quotas,
    state::{Committed, State},
};

/// Uses leaves with the most waste, and enough of them that branches are written early.
#[test]
fn trees_fit_their_announced_size() {
    for (count, key, value) in
        [(0, 4, 0), (1, 4, 0), (9_000, 4, 0), (199, 4, 65_516), (200, 4, 69_597), (301, 9_000, 60_601), (2, 4, 3 << 20)]
    {
        let records: Vec<_> = (0..count).map(|n: u32| (n.to_be_bytes().repeat(key / 4), vec![7; value])).collect();
        let file = bolt(&[(b"b", records.clone())]);
        let reader = Reader::open(&file[..]).unwrap();
        let mut remaining = records.into_iter();
        let same = &mut |key: bytes::Bytes, value: bytes::Bytes| {
            assert!(remaining.next() == Some((key.into(), value.into())));
            Ok(())
        };
        reader.walk(b"b", same).unwrap();
        assert_eq!(remaining.len(), 0);
    }
}

#[test]
#[ignore = "long: needs 1 GiB of memory"]
fn a_node_larger_than_256_mib_is_read() {
    const BYTES: usize = 257 << 20;
    let mut value = vec![0; BYTES];
    (value[0], value[BYTES - 1]) = (1, 2);
    let file = bolt(&[(b"b", vec![(b"a".to_vec(), vec![3]), (b"b".to_vec(), value)])]);
    let mut found = Vec::new();
    let each = &mut |_, value: bytes::Bytes| {
        found.push((value.len(), value[0], value[value.len() - 1]));
        Ok(())
    };
    Reader::open(&file[..]).unwrap().walk(b"b", each).unwrap();
    assert_eq!(found, [(1, 3, 3), (BYTES, 1, 2)]);
}

fn lived() -> (Engine, Vec<u8>) {
    let put = |key: &'static str, lease| Kind::Put(pb::PutRequest { key: key.into(), lease, ..Default::default() });
    let commands = [
        Kind::QuotaSet(entry::QuotaSet { keys: 9, ..Default::default() }),
        Kind::QuotaCount(entry::QuotaCount::default()),
        Kind::LeaseGrant(entry::LeaseGrant { id: -7, ttl_ms: 1_001 }),
        Kind::UserAdd(entry::UserAdd { name: "u".into(), password_hash: "hash".into(), no_password: false }),
        put("c", -7),
        put("b", -7),
        put("a", 0),
        Kind::DeleteRange(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() }),
        put("b", 0),
        Kind::Compact(entry::Compact { revision: 5, automatic: false }),
    ];
    let engine = applied(commands.into_iter());
    let file = export(&engine);
    (engine, file)
}

fn applied(commands: impl Iterator<Item = Kind>) -> Engine {
    let entries = (1..).zip(commands).map(|(index, kind)| {
        let entry = entry::Entry { header: None, command: Some(entry::Command { kind: Some(kind) }) };
        Committed { index: LogIndex(index), term: Term(1), entry: Some(entry), membership: false }
    });
    let engine = Engine::memory();
    assert!(State::open(engine.clone()).apply(entries.collect()).unwrap().iter().all(|one| one.reply.is_ok()));
    engine
}

#[test]
fn export_and_import_round_trip() {
    let (before, file) = lived();
    let after = import(&file, false).unwrap();
    assert_eq!(lease::get(&after.view(), LeaseId(-7)).unwrap().ttl_ms, 2_000);
    let [before, after] = [before, after].map(|engine| {
        let (view, at) = (engine.view(), State::open(engine).read_view().position);
        let history =
            (mvcc::hash_kv(&view, at, Revision(0)), mvcc::feed(&view, at, at.compacted, 999).unwrap().changes);
        (at, history, quotas::all(&view), lease::keys(&view, LeaseId(-7)), auth::user(&view, "u"), auth::status(&view))
    });
    assert_eq!(before, after);
}

fn records(engine: &Engine, family: Family) -> Vec<(Vec<u8>, Vec<u8>)> {
    let view = engine.view();
    let mut cursor = view.scan(family, &[], None);
    let mut all = Vec::new();
    while cursor.valid() {
        all.push((cursor.key().to_vec(), cursor.value().to_vec()));
        cursor.next();
    }
    all
}

/// The keys fill several buckets and exceed the sorter's memory, so it needs a temporary file or a second pass.
#[test]
fn an_import_has_the_records_that_the_writes_made() {
    let put = |n: u32, bytes| {
        let (key, value) = ((n * 7 % 1_200).to_be_bytes().to_vec().into(), vec![n as u8; bytes].into());
        Kind::Put(pb::PutRequest { key, value, lease: (n % 3).into(), ..Default::default() })
    };
    let delete =
        |n: u8| Kind::DeleteRange(pb::DeleteRangeRequest { key: vec![0, 0, 0, n].into(), ..Default::default() });
    let commands = [1, 2].map(|id| Kind::LeaseGrant(entry::LeaseGrant { id, ttl_ms: 9_000 })).into_iter();
    let commands = commands.chain((0..1_300).map(|n| put(n, 9))).chain((0..20).map(delete));
    let commands = commands.chain((0..1_150).map(|n| put(n, 60 << 10))).chain((10..30).map(delete));
    let before = applied(commands);
    let file = export(&before);

    let current = [Family::Cur, Family::LeaseKeys, Family::Heads];
    let history = [Family::Log, Family::Idx, Family::Gone];
    for (with_history, temp_dir) in [(true, Path::new("")), (false, std::env::temp_dir().as_path())] {
        let after = import_with(&file, false, LoadOptions { with_history, temp_dir }).unwrap();
        for family in current.into_iter().chain(history) {
            let is_kept = with_history || current.contains(&family);
            assert!(records(&after, family) == if is_kept { records(&before, family) } else { vec![] }, "{family:?}");
        }
        assert_eq!(mvcc::count_all(&after.view()), mvcc::count_all(&before.view()));
    }
}

#[test]
fn the_storage_quota_survives_export_and_import() {
    let (before, _) = lived();
    let mut batch = conclave_storage::engine::Batch::new(before.view());
    quotas::storage::set(&mut batch, 8 << 30);
    before.write(batch);

    let after = import(&export(&before), false).unwrap().view();
    assert_eq!(quotas::storage::get(&after).map(i64::from), Some(8 << 30));
    assert_eq!(crate::version::cluster(&after).level, quotas::storage::LEVEL);
}

/// The digest detects all corruption. Without it, a corrupt value goes unnoticed.
#[test]
fn damage_never_panics() {
    let (_, mut file) = lived();
    for at in (0..file.len()).filter(|at| at % 4_096 < 200) {
        file[at] ^= 1 << (at % 7 + 1);
        assert!(at % 16 != 0 || (import(&file, true).is_err() && import(&file[..at], false).is_err()), "byte {at}");
        let _ = import(&file[..file.len() - 32], true);
        file[at] ^= 1 << (at % 7 + 1);
    }
}

#[test]
fn invalid_contents_return_clear_errors() {
    let deletion = |revision| {
        vec![(
            schema::encode_position(Revision(revision), conclave_storage::types::Sub(0), mvcc::Kind::Delete),
            b"\x0a\x01k".to_vec(),
        )]
    };
    let version = vec![(schema::STORAGE_VERSION.to_vec(), b"3.8.0".to_vec())];
    for (buckets, expected) in [
        ([(&b"logs"[..], vec![]), (schema::META, vec![])], "not an etcd snapshot"),
        ([(schema::KEY, vec![]), (schema::META, version)], "the schema of etcd 3.8.0"),
        ([(schema::KEY, deletion(3)), (schema::META, vec![])], "missing after revision 1"),
        ([(schema::KEY, deletion(2)), (schema::META, vec![])], "deletes a key that does not exist"),
    ] {
        let rejection = import(&bolt(&buckets), true).err().unwrap().to_string();
        assert!(rejection.contains(expected), "{rejection}");
    }
}
