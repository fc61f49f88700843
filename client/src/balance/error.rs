//! The errors of balancers and their settings.

use std::{ops::RangeInclusive, time::Duration};

/// An error from picking an instance, or from invalid settings or instances.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The last update was empty, or there has been none.
    #[error("no instance is registered")]
    NoInstances,
    /// Health checks or [`Outliers`](super::Outliers) excluded every instance.
    #[error("none of the {instances} instances is healthy: each was reported unhealthy or ejected")]
    NoneHealthy { instances: usize },
    /// All healthy instances are draining.
    #[error("all {healthy} healthy instances have weight 0, so none takes new calls")]
    NoWeight { healthy: usize },
    /// No untried instance is available for a retry or hedge.
    #[error("no other instance can take the call: {tried} were tried")]
    NoOther { tried: usize },
    /// The update contains a duplicate ID. The previous set is kept.
    #[error("instance {id:?} is listed twice")]
    NamedTwice { id: String },
    /// The update is too large. The previous set is kept.
    #[error("too many instances: {instances}; the limit is {max}")]
    TooManyInstances { instances: usize, max: usize },
    #[error("{setting} is {value}, but must be from {min} to {max}")]
    OutOfRange { setting: &'static str, value: f64, min: f64, max: f64 },
    /// A [`CircuitBreaker`](super::CircuitBreaker) is rejecting calls.
    #[error("the circuit is open for another {retry_after:?}")]
    CircuitOpen { retry_after: Duration },
}

/// Checks that a setting is in `range`. NaN is rejected.
pub(super) fn check(setting: &'static str, value: f64, range: RangeInclusive<f64>) -> Result<(), Error> {
    let (min, max) = range.into_inner();
    if value >= min && value <= max { Ok(()) } else { Err(Error::OutOfRange { setting, value, min, max }) }
}
