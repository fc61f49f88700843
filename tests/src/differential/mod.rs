//! Runs one random script against two servers and compares every reply.
//!
//! One server is the real etcd, whose replies *are* the specification. The script sends valid and invalid Put,
//! DeleteRange, nested Txn, Range, RangeStream, Compact, Watch, Lease and HashKV requests over at most 200 keys, so
//! that they collide. Member and cluster IDs, terms, remaining lease TTLs and the order of sort [`ties`] are
//! normalized.
//!
//! Users and permissions have a separate script with several callers ([`users`]).
//!
//! *Invariants.*
//!
//! - One request is in flight at a time, and watchers catch up before a compaction or cancel, so timing never causes a
//!   difference ([`watch`]).
//! - Every case that [`coverage`] lists must occur, or the run fails.
//! - Each [`mutation`] of the second server's replies must fail the run (`tests/tests/compat/differential.rs`).
//!
//! [`script`] generates each operation from the seed and earlier replies (revisions, watch IDs), [`call`] sends it, and
//! [`coverage`] counts it. A difference ends the run and reports both replies, the last operations and the seed.
//!
//! Load, crashes and concurrent clients are out of scope, because their differences could not be attributed.

mod call;
mod coverage;
mod keys;
mod mutation;
mod run;
mod script;
mod ties;
mod txn;
mod users;
mod watch;

pub use mutation::Mutation;
pub use run::{Config, FLAGS, Summary, run};
pub use users::{FLAGS_FOR_USERS, run_users};
