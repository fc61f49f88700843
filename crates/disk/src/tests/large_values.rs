//! Tests the optional families, and the disk space of large values.

use std::{fs, ops::Range};

use conclave_storage::{
    engine::{Batch, CompactionRange, Engine, Family, Key, Read, ValueId},
    types::{Revision, Sub},
};

use super::{defragment::noise, small};
use crate::families;

fn value(revision: i64, bytes: u32) -> Key<'static> {
    Key::Val(ValueId { revision: Revision(revision), sub: Sub(0), bytes })
}

fn put(engine: &Engine, revisions: Range<i64>, bytes: u32) {
    let mut batch = Batch::new(engine.view());
    revisions.for_each(|revision| batch.put(&value(revision, bytes), noise(revision.unsigned_abs(), bytes as usize)));
    engine.write(batch);
    engine.flush();
}

fn delete(engine: &Engine, revisions: Range<i64>, bytes: u32) {
    let mut batch = Batch::new(engine.view());
    revisions.for_each(|revision| batch.delete(&value(revision, bytes)));
    engine.write(batch);
    engine.flush();
}

#[test]
fn an_optional_family_exists_only_after_its_first_write() {
    let dir = tempfile::tempdir().unwrap();
    let optional = || families::existing(dir.path()).unwrap().into_iter().filter(|family| family.is_optional());
    let engine = crate::open(dir.path(), &small()).unwrap();
    let before = engine.view();
    assert!(before.get(&value(2, 9)).is_none() && !before.scan(Family::Zk, b"", None).valid());
    engine.rewrite_history(Revision(5));
    engine.flush();
    assert_eq!(optional().count(), 0);
    put(&engine, 2..3, 9);
    assert_eq!((optional().collect::<Vec<_>>(), before.get(&value(2, 9))), (vec![Family::Val], None));
    drop((before, engine));
    for reopened in [crate::open_read_only(dir.path(), &small(), dir.path()), crate::open(dir.path(), &small())] {
        assert_eq!(reopened.unwrap().view().get(&value(2, 9)), Some(noise(2, 9)));
    }
}

#[test]
fn a_few_deleted_values_are_reclaimed_if_they_hold_many_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    put(&engine, 2..202, 4_000);
    put(&engine, 202..204, 400_000);
    assert!((1_600_000..1_700_000).contains(&engine.logical_bytes()));
    delete(&engine, 2..4, 4_000);
    assert!(engine.stale(Revision(204)).iter().all(|range| range.family != Family::Val));
    delete(&engine, 202..204, 400_000);
    engine.rewrite_history(Revision(205));
    assert!((790_000..850_000).contains(&engine.size().on_disk), "{:?}", engine.size());
}

#[test]
fn unused_memtable_space_does_not_count_after_an_implicit_flush() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    let write = |revision: i64| {
        let mut batch = Batch::new(engine.view());
        batch.put(&value(revision, 400_000), noise(revision.unsigned_abs(), 400_000));
        for key in [Key::Cur(b"key"), Key::Log { revision: Revision(revision), sub: Sub(0) }, Key::Count(b"key")] {
            batch.put(&key, noise(1, 3_000));
        }
        engine.write(batch);
    };

    write(2);
    engine.compact(&CompactionRange { family: Family::Val, from: None, to: None, bytes: 0 });
    write(3);
    let counted = engine.logical_bytes();
    assert!((800_000..840_000).contains(&counted), "{counted}");
}

#[test]
fn disk_use_follows_the_live_values_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let open = || crate::open(dir.path(), &small()).unwrap();
    put(&open(), 10..20, 20_000);
    for first in (20..70).step_by(10) {
        put(&open(), first..first + 10, 20_000);
        delete(&open(), first - 10..first, 20_000);
        let engine = open();
        engine.rewrite_history(Revision(first + 10));
        assert!((200_000..220_000).contains(&engine.size().on_disk), "{:?}", engine.size());
    }
}

#[test]
fn the_scrub_finds_a_corrupt_large_value() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    put(&engine, 2..3, 100_000);
    let scrub = || engine.scrub().unwrap().step(&mut |_| true);
    assert_eq!(scrub(), Ok(()));
    let mut files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
    let table = files.find(|path| path.extension().is_some_and(|extension| extension == "sst")).unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[50_000] ^= 1;
    fs::write(&table, bytes).unwrap();
    assert!(scrub().is_err());
}
