//! The server's side of HTTP/2 (RFC 9113) and HPACK (RFC 7541), with all calls of a connection in one task.
//!
//! A general library gives each stream a task and shares the connection between them under a lock; for a call that takes a few
//! microseconds, that is most of its cost (`docs/decisions/transport.md`). Here [`serve`] takes *turns*: it reads what has
//! come, polls the calls that were opened or woken, and writes all that they said at once. Requests and responses are those of the
//! crate `http`, so the same handlers run behind hyper.
//!
//! # Invariants
//!
//! - It conforms: all of h2spec passes, its strict cases too (`tests/peers/h2spec.rs`).
//! - Headers and bodies arrive as the crate `h2` sent them, and the other way, whatever its tables and windows and however the bytes
//!   are cut (`tests/peers/random.rs`).
//! - A call that is reset, or whose connection ends, is dropped at once; its body tells whoever else reads it
//!   (`tests/peers/endings.rs`).
//! - What a client can make a connection hold is bounded by [`Limits`]: unread bodies by the windows, one chunk of each response,
//!   one block of headers. A client that takes no answers is not read from (`fuzzing.rs`; `tests/tests/single/attacks.rs` of the workspace).
//! - A turn is bounded, so no connection keeps its thread from the others. An idle connection holds no buffer worth the name.
//!
//! # Not here
//!
//! TLS, HTTP/1 and gRPC; how often a client may ping, and how long its headers may take (the server's `pings.rs`, which does that for
//! hyper too). Nothing is pushed, priorities are checked and not heeded, `CONNECT` is refused, and trailers of requests are dropped.

mod error;
mod frame;
mod hpack;

mod any_authority;
mod body;
mod output;
mod request;
mod stream;
mod streams;
mod window;

mod connection;
mod receive;
mod turns;

#[doc(hidden)]
pub mod fuzzing;

use std::time::Duration;

pub use any_authority::AnyAuthority;
pub use body::{Cancelled, Incoming};
pub use error::{Code, Error};
pub use frame::PREFACE;
pub use turns::serve;

/// What one client may take.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Calls at a time; more are refused.
    pub streams: u32,
    /// Headers of a request, counted as RFC 9113, 6.5.2 does; larger ones are answered with status 431.
    pub header_bytes: u32,
    /// Bytes that a client may send before they are read: to one call, and to all. From 65,535 to 2³¹ − 1.
    pub stream_window: u32,
    pub connection_window: u32,
    /// Calls that a client may cancel before they start, within ten seconds and with no call completed in between (CVE-2023-44487).
    /// Every call that times out while the server is paused counts, so this should be at least `streams`.
    pub pending_resets: usize,
    /// Calls that may be reset for protocol errors of the client within ten seconds (CVE-2025-8671).
    pub error_resets: usize,
    /// A client that is silent for so long is pinged.
    pub keepalive_interval: Option<Duration>,
    /// And is given up if it stays silent for so long.
    pub keepalive_timeout: Duration,
}
