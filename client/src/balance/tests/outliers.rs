use std::time::{Duration, Instant};

use super::equal_instances;
use crate::balance::{Instance, OutlierSettings, Outliers};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a detector for `set`, and its start time.
fn outliers(settings: OutlierSettings, set: &[Instance]) -> (Outliers, Instant) {
    let now = Instant::now();
    let mut outliers = Outliers::new(settings, now).expect("settings in range");
    assert_eq!(outliers.update(set, now), set, "no instance is ejected yet");
    (outliers, now)
}

/// Returns the indices of ejected instances.
fn ejected(outliers: &mut Outliers, set: &[Instance], now: Instant) -> Vec<usize> {
    let marked = outliers.update(set, now);
    (0..set.len()).filter(|n| set[*n].healthy && !marked[*n].healthy).collect()
}

/// Returns how many failures it takes to eject `id`, or 0 if it is never ejected.
fn fail(outliers: &mut Outliers, id: &str, now: Instant) -> usize {
    (1..100).find(|_| outliers.record(id, false, now)).unwrap_or(0)
}

const NONE: [usize; 0] = [];

#[test]
fn consecutive_failures_eject_temporarily() {
    let set = equal_instances(4);
    let (mut outliers, now) = outliers(OutlierSettings::default(), &set);
    for n in 0..50 {
        assert!(!outliers.record("00001", n % 5 == 4, now), "four in a row are not five");
    }
    assert_eq!(fail(&mut outliers, "00001", now), 5);
    assert_eq!(ejected(&mut outliers, &set, now), [1]);
    assert_eq!(fail(&mut outliers, "00001", now), 0, "calls that still end are not counted");
    assert!(!outliers.sweep(now + 29 * SECOND));
    assert_eq!(ejected(&mut outliers, &set, now + 29 * SECOND), [1]);
    assert!(outliers.sweep(now + 30 * SECOND));
    assert_eq!(ejected(&mut outliers, &set, now + 30 * SECOND), NONE);
}

#[test]
fn ejection_time_grows_and_decays() {
    let set = equal_instances(4);
    let (mut outliers, mut now) = outliers(OutlierSettings::default(), &set);
    let duration = |outliers: &mut Outliers, now: &mut Instant| {
        assert_eq!(fail(outliers, "00002", *now), 5);
        let seconds = (1..1_000).find(|seconds| outliers.sweep(*now + *seconds * SECOND)).expect("it ends");
        *now += seconds * SECOND;
        seconds
    };
    let growing = (0..12).map(|_| duration(&mut outliers, &mut now)).collect::<Vec<_>>();
    assert_eq!(growing, [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300, 300]);
    // Four intervals without an ejection.
    (0..=40).for_each(|seconds| assert!(!outliers.sweep(now + seconds * SECOND)));
    now += 40 * SECOND;
    assert_eq!(duration(&mut outliers, &mut now), 180);
    (0..=200).for_each(|seconds| assert!(!outliers.sweep(now + seconds * SECOND)));
    now += 200 * SECOND;
    assert_eq!(duration(&mut outliers, &mut now), 30);
}

#[test]
fn ejections_never_exceed_the_maximum_share() {
    for (max_share, max) in [(0.0, 0), (0.1, 1), (0.35, 3), (0.5, 5), (1.0, 10)] {
        let mut set = equal_instances(10);
        let (mut outliers, now) = outliers(OutlierSettings { max_share, ..OutlierSettings::default() }, &set);
        for n in 0..10 {
            fail(&mut outliers, &set[n as usize].id, now + n * SECOND / 10);
        }
        let later = now + SECOND;
        assert_eq!(ejected(&mut outliers, &set, later), (0..max).collect::<Vec<_>>());
        // Remove four instances in different ways. The share applies to the remainder.
        set[9].healthy = false;
        set[8].weight = 0;
        set.drain(6..8);
        let remaining = (6.0 * max_share) as usize;
        assert_eq!(
            ejected(&mut outliers, &set, later),
            (max.min(6) - remaining.min(max)..max.min(6)).collect::<Vec<_>>()
        );
    }
}

/// Runs one interval of 100 calls per instance, with the given failure counts.
fn interval(failures: &[usize]) -> Vec<usize> {
    let set = equal_instances(failures.len());
    let (mut outliers, now) = outliers(OutlierSettings::default(), &set);
    for (instance, failures) in set.iter().zip(failures) {
        for call in 0..100 {
            // Spread out, so that there are never five in a row.
            let success = call * failures / 100 == (call + 1) * failures / 100;
            assert!(!outliers.record(&instance.id, success, now));
        }
    }
    assert!(!outliers.sweep(now + 9 * SECOND), "the interval is not over");
    let changed = outliers.sweep(now + 10 * SECOND);
    let out = ejected(&mut outliers, &set, now + 10 * SECOND);
    assert_eq!(changed, !out.is_empty());
    out
}

#[test]
fn success_rates_far_below_the_others_eject() {
    assert_eq!(interval(&[1, 0, 2, 40, 1, 0, 1, 2]), [3]);
    assert_eq!(interval(&[40, 42, 39, 40, 41, 40, 38, 40]), NONE, "all are as bad");
    assert_eq!(interval(&[0, 0, 0, 0, 0, 0, 0, 4]), NONE, "many deviations off, and still well");
    assert_eq!(interval(&[0, 0, 0, 0, 70]), NONE, "too few to compare");
}

#[test]
fn removed_instances_are_forgotten() {
    let set = equal_instances(4);
    let (mut outliers, now) = outliers(OutlierSettings::default(), &set);
    assert_eq!(fail(&mut outliers, "unknown", now), 0);
    assert_eq!(fail(&mut outliers, "00000", now), 5);
    assert_eq!(ejected(&mut outliers, &set[1..], now), NONE);
    assert_eq!(ejected(&mut outliers, &set, now), NONE, "it comes back with a clean record");
}
