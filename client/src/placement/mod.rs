//! Assigns partitions of data to nodes.
//!
//! | | Planned by | A partition moves |
//! |---|---|---|
//! | [`Assigner`] | the live workers | automatically, with a new fencing token, when its owner releases it or dies |
//! | [`Ring`] | any client | when a client reports that its data was copied |
//!
//! A [`PartitionedCache`] keeps one ring node's partitions in memory.
//!
//! *Invariants*
//!
//! - A key's partition, given by [`slot_of`], never changes. Only partitions move.
//! - Each node gets its share by weight, rounded up or down, with the fewest possible moves.
//!
//! Guarantees and failures: `docs/clients/recipes.md`. Costs: `docs/internals/recipe-keys.md`.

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

/// Maximum shards, slots, partitions or nodes per name, because a plan is stored as one value.
pub const MAX_SLOTS: u32 = 4_096;

/// Returns a key's shard, slot or partition: XXH64 with seed 0, modulo `slots`.
#[must_use]
pub fn slot_of(key: &[u8], slots: u32) -> u32 {
    (xxh64(key, 0) % u64::from(slots.max(1))) as u32
}

pub(crate) fn check_slots(description: &str, slots: u32) -> Result<(), Error> {
    require((1..=MAX_SLOTS).contains(&slots), &format!("there must be 1 to {MAX_SLOTS} {description}"))
}
