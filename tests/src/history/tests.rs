use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::{Event, KeyValue, event::EventType};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    Call, CommittedHistory, LEASED, Op, OpResult, Outcome, Summary, check,
    model::{Valid, valid},
    mutations::MUTATIONS,
};

/// Valid histories that must be accepted.
const HISTORIES: u64 = 10_000;
/// One in this many histories gets every mutation.
const MUTATED_ONE_IN: u64 = 10;

fn verify(history: &Valid) -> Result<Summary, String> {
    check(&history.ops, &CommittedHistory::new(&history.events)?)
}

#[test]
fn valid_histories_pass_and_falsified_ones_fail() {
    let (mut all, mut mutated) = (Summary::default(), BTreeMap::<&str, usize>::new());
    for seed in 0..HISTORIES {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let requests = rng.random_range(20..80);
        let history = valid(requests, &mut rng);
        all.add(verify(&history).unwrap_or_else(|reason| panic!("seed {seed}: {reason}\n{history:#?}")));
        if seed % MUTATED_ONE_IN != 0 || history.events.is_empty() {
            continue;
        }
        for (name, mutate) in MUTATIONS {
            let mut lie = history.clone();
            if mutate(&mut lie, &mut rng).is_some() {
                assert!(verify(&lie).is_err(), "seed {seed}: {name} was accepted\n{lie:#?}");
                *mutated.entry(name).or_default() += 1;
            }
        }
    }
    println!("{all:?}\n{mutated:#?}");
    assert!(MUTATIONS.iter().all(|(name, _)| mutated.get(name).is_some_and(|times| *times >= 100)), "{mutated:#?}");
    let Summary { done, rejected, unknown, unknown_effective, writes, txns_failed, reads, stale_reads } = all;
    let rare =
        [done, rejected, unknown - unknown_effective, unknown_effective, writes, txns_failed, reads, stale_reads];
    assert!(rare.iter().all(|times| *times > 1_000), "{all:?}");
}

#[test]
fn a_long_valid_history_is_accepted() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let history = valid(20_000, &mut rng);
    verify(&history).expect("it is valid");
}

/// Builds a history where two keys are deleted in one unclaimed revision.
fn deleted_together(prefix: &str) -> Valid {
    let (mut events, mut ops) = (Vec::new(), Vec::new());
    for (n, revision) in (2..4).enumerate() {
        let (key, value) = (Bytes::from(format!("{prefix}{n}")), Bytes::from(format!("v{n}")));
        let put = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        let deleted = KeyValue { key: key.clone(), mod_revision: 4, ..KeyValue::default() };
        events.insert(n, Event { r#type: EventType::Put.into(), kv: Some(put), prev_kv: None });
        events.push(Event { r#type: EventType::Delete.into(), kv: Some(deleted), prev_kv: None });
        let called = 10 * n as u64;
        let outcome = Outcome::Done { returned: called + 5, revision, response: OpResult::Put { prev: None } };
        ops.push(Op { client: 0, member: 0, called, call: Call::Put { key: key.clone(), value }, outcome });
        let call = Call::Delete { key };
        ops.push(Op { client: 1, member: 0, called: 0, call, outcome: Outcome::Unknown });
    }
    Valid { ops, events }
}

#[test]
fn only_leased_keys_may_vanish_without_a_request() {
    verify(&deleted_together(LEASED)).expect("two leases expired");
    let reason = verify(&deleted_together("k/")).expect_err("no request deletes both keys");
    assert!(reason.starts_with("no request explains revision 4"), "{reason}");
}
