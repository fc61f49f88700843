//! Temporarily ejects instances that fail.

use std::{
    collections::BTreeMap,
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
/// O(log n) per call, O(n) for a call that may eject, and O(n log n) per update or sweep. Only instances in the last
/// update are tracked.
///
/// Source: Envoy, "outlier detection".
#[derive(Debug)]
pub struct Outliers {
    settings: OutlierSettings,
    /// The *eligible* instances by ID: those that discovery reports as healthy and with a weight, even if ejected.
    records: BTreeMap<String, Record>,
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
        Ok(Self { settings, records: BTreeMap::new(), compared: now })
    }

    /// Sets the instances, and returns them with ejected ones marked unhealthy. Pass the set from discovery, not an
    /// earlier result: unhealthy or absent instances lose their history.
    pub fn update(&mut self, discovered: &[Instance], now: Instant) -> Vec<Instance> {
        let mut former = std::mem::take(&mut self.records);
        for instance in discovered.iter().filter(|instance| instance.healthy && instance.weight > 0) {
            let record = former.remove(&instance.id).unwrap_or_else(|| Record::new(now));
            self.records.insert(instance.id.clone(), record);
        }
        self.end_ejections(now);
        let is_ejected = |id: &str| self.records.get(id).is_some_and(Record::is_ejected);
        let marked = discovered.iter().cloned();
        marked.map(|instance| Instance { healthy: instance.healthy && !is_ejected(&instance.id), ..instance }).collect()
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
        let mut changed = self.end_ejections(now);
        if now.saturating_duration_since(self.compared) < self.settings.interval {
            return changed;
        }

        self.compared = now;
        for id in self.success_rate_outliers() {
            changed |= self.eject(&id, now);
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

    fn ejected_count(&self) -> usize {
        self.records.values().filter(|record| record.is_ejected()).count()
    }

    /// Ejects an instance if `max_share` allows it, and returns whether it did.
    fn eject(&mut self, id: &str, now: Instant) -> bool {
        if self.ejected_count() >= self.max_ejections() {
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
        record.failures_in_a_row = 0;
        record.calls = 0;
        record.successes = 0;
        true
    }

    /// Ends expired ejections, and also the oldest ones if the set has shrunk and too many are ejected.
    /// Returns whether any ended.
    fn end_ejections(&mut self, now: Instant) -> bool {
        let before = self.ejected_count();
        let active = EjectionState::Active { since: now };
        for record in self.records.values_mut() {
            if let EjectionState::Ejected { since, duration } = record.state
                && now.saturating_duration_since(since) >= duration
            {
                record.state = active;
            }
        }

        let excess = self.ejected_count().saturating_sub(self.max_ejections());
        for _ in 0..excess {
            let ejected = self.records.values_mut().filter_map(|record| match record.state {
                EjectionState::Ejected { since, .. } => Some((since, record)),
                EjectionState::Active { .. } => None,
            });
            if let Some((_, oldest)) = ejected.min_by_key(|(since, _)| *since) {
                oldest.state = active;
            }
        }
        self.ejected_count() < before
    }
}

impl Record {
    fn new(now: Instant) -> Self {
        Self { state: EjectionState::Active { since: now }, ejections: 0, failures_in_a_row: 0, calls: 0, successes: 0 }
    }

    fn is_ejected(&self) -> bool {
        matches!(self.state, EjectionState::Ejected { .. })
    }
}
