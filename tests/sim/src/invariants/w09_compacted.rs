//! W9: a watcher that needs compacted history gets a valid compacted revision, and nothing after it (etcd issues 18089
//! and 19179). W10 checks that the notification arrives.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Compacted(BTreeMap<WatcherId, Place>);

#[derive(Default)]
struct Place {
    /// The next revision needed; 0 before the first response if no start was given.
    next: Revision,
    ended: bool,
}

impl Invariant for Compacted {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        let Seen::Watch(watcher, watch) = seen else { return Ok(()) };
        let place = self.0.entry(*watcher).or_default();
        if let Watch::Opened { start, .. } = watch {
            *place = Place { next: *start, ended: false };
            return Ok(());
        }
        must(!place.ended, || format!("watcher {watcher} was canceled by a compaction but got {watch:?}"))?;
        match watch {
            Watch::Created { revision } if place.next == Revision(0) => place.next = revision.next(),
            Watch::Told { events, .. } => place.next = events.last().map_or(place.next, event_revision).next(),
            Watch::Compacted { compacted } => {
                must(place.next < *compacted && *compacted <= truth.position().compacted, || {
                    format!("watcher {watcher} got a compaction at {compacted} but needs {}", place.next)
                })?;
                place.ended = true;
            }
            _ => {}
        }
        Ok(())
    }
}
