//! Creates a new cluster from a backup or etcd snapshot ([`Restore`]), or from the last surviving member
//! ([`Recovery`]). Both work offline on a data directory.
//!
//! The new cluster has the same keys but new IDs, so an old member is never mistaken for a new one. By default it also
//! has higher revisions and no history, so old clients cannot silently resume from state that no longer exists.
//!
//! # Invariants
//!
//! - *Nothing is written unless the entire file is valid and understood* ([`Source`]; `restore` in the test crate
//!   covers truncation, bit flips and newer levels).
//! - *A data directory is either complete or unusable* after a crash at any point. It contains the file `unfinished`
//!   from the first change to the last (`datadir`; the test crate kills both operations at every call that changes a
//!   file).
//! - *Only members restored from the same inputs form a cluster.* IDs derive from the initial cluster, the token, the
//!   snapshot's bytes and the starting revision ([`Origin::token`](conclave_node::datadir::Origin::token);
//!   `tests::ids_depend_on_all_restore_inputs`).
//! - *Every record is explicitly kept, dropped or replaced*, by an exhaustive match (`record_action`).
//! - *Recovery loses none of this member's data.* It applies the entire log, including possibly uncommitted entries.
//! - *There is one decoder.* `snapshot` or `etcd_file` reads the file, the store ingests its records as sorted tables,
//!   and the start-up code creates the log and directory.
//!
//! # Restore steps
//!
//! 1. Validate the entire file and derive the IDs.
//! 2. Create the directory with `unfinished` in it. Validate the file again while loading it into a store.
//! 3. Apply any [`Increments`]. Convert the state to the new cluster in one batch, and create a log that starts after
//!    its last entry.
//! 4. Write the identity and remove `unfinished`. The first start checks with the other members as usual, so a wiped
//!    member that is restored again next to running ones is rejected.
//!
//! # Recovery steps
//!
//! 1. Open the directory as start-up would, and check that the old cluster is dead.
//! 2. Write `unfinished` with newly generated IDs. Apply the rest of the log and convert the state to the new cluster.
//! 3. Create a new log, swap it in and quarantine the old one. Replace the identity.
//!
//! The `conclavectl recover` command, backup locations and progress bars are out of scope.
//!
//! References: etcd's `etcdutl/snapshot/v3_snapshot.go` and `--force-new-cluster` for the behavior that users expect.

mod etcd_database;
mod file;
mod increment;
mod locked_file;
mod source;

mod data_dir;
mod etcd_dir;
mod recover;

#[cfg(test)]
mod tests;

pub use data_dir::{Restore, RestoreFailed, Restored, Stage, amount_to_clock};
pub use etcd_dir::EtcdDir;
pub use file::{BadFile, SnapshotSummary};
pub use increment::{BadIncrement, Increments, MAX_INCREMENT_BYTES, Until, decode_increment, encode_increment};
pub(crate) use locked_file::LockedFile;
pub use recover::{RecoverFailed, Recovered, Recovery};
pub use source::Source;
