//! Chooses which lagging watchers get the next batch of history.

use std::collections::BTreeSet;

use conclave_storage::types::Revision;

use super::StreamId;

#[derive(Clone, Copy, Debug, Default)]
enum Turn {
    /// The watchers that lag most. They overtake the others and then share their batches, so that any number of replays
    /// costs at most three passes over the history.
    #[default]
    Oldest,
    /// The watchers that lag least, which usually need one batch from the ring.
    Newest,
    /// Each position in turn, so that none starves.
    Sweep,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    next: Turn,
    /// The position of the last sweep turn. The sweep descends, so that it does not follow the watchers that it serves.
    swept: Option<Revision>,
}

impl Turns {
    /// Returns the first revision of the next batch.
    pub(super) fn take(&mut self, lagging: &BTreeSet<(Revision, StreamId, i64)>) -> Option<Revision> {
        let (watcher, next) = match self.next {
            Turn::Oldest => (lagging.first()?, Turn::Newest),
            Turn::Newest => (lagging.last()?, Turn::Sweep),
            Turn::Sweep => {
                let below = self.swept.and_then(|swept| lagging.range(..(swept, StreamId(0), i64::MIN)).next_back());
                let watcher = below.or(lagging.last())?;
                self.swept = Some(watcher.0);
                (watcher, Turn::Oldest)
            }
        };
        self.next = next;
        Some(watcher.0)
    }
}
