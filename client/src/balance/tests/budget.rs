use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::balance::RetryBudget;

const SECOND: Duration = Duration::from_secs(1);

fn withdrawn(budget: &mut RetryBudget, now: Instant) -> usize {
    (0..10_000).take_while(|_| budget.withdraw(now)).count()
}

#[test]
fn allows_a_ratio_of_calls_plus_a_minimum() {
    let now = Instant::now();
    let mut budget = RetryBudget::new(0.2, 3, 10 * SECOND, now).expect("settings in range");
    assert_eq!(withdrawn(&mut budget, now), 30, "the minimum of ten seconds");
    (0..100).for_each(|_| budget.deposit(now + SECOND));
    assert_eq!(withdrawn(&mut budget, now + SECOND), 20, "a fifth");
    assert_eq!(withdrawn(&mut budget, now + 9 * SECOND), 0);
    assert_eq!(withdrawn(&mut budget, now + 10 * SECOND), 30, "the first withdrawals are forgotten");
    assert_eq!(withdrawn(&mut budget, now + 9 * SECOND), 0, "time that goes back has not passed");
}

#[test]
fn deposits_expire_with_their_window() {
    let now = Instant::now();
    let mut budget = RetryBudget::new(0.5, 0, 10 * SECOND, now).expect("settings in range");
    (0..100).for_each(|_| budget.deposit(now));
    assert_eq!(withdrawn(&mut budget, now + 10 * SECOND), 0);
    (0..100).for_each(|_| budget.deposit(now + 15 * SECOND));
    assert_eq!(withdrawn(&mut budget, now + 24 * SECOND), 50);
    assert_eq!(withdrawn(&mut budget, now + 1_000_000 * SECOND), 0);
}

/// Under random traffic, no window has more retries than the ratio and minimum allow.
#[test]
fn no_window_has_too_many_retries() {
    for seed in 0..20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut now = Instant::now();
        let mut budget = RetryBudget::new(0.1, 2, 10 * SECOND, now).expect("settings in range");
        let (mut calls, mut retries, mut fullest) = (Vec::new(), Vec::new(), 0.0_f64);
        for _ in 0..5_000 {
            now += Duration::from_millis(rng.random_range(0..20) * rng.random_range(0..20));
            if rng.random_bool(0.7) {
                budget.deposit(now);
                calls.push(now);
            } else if budget.withdraw(now) {
                retries.push(now);
                // The window includes the current slot, so only nine tenths of it are guaranteed.
                let within = |times: &[Instant], window: Duration| {
                    times.iter().rev().take_while(|time| now.duration_since(**time) < window).count() as f64
                };
                let allowed = 20.0 + 0.1 * within(&calls, 10 * SECOND);
                let used = within(&retries, 9 * SECOND) / allowed;
                assert!(used <= 1.0, "seed {seed}: used {used} of the budget");
                fullest = fullest.max(used);
            }
        }
        assert!(fullest > 0.9, "seed {seed}: the budget was used up, or this shows nothing: {fullest}");
    }
}
