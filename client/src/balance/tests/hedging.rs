use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::balance::HedgeDelay;

fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[test]
fn follows_the_quantile_of_the_latest_calls() {
    let mut rng = SmallRng::seed_from_u64(1);
    for quantile in [0.5, 0.9, 0.95, 0.99, 0.999] {
        let range = Duration::ZERO..=Duration::from_secs(3_600);
        let mut delay = HedgeDelay::new(quantile, range).expect("settings in range");
        let mut latencies = Vec::new();
        for n in 0..5_000 {
            // From a microsecond to a minute, gradually slower.
            let latency = Duration::from_micros((1 << rng.random_range(0..25)) * (1 + n / 1_000));
            let latency = latency.mul_f64(rng.random_range(1.0..2.0));
            delay.record(latency);
            latencies.push(latency);
            if n % 50 != 49 || n < 100 {
                continue;
            }
            let mut latest = latencies[latencies.len().saturating_sub(1_024)..].to_vec();
            latest.sort();
            let exact = latest[(quantile * latest.len() as f64).ceil() as usize - 1];
            let max = exact.mul_f64(1.0 + 1.0 / 16.0) + Duration::from_micros(1);
            assert!(delay.delay() >= exact && delay.delay() <= max, "{:?} for {exact:?}", delay.delay());
        }
    }
}

#[test]
fn stays_within_its_range() {
    let mut delay = HedgeDelay::new(0.95, millis(10)..=millis(200)).expect("settings in range");
    assert_eq!(delay.delay(), millis(200));
    (0..99).for_each(|_| delay.record(millis(50)));
    assert_eq!(delay.delay(), millis(200), "too few calls to know");
    delay.record(millis(50));
    assert!(delay.delay() >= millis(50) && delay.delay() < millis(54));
    (0..2_000).for_each(|_| delay.record(Duration::ZERO));
    assert_eq!(delay.delay(), millis(10));
    (0..2_000).for_each(|_| delay.record(Duration::MAX));
    assert_eq!(delay.delay(), millis(200));
}
