use super::{balancer, counts, equal_instances, fits, weighted};
use crate::balance::{Instance, Method, Pick};

#[test]
fn picks_are_weighted_or_uniform_by_method() {
    let uneven = weighted(&[("a", 5), ("b", 1), ("c", 0), ("d", 10), ("e", 4)]);
    let uneven = uneven.into_iter().filter(|instance| instance.weight > 0).collect::<Vec<_>>();
    let even = uneven.iter().map(|instance| Instance::new(&*instance.id)).collect::<Vec<_>>();
    for seed in 0..10 {
        for (method, expected, other) in [
            (Method::Random, &even, &uneven),
            (Method::WeightedRandom, &uneven, &even),
            (Method::TwoChoices, &uneven, &even),
        ] {
            let counts = counts(&mut balancer(method, seed, uneven.clone()), 20_000);
            assert!(fits(&counts, expected), "{method:?}, seed {seed}: {counts:?}");
            assert!(!fits(&counts, other), "the measure tells them apart");
        }
    }
}

/// A retry picks among the untried instances in proportion to their weights.
#[test]
fn a_retry_picks_untried_instances_by_weight() {
    let set = weighted(&[("a", 5), ("b", 100), ("c", 1), ("d", 10), ("e", 4)]);
    let others = weighted(&[("a", 5), ("c", 1), ("e", 4)]);
    let mut balancer = balancer(Method::WeightedRandom, 5, set);
    let mut tried = Vec::<Pick>::new();
    while tried.len() < 2 {
        let pick = balancer.pick_other(None, &tried).expect("five are there");
        tried.extend(["b", "d"].contains(&pick.id()).then_some(pick));
    }
    let mut counts = std::collections::BTreeMap::new();
    for _ in 0..20_000 {
        let pick = balancer.pick_other(None, &tried).expect("three are left");
        *counts.entry(pick.id().to_owned()).or_default() += 1;
    }
    assert!(fits(&counts, &others), "{counts:?}");
}

/// Returns the busiest instance's load above the mean, with 100,000 calls in flight on 1,000 instances.
fn excess(method: Method, seed: u64) -> usize {
    let mut balancer = balancer(method, seed, equal_instances(1_000));
    let calls = (0..100_000).map(|_| balancer.pick(None).expect("an instance is available")).collect::<Vec<_>>();
    let mut loads = std::collections::BTreeMap::<&str, usize>::new();
    calls.iter().for_each(|call| *loads.entry(call.id()).or_default() += 1);
    loads.values().max().expect("there are calls") - 100
}

/// Theory predicts log log n / log 2 + O(1), about 3, for any number of calls, versus √(2 · 100 · ln n), or 37, for one
/// choice.
#[test]
fn two_choices_keep_the_busiest_near_the_mean() {
    for seed in 0..3 {
        let (two, one) = (excess(Method::TwoChoices, seed), excess(Method::Random, seed));
        assert!(two <= 5 && one >= 25, "{two} with two choices, {one} with one");
    }
}

#[test]
fn two_choices_avoid_a_slow_instance() {
    let mut balancer = balancer(Method::TwoChoices, 1, equal_instances(4));
    // Calls to one instance never end, those to the others at once.
    let mut stuck = Vec::new();
    for _ in 0..10_000 {
        let pick = balancer.pick(None).expect("an instance is available");
        stuck.extend((pick.id() == "00002").then_some(pick));
    }
    assert_eq!(stuck.len(), 1);
}
