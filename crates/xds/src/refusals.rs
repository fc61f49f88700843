//! Logs refused requests. An xDS client keeps its last endpoints and retries, so nothing else shows that it is stuck.

use std::{
    cell::RefCell,
    net::SocketAddr,
    time::{Duration, Instant},
};

/// Keeps remote hosts from filling the disk.
const LINES_PER_SECOND: u32 = 20;
const MAX_LOGGED_BYTES: usize = 512;

#[derive(Default)]
struct Allowance {
    second_began: Option<Instant>,
    lines: u32,
    /// The refusals since the last line.
    suppressed: u64,
}

thread_local! {
    /// One thread serves all xDS streams.
    static ALLOWANCE: RefCell<Allowance> = RefCell::default();
}

/// Logs that a client did not get what it asked for. `origin` is `None` on a Unix socket.
pub fn log_refusal(origin: Option<SocketAddr>, reason: &str) {
    ALLOWANCE.with_borrow_mut(|allowance| {
        if allowance.second_began.is_none_or(|began| began.elapsed() >= Duration::from_secs(1)) {
            allowance.second_began = Some(Instant::now());
            allowance.lines = 0;
        }
        if allowance.lines == LINES_PER_SECOND {
            allowance.suppressed += 1;
            return;
        }

        allowance.lines += 1;
        let suppressed = std::mem::take(&mut allowance.suppressed);
        let from = origin.map(tracing::field::display);
        tracing::warn!(from, reason = shortened(reason), suppressed, "refused an xDS request");
    });
}

/// Returns as much of a client's text as may be logged.
pub(crate) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_LOGGED_BYTES)]
}
