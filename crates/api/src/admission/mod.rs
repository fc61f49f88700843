//! The layer below every front end. It identifies a request's sender, limits its rate, and records its cost and outcome.
//!
//! A member has one [`Admission`], which holds the rate limits, the audit log, the slow-request log, the counters and the
//! load report. A front end reaches the store only through a value that stands for one admitted request:
//!
//! | Front end | Value | Made by |
//! |---|---|---|
//! | gRPC, JSON, console | [`crate::Call`] | `Call::start` |
//! | Consul, DNS, xDS, Prometheus | [`Admitted`] | [`Gate::admit`] |
//! | ZooKeeper, whose crate has no clock or runtime | Its own `Permit` | The server, from [`Admission::charge_user_rate`] |
//!
//! # Invariants
//!
//! - A request is recorded once, however it ends. The calls that a front end makes for it are part of it.
//! - No rate limit applies to a *sign of life*: a request that keeps a lease, session or health check alive.
//! - Invalid credentials are rejected. They never fall back to the anonymous user.
//! - A [`Gate`] checks credentials against this member's state, so lookups continue without a leader.

mod access;
pub(crate) mod activity;
mod admitted;
mod counts;
mod credentials;
mod gate;
mod identity;
mod json_reply;
mod member;
mod principal;
mod refusal_reason;
mod refusals;
mod request;
mod store;
pub(crate) mod ticket;

pub use admitted::Admitted;
pub use credentials::Credentials;
pub use gate::Gate;
pub use json_reply::JsonReply;
pub use member::Admission;
pub use principal::Principal;
pub use refusals::{Refusal, RefusalCause, RefusalLogLimit, Refusals, Registration, RegistrationKind};
pub use request::{Completed, Cost, Operation, OperationKind, Outcome, Protocol, Sender};
pub use store::{KeyChange, KeyFeed, ReadMeter};
