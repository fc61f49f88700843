//! A new cluster out of an old one's state: from a backup or etcd's file ([`Restore`]), or from the last member that is left
//! ([`Recovery`]). Both work on a folder in which no member runs.
//!
//! It promises that what comes out is another cluster with the same keys: new ids, so that no member of the old one is ever
//! taken for one of the new; and, unless asked otherwise, later revisions and no history, so that no client that knew the
//! old one can go on silently from what is not there any more.
//!
//! *Invariants*
//! - *Nothing is written of a file that is not sound and understood to its last byte* ([`Source`]; `restore` in the
//!   test crate: cuts all along the file, flipped bits at random places, newer levels).
//! - *A folder is a member's as a whole or not at all*, whatever call the process dies in: from the first change to the
//!   last it holds the file `unfinished` (`datadir`; the test crate kills both works at each call that changes a file).
//! - *Members that were restored together agree*, and no others: the ids come from the initial cluster, the token, the
//!   bytes of the archive and the revision that it begins with ([`Origin::token`](crate::node::datadir::Origin::token);
//!   `tests::ids_come_from_all_that_the_state_depends_on`).
//! - *Every record is carried, named as dropped, or replaced*, by a match that a new kind of record does not pass
//!   (`state::fate`).
//! - *Nothing that this member holds is lost*: a recovery applies its log to the end, also what may not be committed.
//! - *One decoder*: the file is read by the room `snapshot`, put in by `state::install`, log and folder are made by the code
//!   of a start.
//!
//! *Life of a restore*
//! 1. All of the file is read and judged; the ids follow from it.
//! 2. The folder is made, with `unfinished` in it. The file is read and judged again while it is put into a store.
//! 3. [`Increments`] are applied, if there are any. The state becomes the new cluster's in one batch; a log is made that begins
//!    behind its last entry.
//! 4. The identity is written, `unfinished` goes. The first start asks all other members, as any first start does: an
//!    emptied member that is restored again beside running ones is turned away.
//!
//! *Life of a recovery*
//! 1. The folder is opened as a start would open it. Whoever calls asks the other members, which must not answer.
//! 2. `unfinished` is written, with the ids drawn. The rest of the log is applied; the state becomes the new cluster's.
//! 3. A new log is made beside the old one and takes its place; the old one stands aside. The identity is exchanged.
//!
//! *Not here*: who asks the other members (`conclavectl recover`), where backups lie, progress bars.
//!
//! References: etcd's `etcdutl/snapshot/v3_snapshot.go` and `--force-new-cluster` for what users expect.

mod file;
mod increment;
mod source;

mod etcd_dir;
mod folder;
mod recover;
mod survivors;

#[cfg(test)]
mod tests;

pub use etcd_dir::EtcdDir;
pub use file::{BadFile, Held};
pub use folder::{Restore, RestoreFailed, Restored, Stage};
pub use increment::{BadIncrement, Increments, MAX_INCREMENT_BYTES, Until, decode_increment, encode_increment};
pub use recover::{RecoverFailed, Recovered, Recovery};
pub use source::Source;
pub use survivors::{OldPeer, PeerState, ensure_cluster_is_dead};
