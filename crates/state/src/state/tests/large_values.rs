//! Compares a state that stores large values once with one that stores them inline.

use std::panic::{AssertUnwindSafe, catch_unwind};

use conclave_storage::{
    engine::{Batch, Family, Key, MemoryEngine},
    types::{MemberId, Revision, Term},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    model::random_command,
    world::{World, dump, parse},
};
use crate::{
    members::Member,
    mvcc::{self, LARGE_VALUE_BYTES, LARGE_VALUE_LEVEL},
    state::{Applied, BootstrapParams, Committed, Events, State, writer::Limits},
};

const RELEASE: Kind = Kind::ReleaseValues(entry::ReleaseValues {});

fn limits() -> Limits {
    Limits { released_values: 2, ..Limits::default() }
}

fn enlarge(put: &mut pb::PutRequest, rng: &mut ChaCha8Rng) {
    if !put.ignore_value && rng.random_ratio(3, 4) {
        put.value = vec![rng.random::<u8>(); LARGE_VALUE_BYTES + rng.random_range(0..4) - 1].into();
    }
}

fn enlarge_all(txn: &mut pb::TxnRequest, rng: &mut ChaCha8Rng) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestPut(put)) => enlarge(put, rng),
            Some(Request::RequestTxn(nested)) => enlarge_all(nested, rng),
            _ => {}
        }
    }
}

fn command(rng: &mut ChaCha8Rng, revision: Revision) -> Kind {
    let mut kind = match rng.random_range(0..20) {
        0 => RELEASE,
        1 => Kind::Compact(entry::Compact { revision: revision.0 - rng.random_range(0..3), automatic: false }),
        2 => parse("txn then put twice v ; del t.. prev"),
        _ => random_command(rng),
    };
    match &mut kind {
        Kind::Put(put) => enlarge(put, rng),
        Kind::Txn(txn) => enlarge_all(txn, rng),
        _ => {}
    }
    kind
}

fn put_large(world: &mut World, bytes: usize) {
    let put = pb::PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() };
    world.apply_with(Kind::Put(put), |header| header.required_level = LARGE_VALUE_LEVEL).reply.unwrap();
}

fn values(world: &World) -> usize {
    let view = world.view();
    mvcc::check_large_values(&view.view, view.position.compacted).unwrap()
}

/// All readable history, and its hash.
fn history(world: &World) -> (Vec<(Revision, Vec<mvcc::Change>)>, mvcc::HashKv) {
    let view = world.view();
    let (read, at) = (&view.view, view.position);
    (mvcc::feed(read, at, at.compacted, usize::MAX).unwrap().changes, mvcc::hash_kv(read, at, Revision(0)).unwrap())
}

fn events(applied: &Applied) -> &[mvcc::Change] {
    if let Events::Changes(changes) = &applied.effects.events { changes } else { &[] }
}

/// Applies the entry with a crash after `writes` tiny batches, and again after the restart.
fn apply_across_crash(world: &World, entry: &Committed, writes: u32) {
    let open = |dies_after| State::open_with(world.engine.clone(), Limits { batch_bytes: 1, dies_after, ..limits() });
    if catch_unwind(AssertUnwindSafe(|| open(Some(writes)).apply(vec![entry.clone()]).unwrap())).is_err() {
        open(None).apply(vec![entry.clone()]).unwrap();
    }
}

#[test]
fn separated_values_read_like_inline_ones_across_compactions_and_crashes() {
    let mut unfinished_releases = 0;
    for seed in 0..8 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let [mut inline, mut separated, crashing] = [(); 3].map(|()| World::new(limits()));
        for step in 0..200 {
            let kind = command(&mut rng, inline.view().position.revision);
            let mut entry = inline.committed(kind, "", Term(1));
            let expected = inline.apply_committed(entry.clone());
            // The first entries predate the upgrade.
            if step > 30 {
                entry.entry.as_mut().unwrap().header.as_mut().unwrap().required_level = LARGE_VALUE_LEVEL;
            }
            apply_across_crash(&crashing, &entry, rng.random_range(1..4));
            let found = separated.apply_committed(entry);
            assert_eq!((&found.reply, events(&found)), (&expected.reply, events(&expected)), "seed {seed}");
            values(&separated);
            if step % 10 == 0 || found.effects.compacted.is_some() {
                assert!(history(&separated) == history(&inline), "seed {seed}, step {step}");
            }
            unfinished_releases += u32::from(mvcc::pending_release(&separated.view().view).is_some());
        }
        assert!(dump(&crashing.engine.view()) == dump(&separated.engine.view()), "seed {seed}");
        assert!(dump(&inline.engine.view()).iter().all(|(family, ..)| !family.is_optional()));
    }
    assert!(unfinished_releases > 0);
}

#[test]
fn a_compaction_releases_values_in_bounded_steps_and_old_views_keep_them() {
    let mut world = World::new(limits());
    put_large(&mut world, 5_000);
    let old = world.view();
    (0..5).for_each(|_| put_large(&mut world, 4_000));
    let remaining = [parse("compact 7"), RELEASE, RELEASE, RELEASE].map(|kind| {
        world.apply(kind).reply.unwrap();
        (values(&world), mvcc::pending_release(&world.view().view).is_some())
    });
    assert_eq!(remaining, [(4, true), (2, true), (1, false), (1, false)]);
    assert_eq!(mvcc::get(&old.view, b"k").unwrap().value.len(), 5_000);
}

#[test]
fn a_new_cluster_releases_the_values_of_dropped_history() {
    let mut world = World::new(limits());
    (0..5).for_each(|_| put_large(&mut world, 4_000));
    let member = Member::initial(MemberId(1), Vec::new());
    world.state.rebootstrap(&BootstrapParams { members: vec![member], bump: crate::bump::Bump::By(10) });
    assert_eq!(values(&world), 1);
}

#[test]
fn a_value_is_stored_once_and_revision_compares_do_not_read_it() {
    let memory = MemoryEngine::new(0);
    let mut world = World::with_engine(memory.clone().into(), limits());
    (0..10).for_each(|_| put_large(&mut world, 100_000));
    assert!((1_000_000..1_010_000).contains(&world.engine.size().on_disk));
    assert!((1_000_000..1_010_000).contains(&world.engine.logical_bytes()));
    let before = memory.bytes_read();
    world.run("txn if k.version=10 then get k.. keys ; put other 1");
    assert!(memory.bytes_read() - before < 5_000);
}

#[test]
fn the_check_finds_missing_and_leaked_values() {
    let mut world = World::new(limits());
    (0..2).for_each(|_| put_large(&mut world, 4_000));
    let records = dump(&world.engine.view());
    let found = records.iter().filter(|(family, ..)| matches!(family, Family::Val | Family::Superseded));
    let failures = found.filter(|(family, key, _)| {
        let mut damaged = Batch::new(world.engine.view());
        damaged.delete(&Key::decode(*family, key).unwrap());
        mvcc::check_large_values(&damaged, Revision::NEVER).is_err()
    });
    assert_eq!(failures.count(), 3);
}
