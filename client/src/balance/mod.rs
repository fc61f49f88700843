//! Client-side load balancing and overload protection.
//!
//! A [`Balancer`] takes instances from discovery and picks one for each call. The other types are independent and
//! optional. This module uses no clock, socket or thread: callers pass the time and a random seed.
//!
//! # Choosing a method
//!
//! | Workload | Method |
//! |---|---|
//! | Any instance can serve any call | [`Method::TwoChoices`]: evens out slow calls and instances; a good default |
//! | Uniform calls and instances | [`Method::RoundRobin`] |
//! | Few uniform calls, instances of different sizes | [`Method::SmoothWeighted`]: exact, without bursts |
//! | Many clients with few calls each | [`Method::Random`], [`Method::WeightedRandom`]: clients cannot synchronize |
//! | Instances hold per-key state | [`Method::Rendezvous`] up to a few hundred instances, then [`Method::Ring`] |
//! | Per-key state with hot keys | [`Method::BoundedRing`] |
//! | Cross-zone calls are slow or expensive | Any method with [`Balancer::nearest_zone`] |
//!
//! | Problem | Remedy |
//! |---|---|
//! | An instance fails calls but passes its health check | [`Outliers`] |
//! | Callers wait on a failed service | [`CircuitBreaker`] |
//! | Retries amplify an overload | [`RetryBudget`] |
//! | High tail latency | [`HedgeDelay`], charged to the retry budget |
//!
//! # Example
//!
//! ```
//! use std::time::{Duration, Instant};
//! use conclave_client::balance::*;
//!
//! # fn main() -> Result<(), Error> {
//! let now = Instant::now();
//! let mut outliers = Outliers::new(OutlierSettings::default(), now)?;
//! let mut budget = RetryBudget::new(0.2, 10, Duration::from_secs(10), now)?;
//! let mut balancer = Balancer::new(Method::TwoChoices, 17)?;
//!
//! // Whenever the discovered set changes.
//! let discovered = [Instance::new("a"), Instance { weight: 3, ..Instance::new("b") }];
//! balancer.update(outliers.update(&discovered, now))?;
//!
//! // For each call.
//! budget.deposit(now);
//! let first = balancer.pick(None)?;
//! // … the call to `first.id()` fails …
//! if outliers.record(first.id(), false, now) {
//!     balancer.update(outliers.update(&discovered, now))?;
//! }
//! if budget.withdraw(now) {
//!     let second = balancer.pick_other(None, std::slice::from_ref(&first))?;
//!     assert_ne!(first.id(), second.id());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! *Invariants*
//!
//! - An unhealthy, zero-weight or already tried instance is never picked (`ineligible_instances_are_never_picked`).
//! - A call is in flight until its pick is dropped, across any updates (`calls_in_flight_outlive_updates`).
//! - The same key and set give the same instance in every process and version: hashes are XXH64 and arithmetic is
//!   bit-exact (`key_placement_is_stable`). [`Method::Ring`] and [`Method::Rendezvous`] are specified next to their
//!   implementations.
//! - A join or leave moves no key between other instances (`only_keys_of_added_or_removed_instances_move`).
//! - Memory is bounded by the largest set, which has at most [`MAX_INSTANCES`]. Call statistics have a fixed size.
//! - No input causes a panic. Invalid settings and sets are errors (`bad_input_is_refused`), and time that goes
//!   backwards counts as no elapsed time.
//!
//! Discovery, connections, timeouts and deciding whether a call is retryable are handled elsewhere.

mod balancer;
mod breaker;
mod budget;
mod error;
mod hedging;
mod instance;
mod members;
mod method;
mod outliers;
mod random;
mod rendezvous;
mod ring;
mod round_robin;
mod smooth_weighted;
#[cfg(test)]
mod tests;
mod zone;

pub use balancer::{Balancer, MAX_INSTANCES};
pub use breaker::{BreakerSettings, CircuitBreaker, Permit};
pub use budget::RetryBudget;
pub use error::Error;
pub use hedging::HedgeDelay;
pub use instance::{Instance, Pick};
pub use method::Method;
pub use outliers::{OutlierSettings, Outliers};
