//! The total of a limited range is exact, and costs little once the range has been counted.

use std::collections::VecDeque;

use conclave_storage::{engine::MemoryEngine, types::Revision};
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::world::World;
use crate::{
    mvcc::{KeyRange, Query, ReadView},
    state::{range_reply, writer::Limits},
};

fn read(view: &ReadView, query: &Query) -> pb::RangeResponse {
    range_reply(&view.view, view.position, query).expect("a readable revision")
}

fn limited(from: &'static str, to: &'static str, limit: usize) -> Query {
    Query { limit, ..Query::all(KeyRange::parse(&from.into(), &to.into())) }
}

/// Reads a page and moves `query` to the next one, as Kubernetes does.
fn next_page(view: &ReadView, query: &mut Query) -> pb::RangeResponse {
    let page = read(view, query);
    if let Some(last) = page.kvs.last() {
        query.range = query.range.at_or_above([&last.key[..], &[0]].concat().into());
    }
    page
}

fn filled(keys: usize) -> (MemoryEngine, World) {
    let engine = MemoryEngine::new(0);
    let mut world = World::with_engine(engine.clone().into(), Limits::default());
    for n in 0..keys {
        world.run(&format!("put k{n:04} v"));
    }
    (engine, world)
}

#[test]
fn totals_match_a_full_walk_in_old_and_new_views() {
    for seed in 0..4 {
        let (mut rng, (_, mut world), mut views) = (ChaCha8Rng::seed_from_u64(seed), filled(30), VecDeque::new());
        for step in 0..300 {
            let (key, before) = (rng.random_range(0..40), world.view().position);
            world.run(&match rng.random_range(0..20) {
                0 if before.revision > before.compacted => format!("compact {}", before.revision),
                1..3 => format!("del k{key:04}..k{:04}", key + 4),
                3..8 => format!("txn then put k{key:04} v ; del k{:04} ; put k{:04} v", key + 1, key + 2),
                _ => format!("put k{key:04} v"),
            });
            let compacted = world.view().position.compacted;
            world.engine.flush();
            world.engine.drop_history(compacted);
            views.push_front(world.view());
            views.truncate(6);
            for (from, to) in [("\0", "\0"), ("k0010", "k0030"), ("k0010", "l")] {
                let view = &views[rng.random_range(0..views.len())];
                let past = Revision(view.position.revision.0 - rng.random_range(0..3));
                let revision = if past >= compacted && rng.random() { past } else { Revision(0) };
                let mut query =
                    Query { revision, count_only: rng.random_ratio(1, 4), ..limited(from, to, rng.random_range(1..4)) };
                for _ in 0..3 {
                    let all = read(view, &Query { limit: 0, count_only: false, ..query.clone() }).kvs;
                    assert_eq!(next_page(view, &mut query).count, all.len() as i64, "seed {seed}, step {step}");
                }
            }
        }
    }
}

#[test]
fn a_repeated_limited_range_reads_only_its_page_and_the_changes() {
    let (engine, mut world) = filled(900);
    let query = limited("k", "l", 5);
    read(&world.view(), &query);
    for n in 1..=50 {
        world.run("put k0500 w");
        world.run(&format!("del k{n:04}"));
        let before = engine.bytes_read();
        assert_eq!(read(&world.view(), &query).count, 900 - n);
        let bytes = engine.bytes_read() - before;
        assert!(bytes < 500, "read {n} took {bytes} bytes");
    }
}

#[test]
fn late_pages_at_a_past_revision_cost_no_more_than_early_ones() {
    let (engine, mut world) = filled(2_010);
    let mut query = Query { revision: world.view().position.revision, ..limited("k", "l", 2) };
    let costs: Vec<_> = (0..1_000)
        .map(|page| {
            world.run(&format!("put k9{page:03} v"));
            let before = engine.bytes_read();
            assert_eq!(next_page(&world.view(), &mut query).count, 2_010 - 2 * page);
            engine.bytes_read() - before
        })
        .collect();
    assert!(costs[1..].iter().all(|bytes| *bytes < costs[0].min(200)), "bytes per page: {costs:?}");
}
