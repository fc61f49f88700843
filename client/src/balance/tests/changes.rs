//! A balancer takes single changes without visiting the other instances.

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{balancer, counts, equal_instances, fits, next};
use crate::balance::{
    Instance, Method,
    instance::{Calls, Member},
    members::Members,
};

#[test]
fn a_method_is_told_of_as_few_indices_in_a_large_set_as_in_a_small_one() {
    let member = |id: &str, weight| Member { calls: Calls::new(id.to_owned()), weight, healthy: true };
    for size in [10, 10_000] {
        let mut members = Members::default();
        equal_instances(size).iter().for_each(|instance| members.set(member(&instance.id, 1)));
        assert_eq!(members.take_replaced().len(), size);

        members.set(member("0", 1));
        assert_eq!(members.take_replaced().len(), 1, "a join");
        members.set(member("00003", 2));
        assert_eq!(members.take_replaced().len(), 1, "a new weight");
        members.set(member("00003", 2));
        assert_eq!(members.take_replaced().len(), 0, "the same weight");
        members.remove("00000");
        assert_eq!(members.take_replaced().len(), 2, "the last member fills the gap");
    }
}

#[test]
fn shares_follow_the_weights_after_random_changes() {
    for method in [Method::SmoothWeighted, Method::WeightedRandom, Method::TwoChoices] {
        let mut rng = SmallRng::seed_from_u64(0);
        let mut set = equal_instances(20);
        let mut balancer = balancer(method, 0, set.clone());
        for number in 0..200 {
            let removed = set.remove(rng.random_range(0..set.len()));
            balancer.change(Vec::new(), &[removed.id]);

            let reweighted = rng.random_range(0..set.len());
            set[reweighted].weight = rng.random_range(1..10);
            let added = Instance { weight: rng.random_range(1..10), ..Instance::new(format!("new-{number}")) };
            balancer.change(vec![set[reweighted].clone(), added.clone()], &[]);
            set.push(added);
            next(&mut balancer);
        }

        let counts = counts(&mut balancer, 10_000);
        assert!(fits(&counts, &set), "{method:?}: {counts:?}");
    }
}
