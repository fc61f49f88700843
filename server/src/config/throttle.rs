//! Rate limits for background work.

use super::Values;

/// At much lower rates, the pause after one chunk would exceed the timeouts of peers and clients.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// Limits per second. Zero means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottleConfig {
    pub recovery_bytes: u64,
    pub background_bytes: u64,
    pub expired_leases: u64,
    /// Backups are not limited while the member applies no writes.
    pub exempt_idle_backups: bool,
}

pub(super) fn check(values: &Values<'_>) -> Result<ThrottleConfig, String> {
    let bytes = |flag| match values.number(flag) {
        rate @ 1..MIN_BYTES_PER_SECOND => {
            Err(format!("--{flag}={rate}: must be at least {MIN_BYTES_PER_SECOND}, or 0 for no limit"))
        }
        rate => Ok(rate),
    };
    Ok(ThrottleConfig {
        recovery_bytes: bytes("recovery-bytes-per-second")?,
        background_bytes: bytes("background-bytes-per-second")?,
        expired_leases: values.number("lease-expiry-per-second"),
        exempt_idle_backups: !values.provided.is_set("background-bytes-per-second"),
    })
}
