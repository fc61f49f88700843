//! The log thread, the only writer of the Raft log. It merges queued batches into one write and sync, reports to Raft,
//! and sends the votes and acknowledgements that were *held* until that sync.
//!
//! The *sync watermark* records how far the log is durable. At start-up, damage above it counts as an interrupted
//! write, and damage below it as corruption.
//!
//! Its queue is bounded by Raft's limit on uncommitted entries. Any failure stops the process before the batch is
//! acknowledged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_replica::{
    log::{LogFailed, LogStore, Persisted},
    raft::driver::Persist,
};
use conclave_storage::{fs::LogIo, types::LogIndex};

use super::apply::ApplyItem;
use crate::{
    peers::transport::Transport,
    runtime::{
        event::Event,
        queue::{Queue, TakeResult},
        shared::Shared,
        stats::Stats,
        thread::stop_process,
    },
};

/// Idle time after which the last batch gets its own sync watermark. Until then its loss would look like an interrupted
/// write.
const WATERMARK_DELAY: Duration = Duration::from_millis(100);

/// The index below which the log may be truncated. Set by the reclaim thread, and never decreases.
#[derive(Debug, Default)]
pub(crate) struct TruncationIndex(AtomicU64);

impl TruncationIndex {
    pub(crate) fn set(&self, index: LogIndex) {
        self.0.fetch_max(index.0, Relaxed);
    }

    fn get(&self) -> LogIndex {
        LogIndex(self.0.load(Relaxed))
    }
}

pub(crate) struct LogStage<Io: LogIo> {
    pub(crate) store: LogStore<Io>,
    pub(crate) batches: Arc<Queue<Persist>>,
    pub(crate) raft: Arc<Queue<Event>>,
    pub(crate) apply: Arc<Queue<ApplyItem>>,
    pub(crate) transport: Transport,
    pub(crate) shared: Arc<Shared>,
    pub(crate) truncate_below: Arc<TruncationIndex>,
    /// The last value of `truncate_below` that was carried out.
    pub(crate) truncated_below: LogIndex,
}

impl<Io: LogIo> LogStage<Io> {
    /// Runs until the queue is closed and its batches are durable, then writes the sync watermark.
    pub(crate) fn run(mut self) {
        if let Err(failed) = self.run_until_closed() {
            stop_process(failed);
        }
    }

    fn run_until_closed(&mut self) -> Result<(), LogFailed> {
        let mut waiting: Vec<Persist> = Vec::new();
        while self.batches.take(&mut waiting, Some(self.idle_timeout())) != TakeResult::Closed {
            self.step(&mut waiting)?;
        }
        self.store.write_watermark()
    }

    /// How long to wait for a batch before stepping without one.
    fn idle_timeout(&self) -> Duration {
        if self.store.needs_watermark() { WATERMARK_DELAY } else { Duration::from_secs(1) }
    }

    /// Syncs the batches, or writes the sync watermark if there are none. Then truncates the log if that is due.
    pub(crate) fn step(&mut self, waiting: &mut Vec<Persist>) -> Result<(), LogFailed> {
        if !waiting.is_empty() {
            self.persist(waiting)?;
        } else if self.store.needs_watermark() {
            self.store.write_watermark()?;
        }
        if self.truncate_below.get() > self.truncated_below {
            self.truncated_below = self.truncate_below.get();
            self.store.truncate_below(self.truncated_below)?;
        }
        Ok(())
    }

    /// Writes and syncs all waiting batches together, then notifies Raft and sends the held messages.
    ///
    /// `with_inline_steps` saves a thread switch: if the queue's consumer is asleep, this thread runs the consumer's
    /// step for the items pushed meanwhile. Raft's step, and then apply's, may therefore run within this call.
    fn persist(&mut self, waiting: &mut Vec<Persist>) -> Result<(), LogFailed> {
        let mut batches = waiting.drain(..);
        let mut merged = batches.next().expect("only called with something to write");
        for later in batches {
            merged.batch.merge(later.batch);
            merged.held.merge(later.held);
        }

        let bytes: usize = merged.batch.entries.iter().map(|entry| entry.data.len()).sum();
        let started = self.shared.host.now();
        let persisted: Persisted = self.store.persist(&merged.batch)?;
        self.shared.stats.log_syncs.record(self.shared.host.now() - started);
        Stats::add(&self.shared.stats.log_entries, merged.batch.entries.len() as u64);
        Stats::add(&self.shared.stats.log_bytes, bytes as u64);

        // Peer handshakes advertise the last durable index.
        self.transport.set_last_durable_index(persisted.last_index());
        let released = merged.held.release(&persisted);
        // Notify Raft before sending. Otherwise a response could arrive first, and raft-rs panics if a candidate wins
        // with an unpersisted log. The push fails only once the Raft thread has exited.
        let report_sync = || {
            self.raft.with_inline_steps(|| {
                self.raft.push(Event::Persisted(persisted));
                self.transport.send(released);
            });
        };

        // Applying may be slow, and this thread writes no log meanwhile. So apply here only if no peer or client waits
        // for the log. A backlog of expired leases also rules it out: expiries would keep this thread busy without a
        // break, and delay every client's write.
        let may_apply_inline = self.shared.is_sole() && self.batches.is_empty() && !self.shared.lessor.has_backlog();
        if may_apply_inline {
            self.apply.with_inline_steps(report_sync)
        } else {
            report_sync()
        }

        // Prepare a part of the next segment, now that the batch is acknowledged.
        self.store.prepare()
    }
}
