//! Reclaims the disk space of compacted history in throttled steps.
//!
//! A compaction takes effect for readers when applied. etcd throttles the remaining disk work by pausing for
//! `--compaction-sleep-interval` after every `--compaction-batch-limit` revisions.
//!
//! Conclave deletes whole files at once and rewrites the rest in chunks that span many revisions. Between chunks it
//! pauses as long as etcd would for those revisions. It pauses longer if the background rate requires it.
//!
//! So two waits follow each chunk, and run at the same time:
//!
//! - The *pause* comes from etcd's flags ([`ReclaimThrottle`]).
//! - The chunk's bytes are *charged* to the [`Throttle`], which all background work shares. They are charged in small
//!   parts, and each part returns a delay that must pass before the next.

use std::time::{Duration, Instant};

use conclave_replica::{
    raft::driver::TICK_MS,
    throttle::{QUANTUM_BYTES, Throttle, WorkClass},
};
use conclave_state::error::Error;
use conclave_storage::{
    engine::{CompactionRange, Engine, Family, Key, Read},
    types::Revision,
};

use crate::handle::Handle;

impl Handle {
    /// Returns once the history that the compaction at `revision` discarded is reclaimed. A snapshot that still reads
    /// that history delays this.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn reclaim_history(&self, revision: Revision) -> Result<(), Error> {
        self.shared.reclaim.await_compaction(revision);
        while self.shared.reclaim.read().reclaimed < Some(revision) {
            if self.shared.is_stopping() {
                return Err(Error::Stopped);
            }
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
        Ok(())
    }
}

/// The two etcd flags that set the pause between chunks. They are independent of the shared [`Throttle`].
#[derive(Clone, Copy, Debug)]
pub struct ReclaimThrottle {
    /// Revisions between pauses. At least 1.
    pub batch: u64,
    pub pause_ms: u64,
}

impl ReclaimThrottle {
    /// etcd's defaults.
    pub const DEFAULT: Self = Self { batch: 1_000, pause_ms: 10 };

    /// Returns the pause after each of `chunks` chunks that together cover `revisions`.
    fn pause(self, revisions: u64, chunks: usize) -> Duration {
        let all_ms = u128::from(revisions) * u128::from(self.pause_ms) / u128::from(self.batch.max(1));
        // Saturate at about 49 days.
        let pause_ms = u32::try_from(all_ms / chunks.max(1) as u128).unwrap_or(u32::MAX);
        Duration::from_millis(pause_ms.into())
    }
}

/// The remaining reclaim work.
#[derive(Debug)]
pub(crate) struct ReclaimWork {
    pause_settings: ReclaimThrottle,
    /// History from here on may still take space.
    from: Revision,
    /// The chunks that remain to be rewritten. Each is a key range of the store.
    ranges: Vec<CompactionRange>,
    /// The pause after each chunk that etcd's flags ask for. `paused_until` is the end of the current one.
    pause: Duration,
    paused_until: Option<Instant>,
    /// Rewritten bytes not yet charged to the throttle. Charging a whole chunk at once would stall other jobs.
    uncharged: u64,
    /// The end of the delay that the member's background rate ([`Throttle`]) asks for.
    throttled_until: Option<Instant>,
}

impl ReclaimWork {
    pub(crate) fn new(engine: &Engine, pause_settings: ReclaimThrottle) -> Self {
        let view = engine.view();
        let oldest = view.scan(Family::Log, b"", None);
        let from = match oldest.valid().then(|| Key::decode(Family::Log, oldest.key())) {
            Some(Ok(Key::Log { revision, .. })) => revision,
            _ => Revision(0),
        };
        Self {
            pause_settings,
            from,
            ranges: Vec::new(),
            pause: Duration::ZERO,
            paused_until: None,
            uncharged: 0,
            throttled_until: None,
        }
    }

    /// Plans the work after history below `floor` was dropped. A non-empty plan subsumes any unfinished one.
    pub(crate) fn plan(&mut self, engine: &Engine, floor: Revision) {
        let chunks = engine.stale(floor);
        if !chunks.is_empty() {
            self.begin(chunks, floor);
        }
    }

    fn begin(&mut self, chunks: Vec<CompactionRange>, floor: Revision) {
        // A restore skips revisions, which need no pause. Each real one has at least a byte in the chunks.
        let bytes = chunks.iter().map(|chunk| chunk.bytes).sum();
        let revisions = u64::try_from(floor.0.saturating_sub(self.from.0)).unwrap_or(0).min(bytes);
        self.pause = self.pause_settings.pause(revisions, chunks.len());
        self.ranges = chunks;
        self.from = floor;
    }

    /// Discards the pending work, which a full compaction covers.
    pub(crate) fn cancel(&mut self) {
        self.ranges.clear();
    }

    pub(crate) fn has_chunks(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Returns the delay before the next step, or `None` if no work is left.
    pub(crate) fn next_delay(&self, now: Instant) -> Option<Duration> {
        // Charging the last chunk continues during the pause. Only the next chunk waits for both.
        let until = if self.uncharged > 0 { self.throttled_until } else { self.throttled_until.max(self.paused_until) };
        let delay = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        (self.uncharged > 0 || !self.ranges.is_empty()).then_some(delay)
    }

    /// Compacts a chunk if one is due. `hurry` skips all pauses when the space is needed.
    pub(crate) fn step(&mut self, engine: &Engine, throttle: &Throttle, now: Instant, hurry: bool) {
        let is_due = self.uncharged == 0 && self.next_delay(now) == Some(Duration::ZERO);
        if (hurry || is_due)
            && let Some(chunk) = self.ranges.pop()
        {
            engine.compact(&chunk);
            self.paused_until = Some(now + self.pause);
            self.uncharged = if hurry { 0 } else { chunk.bytes };
        }

        // `None` compares below any time, so work that was never throttled proceeds.
        while self.uncharged > 0 && self.throttled_until <= Some(now) {
            let bytes = self.uncharged.min(QUANTUM_BYTES);
            self.uncharged -= bytes;
            self.throttled_until = Some(now + throttle.charge(WorkClass::Background, bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use conclave_replica::{host::Host, throttle::ThrottleRates};
    use conclave_storage::{
        engine::{Batch, EngineOptions},
        types::Sub,
    };

    /// `--compaction-batch-limit` and `--compaction-sleep-interval`.
    #[test]
    fn space_is_reclaimed_at_the_configured_rate() {
        assert_eq!(ReclaimThrottle::DEFAULT.pause(1_000_000, 5), Duration::from_secs(2));
        assert_eq!(ReclaimThrottle { batch: 100, pause_ms: 50 }.pause(1_000_000, 5), Duration::from_secs(100));
        let dir = tempfile::tempdir().expect("create a directory");
        let options = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 2 << 20, ..Default::default() };
        let engine = conclave_disk::open(dir.path(), &options).expect("a store");
        let mut batch = Batch::new(engine.view());
        for revision in 5..=3_000 {
            let revision = Revision(revision);
            let sub = Sub(0);
            batch.put(&Key::Log { revision, sub }, Bytes::from_static(b"a change"));
            batch.put(&Key::Idx { key: b"k\0".into(), revision, sub }, Bytes::new());
        }
        engine.write(batch);
        engine.flush();
        let entries = || {
            let view = engine.view();
            let mut cursor = view.scan(Family::Idx, b"", None);
            let mut count = 0;
            while cursor.valid() {
                count += 1;
                cursor.next();
            }
            count
        };
        let mut work = ReclaimWork::new(&engine, ReclaimThrottle { batch: 1, pause_ms: 3 });
        assert_eq!((work.from, work.next_delay(Instant::now())), (Revision(5), None));
        engine.drop_history(Revision(2_005));
        work.plan(&engine, Revision(2_005));
        // One chunk for each of three small families. 2,000 revisions at 3 ms each are spread over three pauses.
        let now = Instant::now();
        let pause = Duration::from_secs(2);
        assert_eq!((work.ranges.len(), work.next_delay(now)), (3, Some(Duration::ZERO)));
        work.step(&engine, &Throttle::default(), now, false);
        work.step(&engine, &Throttle::default(), now + pause / 2, false);
        assert_eq!((work.ranges.len(), work.next_delay(now + pause / 2)), (2, Some(pause / 2)));
        assert_eq!(entries(), 2_996, "the index comes next");
        let slow = Throttle::new(ThrottleRates { background_bytes: 1, ..Default::default() }, Host::default());
        work.step(&engine, &slow, now + pause, false);
        assert!(work.next_delay(now + pause) > Some(100 * pause), "the background rate applies too");
        assert_eq!((work.ranges.len(), entries()), (1, 995));
        // There is no pause when the space is needed.
        work.step(&engine, &Throttle::default(), now + pause, true);
        assert_eq!(work.next_delay(now + pause), None);

        work.begin(engine.compaction_ranges(), Revision(1 << 42));
        assert!(work.pause < Duration::from_secs(600), "revisions that a restore skipped cause no pause");
    }
}
