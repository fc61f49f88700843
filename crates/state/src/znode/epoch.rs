//! Keeps zxids rising when a ZooKeeper tree is imported or restored.
//!
//! A zxid numbers the changes to the tree, and its upper 32 bits are the *epoch*. Clients use zxids as fencing tokens,
//! and reject a server whose zxid is below one that they have seen. A copied tree can be behind its clients in two
//! ways:
//!
//! - The source kept running after the copy was made. If the copy ends in epoch 5, clients may have seen later zxids of
//!   epoch 5 or 6. [`start_epoch`] therefore continues at epoch 7.
//! - The same backup is restored on Monday and again on Tuesday. Both clusters would start at epoch 7, so Tuesday's
//!   would repeat Monday's zxids. [`mark_restored`] therefore sets a flag, and when the first client connects,
//!   [`advance_to_clock`] raises the zxid to the *clock's zxid*: the Unix time in microseconds, plus
//!   [`Summary::clock_lead`].
//!
//! The restore itself cannot read the clock, because each member is restored separately and all must get the same
//! state. The first connection's time comes from its log entry, so it is the same everywhere. Data below feature level
//! [`CLOCK_LEVEL`] has no such flag, so its restore only skips the epoch.

use conclave_storage::engine::Batch;

use super::{Summary, Zxid};
use crate::{
    bump::{self, Bump},
    members, version,
};

/// ZooKeeper keeps the leader's epoch above this many bits of a zxid.
const COUNTER_BITS: u32 = 32;
/// The feature level that [`Summary::restored`] needs.
const CLOCK_LEVEL: u32 = 4;
/// The rate of the clock's zxid. No cluster writes this fast, so writes alone never take its zxid past the clock's.
const ZXIDS_PER_MS: Zxid = 1_000;
/// The clock's zxid in the year 2005. A tree below it is so far behind the clock that it needs no `clock_lead`.
const MIN_CLOCK_ZXID: Zxid = 1 << 50;
/// Caps the clock's zxid, so that a clock set far into the future cannot use up the range of zxids. A correct clock
/// reaches this value in the year 2255.
const MAX_CLOCK_ZXID: Zxid = 1 << 53;

/// Skips `bump` zxids, then the rest of the epoch, and then one whole epoch.
pub(super) fn start_epoch(batch: &mut Batch, bump: u64) {
    let summary = Summary::read(batch);
    // A store that never had a tree has no zxids to get past.
    if summary != Summary::default() {
        let epoch = summary.zxid.saturating_add_unsigned(bump) >> COUNTER_BITS;
        Summary { zxid: (epoch + 2) << COUNTER_BITS, ..summary }.write(batch);
    }
}

/// Moves the zxid of a restored tree past those that clients may have seen. Every kind of restore must call this, after
/// it has stored the new cluster's initial members.
pub fn mark_restored(batch: &mut Batch, bump: Bump) {
    let summary = Summary::read(batch);
    match bump {
        Bump::By(amount) => skip_ahead(batch, amount),
        // A lead over the clock would be lost if an older backup were restored next, and zxids would go back.
        Bump::ToClock if follows_clock(&summary) => Summary { restored: true, ..summary }.write(batch),
        Bump::ToClock => skip_ahead(batch, bump::FIXED_AMOUNT),
    }
}

/// Whether the zxid seems to stem from the clock, through an earlier restore.
fn follows_clock(summary: &Summary) -> bool {
    (MIN_CLOCK_ZXID..MAX_CLOCK_ZXID).contains(&summary.zxid)
}

/// Skips `bump` zxids and at least one epoch, and has the first connection advance the zxid to the clock.
fn skip_ahead(batch: &mut Batch, bump: u64) {
    start_epoch(batch, bump);
    if version::cluster(batch).level < CLOCK_LEVEL {
        return;
    }

    let mut summary = Summary { restored: true, ..Summary::read(batch) };
    // A tree imported from ZooKeeper can have a zxid far above the clock's. `advance_to_clock` then has no effect, and
    // two restores would start at the same zxid. Add a checksum of the member IDs, which is less than one epoch, so
    // that at least clusters with different members start at different zxids.
    if summary.zxid > 0 {
        let ids: Vec<u8> = members::initial_members(batch).iter().flat_map(|(id, _)| id.0.to_le_bytes()).collect();
        summary.zxid += Zxid::from(crc32c::crc32c(&ids));
    }
    // If the backup comes from a cluster that was itself restored, its zxid may be close to the clock's. The steps
    // above have added `bump` and up to three epochs, which are 3.6 hours of the clock. `advance_to_clock` would have
    // no effect until the clock caught up, so move the clock's zxid ahead by the same amount.
    if summary.zxid >= MIN_CLOCK_ZXID {
        summary.clock_lead = summary.clock_lead.saturating_add(3 << COUNTER_BITS).saturating_add_unsigned(bump);
    }
    summary.write(batch);
}

/// Raises the zxid of a restored tree to the time of its first connection.
pub(super) fn advance_to_clock(batch: &mut Batch, now_ms: i64) {
    let mut summary = Summary::read(batch);
    if !summary.restored {
        return;
    }

    let clock = now_ms.saturating_mul(ZXIDS_PER_MS).min(MAX_CLOCK_ZXID);
    let is_clock_behind = clock.saturating_add(summary.clock_lead) <= summary.zxid;
    // `mark_restored` may have relied on the clock alone.
    if is_clock_behind && follows_clock(&summary) && version::cluster(batch).level >= bump::LEVEL {
        skip_ahead(batch, 0);
        summary = Summary::read(batch);
    }

    let zxid = summary.zxid.max(clock.saturating_add(summary.clock_lead));
    Summary { zxid, restored: false, ..summary }.write(batch);
}
