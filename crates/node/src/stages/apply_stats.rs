//! etcd's metrics and log lines about applied entries.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use conclave_state::state::{Applied, Committed, LeaseEffect, Reply};
use conclave_wire::{conclave::raft::v1::command::Kind as Command, etcdserverpb::response_op::Response};

use crate::metrics::{Counter, Durations, Kind, Text};

/// Values of the `op` label, in the order of [`operation`].
const OPERATIONS: [&str; 9] =
    ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm", "Authenticate", "Other"];

/// The entry's position in [`OPERATIONS`].
pub(crate) fn operation(committed: &Committed) -> usize {
    match committed.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref()) {
        Some(Command::Put(_) | Command::PutNumbered(_)) => 0,
        Some(Command::DeleteRange(_)) => 1,
        Some(Command::Txn(_)) => 2,
        Some(Command::Compact(_)) => 3,
        Some(Command::LeaseGrant(_)) => 4,
        Some(Command::LeaseRevoke(_) | Command::LeaseExpire(_)) => 5,
        Some(Command::Alarm(_)) => 6,
        Some(Command::Authenticate(_)) => 7,
        _ => 8,
    }
}

/// Counters of applied entries, written only by the thread that is applying.
///
/// `Durations<FIRST_US, BUCKETS>` is a histogram whose first bucket ends at `FIRST_US` microseconds. Each further bound
/// doubles.
#[derive(Debug, Default)]
pub struct ApplyStats {
    /// For each of [`OPERATIONS`], the failed entries at index 0 and the successful entries at index 1.
    durations: [[Durations<100, 20>; 2]; OPERATIONS.len()],
    puts: Counter,
    put_bytes: Counter,
    deletes: Counter,
    ranges: Counter,
    transactions: Counter,
    granted: Counter,
    revoked: Counter,
    ttls: Durations<1_000_000, 24>,
    /// 1 while a snapshot is being installed.
    pub(crate) installing: AtomicU64,
}

impl ApplyStats {
    /// Counts a batch that took `elapsed`. `operations` may start with entries that were skipped as already applied.
    pub(crate) fn record(&self, operations: &[usize], applied: &[Applied], elapsed: Duration) {
        // The batch is one write to the store, so its entries share the time.
        let time_per_entry = elapsed / u32::try_from(applied.len().max(1)).unwrap_or(u32::MAX);
        for (operation, Applied { reply, effects, .. }) in
            operations[operations.len() - applied.len()..].iter().zip(applied)
        {
            self.durations[*operation][usize::from(reply.is_ok())].observe(time_per_entry);

            let responses = if let Ok(Reply::Txn(txn)) = reply { &txn.responses[..] } else { &[] };
            let ranges = responses.iter().filter(|op| matches!(op.response, Some(Response::ResponseRange(_)))).count();
            let written = effects.written;
            self.puts.add(written.puts.into());
            self.put_bytes.add(written.put_bytes);
            self.deletes.add(written.deletes.into());
            self.ranges.add(ranges as u64);
            self.transactions.add(matches!(reply, Ok(Reply::Txn(_))).into());

            for lease in &effects.leases {
                if let LeaseEffect::Granted { grant, .. } = lease {
                    self.granted.add(1);
                    self.ttls.observe(Duration::from_millis(grant.ttl_ms.unsigned_abs()));
                }
                self.revoked.add(matches!(lease, LeaseEffect::Revoked { .. }).into());
            }
            if let Some(revision) = effects.compacted {
                tracing::info!(target: "conclave", compact_revision = revision.0, took = ?elapsed, "finished scheduled compaction");
            }
        }
    }

    /// `reads` is the number of reads that did not go through the log.
    pub fn write(&self, text: &mut Text, reads: u64) {
        for (name, help, value) in [
            ("etcd_mvcc_put_total", "Puts that this member applied.", self.puts.get()),
            ("etcd_mvcc_delete_total", "Keys that this member deleted.", self.deletes.get()),
            ("etcd_mvcc_range_total", "Range reads that this member served.", reads + self.ranges.get()),
            ("etcd_mvcc_txn_total", "Write transactions that this member applied.", self.transactions.get()),
            ("etcd_debugging_lease_granted_total", "Leases granted.", self.granted.get()),
            ("etcd_debugging_lease_revoked_total", "Leases that were revoked or expired.", self.revoked.get()),
        ] {
            text.single(name, Kind::Counter, help, value);
        }

        let help = "Bytes of keys and values in the puts that this member applied.";
        text.single("etcd_debugging_mvcc_total_put_size_in_bytes", Kind::Gauge, help, self.put_bytes.get());
        let help = "1 while this member installs a snapshot, otherwise 0.";
        text.single("etcd_server_snapshot_apply_in_progress_total", Kind::Gauge, help, self.installing.load(Relaxed));

        text.family("etcd_debugging_lease_ttl_total", Kind::Histogram, "TTLs of granted leases, in seconds.");
        Durations::write(text, &[], [&self.ttls]);
        text.family(
            "etcd_server_apply_duration_seconds",
            Kind::Histogram,
            "Time to apply an entry, averaged over its batch.",
        );
        for (operation, by_outcome) in OPERATIONS.iter().zip(&self.durations) {
            for (success, durations) in ["false", "true"].iter().zip(by_outcome) {
                Durations::write(text, &[("op", operation), ("success", success), ("version", "v3")], [durations]);
            }
        }
    }
}
