//! Who may do what: the replicated table of users, roles and permissions, and the rules by which it is read.
//!
//! A *user* has a password, or none, and *roles*; a role has *permissions*, each for a key or a range of keys, to read, to
//! write, or both. Whoever has the role `root` may do everything. Each change of the table makes the next *auth revision*:
//! what was decided by an earlier one is judged anew.
//!
//! *Invariants*
//! - The table is changed by apply alone, in the batch of the entry, so all members judge alike (`state` script `auth`).
//! - A range is permitted if the *union* of what the user's roles permit covers all of it, and by nothing less
//!   (`rights` tests against single keys).
//! - Nothing here is held in memory beside the engine: rights are read from the state that they protect, so there is no
//!   cache that could be older or newer than it.
//! - No password and no token is here, only what they are recognised by ([`User::password_hash`], [`Tokens`]).
//! - A token is good for the user as it was when the token was given out: another password, or another user of the same
//!   name, ends it (`tokens` tests).
//!
//! *Life of a token*: the password is checked where it came in → the entry carries a hash of the token's random part →
//! every member that applies it knows the token ([`Tokens`]) → each use moves its end → it is forgotten when nobody used
//! it for its time to live, or when the member stops. Its client then shows the password again.
//!
//! *Not here*: what a request needs, and what is on a lease (`state::authorize`); hashing and signing (`api`).
//!
//! References: etcd's `server/auth` for behaviour that clients can see.

mod change;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod rights;
mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod tokens;

pub use change::*;
pub use rights::{Access, Rights};
pub use table::{Status, User, put_role, put_status, put_user, role, roles, status, user, users};
pub use tokens::{Issued, TokenHash, Tokens};

/// The user without whom nothing is enabled, and the role that may do everything.
pub const ROOT: &str = "root";
