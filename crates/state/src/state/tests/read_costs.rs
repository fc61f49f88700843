//! The cost of reads is linear. Each case runs on 1, 10 and 100 times a base number of keys, and counts the bytes that it
//! reads from the engine.

use conclave_storage::{
    engine::MemoryEngine,
    types::{LeaseId, Revision},
};
use conclave_wire::{conclave::raft::v1::command::Kind, etcdserverpb as pb};

use super::world::{World, all_keys, parse};
use crate::{
    lease,
    mvcc::{self, Query},
    state::{State, query, range_reply, read_txn, writer::Limits},
};

/// `read` gets a store with `size` keys on lease 1, and a past revision that has them all. It returns how many it found.
fn assert_linear(read: impl Fn(&World, usize, Revision) -> usize) {
    let costs = [10_usize, 100, 1000].map(|size| {
        let engine = MemoryEngine::new(0);
        let mut world = World::with_engine(engine.clone().into(), Limits::default());
        world.run("grant 1 5000");
        for n in 0..size {
            world.run(&format!("put k{n:05} v lease=1"));
        }
        let past = world.view().position.revision;
        world.run("put k00000 w lease=1");
        // Start with empty caches, which would otherwise serve all gets of the smallest size.
        world.state = State::open_with(engine.clone().into(), Limits::default());
        let before = engine.bytes_read();
        assert_eq!(read(&world, size, past), size);
        engine.bytes_read() - before
    });
    assert!(costs[0] > 0 && costs[1] <= 15 * costs[0] && costs[2] <= 15 * costs[1], "bytes read: {costs:?}");
}

fn list() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn range(world: &World, request: &pb::RangeRequest) -> pb::RangeResponse {
    let view = world.view();
    range_reply(&view.view, view.position, &query(request).expect("valid options")).expect("a readable revision")
}

#[test]
fn plain_sorted_and_filtered_ranges_are_linear_in_keys() {
    let sorted = pb::RangeRequest { sort_order: 2, ..list() };
    for request in [list(), sorted, pb::RangeRequest { min_mod_revision: 1, ..list() }] {
        assert_linear(|world, _, _| range(world, &request).kvs.len());
        assert_linear(|world, _, past| {
            range(world, &pb::RangeRequest { revision: past.0, ..request.clone() }).kvs.len()
        });
    }
}

#[test]
fn a_streamed_range_is_linear_in_chunks() {
    assert_linear(|world, _, revision| {
        let (view, mut keys) = (world.view(), 0_usize);
        let mut rest = Query { revision, limit: 5, ..Query::all(all_keys()) };
        loop {
            let next =
                mvcc::read_chunk(&view.view, view.position, &rest, &mut |_| keys += 1).expect("a readable revision");
            let Some(next) = next else { return keys };
            rest.range = rest.range.at_or_above(next);
        }
    });
}

#[test]
fn a_read_only_txn_is_linear_in_compares_and_gets() {
    assert_linear(|world, size, _| {
        let compares: Vec<String> = (0..size).map(|n| format!("k{n:05}..l.value!={n}")).collect();
        let gets: Vec<String> = (0..size).map(|n| format!("get k{n:05}")).collect();
        let command = parse(&format!("txn if {} then {}", compares.join(" & "), gets.join(" ; ")));
        let Kind::Txn(txn) = command else { panic!("not a transaction") };
        read_txn(&world.state.published(), &world.view(), &txn, usize::MAX).expect("it fits").responses.len()
    });
}

#[test]
fn listing_lease_keys_is_linear() {
    assert_linear(|world, _, _| {
        let (view, mut from, mut count) = (world.view(), Vec::<u8>::new(), 0_usize);
        loop {
            let keys = lease::attached_keys(&view.view, &[LeaseId(1)], &from, 5);
            let Some((_, last)) = keys.last() else { return count };
            from = [&last[..], &[0]].concat();
            count += keys.len();
        }
    });
}

#[test]
fn watch_catch_up_is_linear_in_revisions() {
    assert_linear(|world, _, past| {
        let (view, mut from, mut count) = (world.view(), Revision(2), 0_usize);
        while from <= past {
            let chunk = mvcc::feed(&view.view, view.position, from, 1).expect("nothing is compacted");
            count += chunk.changes.iter().filter(|(revision, _)| *revision <= past).count();
            from = chunk.next;
        }
        count
    });
}

#[test]
fn an_etcd_snapshot_reads_each_compacted_key_once() {
    let engine = MemoryEngine::new(0);
    let mut world = World::with_engine(engine.clone().into(), Limits::default());
    for n in 0..500 {
        world.run(&format!("put k{:03} {}", n * 7 % 500, "v".repeat(200)));
    }
    world.run("compact 501");
    let (view, before) = (world.engine.view(), engine.bytes_read());
    let point = crate::state::Point::of_view(&view).expect("entries were applied");
    let export = crate::etcd_file::Measurement::new(view, point, &std::env::temp_dir()).finish();
    export.write(&mut std::io::sink()).expect("a sink takes everything");
    let per_key = (engine.bytes_read() - before) / 500;
    assert!((200..250).contains(&per_key), "{per_key} bytes per key");
}
