//! Reclaims the disk space of compacted history in throttled steps.
//!
//! A compaction takes effect for readers when applied. etcd throttles the remaining disk work by pausing for
//! `--compaction-sleep-interval` after every `--compaction-batch-limit` revisions.
//!
//! Conclave deletes whole files at once and rewrites the rest in chunks that span many revisions. Between chunks it
//! pauses as long as etcd would for those revisions. It pauses longer if the background rate requires it.

use std::time::{Duration, Instant};

use conclave_replica::throttle::{QUANTUM_BYTES, Throttle, WorkClass};
use conclave_storage::{
    engine::{Engine, Family, Key, Piece, Read},
    types::Revision,
};

/// Throttle settings for reclaiming history.
#[derive(Clone, Copy, Debug)]
pub struct HistoryPace {
    /// Revisions between pauses. At least 1.
    pub batch: u64,
    pub rest_ms: u64,
}

impl HistoryPace {
    /// etcd's defaults.
    pub const DEFAULT: Self = Self { batch: 1_000, rest_ms: 10 };

    /// Returns the pause after each of `pieces` chunks that together cover `revisions`.
    fn rest(self, revisions: u64, pieces: usize) -> Duration {
        let all_ms = u128::from(revisions) * u128::from(self.rest_ms) / u128::from(self.batch.max(1));
        // Saturate at about 49 days.
        let rest_ms = u32::try_from(all_ms / pieces.max(1) as u128).unwrap_or(u32::MAX);
        Duration::from_millis(rest_ms.into())
    }
}

/// The remaining reclaim work.
#[derive(Debug)]
pub(crate) struct GivingBack {
    pace: HistoryPace,
    /// History from here on may still take space.
    from: Revision,
    pieces: Vec<Piece>,
    rest: Duration,
    rested: Option<Instant>,
    /// Rewritten bytes not yet charged to the throttle. Charging a whole chunk at once would stall other jobs.
    uncharged: u64,
    throttled_until: Option<Instant>,
}

impl GivingBack {
    pub(crate) fn new(engine: &Engine, pace: HistoryPace) -> Self {
        let view = engine.view();
        let oldest = view.scan(Family::Log, b"", None);
        let from = match oldest.valid().then(|| Key::decode(Family::Log, oldest.key())) {
            Some(Ok(Key::Log { revision, .. })) => revision,
            _ => Revision(0),
        };
        Self { pace, from, pieces: Vec::new(), rest: Duration::ZERO, rested: None, uncharged: 0, throttled_until: None }
    }

    /// Plans the work after history below `floor` was dropped. A non-empty plan subsumes any unfinished one.
    pub(crate) fn dropped(&mut self, engine: &Engine, floor: Revision) {
        let pieces = engine.stale(floor);
        if !pieces.is_empty() {
            self.begin(pieces, floor);
        }
    }

    fn begin(&mut self, pieces: Vec<Piece>, floor: Revision) {
        let revisions = u64::try_from(floor.0.saturating_sub(self.from.0)).unwrap_or(0);
        self.rest = self.pace.rest(revisions, pieces.len());
        (self.pieces, self.from) = (pieces, floor);
    }

    /// Discards the pending work, which a full compaction covers.
    pub(crate) fn forget(&mut self) {
        self.pieces.clear();
    }

    /// Returns the delay before the next step, or `None` if no work is left.
    pub(crate) fn wait(&self, now: Instant) -> Option<Duration> {
        let until = if self.uncharged > 0 { self.throttled_until } else { self.throttled_until.max(self.rested) };
        let delay = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        (self.uncharged > 0 || !self.pieces.is_empty()).then_some(delay)
    }

    /// Compacts a chunk if one is due. `hurry` skips all pauses when the space is needed.
    pub(crate) fn step(&mut self, engine: &Engine, throttle: &Throttle, now: Instant, hurry: bool) {
        if (hurry || (self.uncharged == 0 && self.wait(now) == Some(Duration::ZERO)))
            && let Some(piece) = self.pieces.pop()
        {
            engine.compact(&piece);
            self.rested = Some(now + self.rest);
            self.uncharged = if hurry { 0 } else { piece.bytes };
        }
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
        assert_eq!(HistoryPace::DEFAULT.rest(1_000_000, 5), Duration::from_secs(2));
        assert_eq!(HistoryPace { batch: 100, rest_ms: 50 }.rest(1_000_000, 5), Duration::from_secs(100));
        let folder = tempfile::tempdir().expect("a folder");
        let options = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 2 << 20, ..Default::default() };
        let engine = conclave_disk::open(folder.path(), &options).expect("a store");
        let mut batch = Batch::new(engine.view());
        for revision in 5..=3_000 {
            let (revision, sub) = (Revision(revision), Sub(0));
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
        let mut giving = GivingBack::new(&engine, HistoryPace { batch: 1, rest_ms: 3 });
        assert_eq!((giving.from, giving.wait(Instant::now())), (Revision(5), None));
        engine.drop_history(Revision(2_005));
        giving.dropped(&engine, Revision(2_005));
        // One chunk for each of three small families. 2,000 revisions at 3 ms each are spread over three pauses.
        let (now, rest) = (Instant::now(), Duration::from_secs(2));
        assert_eq!((giving.pieces.len(), giving.wait(now)), (3, Some(Duration::ZERO)));
        giving.step(&engine, &Throttle::default(), now, false);
        giving.step(&engine, &Throttle::default(), now + rest / 2, false);
        assert_eq!((giving.pieces.len(), giving.wait(now + rest / 2)), (2, Some(rest / 2)));
        assert_eq!(entries(), 2_996, "the index comes next");
        let slow = Throttle::new(ThrottleRates { background_bytes: 1, ..Default::default() }, Host::default());
        giving.step(&engine, &slow, now + rest, false);
        assert!(giving.wait(now + rest) > Some(100 * rest), "the background rate applies too");
        assert_eq!((giving.pieces.len(), entries()), (1, 995));
        // There is no pause when the space is needed.
        giving.step(&engine, &Throttle::default(), now + rest, true);
        assert_eq!(giving.wait(now + rest), None);
    }
}
