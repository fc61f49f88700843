//! Limits on the resources that clients can use, before and after authentication.

use std::time::Duration;

use super::Values;

/// Each limit has a flag. `docs/operations/limits.md` describes the effect of reaching it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitsConfig {
    /// TLS handshake timeout on all listeners.
    pub handshake: Duration,
    /// Timeout for a connection's first bytes, and for a request's headers.
    pub headers: Duration,
    pub header_bytes: u32,
    /// Maximum client connections, in total and per address.
    pub connections: usize,
    /// The operator set `connections`; otherwise it shrinks to the open file limit without a warning.
    pub connections_explicit: bool,
    pub connections_per_address: usize,
    /// Maximum calls on a connection that are cancelled before they start.
    pub pending_resets: usize,
    /// Maximum calls on a connection that fail with HTTP/2 protocol errors.
    pub error_resets: usize,
    /// Maximum watchers, per member and per connection.
    pub watchers: usize,
    pub watchers_per_connection: usize,
    /// Maximum leases in the cluster, including sessions.
    pub leases: usize,
    /// Maximum operations in a transaction, including nested ones. `txn_depth` limits the nesting.
    pub txn_all_ops: usize,
    pub txn_depth: usize,
    /// The budget for requests, responses and watch buffers together. None: derive it from the memory limit.
    pub client_memory_bytes: Option<usize>,
    /// Memory for large responses that clients have not read yet.
    pub reply_bytes: usize,
    /// Memory for requests being received or served.
    pub incomplete_bytes: usize,
    /// Maximum writes that are proposed but not yet applied.
    pub writes: usize,
    /// Maximum requests per second per user. 0 means unlimited.
    pub requests_per_user: u32,
    /// Maximum concurrent password hashes and checks.
    pub password_threads: usize,
}

/// The minimum size of the HTTP/1 read buffer. Browsers also need 8 KiB for headers.
const MIN_HEADER_BYTES: u64 = 8 * 1024;
/// About a thousand 16 KiB HTTP/2 frames, far more than any legitimate headers.
const MAX_HEADER_BYTES: u64 = 16 * 1024 * 1024;

pub(super) fn check(values: &Values<'_>) -> Result<LimitsConfig, String> {
    let time = |name: &str| match values.duration(name) {
        time if time.is_zero() => Err(format!("--{name} must be >0")),
        time => Ok(time),
    };
    let count = |name: &str| match values.size(name)? {
        0 => Err(format!("--{name} must be >0")),
        count => Ok(count),
    };
    let header_bytes = match values.number("max-header-bytes") {
        bytes @ MIN_HEADER_BYTES..=MAX_HEADER_BYTES => u32::try_from(bytes).expect("the value was range-checked"),
        bytes => {
            return Err(format!("--max-header-bytes[{bytes}] must be from {MIN_HEADER_BYTES} to {MAX_HEADER_BYTES}"));
        }
    };
    let mut txn_all_ops = count("max-txn-all-ops")?;
    if !values.provided.is_set("max-txn-all-ops") {
        // etcd allows `--max-txn-ops` entries in each of a transaction's three lists.
        txn_all_ops = txn_all_ops.max(values.size("max-txn-ops")?.saturating_mul(3));
    }
    Ok(LimitsConfig {
        handshake: time("tls-handshake-timeout")?,
        headers: time("request-header-timeout")?,
        header_bytes,
        connections: count("max-connections")?,
        connections_explicit: values.provided.is_set("max-connections"),
        connections_per_address: count("max-connections-per-address")?,
        pending_resets: count("max-pending-resets")?,
        error_resets: count("max-error-resets")?,
        watchers: count("max-watchers")?,
        watchers_per_connection: count("max-watchers-per-connection")?,
        leases: count("max-leases")?,
        txn_all_ops,
        txn_depth: count("max-txn-depth")?,
        client_memory_bytes: Some(values.size("max-client-memory-bytes")?).filter(|bytes| *bytes > 0),
        reply_bytes: count("max-reply-bytes")?,
        incomplete_bytes: count("max-incomplete-bytes")?,
        writes: count("max-writes")?,
        requests_per_user: u32::try_from(values.number("max-requests-per-user"))
            .map_err(|_| "--max-requests-per-user is too large")?,
        password_threads: super::threads(values, "password-threads")?,
    })
}
