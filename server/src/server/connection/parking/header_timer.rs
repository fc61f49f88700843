//! Starts hyper's timeout for request headers at a request's first byte.
//!
//! hyper starts it at the end of the previous response. That closes the connection of a client that calls every 10 s,
//! such as Patroni, just as it sends its next request.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use hyper::rt::{Sleep, Timer};

/// Longer than the 90 s after which Go's and Rust's HTTP clients close an idle connection themselves.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct HeaderTimer {
    /// The connection sets this whenever it reads.
    pub(super) has_input: Arc<AtomicBool>,
}

impl Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.has_input.store(false, Relaxed);
        Box::pin(HeaderSleep {
            has_input: Arc::clone(&self.has_input),
            unstarted_timeout: Some(duration),
            sleep: Box::pin(tokio::time::sleep(IDLE_TIMEOUT.max(duration))),
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(Instant::now()))
    }
}

/// hyper polls this after each read that leaves the headers incomplete.
struct HeaderSleep {
    has_input: Arc<AtomicBool>,
    unstarted_timeout: Option<Duration>,
    sleep: Pin<Box<tokio::time::Sleep>>,
}

impl Sleep for HeaderSleep {}

impl Future for HeaderSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_input.load(Relaxed)
            && let Some(timeout) = self.unstarted_timeout.take()
        {
            self.sleep.set(tokio::time::sleep(timeout));
        }
        self.sleep.as_mut().poll(cx)
    }
}
