//! Converts between Unix seconds and Kubernetes timestamps.

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};

/// Returns `None` if the time is out of range.
#[must_use]
pub fn time(seconds: u64) -> Option<Time> {
    Timestamp::from_second(i64::try_from(seconds).ok()?).ok().map(Time)
}

/// Returns zero for times before 1970.
#[must_use]
pub fn seconds(time: &Time) -> u64 {
    u64::try_from(time.0.as_second()).unwrap_or(0)
}
