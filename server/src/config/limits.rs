//! What anybody who can connect may take of a member, before it is known who it is and afterwards.

use std::time::Duration;

use super::Values;

/// Each has a flag; `docs/operations/limits.md` says what happens when one is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitsConfig {
    /// Longest handshake of TLS, on every port.
    pub handshake: Duration,
    /// Longest time until a connection has said what it speaks, and until the headers of a request are whole.
    pub headers: Duration,
    pub header_bytes: u32,
    /// Connections of clients at a time: in all, and from one address.
    pub connections: usize,
    /// The operator set `connections`; otherwise it shrinks to the open file limit without a warning.
    pub connections_given: bool,
    pub connections_per_address: usize,
    /// Calls of a connection that may be taken back before the server has looked at them.
    pub pending_resets: usize,
    /// Calls of a connection that may fail for what its client did against HTTP/2.
    pub error_resets: usize,
    /// Watchers: of a member, and of one connection.
    pub watchers: usize,
    pub watchers_per_connection: usize,
    /// Of the cluster, sessions among them.
    pub leases: usize,
    /// Operations of a transaction with all that are nested in it, and how deep they are nested.
    pub txn_all_ops: usize,
    pub txn_depth: usize,
    /// The budget for requests, responses and watch buffers together. None: derive it from the memory limit.
    pub client_memory_bytes: Option<usize>,
    /// Of long replies that their clients have not taken yet.
    pub reply_bytes: usize,
    /// Of requests of which only a part has come.
    pub incomplete_bytes: usize,
    /// Writes that were asked for and are not applied yet.
    pub writes: usize,
    /// What a user may ask in a second; 0: anything.
    pub requests_per_user: u32,
    /// Passwords that are hashed or compared at a time.
    pub password_threads: usize,
}

/// The HTTP/1 side reads into a buffer that cannot be smaller, and a request without 8 KiB for headers fits no browser.
const LEAST_HEADER_BYTES: u64 = 8 * 1024;
/// HTTP/2 counts in frames of 16 KiB; more than a thousand of them are no headers.
const MOST_HEADER_BYTES: u64 = 16 * 1024 * 1024;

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
        bytes @ LEAST_HEADER_BYTES..=MOST_HEADER_BYTES => u32::try_from(bytes).expect("the bound is far below"),
        bytes => {
            return Err(format!(
                "--max-header-bytes[{bytes}] must be from {LEAST_HEADER_BYTES} to {MOST_HEADER_BYTES}"
            ));
        }
    };
    let mut txn_all_ops = count("max-txn-all-ops")?;
    if !values.0.is_set("max-txn-all-ops") {
        // etcd allows `--max-txn-ops` entries in each of a transaction's three lists.
        txn_all_ops = txn_all_ops.max(values.size("max-txn-ops")?.saturating_mul(3));
    }
    Ok(LimitsConfig {
        handshake: time("tls-handshake-timeout")?,
        headers: time("request-header-timeout")?,
        header_bytes,
        connections: count("max-connections")?,
        connections_given: values.0.is_set("max-connections"),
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
        password_threads: super::threads(values, "password-threads", 1)?,
    })
}
