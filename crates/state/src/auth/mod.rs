//! Stores and evaluates the replicated users, roles and permissions.
//!
//! A *user* has an optional password and *roles*. A role has *permissions* to read or write a key or range; the `root`
//! role has full access. Each change increments the *auth revision*, and decisions made at an earlier revision are
//! checked again.
//!
//! # Invariants
//!
//! - Only apply changes the table, in the entry's batch, so all members decide alike (`state` script `auth`).
//! - A range is permitted exactly when the *union* of the user's permissions covers it (`permissions` tests against single
//!   keys).
//! - Permissions are those of the state that they protect. The engine drops each cached [`Account`] before the table
//!   changes, and older views bypass the cache.
//! - Passwords and tokens are stored only as hashes ([`User::password_hash`], [`Tokens`]).
//! - Changing a password or recreating a user invalidates that user's tokens (`tokens` tests).
//!
//! # Token lifecycle
//! The receiving member checks the password and proposes the hash of the token's random part. Each member that applies
//! the entry adds it to its [`Tokens`]. Every use extends the token. It is dropped after being idle for its TTL, or
//! when the member stops, and the client then authenticates again.
//!
//! `state::authorize` decides which permissions a request needs, including for a lease's keys. `api` hashes and signs.
//! Client-visible behaviour follows etcd's `server/auth`.

mod account;
mod change;
mod fixed_token;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod permissions;
mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod tokens;

pub use account::{Account, account};
pub use change::*;
pub use fixed_token::FixedToken;
pub(crate) use permissions::RangeEnd;
pub use permissions::{Access, PermittedRanges};
pub use table::{
    Status, User, deleted_users, put_deleted_user, put_role, put_status, put_user, role, roles, status, user, users,
};
pub use tokens::{Issued, TokenHash, Tokens};

/// The name of the user required to enable authentication, and of the role with full access.
pub const ROOT: &str = "root";

/// From this feature level on, the name of a deleted user is kept. ZooKeeper's front end accepts certificates that name
/// no user, and could not otherwise tell a deleted user's from those.
pub const DELETED_USERS_LEVEL: u32 = 6;
