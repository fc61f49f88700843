//! An HTTP/2 (RFC 9113) and HPACK (RFC 7541) server that runs all calls of a connection in one task.
//!
//! General libraries use a task per stream and a lock per connection, which dominates the cost of microsecond calls
//! (`docs/internals/decisions/cluster.md`). [`serve`] instead loops in *turns*: it reads available input, polls new and
//! woken calls, and writes their output together. It uses the `http` crate's types, so the same handlers run on hyper.
//!
//! # Invariants
//!
//! - All of h2spec passes, including strict cases (`tests/peers/h2spec.rs`).
//! - Headers and bodies round-trip with the `h2` crate for any table sizes, windows and fragmentation
//!   (`tests/peers/random.rs`).
//! - A call is dropped as soon as it is reset or its connection ends, and other readers of its body get an error
//!   (`tests/peers/shutdown.rs`).
//! - [`Limits`] bounds a connection's memory: unread bodies up to the windows, one chunk per response and one header
//!   block. Reading stops while the client does not read responses (`fuzzing.rs`; `tests/tests/single/attacks.rs` of
//!   the workspace).
//! - Each turn is bounded, so no connection starves others on its thread. An idle connection holds only small buffers.
//!
//! # Out of scope
//!
//! TLS, HTTP/1 and gRPC. The server's `pings.rs` enforces ping rate limits and header timeouts, for hyper too. There is
//! no server push, priorities are validated but ignored, `CONNECT` is rejected, and request trailers are dropped.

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
mod driver;
mod receive;

#[doc(hidden)]
pub mod fuzzing;

use std::time::Duration;

pub use any_authority::AnyAuthority;
pub use body::{Cancelled, Incoming};
pub use driver::serve;
pub use error::{Code, Error};
pub use frame::PREFACE;

/// Per-connection limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum concurrent calls. Further ones are refused.
    pub streams: u32,
    /// Maximum request header size (RFC 9113, 6.5.2). Larger requests get status 431.
    pub header_bytes: u32,
    /// Receive window per stream, in bytes. This and `connection_window` range from 65,535 to 2³¹ − 1.
    pub stream_window: u32,
    pub connection_window: u32,
    /// Calls that a client may cancel before they start, within ten seconds and with no call completed in between (CVE-2023-44487).
    /// Every call that times out while the server is paused counts, so this should be at least `streams`.
    pub pending_resets: usize,
    /// Calls that may be reset for protocol errors of the client within ten seconds (CVE-2025-8671).
    pub error_resets: usize,
    /// Idle time after which the client is pinged.
    pub keepalive_interval: Option<Duration>,
    /// How long to wait after a ping before closing the connection.
    pub keepalive_timeout: Duration,
}
