//! Who has which part of the data.
//!
//! | | who decides | when a part moves |
//! |---|---|---|
//! | [`Assigner`] | the workers that live | by itself, when its owner has let go or died; with a new fencing token |
//! | [`Ring`] | whoever writes a plan | when somebody says that its data was copied |
//!
//! A [`PartitionedCache`] holds in memory what a ring gives to one node.
//!
//! *Invariants*
//! - A key's part is [`slot_of`] it, for ever. Only parts move.
//! - Each node has its share by weight, rounded up or down, and no more parts move than that needs.
//!
//! Guarantees, costs and failures: `docs/clients/recipes.md`.

mod assigner;
mod cache;
mod member;
mod ring;
mod table;

pub use assigner::{Assigner, Owner, Shard};
pub use cache::PartitionedCache;
pub use member::{Member, Moves};
pub use ring::{Move, Placement, Ring};

use crate::{Error, hash::xxh64, store::require};

/// Shards, slots or partitions of one name, and nodes too: a plan is one value, and is read whole.
pub const MAX_SLOTS: u32 = 4_096;

/// The shard, slot or partition of a key among so many: XXH64 with the seed 0, modulo their number.
#[must_use]
pub fn slot_of(key: &[u8], slots: u32) -> u32 {
    (xxh64(key, 0) % u64::from(slots.max(1))) as u32
}

pub(crate) fn check_slots(what: &str, slots: u32) -> Result<(), Error> {
    require((1..=MAX_SLOTS).contains(&slots), &format!("there must be 1 to {MAX_SLOTS} {what}"))
}
