//! Tests the search on valid histories and on mutated, invalid ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{super::model::valid, Call, Op, OpResult, Outcome, Time, Txn, WINDOW, check};

type Mutation = fn(&mut Vec<Op>, &mut ChaCha8Rng) -> Option<()>;

const MUTATIONS: &[(&str, Mutation)] = &[
    ("a value was never written", |ops, rng| {
        let n = pick(ops, rng, |op| first_kv(op).is_some())?;
        first_kv_mut(&mut ops[n])?.value = "nowhere".into();
        Some(())
    }),
    ("a refused write is seen", |ops, rng| {
        let n = pick(ops, rng, |op| value(op).is_some_and(|value| ops.iter().any(|other| observes(other, value))))?;
        ops[n].outcome = Outcome::Rejected;
        Some(())
    }),
    ("a value is seen before it was written", |ops, rng| {
        let n = pick(ops, rng, |op| value(op).is_some_and(|value| ops.iter().any(|other| observes(other, value))))?;
        let value = value(&ops[n])?.clone();
        let seen = ops.iter().filter(|other| observes(other, &value)).filter_map(returned).min()?;
        ops[n].called = seen + 1;
        if let Outcome::Done { returned, .. } = &mut ops[n].outcome {
            *returned = (*returned).max(seen + 2);
        }
        Some(())
    }),
    ("two writes replace the same value", |ops, rng| {
        let n = pick(ops, rng, |op| replaced(op).is_some())?;
        let before = replaced(&ops[n])?.clone();
        let m = pick(ops, rng, |op| replaced(op).is_some_and(|kv| kv.key == before.key && kv.value != before.value))?;
        *first_kv_mut(&mut ops[m])? = before;
        Some(())
    }),
    ("a read returns a value replaced before its call", |ops, rng| {
        let gone =
            |op: &Op, read: &Op| replaced(op).is_some() && returned(op) < Some(read.called) && on_one_key(op, read);
        let n = pick(ops, rng, |read| ops.iter().any(|op| gone(op, read)))?;
        let before = ops.iter().find(|op| gone(op, &ops[n])).and_then(replaced)?.clone();
        let Outcome::Done { response: OpResult::Read { kvs }, .. } = &mut ops[n].outcome else { return None };
        *kvs = vec![before];
        Some(())
    }),
    ("a transaction failed though its compare held", |ops, rng| {
        let n = pick(ops, rng, |op| failed(op).is_some())?;
        let found = failed(&ops[n])?.map_or(0, |kv| kv.mod_revision);
        let Call::Txn(txn) = &mut ops[n].call else { return None };
        txn.mod_revision = found;
        Some(())
    }),
    ("an acknowledged write is lost", |ops, rng| {
        let at = after(ops, rng)?;
        ops.extend([put("y1", "y1", at, at + 2), read("y", "z", &[], at + 3, at + 4)]);
        Some(())
    }),
    ("half a transaction is seen", |ops, rng| {
        let at = after(ops, rng)?;
        let puts = ["y1", "y2"].map(|key| (Bytes::from(key), Bytes::from(key))).to_vec();
        let txn = Call::Txn(Txn { key: "y1".into(), mod_revision: 0, puts, delete: None });
        let done = OpResult::Txn { succeeded: true, found: None };
        ops.extend([op(txn, done, at, at + 9), read("y", "z", &["y2"], at + 1, at + 8)]);
        Some(())
    }),
    ("a transaction's put is seen without its delete", |ops, rng| {
        let at = after(ops, rng)?;
        let puts = vec![("y2".into(), "y2".into())];
        let txn = Call::Txn(Txn { key: "y2".into(), mod_revision: 0, puts, delete: Some("y1".into()) });
        let done = OpResult::Txn { succeeded: true, found: None };
        let both = read("y", "z", &["y1", "y2"], at + 3, at + 8);
        ops.extend([put("y1", "y1", at, at + 1), op(txn, done, at + 2, at + 9), both]);
        Some(())
    }),
    ("two readers see two writes in different orders", |ops, rng| {
        let at = after(ops, rng)?;
        let writes = ["y1", "y2"].map(|key| put(key, key, at, at + 9));
        let reads = ["y1", "y2"].map(|key| read("y", "z", &[key], at + 1, at + 8));
        ops.extend(writes.into_iter().chain(reads));
        Some(())
    }),
    ("a key is there again after its delete", |ops, rng| {
        let at = after(ops, rng)?;
        let delete =
            op(Call::Delete { key: "y1".into() }, OpResult::Delete { prev: Some(kv("y1", "y1")) }, at + 2, at + 3);
        ops.extend([put("y1", "y1", at, at + 1), delete, read("y", "z", &["y1"], at + 4, at + 5)]);
        Some(())
    }),
];

fn pick(ops: &[Op], rng: &mut impl Rng, of: impl Fn(&Op) -> bool) -> Option<usize> {
    let all: Vec<_> = (0..ops.len()).filter(|n| of(&ops[*n])).collect();
    (!all.is_empty()).then(|| all[rng.random_range(0..all.len())])
}

/// A moment within the history.
fn after(ops: &[Op], rng: &mut impl Rng) -> Option<Time> {
    Some(ops[rng.random_range(0..ops.len())].called)
}

fn returned(op: &Op) -> Option<Time> {
    if let Outcome::Done { returned, .. } = op.outcome { Some(returned) } else { None }
}

/// The value of a put that may have been done.
fn value(op: &Op) -> Option<&Bytes> {
    match &op.call {
        Call::Put { value, .. } if !matches!(op.outcome, Outcome::Rejected) => Some(value),
        _ => None,
    }
}

/// Returns the previous key-value in a put's response.
fn replaced(op: &Op) -> Option<&KeyValue> {
    match &op.outcome {
        Outcome::Done { response: OpResult::Put { prev }, .. } => prev.as_ref(),
        _ => None,
    }
}

fn failed(op: &Op) -> Option<Option<&KeyValue>> {
    match &op.outcome {
        Outcome::Done { response: OpResult::Txn { succeeded: false, found }, .. } => Some(found.as_ref()),
        _ => None,
    }
}

/// Returns the first key-value of a response about the current state.
fn first_kv(op: &Op) -> Option<&KeyValue> {
    let now = !matches!(op.call, Call::Read { linearizable: false, .. } | Call::Read { at: 1.., .. });
    super::returned_kvs(op).first().filter(|_| now)
}

fn first_kv_mut(op: &mut Op) -> Option<&mut KeyValue> {
    let Outcome::Done { response, .. } = &mut op.outcome else { return None };
    match response {
        OpResult::Read { kvs } => kvs.first_mut(),
        OpResult::Put { prev: kv } | OpResult::Delete { prev: kv } | OpResult::Txn { found: kv, .. } => kv.as_mut(),
    }
}

fn observes(op: &Op, value: &Bytes) -> bool {
    first_kv(op).is_some_and(|kv| kv.value == *value)
}

/// A read of the key that a put wrote, and of no other.
fn on_one_key(op: &Op, read: &Op) -> bool {
    let Call::Put { key, .. } = &op.call else { return false };
    let one = matches!(&read.call, Call::Read { from, to, linearizable: true, at: 0 } if from == key && to.is_empty());
    one && returned(read).is_some()
}

fn kv(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned().into(), value: value.to_owned().into(), mod_revision: -1, ..KeyValue::default() }
}

fn op(call: Call, response: OpResult, called: Time, returned: Time) -> Op {
    Op { client: 0, member: 0, called, call, outcome: Outcome::Done { returned, revision: -1, response } }
}

fn put(key: &str, value: &str, called: Time, returned: Time) -> Op {
    let call = Call::Put { key: key.to_owned().into(), value: value.to_owned().into() };
    op(call, OpResult::Put { prev: None }, called, returned)
}

/// Builds a read of otherwise unused keys, whose values equal their names.
fn read(from: &str, to: &str, found: &[&str], called: Time, returned: Time) -> Op {
    let (from, to) = (from.to_owned().into(), to.to_owned().into());
    let kvs = found.iter().map(|key| kv(key, key)).collect();
    op(Call::Read { from, to, linearizable: true, at: 0 }, OpResult::Read { kvs }, called, returned)
}

#[test]
fn only_valid_histories_are_linearizable() {
    check_histories_and_mutations(0..100);
}

#[test]
#[ignore = "long: 10,000 histories"]
fn only_valid_histories_are_linearizable_in_many_seeds() {
    check_histories_and_mutations(100..10_300);
}

fn check_histories_and_mutations(seeds: std::ops::Range<u64>) {
    let required = seeds.clone().count() / 10;
    let mut mutated = BTreeMap::<&str, usize>::new();
    for seed in seeds {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let requests = rng.random_range(20..80);
        let history = valid(requests, &mut rng);
        check(&history.ops).unwrap_or_else(|reason| panic!("seed {seed}: {reason}\n{history:#?}"));
        for (name, lie) in MUTATIONS {
            let mut ops = history.ops.clone();
            if lie(&mut ops, &mut rng).is_some() {
                assert!(check(&ops).is_err(), "seed {seed}: {name} was accepted\n{ops:#?}");
                *mutated.entry(name).or_default() += 1;
            }
        }
    }
    println!("refused: {mutated:#?}");
    assert!(
        MUTATIONS.iter().all(|(name, _)| mutated.get(name).is_some_and(|times| *times >= required)),
        "{mutated:#?}"
    );
}

/// Covers requests that cross window edges, and old writes with unknown outcome.
#[test]
fn long_histories_are_checked_in_windows() {
    check_long_histories(3);
}

#[test]
#[ignore = "long: 20 long histories"]
fn long_histories_are_checked_in_windows_in_many_seeds() {
    check_long_histories(20);
}

fn check_long_histories(seeds: u64) {
    let mut rejected = 0;
    for seed in 0..seeds {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut ops = valid(10 * WINDOW, &mut rng).ops;
        let windows = check(&ops).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
        assert!(windows > 10, "{windows} windows");
        let (_, lie) = MUTATIONS[rng.random_range(0..MUTATIONS.len())];
        rejected += u64::from(lie(&mut ops, &mut rng).is_some() && check(&ops).is_err());
    }
    assert!(4 * rejected > 3 * seeds, "only {rejected} of {seeds} falsified long histories were rejected");
}

/// Both deletes cross an edge of the window that has the last read, and only the second explains that read.
#[test]
fn a_transaction_at_one_edge_does_not_hide_a_delete_at_the_other() {
    let txn = |key: &'static str, puts: &[&'static str], delete: Option<&'static str>, called, returned| {
        let puts = puts.iter().map(|key| (Bytes::from(*key), Bytes::from(*key))).collect();
        let call = Call::Txn(Txn { key: key.into(), mod_revision: 0, puts, delete: delete.map(Bytes::from) });
        op(call, OpResult::Txn { succeeded: true, found: None }, called, returned)
    };
    // Idle reads fill the time, so that the second window lasts from about 1,000 to 3,000.
    let mut ops: Vec<_> = (0..2 * WINDOW as Time).map(|n| read("x", "y", &[], 10 * n, 10 * n + 1)).collect();
    ops.extend([
        txn("a", &["a"], Some("c"), 902, 1_102),
        read("a", "b", &["a"], 1_202, 1_203),
        txn("b", &["b", "c"], None, 1_302, 1_303),
        op(Call::Delete { key: "c".into() }, OpResult::Delete { prev: Some(kv("c", "c")) }, 2_802, 3_102),
        read("c", "d", &[], 2_812, 2_813),
    ]);
    assert_eq!(check(&ops), Ok(4));
}
