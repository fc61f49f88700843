//! The workloads of the scheduler and the rate limiter, whose settings change while they run.

use conclave_client::{Error, Rate, RateLimiter, Scheduler, store::Store};

use super::{
    store::{MAX_CLOCK_OFFSET_MS, SimStore},
    work::{random_delay, repeat_forever, retry},
};

const SCHEDULES: [&str; 2] = ["* * * * * *", "*/2 * * * * *"];
const FAST: Rate = Rate { permits: 1, per_ms: 1_000, burst: 2 };
const SLOW: Rate = Rate { permits: 1, per_ms: 3_600_000, burst: 1 };
/// A waiter is cancelled after this time.
const PATIENCE_MS: u64 = 5_000;

pub(super) async fn cron(store: &SimStore) -> Result<(), Error> {
    loop {
        let schedule = SCHEDULES[store.random() as usize % SCHEDULES.len()].parse()?;
        let mut scheduler = Scheduler::join(store, store, "t/cron", schedule).await?;
        let mut step = async || {
            let run = scheduler.next().await?;
            assert!(store.checker().times.insert(run.time_s), "T6 is broken: {}", run.time_s);
            store.checker().counts.times_run += 1;
            if !store.checker().is_busy {
                store.checker().has_schedule_resumed = true;
            }
            run.done().await
        };
        while !(store.checker().is_busy && store.random().is_multiple_of(10)) {
            retry(store, &mut step).await;
        }
    }
}

pub(super) async fn permits(store: &SimStore) -> Result<(), Error> {
    let limiter = retry(store, async || declare(store, FAST).await).await;
    let step = async || {
        random_delay(store, 1_000).await;
        let is_busy = store.checker().is_busy;
        if !is_busy && store.checker().has_limiter_resumed {
            return std::future::pending().await;
        }
        if !is_busy || store.random().is_multiple_of(10) {
            let is_slow = is_busy && store.random().is_multiple_of(3);
            declare(store, if is_slow { SLOW } else { FAST }).await?;
        }

        tokio::select! {
            biased;
            granted = limiter.acquire(1) => granted?,
            () = store.pause(PATIENCE_MS) => return Ok(()),
        }
        let replenished = (store.steady_ms() + MAX_CLOCK_OFFSET_MS) / u64::from(FAST.per_ms);
        let mut checker = store.checker();
        checker.permits_granted += 1;
        checker.has_limiter_resumed |= !is_busy;
        assert!(checker.permits_granted <= checker.burst_permits + replenished, "T9 is broken: too many permits");
        Ok(())
    };
    repeat_forever(store, step).await
}

async fn declare(store: &SimStore, rate: Rate) -> Result<RateLimiter, Error> {
    // A change can grant the new burst.
    store.checker().burst_permits += u64::from(rate.burst);
    RateLimiter::declare(store, "t/limit", rate).await
}
