use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::{balancer, equal_instances, weighted};
use crate::balance::{
    Balancer, BreakerSettings, CircuitBreaker, Error, HedgeDelay, Instance, MAX_INSTANCES, Method, OutlierSettings,
    Outliers, RetryBudget,
};

const ALL: [Method; 8] = [
    Method::RoundRobin,
    Method::SmoothWeighted,
    Method::Random,
    Method::WeightedRandom,
    Method::TwoChoices,
    Method::Ring,
    Method::BoundedRing { epsilon: 0.5 },
    Method::Rendezvous,
];

#[test]
fn ineligible_instances_are_never_picked() {
    for method in ALL {
        let mut set = weighted(&[("a", 3), ("b", 3), ("c", 0), ("d", 1), ("e", u32::MAX)]);
        set[1].healthy = false;
        let mut balancer = balancer(method, 9, set);
        for key in 0..500_u32 {
            let mut tried = Vec::new();
            while tried.len() < 3 {
                tried.push(balancer.pick_other(Some(&key.to_le_bytes()), &tried).expect("three may be picked"));
            }
            let ids = tried.iter().map(|pick| pick.id()).collect::<BTreeSet<_>>();
            assert_eq!(ids, ["a", "d", "e"].into(), "{method:?}: each once");
            let error = balancer.pick_other(None, &tried).expect_err("all were tried");
            assert_eq!(error, Error::NoOther { tried: 3 }, "{method:?}");
        }
    }
}

#[test]
fn calls_in_flight_outlive_updates() {
    let set = || weighted(&[("a", 1), ("b", 1)]);
    let mut balancer = balancer(Method::TwoChoices, 0, set());
    let mut calls = (0..10).map(|_| balancer.pick(None).expect("two are there")).collect::<Vec<_>>();
    balancer.update(set()).expect("a valid set");
    // Only a has calls now: all others go to b, until it has as many.
    calls.retain(|call| call.id() == "a");
    assert_eq!(calls.len(), 5);
    for _ in 0..5 {
        balancer.update(set()).expect("a valid set");
        calls.push(balancer.pick(None).expect("two are there"));
        assert_eq!(calls.last().map(|call| call.id()), Some("b"));
    }
    // An instance that changes its zone is the same instance.
    let mut by_zone = Balancer::nearest_zone("z", Method::TwoChoices, 0).expect("settings in range");
    by_zone.update(set()).expect("a valid set");
    let call = by_zone.pick(None).expect("two are there");
    by_zone.update(set().into_iter().map(|one| Instance { zone: "z".into(), ..one }).collect()).expect("a valid set");
    for _ in 0..20 {
        assert_ne!(by_zone.pick(None).expect("two are there").id(), call.id());
    }
}

#[test]
fn errors_name_the_cause() {
    for method in ALL {
        let mut balancer = Balancer::new(method, 0).expect("settings in range");
        let mut contains = |set: Vec<Instance>| {
            balancer.update(set).expect("a valid set");
            balancer.pick(Some(b"key")).expect_err("no instance can be picked").to_string()
        };
        let unhealthy = |id: &str| Instance { healthy: false, ..Instance::new(id) };
        assert_eq!(contains(vec![]), "no instance is registered");
        assert_eq!(
            contains(vec![unhealthy("a"), unhealthy("b")]),
            "none of the 2 instances is healthy: each was reported unhealthy or ejected"
        );
        let drained = weighted(&[("a", 0), ("b", 0)]).into_iter().chain([unhealthy("c")]);
        assert_eq!(contains(drained.collect()), "all 2 healthy instances have weight 0, so none takes new calls");
        balancer.update(equal_instances(3)).expect("a valid set");
        assert!(balancer.pick(None).is_ok(), "{method:?} recovers");
    }
}

#[test]
fn bad_input_is_refused() {
    let mut balancer = balancer(Method::Random, 0, weighted(&[("a", 1)]));
    assert_eq!(balancer.update(weighted(&[("b", 1), ("c", 1), ("b", 2)])), Err(Error::NamedTwice { id: "b".into() }));
    let many = MAX_INSTANCES + 1;
    assert_eq!(
        balancer.update(equal_instances(many)),
        Err(Error::TooManyInstances { instances: many, max: MAX_INSTANCES })
    );
    assert_eq!(super::next(&mut balancer), "a", "the set of before stays");

    let rejected = |result: Option<Error>, expected: &str| assert_eq!(result.expect(expected).to_string(), expected);
    for epsilon in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        let error = Balancer::new(Method::BoundedRing { epsilon }, 0).err();
        rejected(error, &format!("epsilon is {epsilon}, but must be from 0.01 to 10"));
    }
    let now = Instant::now();
    let outliers = OutlierSettings { max_share: 1.5, ..OutlierSettings::default() };
    rejected(Outliers::new(outliers, now).err(), "max_share is 1.5, but must be from 0 to 1");
    let breaker = BreakerSettings { window: 5, failures: 6, ..BreakerSettings::default() };
    rejected(CircuitBreaker::new(breaker).err(), "failures is 6, but must be from 1 to 5");
    let breaker = BreakerSettings { window: 65, ..breaker };
    rejected(CircuitBreaker::new(breaker).err(), "window is 65, but must be from 1 to 64");
    let second = Duration::from_secs(1);
    rejected(RetryBudget::new(-0.1, 1, second, now).err(), "ratio is -0.1, but must be from 0 to 10");
    rejected(RetryBudget::new(0.1, 1, second / 2, now).err(), "window in seconds is 0.5, but must be from 1 to 3600");
    rejected(HedgeDelay::new(1.0, second..=second).err(), "quantile is 1, but must be from 0.5 to 0.999");
    let error = HedgeDelay::new(0.9, second * 2..=second).err();
    rejected(error, "shortest delay in seconds is 2, but must be from 0 to 1");
}

/// With the maximum instances and weights, no sum overflows and no method is slow.
#[test]
#[ignore = "long: builds the largest hash ring twice"]
fn the_largest_set_does_not_overflow() {
    let set =
        equal_instances(MAX_INSTANCES).into_iter().map(|one| Instance { weight: u32::MAX, ..one }).collect::<Vec<_>>();
    for method in ALL {
        let mut balancer = balancer(method, 0, set.clone());
        let calls = (0..20).map(|_| balancer.pick(None).expect("many are there")).collect::<Vec<_>>();
        balancer.update(set[1..].to_vec()).expect("a valid set");
        assert_eq!(calls.len(), 20);
        assert!(balancer.pick(None).is_ok());
    }
}

/// A balancer can be shared between threads in a mutex.
#[test]
fn a_balancer_is_send() {
    fn is_send<T: Send>(_: T) {}
    is_send(balancer(Method::Ring, 0, equal_instances(1)));
}
