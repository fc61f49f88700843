//! Tells a request how long other threads have worked for it.
//!
//! A future that receives the result of such work calls [`add`]. The code that polled the request then calls [`take`], so
//! the functions between the two need no parameter for it.

use std::{cell::Cell, time::Duration};

thread_local! {
    static UNCLAIMED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Charges `time` to the request that this thread is polling.
#[inline]
pub fn add(time: Duration) {
    UNCLAIMED.set(UNCLAIMED.get().saturating_add(time));
}

/// Returns the time added on this thread since the previous call.
#[inline]
pub fn take() -> Duration {
    UNCLAIMED.take()
}
