//! Limits on lease TTLs.

use crate::error::Error;

/// Maximum TTL in seconds (etcd's `MaxLeaseTTL`). Larger requests are rejected.
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;

/// Returns the TTL in milliseconds granted to a request for `seconds`.
///
/// As in etcd, the minimum is 1.5 election timeouts, rounded up to a second. A shorter lease would expire while its
/// holder searches for the new leader. Zero or a negative value selects the minimum.
pub fn clamp_ttl(seconds: i64, election_ms: u64) -> Result<i64, Error> {
    if seconds > MAX_TTL_SECONDS {
        return Err(Error::LeaseTTLTooLarge);
    }
    let min = election_ms.saturating_mul(3).div_ceil(2).div_ceil(1000);
    Ok(seconds.max(i64::try_from(min).unwrap_or(MAX_TTL_SECONDS).min(MAX_TTL_SECONDS)) * 1000)
}
