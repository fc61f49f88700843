use std::collections::BTreeMap;

use super::counts;
use crate::balance::{Balancer, Instance, Method};

/// Returns ten local and ten remote instances, of which `local` and `remote` are healthy.
fn set(local: usize, remote: usize) -> Vec<Instance> {
    let zone = |zone: &'static str, healthy: usize| {
        let one = move |n| Instance { zone: zone.into(), healthy: n < healthy, ..Instance::new(format!("{zone}-{n}")) };
        (0..10).map(one)
    };
    zone("near", local).chain(zone("far", remote)).collect()
}

fn share(counts: &BTreeMap<String, usize>) -> f64 {
    let local = counts.iter().filter(|(id, _)| id.starts_with("near")).map(|(_, count)| count).sum::<usize>();
    local as f64 / counts.values().sum::<usize>() as f64
}

#[test]
fn the_local_zone_takes_traffic_up_to_its_capacity() {
    for method in [Method::RoundRobin, Method::TwoChoices, Method::Rendezvous] {
        let mut balancer = Balancer::nearest_zone("near", method, 3).expect("settings in range");
        // Shares as in Envoy's docs for two priorities.
        for (local, remote, expected) in [
            (10, 10, 1.0),
            (8, 10, 1.0),
            (7, 10, 0.98),
            (5, 10, 0.7),
            (5, 1, 0.7 / 0.84),
            (1, 10, 0.14),
            (0, 10, 0.0),
            (1, 0, 1.0),
        ] {
            balancer.update(set(local, remote)).expect("a valid set");
            let share = share(&counts(&mut balancer, 10_000));
            let error = if expected == 0.0 || expected == 1.0 { 0.0 } else { 0.02 };
            assert!(
                (share - expected).abs() <= error,
                "{method:?}, {local} near, {remote} far: {share}, not {expected}"
            );
        }
    }
}

/// Only the overflow leaves the zone, and it always consists of the same keys.
#[test]
fn keys_stay_in_their_zone() {
    let mut balancer = Balancer::nearest_zone("near", Method::Rendezvous, 3).expect("settings in range");
    let mut owners = |local: usize| {
        balancer.update(set(local, 10)).expect("a valid set");
        (0..10_000).map(|key| super::owner(&mut balancer, key)).collect::<Vec<_>>()
    };
    let (all, max) = (owners(10), owners(7));
    assert_eq!(max, owners(7));
    let moved = all.iter().zip(&max).filter(|(all, max)| all != max).count();
    assert!((3_000..3_400).contains(&moved), "{moved}: three in ten of the zone, and one in fifty of the rest");
}

#[test]
fn a_retry_leaves_the_zone_when_the_zone_was_tried() {
    let mut balancer = Balancer::nearest_zone("near", Method::Ring, 3).expect("settings in range");
    balancer.update(set(10, 10)).expect("a valid set");
    let mut tried = Vec::new();
    for _ in 0..20 {
        tried.push(balancer.pick_other(Some(b"key"), &tried).expect("twenty are there"));
    }
    assert!(tried[..10].iter().all(|pick| pick.id().starts_with("near")));
    assert!(tried[10..].iter().all(|pick| pick.id().starts_with("far")));
}
