use std::collections::BTreeSet;

use super::{balancer, counts, equal_instances, next, sequence, weighted};
use crate::balance::{Instance, Method};

#[test]
fn round_robin_is_exact_whatever_the_weights() {
    for seed in 0..20 {
        let mut balancer = balancer(Method::RoundRobin, seed, weighted(&[("a", 1), ("b", 9), ("c", 2)]));
        let picks = sequence(&mut balancer, 300);
        assert!("abcabcabc".contains(&picks[..6]), "{picks}");
        assert_eq!(picks[..297], picks[3..], "every third call");
    }
}

#[test]
fn round_robin_keeps_its_position_across_updates() {
    let mut balancer = balancer(Method::RoundRobin, 0, weighted(&[("b", 1), ("d", 1), ("f", 1)]));
    while next(&mut balancer) != "b" {}
    balancer.update(weighted(&[("a", 1), ("b", 1), ("c", 1), ("d", 1), ("f", 1)])).expect("a valid set");
    assert_eq!(sequence(&mut balancer, 4), "dfab", "d stays next when instances are added");
    balancer.update(weighted(&[("a", 1), ("b", 1), ("d", 1), ("f", 1)])).expect("a valid set");
    assert_eq!(sequence(&mut balancer, 2), "df", "c was next and left");
    let mut set = weighted(&[("a", 1), ("b", 1), ("d", 1), ("f", 1)]);
    set[1].healthy = false;
    balancer.update(set).expect("a valid set");
    assert_eq!(sequence(&mut balancer, 6), "adfadf");
}

/// Matches the example in the nginx commit that introduced the method, from any starting point.
#[test]
fn smooth_weighted_matches_nginx() {
    let starts = (0..20).map(|seed| {
        let mut balancer = balancer(Method::SmoothWeighted, seed, weighted(&[("a", 5), ("b", 1), ("c", 1)]));
        sequence(&mut balancer, 14)
    });
    let starts = starts.collect::<BTreeSet<_>>();
    assert!(starts.contains("aabacaaaabacaa"), "{starts:?}");
    assert!(starts.iter().all(|picks| "aabacaa".repeat(3).contains(picks)), "{starts:?}");
    assert_eq!(starts.len(), 3, "as many starts as there are instances");
}

#[test]
fn smooth_weighted_is_exact_and_even() {
    let set = weighted(&[("a", 7), ("b", 1), ("c", 13), ("d", 4), ("e", 4), ("f", 30)]);
    let round = set.iter().map(|instance| instance.weight as usize).sum::<usize>();
    for seed in 0..20 {
        let mut balancer = balancer(Method::SmoothWeighted, seed, set.clone());
        let picks = sequence(&mut balancer, 3 * round);
        for instance in &set {
            let weight = instance.weight as usize;
            for start in 0..2 * round {
                let in_round = picks[start..start + round].matches(&instance.id).count();
                assert_eq!(in_round, weight, "{} in any round, from {start}", instance.id);
            }
            for calls in 1..round {
                let ideal = (calls * weight) as f64 / round as f64;
                let off = picks[..calls].matches(&instance.id).count() as f64 - ideal;
                assert!(off.abs() < 2.0, "{} is {off} calls off after {calls}", instance.id);
            }
        }
    }
}

#[test]
fn smooth_weighted_keeps_its_position_across_updates() {
    let set = || weighted(&[("a", 5), ("b", 1), ("c", 1)]);
    let mut told_often = balancer(Method::SmoothWeighted, 3, set());
    let mut told_once = balancer(Method::SmoothWeighted, 3, set());
    for _ in 0..50 {
        assert_eq!(next(&mut told_often), next(&mut told_once));
        told_often.update(set()).expect("a valid set");
    }
}

/// Credit built up next to a heavy instance does not skew the rotation after it leaves.
#[test]
fn removing_a_heavy_instance_starves_no_other() {
    for calls in (1..2_000).step_by(97) {
        let mut balancer = balancer(Method::SmoothWeighted, 0, weighted(&[("b", 1), ("c", 1), ("heavy", 1_000)]));
        counts(&mut balancer, calls);
        balancer.update(weighted(&[("b", 1), ("c", 1)])).expect("a valid set");
        let picks = sequence(&mut balancer, 10);
        let ours = picks.matches('b').count();
        assert!((4..=6).contains(&ours), "{picks} after {calls} calls");
    }
}

#[test]
fn clients_that_start_together_begin_with_different_instances() {
    for method in [Method::RoundRobin, Method::SmoothWeighted] {
        let firsts =
            (0..200).map(|seed| next(&mut balancer(method, seed, equal_instances(10)))).collect::<BTreeSet<_>>();
        assert_eq!(firsts.len(), 10, "{method:?}");
        assert_eq!(next(&mut balancer(method, 1, vec![Instance::new("only")])), "only");
    }
}
