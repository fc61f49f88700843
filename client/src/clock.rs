//! The clock that decides whether work is protected, and waits that read it.
//!
//! `Instant` and tokio's timers stand still while the machine is suspended, but the cluster's leases keep running out.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use rustix::time::{ClockId, clock_gettime};

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// The longest timer that a wait for the end of protection sets, and so the most that it is late after a suspend.
pub const MAX_TIMER: Duration = Duration::from_millis(500);

/// Returns the milliseconds since the machine started, including the time that it was suspended.
#[must_use]
pub fn now_ms() -> u64 {
    let now = clock_gettime(CLOCK);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// Completes when `wait` does, or when it is polled while `is_over` holds.
///
/// A timer completes only after its runtime has noticed the time. After a pause or a blocking step, work that races
/// against `wait` alone could therefore take another step.
pub(crate) async fn checked_wait(is_over: impl Fn() -> bool, wait: impl Future<Output = ()>) {
    let mut wait = pin!(wait);
    poll_fn(|cx| if is_over() { Poll::Ready(()) } else { wait.as_mut().poll(cx) }).await;
}
