//! The members of a cluster, over their client ports: what they say, and what they are asked to do.
//!
//! # Invariants
//! - Only a leader that has just proven itself says who belongs to the cluster: its list is read linearizably. Whatever one
//!   that is cut off from the others says counts for nothing.
//! - No answer in time is no answer. Every call has a deadline, and all members are asked at the same time, so one that hangs
//!   costs a look no more than that.

mod ask;
mod change;
mod credentials;
mod loaded;
mod passwords;
mod rights;
mod silences;

pub use ask::{Answers, Led, Verdicts, ask};
pub use change::{Change, change};
pub use credentials::Credentials;
pub use loaded::{Loaded, loaded};
pub use passwords::{PASSWORD_ROLE, set_password};
pub use rights::{admit, rights};
pub use silences::Silences;
