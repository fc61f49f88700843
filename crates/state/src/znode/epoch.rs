//! Keeps zxids rising when a tree is imported or restored.
//!
//! A zxid numbers the changes to the tree, and its upper 32 bits are the *epoch*. Clients use zxids as fencing tokens, and
//! reject a server that is behind them. They may have seen higher ones than the tree's in two places:
//!
//! - At the source, after the tree was copied. [`start_epoch`] skips a whole epoch to get past those.
//! - In an earlier restore of the same backup, which skipped to the same epoch. The first session after a restore
//!   therefore raises the zxid to the *clock's zxid*: the Unix time in microseconds, plus [`Summary::clock_lead`].
//!
//! Below [`CLOCK_LEVEL`] a restore only skips the epoch. Each member is restored by itself, perhaps by an older release,
//! and all must get the same state.

use conclave_storage::engine::Batch;

use super::{Summary, Zxid};
use crate::{members, version};

/// ZooKeeper keeps the leader's epoch above this many bits of a zxid.
const COUNTER_BITS: u32 = 32;
/// The feature level that [`Summary::restored`] needs.
const CLOCK_LEVEL: u32 = 4;
/// More than a cluster can use, so its zxid never overtakes the clock.
const ZXIDS_PER_MS: Zxid = 1_000;
/// The clock's zxid in the year 2005. A lower one stays far behind the clock after a restore.
const MIN_CLOCK_ZXID: Zxid = 1 << 50;
/// Keeps a wrong clock from using up the range. The right one reaches this in the year 2255.
const MAX_CLOCK_ZXID: Zxid = 1 << 53;

/// Skips `bump` zxids and at least one whole epoch.
pub(super) fn start_epoch(batch: &mut Batch, bump: u64) {
    let summary = Summary::read(batch);
    // A store that never had a tree has no zxids to get past.
    if summary != Summary::default() {
        let epoch = summary.zxid.saturating_add_unsigned(bump) >> COUNTER_BITS;
        Summary { zxid: (epoch + 2) << COUNTER_BITS, ..summary }.write(batch);
    }
}

/// Prepares an older state to be served again. Every procedure that brings one back must call this, after it has stored
/// the initial members.
pub fn mark_restored(batch: &mut Batch, bump: u64) {
    start_epoch(batch, bump);
    if version::cluster(batch).level < CLOCK_LEVEL {
        return;
    }

    let mut summary = Summary { restored: true, ..Summary::read(batch) };
    // An imported zxid can be far ahead of the clock, which then cannot separate two restores. Add less than one epoch,
    // derived from the member IDs, so that at least clusters with different members start at different zxids.
    if summary.zxid > 0 {
        let ids: Vec<u8> = members::initial_members(batch).iter().flat_map(|(id, _)| id.0.to_le_bytes()).collect();
        summary.zxid += Zxid::from(crc32c::crc32c(&ids));
    }
    // An earlier restore may have set the zxid from the clock. The steps above have added `bump` and up to three epochs,
    // which can put it ahead, where `advance_to_clock` would have no effect. Move the clock's zxid ahead by as much.
    if summary.zxid >= MIN_CLOCK_ZXID {
        summary.clock_lead = summary.clock_lead.saturating_add(3 << COUNTER_BITS).saturating_add_unsigned(bump);
    }
    summary.write(batch);
}

/// Raises the zxid of a restored tree to the time of its first connection.
pub(super) fn advance_to_clock(batch: &mut Batch, now_ms: i64) {
    let summary = Summary::read(batch);
    if summary.restored {
        let clock = now_ms.saturating_mul(ZXIDS_PER_MS).min(MAX_CLOCK_ZXID);
        let zxid = summary.zxid.max(clock.saturating_add(summary.clock_lead));
        Summary { zxid, restored: false, ..summary }.write(batch);
    }
}
