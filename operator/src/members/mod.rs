//! Queries and changes a cluster through its members' client ports.
//!
//! # Invariants
//!
//! - Membership comes only from a linearizable read on the leader, so a partitioned leader's view is ignored.
//! - Every call has a deadline, and members are queried concurrently, so a hung member delays a reconciliation only by
//!   that deadline.

mod change;
mod credentials;
mod failure;
mod handshake;
mod loaded;
mod locks;
mod passwords;
mod permissions;
mod query;
mod unreachable;

pub use change::{Change, change};
pub use credentials::Credentials;
pub use loaded::{Loaded, loaded};
pub(crate) use locks::longest_lock_ttl_s;
pub use passwords::set_password;
pub(crate) use passwords::{PasswordCheck, check_password};
pub use permissions::{change_access, permissions};
pub use query::{LeaderView, MemberResponses, QuorumChecks, query_members};
pub use unreachable::UnreachableSince;
