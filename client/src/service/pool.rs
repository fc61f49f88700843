//! Keeps a channel's balancer in step with discovery and ejections, by passing it only the instances that change.

use std::{collections::BTreeMap, time::Instant};

use crate::balance::{Balancer, Error, Instance, MAX_INSTANCES, Outliers, Pick};

pub(super) struct Pool {
    /// By ID, as discovery reports them.
    discovered: BTreeMap<String, Instance>,
    balancer: Balancer,
    outliers: Outliers,
    /// Whether the balancer has missed changes, because the service was too large.
    is_behind: bool,
}

impl Pool {
    /// `balancer` and `outliers` must be empty.
    pub(super) fn new(balancer: Balancer, outliers: Outliers) -> Self {
        Self { discovered: BTreeMap::new(), balancer, outliers, is_behind: false }
    }

    /// Applies changes from discovery. No ID may be in both lists.
    pub(super) fn change(&mut self, updated: Vec<Instance>, removed: &[String], now: Instant) {
        let mut changed = self.outliers.change(&updated, removed, now);
        for id in removed {
            self.discovered.remove(id);
        }
        for instance in updated {
            changed.push(instance.id.clone());
            self.discovered.insert(instance.id.clone(), instance);
        }
        self.update_balancer(&changed, removed);
    }

    /// Records an attempt's outcome, and returns whether that ejected the instance.
    pub(super) fn record(&mut self, id: &str, is_ok: bool, now: Instant) -> bool {
        let is_ejected = self.outliers.record(id, is_ok, now);
        if is_ejected {
            self.update_balancer(&[id.to_owned()], &[]);
        }
        is_ejected
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        let changed = self.outliers.sweep_ids(now);
        if !changed.is_empty() {
            self.update_balancer(&changed, &[]);
        }
    }

    pub(super) fn pick_other(&mut self, key: Option<&[u8]>, tried: &[Pick]) -> Result<Pick, Error> {
        self.balancer.pick_other(key, tried)
    }

    /// Returns all instances in ID order, with the ejected ones marked unhealthy.
    pub(super) fn instances(&self) -> Vec<Instance> {
        self.discovered.values().map(|instance| self.outliers.marked(instance)).collect()
    }

    fn update_balancer(&mut self, changed: &[String], removed: &[String]) {
        let result = if self.discovered.len() > MAX_INSTANCES {
            Err(Error::TooManyInstances { instances: self.discovered.len(), max: MAX_INSTANCES })
        } else if self.is_behind {
            self.balancer.update(self.instances())
        } else {
            let updated = changed.iter().filter_map(|id| self.discovered.get(id));
            self.balancer.change(updated.map(|instance| self.outliers.marked(instance)).collect(), removed);
            Ok(())
        };

        self.is_behind = result.is_err();
        if let Err(error) = result {
            tracing::error!(%error, "cannot update the channel's instances; keeping the previous set");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;
    use crate::balance::{Method, OutlierSettings};

    fn balancer(method: Method) -> Balancer {
        Balancer::nearest_zone("near", method, 0).expect("a valid method")
    }

    fn outliers(now: Instant) -> Outliers {
        let settings = OutlierSettings { consecutive_failures: 1, max_share: 0.2, ..OutlierSettings::default() };
        Outliers::new(settings, now).expect("valid settings")
    }

    /// Returns the IDs that a call with `key` tries until none is left, and the error that it then gets.
    fn attempts(balancer: &mut Balancer, key: u8) -> (Vec<String>, Error) {
        let mut tried = Vec::new();
        loop {
            match balancer.pick_other(Some(&[key]), &tried) {
                Ok(pick) => tried.push(pick),
                Err(error) => return (tried.iter().map(|pick| pick.id().to_owned()).collect(), error),
            }
            assert!(tried.len() < 100, "an instance was tried twice");
        }
    }

    fn random_changes(rng: &mut SmallRng) -> (Vec<Instance>, Vec<String>) {
        let mut updated = Vec::new();
        let mut removed = Vec::new();
        for id in (0..30).map(|number| format!("{number:02}")) {
            match rng.random_range(0..50) {
                0 => removed.push(id),
                1..=3 => updated.push(Instance {
                    id,
                    weight: if rng.random_bool(0.02) { 100 } else { rng.random_range(0..4) },
                    zone: if rng.random_bool(0.8) { "near" } else { "far" }.into(),
                    healthy: rng.random_bool(0.8),
                }),
                _ => {}
            }
        }
        (updated, removed)
    }

    fn compare_with_rebuilt(method: Method, is_hashing: bool) {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut now = Instant::now();
        let mut pool = Pool::new(balancer(method), outliers(now));
        let mut whole_outliers = outliers(now);
        let mut discovered = Vec::<Instance>::new();
        for step in 0..100 {
            now += Duration::from_secs(2);
            let (updated, removed) = random_changes(&mut rng);
            discovered.retain(|known| !removed.contains(&known.id) && updated.iter().all(|new| new.id != known.id));
            discovered.extend(updated.clone());
            discovered.sort_by(|one, other| one.id.cmp(&other.id));
            pool.change(updated, &removed, now);
            assert_eq!(pool.instances(), whole_outliers.update(&discovered, now), "step {step}");

            now += Duration::from_secs(1);
            let failed = format!("{:02}", rng.random_range(0..30));
            assert_eq!(pool.record(&failed, false, now), whole_outliers.record(&failed, false, now), "step {step}");
            pool.sweep(now);
            let _ = whole_outliers.sweep(now);

            let mut rebuilt = balancer(method);
            rebuilt.update(whole_outliers.update(&discovered, now)).expect("a valid set");
            for key in [step, step + 100] {
                let [mut got, mut expected] = [&mut pool.balancer, &mut rebuilt].map(|one| attempts(one, key));
                if !is_hashing {
                    got.0.sort();
                    expected.0.sort();
                }
                assert_eq!(got, expected, "{method:?}, step {step}");
            }
        }
    }

    #[test]
    fn after_random_changes_and_ejections_the_same_instances_take_calls_as_after_a_rebuild() {
        use Method::{Random, RoundRobin, SmoothWeighted, TwoChoices, WeightedRandom};
        for method in [RoundRobin, SmoothWeighted, Random, WeightedRandom, TwoChoices] {
            compare_with_rebuilt(method, false);
        }
    }

    #[test]
    fn after_random_changes_and_ejections_keys_go_where_they_do_after_a_rebuild() {
        for method in [Method::Ring, Method::BoundedRing { epsilon: 0.5 }, Method::Rendezvous] {
            compare_with_rebuilt(method, true);
        }
    }

    #[test]
    fn the_previous_set_is_kept_while_the_service_is_too_large() {
        let now = Instant::now();
        let mut pool = Pool::new(balancer(Method::Random), outliers(now));
        pool.change(vec![Instance::new("old")], &[], now);

        let draining = (0..MAX_INSTANCES).map(|number| Instance { weight: 0, ..Instance::new(number.to_string()) });
        pool.change(draining.chain([Instance::new("new")]).collect(), &["old".into()], now);
        assert_eq!(attempts(&mut pool.balancer, 0).0, ["old"]);

        pool.change(Vec::new(), &["0".into()], now);
        assert_eq!(attempts(&mut pool.balancer, 0).0, ["new"]);
    }
}
