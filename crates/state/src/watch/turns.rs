//! Chooses which lagging watchers get the next batch of history.
//!
//! A lagging watcher's *position* is the next revision that it needs. A batch starts at one position, and serves the
//! watchers whose positions it covers. Three rules for choosing that start take turns ([`Turn`]).

use std::collections::BTreeSet;

use conclave_storage::types::Revision;

use super::StreamId;

#[derive(Clone, Copy, Debug, Default)]
enum Turn {
    /// The watchers that lag most. When they reach another watcher's position, both share the batches from there on. So
    /// these turns alone take all replays through the history in one pass, and the other two rules at most triple that
    /// cost.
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
    /// The position of the last sweep turn. The next one takes the nearest position below it, or else the highest.
    /// Serving a watcher moves it up, so an ascending sweep would meet the same watcher again and again.
    swept: Option<Revision>,
}

impl Turns {
    /// Returns the first revision of the next batch. `lagging` holds each watcher's position, stream and watch ID.
    pub(super) fn take(&mut self, lagging: &BTreeSet<(Revision, StreamId, i64)>) -> Option<Revision> {
        let (watcher, next) = match self.next {
            Turn::Oldest => (lagging.first()?, Turn::Newest),
            Turn::Newest => (lagging.last()?, Turn::Sweep),
            Turn::Sweep => {
                let below = self.swept.and_then(|swept| lagging.range(..(swept, StreamId(0), i64::MIN)).next_back());
                let watcher = below.or(lagging.last())?;
                let (position, ..) = *watcher;
                self.swept = Some(position);
                (watcher, Turn::Oldest)
            }
        };
        self.next = next;
        let (position, ..) = *watcher;
        Some(position)
    }
}
