//! A changed rate, schedule, flag or ring changes from now on, and nothing else does.

use std::time::Duration;

use conclave_client::{Error, Rate, RateLimiter, Scheduler, store::Store as _};
use futures::{FutureExt, future::join_all};

use super::{Store, drive, with_timeout};

const HOURLY: Rate = Rate { permits: 1, per_ms: 3_600_000, burst: 1 };

async fn until_key_exists(store: &Store, key: &'static str) {
    while store.client.get(key).await.unwrap().is_none() {}
}

pub(crate) async fn a_new_rate_applies_to_open_limiters_and_keeps_the_permits_in_use(store: Store) {
    let earlier = RateLimiter::declare(&store.client, "l", Rate { burst: 20, ..HOURLY }).await.unwrap();
    earlier.try_acquire(10).await.unwrap();

    let printed = store.ctl("throttle l 5 1h --now 2>&1").await.unwrap();
    assert!(printed.contains("5 per 1h, with --burst=20"), "{printed}");
    earlier.try_acquire(9).await.unwrap();
    let Err(Error::Limited { retry_in }) = earlier.try_acquire(1).await else { panic!("a 21st permit was granted") };
    assert!(retry_in <= Duration::from_secs(12 * 60), "{retry_in:?}");
}

pub(crate) async fn a_lower_burst_leaves_no_debt_but_alternating_creates_no_permits(store: Store) {
    let declare = async |burst| RateLimiter::declare(&store.client, "l", Rate { burst, ..HOURLY }).await.unwrap();
    declare(10).await.try_acquire(10).await.unwrap();
    let Err(Error::Limited { retry_in }) = declare(5).await.try_acquire(1).await else { panic!("it is not limited") };
    assert!(retry_in <= Duration::from_secs(3_600), "{retry_in:?}");

    declare(10).await.try_acquire(5).await.unwrap();
    declare(5).await;
    assert!(matches!(declare(10).await.try_acquire(1).await, Err(Error::Limited { .. })));

    let Err(Error::Limited { retry_in }) = declare(1).await.try_acquire(1).await else { panic!("it is not limited") };
    assert!(retry_in <= Duration::from_secs(3_600), "a still lower burst leaves a debt of {retry_in:?}");
}

pub(crate) async fn a_waiter_follows_a_corrected_rate(store: Store) {
    let limiter = RateLimiter::declare(&store.client, "l", HOURLY).await.unwrap();
    limiter.acquire(1).await.unwrap();
    let correct = async {
        until_key_exists(&store, "l/later").await;
        RateLimiter::declare(&store.client, "l", Rate { per_ms: 100, ..HOURLY }).await.unwrap();
    };
    let (granted, ()) = with_timeout("the permit", async { tokio::join!(limiter.acquire(1), correct) }).await;
    granted.unwrap();
}

pub(crate) async fn cancelled_waiters_delay_nobody(store: Store) {
    let limiter = RateLimiter::declare(&store.client, "l", Rate { per_ms: 300, ..HOURLY }).await.unwrap();
    limiter.acquire(1).await.unwrap();
    // Their turns fill the next hour.
    let from_ns = u128::from(store.client.wall_ms() + 3_600_000) * 1_000_000;
    store.put_directly("l/later", &format!(r#"{{"after_version":0,"from_ns":{from_ns},"step_ns":1}}"#)).await;

    for granted in with_timeout("the permits", join_all((0..4).map(|_| limiter.acquire(1)))).await {
        granted.unwrap();
    }
}

pub(crate) async fn a_changed_schedule_misses_nothing_and_reaches_the_leader(store: Store) {
    let session = store.long_session().await;
    // Leap days are rare enough, and the first of January has passed since this run.
    store.put_directly("c/plan", r#"{"schedule":"0 0 29 2 *","since_s":0}"#).await;
    store.put_directly("c/last", r#"{"is_done":true,"result":"ok","time_s":68169600}"#).await;
    let mut leader = Scheduler::join(&store.client, &session, "c", "0 0 1 1 *".parse().unwrap()).await.unwrap();
    assert_eq!(leader.replaced_schedule().unwrap().to_string(), "0 0 29 2 *");

    let is_in_force = async {
        while !store.client.get("c/plan").await.unwrap().unwrap().value.starts_with(br#"{"schedule":"0 0 1 1"#) {}
        // The leader sleeps once it has found that nothing is due.
        store.client.pause(300).await;
    };
    drive(&mut [leader.next().map(drop).boxed_local()], is_in_force).await;

    let changed_s = (store.client.wall_ms() / 1_000) as i64;
    let standby = store.long_session().await;
    let _standby = Scheduler::join(&store.client, &standby, "c", "* * * * * *".parse().unwrap()).await.unwrap();
    // A later candidate that leaves does not take the new schedule with it.
    let other = store.long_session().await;
    let _gone = Scheduler::join(&store.client, &other, "c", "* * * * * *".parse().unwrap()).await.unwrap();
    store.end(&other).await;
    let run = with_timeout("a run of the new schedule", leader.next()).await.unwrap();
    assert!(run.time_s > changed_s, "{} is before the change", run.time_s);
}

pub(crate) async fn commands_keep_the_settings_that_they_do_not_name(store: Store) {
    for (line, expected) in [
        ("flag set f new 100 --over=24h 2>&1", "and for 100% in 24h"),
        ("flag set f new 100 --always=anna 2>&1", "and for 100% in "),
        ("flag set f new 100 2>&1", r#"on for 100%; always: ["anna"]"#),
        ("flag remove f neww 2>&1", r#"Warning: "f" has no flag "neww""#),
        ("flag remove g new 2>&1", r#"Warning: "g" has no flag "new""#),
        ("flag list f", "flag=new"),
        ("ring create r --slots=8 2>&1", "--slots=8"),
        ("ring create r 2>&1", "--slots=8"),
        ("ring plan r a=3 b=0 2>&1", "now has a=3 b=0"),
        ("ring plan r a b c 2>&1", "now has a=3 b=1 c=1"),
        ("cron c '* * * * * *' --count=1 -- true", ""),
        ("cron c '*/1 * * * * *' --count=1 -- true 2>&1", "is now '*/1 * * * * *'"),
    ] {
        let output = store.ctl(line).await.unwrap();
        assert!(output.contains(expected), "{line}: {output}");
    }
}
