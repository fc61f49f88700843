//! A ring keeps the points of unchanged instances.

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::balance::{Balancer, Instance, Method};

#[test]
fn an_updated_ring_agrees_with_a_new_one() {
    let mut rng = SmallRng::seed_from_u64(0);
    let mut updated = Balancer::new(Method::Ring, 0).expect("a valid method");
    for _ in 0..40 {
        let mut instances = vec![Instance::new("d")];
        for id in ["a", "b", "c", "e", "f"] {
            if rng.random_bool(0.7) {
                instances.push(Instance { weight: rng.random_range(0..4), ..Instance::new(id) });
            }
        }
        let mut fresh = Balancer::new(Method::Ring, 0).expect("a valid method");
        fresh.update(instances.clone()).expect("valid instances");
        updated.update(instances).expect("valid instances");

        for key in 0..=u8::MAX {
            assert_eq!(
                updated.pick(Some(&[key])).expect("an instance").id(),
                fresh.pick(Some(&[key])).expect("an instance").id()
            );
        }
    }
}
