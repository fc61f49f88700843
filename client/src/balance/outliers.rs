//! Temporarily ejects instances that fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::{
    error::{Error, check},
    instance::Instance,
};

/// Minimum distance of an outlier's success rate below the mean. If other instances never fail, one failure in a
/// thousand would otherwise be many deviations off.
const MIN_GAP: f64 = 0.05;

/// Controls when [`Outliers`] ejects an instance, and for how long. The defaults match Envoy, except `max_share` and
/// `min_instances`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OutlierSettings {
    /// Consecutive failures that eject an instance immediately. At least 1.
    pub consecutive_failures: u32,
    /// How often success rates are compared. At least a millisecond.
    pub interval: Duration,
    /// Calls that an instance needs in an interval to be compared. At least 1.
    pub min_calls: u32,
    /// Minimum instances needed to compare rates. One bad instance among n is at most √(n − 1) standard deviations
    /// below the mean. That is 2 for five instances, which barely exceeds the default `deviations` of 1.9.
    pub min_instances: usize,
    /// Standard deviations below the mean success rate at which an instance is ejected. From 0 to 100.
    pub deviations: f64,
    /// Duration of the first ejection. Each further ejection adds this much, and each interval without one subtracts
    /// it.
    pub ejection: Duration,
    /// Maximum duration of an ejection.
    pub max_ejection: Duration,
    /// Maximum fraction of instances ejected at once, from 0 to 1, rounded down. Defaults to 0.5, because Envoy's 0.1
    /// would eject none of three instances.
    pub max_share: f64,
}

impl Default for OutlierSettings {
    fn default() -> Self {
        Self {
            consecutive_failures: 5,
            interval: Duration::from_secs(10),
            min_calls: 100,
            min_instances: 6,
            deviations: 1.9,
            ejection: Duration::from_secs(30),
            max_ejection: Duration::from_secs(300),
            max_share: 0.5,
        }
    }
}

/// Temporarily ejects instances that fail more than the others.
///
/// Run `balancer.update(outliers.update(&discovered, now))` whenever the discovered set changes, or
/// [`record`](Self::record) or [`sweep`](Self::sweep) returns true. At most `max_share` of the eligible instances are
/// ejected, so that a service-wide or client-side fault does not eject them all.
///
/// O(log n) per call, and O(n log n) per update or sweep. Only instances in the last update are tracked.
///
/// Source: Envoy, "outlier detection".
#[derive(Debug)]
pub struct Outliers {
    settings: OutlierSettings,
    /// The *eligible* instances by ID: those that discovery reports as healthy and with a weight, even if ejected.
    records: BTreeMap<String, Record>,
    /// The start and the ID of each current ejection, oldest first.
    ejected: BTreeSet<(Instant, String)>,
    /// When rates were last compared.
    compared: Instant,
}

#[derive(Debug)]
struct Record {
    state: EjectionState,
    /// The next ejection lasts `(ejections + 1) * ejection`.
    ejections: u32,
    failures_in_a_row: u32,
    /// Calls in the current interval.
    calls: u32,
    successes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum EjectionState {
    Active { since: Instant },
    Ejected { since: Instant, duration: Duration },
}

impl Outliers {
    /// Creates a detector with no instances.
    pub fn new(settings: OutlierSettings, now: Instant) -> Result<Self, Error> {
        let OutlierSettings { consecutive_failures, interval, min_calls, deviations, max_share, .. } = settings;
        check("consecutive_failures", f64::from(consecutive_failures), 1.0..=f64::from(u32::MAX))?;
        check("interval in seconds", interval.as_secs_f64(), 0.001..=86_400.0)?;
        check("min_calls", f64::from(min_calls), 1.0..=f64::from(u32::MAX))?;
        check("deviations", deviations, 0.0..=100.0)?;
        check("max_share", max_share, 0.0..=1.0)?;
        Ok(Self { settings, records: BTreeMap::new(), ejected: BTreeSet::new(), compared: now })
    }

    /// Sets the instances, and returns them with ejected ones marked unhealthy. Pass the set from discovery, not an
    /// earlier result: unhealthy or absent instances lose their history.
    pub fn update(&mut self, discovered: &[Instance], now: Instant) -> Vec<Instance> {
        let mut former = std::mem::take(&mut self.records);
        for instance in discovered.iter().filter(|instance| is_eligible(instance)) {
            let record = former.remove(&instance.id).unwrap_or_else(|| Record::new(now));
            self.records.insert(instance.id.clone(), record);
        }
        self.ejected.retain(|(_, id)| self.records.get(id).is_some_and(Record::is_ejected));
        self.end_ejections(now);
        discovered.iter().map(|instance| self.marked(instance)).collect()
    }

    /// Like [`Self::update`], but takes only the differences, and visits no other instances than the ejected ones.
    /// Returns the IDs of those that it readmits.
    pub(crate) fn change(&mut self, updated: &[Instance], removed: &[String], now: Instant) -> Vec<String> {
        let ineligible = updated.iter().filter(|instance| !is_eligible(instance)).map(|instance| &instance.id);
        for id in removed.iter().chain(ineligible) {
            if let Some(Record { state: EjectionState::Ejected { since, .. }, .. }) = self.records.remove(id) {
                self.ejected.remove(&(since, id.clone()));
            }
        }
        for instance in updated.iter().filter(|instance| is_eligible(instance)) {
            self.records.entry(instance.id.clone()).or_insert_with(|| Record::new(now));
        }
        self.end_ejections(now)
    }

    /// Returns a copy of `instance` that is unhealthy if it is ejected.
    pub(crate) fn marked(&self, instance: &Instance) -> Instance {
        let is_ejected = self.records.get(&instance.id).is_some_and(Record::is_ejected);
        Instance { healthy: instance.healthy && !is_ejected, ..instance.clone() }
    }

    /// Records a call's outcome. Returns true if the instance was ejected and the balancer needs an update.
    #[must_use = "pass the ejection to the balancer"]
    pub fn record(&mut self, id: &str, success: bool, now: Instant) -> bool {
        // Ignore calls that started before the ejection.
        let Some(record) = self.records.get_mut(id).filter(|record| !record.is_ejected()) else { return false };
        record.calls = record.calls.saturating_add(1);
        record.successes = record.successes.saturating_add(u32::from(success));
        record.failures_in_a_row = if success { 0 } else { record.failures_in_a_row.saturating_add(1) };
        if record.failures_in_a_row < self.settings.consecutive_failures {
            return false;
        }
        self.eject(id, now)
    }

    /// Ends expired ejections, and compares success rates once per interval. Call about every second. Returns true if
    /// the balancer needs an update.
    #[must_use = "pass the restored instances to the balancer"]
    pub fn sweep(&mut self, now: Instant) -> bool {
        !self.sweep_ids(now).is_empty()
    }

    /// Like [`Self::sweep`], but returns the IDs of the instances that it ejects or readmits.
    pub(crate) fn sweep_ids(&mut self, now: Instant) -> Vec<String> {
        let mut changed = self.end_ejections(now);
        if now.saturating_duration_since(self.compared) < self.settings.interval {
            return changed;
        }

        self.compared = now;
        for id in self.success_rate_outliers() {
            if self.eject(&id, now) {
                changed.push(id);
            }
        }
        for record in self.records.values_mut() {
            record.calls = 0;
            record.successes = 0;
            let stayed_active = matches!(record.state, EjectionState::Active { since }
                if now.saturating_duration_since(since) >= self.settings.interval);
            if stayed_active {
                record.ejections = record.ejections.saturating_sub(1);
            }
        }
        changed
    }

    /// Returns the instances with outlying success rates, worst first.
    fn success_rate_outliers(&self) -> Vec<String> {
        let compared = self.records.iter().filter(|(_, record)| record.calls >= self.settings.min_calls);
        let mut rates = compared
            .map(|(id, record)| (f64::from(record.successes) / f64::from(record.calls), id))
            .collect::<Vec<_>>();
        if rates.len() < self.settings.min_instances {
            return Vec::new();
        }

        let count = rates.len().max(1) as f64;
        let mean = rates.iter().map(|(rate, _)| rate).sum::<f64>() / count;
        let variance = rates.iter().map(|(rate, _)| (rate - mean).powi(2)).sum::<f64>() / count;
        let threshold = mean - (self.settings.deviations * variance.sqrt()).max(MIN_GAP);
        rates.retain(|(rate, _)| *rate < threshold);
        rates.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        rates.into_iter().map(|(_, id)| id.clone()).collect()
    }

    /// Returns the maximum number of simultaneous ejections.
    fn max_ejections(&self) -> usize {
        (self.settings.max_share * self.records.len() as f64) as usize
    }

    /// Ejects an instance if `max_share` allows it, and returns whether it did.
    fn eject(&mut self, id: &str, now: Instant) -> bool {
        if self.ejected.len() >= self.max_ejections() {
            return false;
        }
        let Some(record) = self.records.get_mut(id) else { return false };
        let OutlierSettings { ejection, max_ejection, .. } = self.settings;
        let ejections = record.ejections.saturating_add(1);
        let duration = ejection.saturating_mul(ejections).min(max_ejection);
        // Stop counting at the maximum, so that the penalty decays in bounded time.
        if duration < max_ejection {
            record.ejections = ejections;
        }
        record.state = EjectionState::Ejected { since: now, duration };
        self.ejected.insert((now, id.to_owned()));
        record.failures_in_a_row = 0;
        record.calls = 0;
        record.successes = 0;
        true
    }

    /// Ends expired ejections, and also the oldest ones if the set has shrunk and too many are ejected.
    /// Returns their IDs.
    fn end_ejections(&mut self, now: Instant) -> Vec<String> {
        let mut ended = Vec::new();
        self.ejected.retain(|(_, id)| {
            let has_expired = self.records.get(id).is_some_and(|record| record.has_served_ejection(now));
            if has_expired {
                ended.push(id.clone());
            }
            !has_expired
        });
        while self.ejected.len() > self.max_ejections() {
            ended.extend(self.ejected.pop_first().map(|(_, id)| id));
        }

        for id in &ended {
            if let Some(record) = self.records.get_mut(id) {
                record.state = EjectionState::Active { since: now };
            }
        }
        ended
    }
}

fn is_eligible(instance: &Instance) -> bool {
    instance.healthy && instance.weight > 0
}

impl Record {
    fn new(now: Instant) -> Self {
        Self { state: EjectionState::Active { since: now }, ejections: 0, failures_in_a_row: 0, calls: 0, successes: 0 }
    }

    fn has_served_ejection(&self, now: Instant) -> bool {
        matches!(self.state, EjectionState::Ejected { since, duration } if now.saturating_duration_since(since) >= duration)
    }

    fn is_ejected(&self) -> bool {
        matches!(self.state, EjectionState::Ejected { .. })
    }
}
