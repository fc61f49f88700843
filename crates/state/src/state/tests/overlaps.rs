//! Overlapping compares and deletes share their scans. The results must equal those of evaluating each one separately.

use std::collections::BTreeMap;

use conclave_wire::etcdserverpb::response_op::Response;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::world::{World, small};
use crate::state::Reply;

const KEYS: u32 = 60;

/// A range as text, and the numbers of the keys that it covers.
fn range(rng: &mut ChaCha8Rng) -> (String, std::ops::Range<u32>) {
    let (from, to) = (rng.random_range(0..KEYS), rng.random_range(0..KEYS));
    match rng.random_range(0..8) {
        0 => (format!("k{from:02}"), from..from + 1),
        1 => (format!("k{from:02}.."), from..KEYS),
        2 | 3 => (format!("k{from:02}..k{to:02}"), from..to),
        _ => (format!("k{from:02}..k{:02}", from + to % 5), from..from + to % 5),
    }
}

#[test]
fn shared_scans_give_the_results_of_separate_ones() {
    for seed in 0..100 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut world, mut before) = (World::new(small()), BTreeMap::<u32, [i32; 2]>::new());
        for _ in 0..seed {
            let (key, value) = (rng.random_range(0..KEYS), rng.random_range(1..4));
            world.run(&format!("put k{key:02} {value}"));
            before.insert(key, [value, before.get(&key).map_or(1, |[_, version]| version + 1)]);
        }
        let (mut now, mut ops, mut expected) = (before.clone(), Vec::new(), Vec::new());
        for _ in 0..40 {
            let (text, keys) = range(&mut rng);
            let (target, result, operand) = (rng.random_range(0..2), rng.random_range(0..4), rng.random_range(0..5));
            let holds = |field: i32| [field == operand, field != operand, field < operand, field > operand][result];
            let fields: Vec<_> = keys.filter_map(|key| before.get(&key)).map(|fields| fields[target]).collect();
            let held = if fields.is_empty() { target == 1 && holds(0) } else { fields.into_iter().all(holds) };
            let (target, result) = (["value", "version"][target], ["=", "!=", "<", ">"][result]);
            ops.push(format!("{{ if {text}.{target}{result}{operand} then get x }}"));

            let ((text, keys), put) = (range(&mut rng), rng.random_range(0..KEYS));
            expected.extend([i64::from(held), keys.map(|key| i64::from(now.remove(&key).is_some())).sum()]);
            now.insert(put, [0, 0]);
            ops.push(format!("del {text} ; put k{put:02} 0"));
        }
        let Reply::Txn(reply) = world.run(&format!("txn then {}", ops.join(" ; "))) else { panic!("a transaction") };
        let results = reply.responses.into_iter().filter_map(|op| match op.response? {
            Response::ResponseTxn(nested) => Some(i64::from(nested.succeeded)),
            Response::ResponseDeleteRange(delete) => Some(delete.deleted),
            _ => None,
        });
        assert_eq!(results.collect::<Vec<_>>(), expected, "seed {seed}");
    }
}
