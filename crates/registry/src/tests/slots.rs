//! How services share the slots for probes. A `LocalSet` starts tasks in the order in which they were spawned.

use std::{
    cell::Cell,
    future::{pending, ready},
    rc::Rc,
    time::Duration,
};

use tokio::{
    task::{LocalSet, spawn_local},
    time::timeout,
};

use crate::monitor::slots::{POOL_SLOTS, Pools, SERVICE_SLOTS, Slots};

const CHECKS_PER_SERVICE: usize = 2_000;

/// Queues the checks of services whose probes never end, and then one check of a healthy service. Returns the number of
/// probes that started before the healthy one.
async fn probes_ahead(hanging_services: usize, were_slow: bool) -> usize {
    let (pools, started) = (Pools::default(), Rc::new(Cell::new(0_usize)));
    for _ in 0..hanging_services {
        let slots = Rc::new(Slots::new(&pools));
        for _ in 0..CHECKS_PER_SERVICE {
            let (slots, started) = (Rc::clone(&slots), Rc::clone(&started));
            spawn_local(async move {
                let mut is_slow = were_slow;
                let hang = || {
                    started.update(|count| count + 1);
                    pending::<()>()
                };
                slots.run(&mut is_slow, hang).await;
            });
        }
    }
    let healthy = spawn_local(async move {
        let (slots, mut is_slow) = (Slots::new(&pools), were_slow);
        let ahead = slots.run(&mut is_slow, || ready(started.get())).await;
        assert!(!is_slow, "a check that responds at once uses the fast pool next");
        ahead
    });
    timeout(Duration::from_secs(60), healthy).await.expect("the healthy check gets a slot").unwrap()
}

#[tokio::test]
async fn a_healthy_service_overtakes_checks_that_hang_in_every_slot() {
    let ahead = LocalSet::new().run_until(probes_ahead(4, false)).await;
    assert!((POOL_SLOTS..2 * CHECKS_PER_SERVICE).contains(&ahead), "{ahead}");
}

#[tokio::test]
async fn one_service_cannot_fill_the_pool_for_slow_targets() {
    assert_eq!(LocalSet::new().run_until(probes_ahead(1, true)).await, SERVICE_SLOTS);
}
