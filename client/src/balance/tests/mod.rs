mod breaker;
mod budget;
mod changes;
mod hashing;
mod hedging;
mod outliers;
mod random_choice;
mod ring_updates;
mod round_robin;
mod set;
mod zones;

use std::collections::BTreeMap;

use super::{Balancer, Instance, Method};

fn weighted(weights: &[(&str, u32)]) -> Vec<Instance> {
    weights.iter().map(|(id, weight)| Instance { weight: *weight, ..Instance::new(*id) }).collect()
}

/// Returns instances of weight 1 whose IDs sort numerically.
fn equal_instances(count: usize) -> Vec<Instance> {
    (0..count).map(|n| Instance::new(format!("{n:05}"))).collect()
}

fn balancer(method: Method, seed: u64, instances: Vec<Instance>) -> Balancer {
    let mut balancer = Balancer::new(method, seed).expect("settings in range");
    balancer.update(instances).expect("a valid set");
    balancer
}

/// Picks an instance for a call that completes immediately.
fn next(balancer: &mut Balancer) -> String {
    balancer.pick(None).expect("an instance is available").id().to_owned()
}

/// One letter for each call.
fn sequence(balancer: &mut Balancer, calls: usize) -> String {
    (0..calls).map(|_| next(balancer)).collect()
}

fn counts(balancer: &mut Balancer, calls: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    (0..calls).for_each(|_| *counts.entry(next(balancer)).or_default() += 1);
    counts
}

fn owner(balancer: &mut Balancer, key: usize) -> String {
    balancer.pick(Some(format!("key-{key}").as_bytes())).expect("an instance is available").id().to_owned()
}

/// Tests whether `counts` match the weights, using Pearson's chi-square at p = 0.001 (Wilson-Hilferty approximation).
fn fits(counts: &BTreeMap<String, usize>, instances: &[Instance]) -> bool {
    let calls = counts.values().sum::<usize>() as f64;
    let weight = instances.iter().map(|instance| f64::from(instance.weight)).sum::<f64>();
    let off = instances.iter().map(|instance| {
        let expected = calls * f64::from(instance.weight) / weight;
        (counts.get(&instance.id).copied().unwrap_or(0) as f64 - expected).powi(2) / expected
    });
    let freedom = (instances.len() - 1) as f64;
    let spread = 2.0 / (9.0 * freedom);
    off.sum::<f64>() < freedom * (1.0 - spread + 3.09 * spread.sqrt()).powi(3)
}
