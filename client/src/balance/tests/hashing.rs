use std::collections::BTreeMap;

use super::{balancer, equal_instances, fits, owner, weighted};
use crate::{
    balance::{Balancer, Instance, Method},
    hash::{fraction, ln, xxh64},
};

/// Made with the reference implementation of xxHash.
#[test]
fn xxh64_matches_the_reference() {
    let long = (0..100).collect::<Vec<u8>>();
    for (input, seed, expected) in [
        (b"".as_slice(), 0, 0xef46_db37_51d8_e999),
        (b"", 1, 0xd5af_ba13_36a3_be4b),
        (b"a", 0, 0xd24e_c4f1_a98c_6e5b),
        (b"abc", u64::MAX, 0x2830_6e58_9cc0_2176),
        (b"conclave", 0, 0x34a0_5e41_b47f_e811),
        (b"Nobody inspects the spammish repetition", 0, 0xfbce_a83c_8a37_8bf1),
        (&long, 0, 0x6ac1_e580_3216_6597),
        (&long, 1, 0x3d19_a3a2_098a_7023),
        (&long, u64::MAX, 0x09a9_91a0_91c9_f6d7),
    ] {
        assert_eq!(xxh64(input, seed), expected, "{input:?} with seed {seed}");
    }
}

#[test]
fn logarithms_are_right_and_finite() {
    for hash in (0..100_000).map(|n: u64| xxh64(&n.to_le_bytes(), 0)).chain([0, 1, u64::MAX, 1 << 63]) {
        let x = fraction(hash);
        assert!(x > 0.0 && x < 1.0 && ln(x) < 0.0, "{x}");
        assert!((ln(x) / x.ln() - 1.0).abs() < 1e-15, "ln {x} is {} and not {}", ln(x), x.ln());
    }
}

/// Checks the owners of 40 keys against an independent implementation of the documented algorithm. A failure means that
/// client versions disagree: fix the code, never the expected values.
#[test]
fn key_placement_is_stable() {
    let mut set = weighted(&[("a", 1), ("b", 1), ("c", 2), ("d", 3), ("e", 5)]);
    for _ in 0..set.len() {
        set.rotate_left(1);
        for (method, expected) in [
            (Method::Ring, "dddaedaeedbedaabdeeeaeeaeedcacecadcbeeed"),
            (Method::BoundedRing { epsilon: 10.0 }, "dddaedaeedbedaabdeeeaeeaeedcacecadcbeeed"),
            (Method::Rendezvous, "cdbcccddceddeecceeeeedadeeaeebdededadeeb"),
        ] {
            let mut balancer = balancer(method, 0, set.clone());
            let owners = (0..40).map(|key| owner(&mut balancer, key)).collect::<String>();
            assert_eq!(owners, expected, "{method:?}, in whatever order the set is named");
        }
    }
}

const KEYS: usize = 20_000;

fn owners(balancer: &mut Balancer) -> Vec<String> {
    (0..KEYS).map(|key| owner(balancer, key)).collect()
}

/// Returns the mean and maximum ratio of moved keys to the ideal, as each of 20 instances joins and leaves a set of
/// ten.
fn movement(method: Method) -> (f64, f64) {
    let mut balancer = balancer(method, 0, equal_instances(10));
    let before = owners(&mut balancer);
    let moved = (0..20).map(|n| {
        let new_member = format!("newcomer-{n}");
        let mut set = equal_instances(10);
        set.push(Instance::new(&*new_member));
        balancer.update(set).expect("a valid set");
        let joined = owners(&mut balancer);
        balancer.update(equal_instances(10)).expect("a valid set");
        assert!(owners(&mut balancer) == before, "all is as it was");
        let moved = before.iter().zip(&joined).filter(|(before, joined)| before != joined);
        let moved = moved.map(|(_, joined)| assert_eq!(*joined, new_member, "a key moved between others")).count();
        moved as f64 / (KEYS as f64 / 11.0)
    });
    let moved = moved.collect::<Vec<_>>();
    (moved.iter().sum::<f64>() / 20.0, moved.iter().copied().fold(0.0, f64::max))
}

#[test]
fn only_keys_of_added_or_removed_instances_move() {
    for method in [Method::Ring, Method::Rendezvous] {
        let (mean, max) = movement(method);
        println!("{method:?}: {mean:.3} times the ideal, at most {max:.3}");
        assert!(mean <= 1.03 && max <= 1.1, "{method:?}: {mean} times the ideal, at most {max}");
    }
}

/// Keys map as if an unhealthy instance were absent.
#[test]
fn an_unhealthy_instance_is_treated_as_absent() {
    for method in [Method::Ring, Method::Rendezvous] {
        let mut set = weighted(&[("a", 4), ("b", 3), ("c", 2), ("d", 4)]);
        let without_c = weighted(&[("a", 4), ("b", 3), ("d", 4)]);
        set[2].healthy = false;
        assert!(owners(&mut balancer(method, 0, set)) == owners(&mut balancer(method, 1, without_c)), "{method:?}");
    }
}

fn shares(method: Method, set: &[Instance]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    owners(&mut balancer(method, 0, set.to_vec())).into_iter().for_each(|owner| *counts.entry(owner).or_default() += 1);
    counts
}

#[test]
fn keys_are_distributed_by_weight() {
    let set = weighted(&[("a", 10), ("b", 10), ("c", 5), ("d", 20), ("e", 1)]);
    let rendezvous = shares(Method::Rendezvous, &set);
    assert!(fits(&rendezvous, &set), "{rendezvous:?}");
    let ring = shares(Method::Ring, &set);
    for instance in &set {
        // Four standard deviations of the ring, whose points are 512 for a weight of 32.
        let points = f64::from(instance.weight) * 16.0;
        let off = ring[&instance.id] as f64 / (KEYS as f64 * f64::from(instance.weight) / 46.0) - 1.0;
        assert!(off.abs() < 4.0 / points.sqrt(), "{} is {off} off", instance.id);
    }
}

/// Half of all calls use one key, and calls complete out of order.
#[test]
fn the_load_bound_is_never_exceeded() {
    let set = weighted(&[("a", 1), ("b", 1), ("c", 2), ("d", 3), ("e", 5), ("f", 1)]);
    let weight = set.iter().map(|instance| f64::from(instance.weight)).sum::<f64>();
    for epsilon in [0.0625, 0.25, 1.0] {
        let mut balancer = balancer(Method::BoundedRing { epsilon }, 0, set.clone());
        let (mut calls, mut at_bound) = (Vec::new(), 0);
        for n in 0..20_000_u64 {
            let chance = xxh64(&n.to_le_bytes(), 7);
            if chance % 100 < 48 && !calls.is_empty() {
                drop(calls.swap_remove((chance >> 32) as usize % calls.len()));
                continue;
            }
            let key = if chance & 128 == 0 { 0 } else { chance };
            calls.push(balancer.pick(Some(&key.to_le_bytes())).expect("an instance always has capacity"));
            let picked = calls.last().expect("just picked").id();
            let load = calls.iter().filter(|call| call.id() == picked).count() as f64;
            let own = set.iter().find(|instance| instance.id == picked).expect("of the set").weight;
            let bound = ((1.0 + epsilon) * calls.len() as f64 * f64::from(own) / weight).ceil();
            assert!(load <= bound, "{picked} has {load} calls, and may have {bound}");
            at_bound += usize::from(load == bound);
        }
        assert!(calls.len() > 300 && at_bound > 150, "with {epsilon} the bound was reached {at_bound} times");
    }
}
