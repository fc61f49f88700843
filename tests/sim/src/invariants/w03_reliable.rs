//! W3: a watcher receives every matching change from its start revision, without gaps.

use std::collections::BTreeMap;

use conclave_proto::mvccpb::Event;
use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, WatcherId, Wish, event_revision};

#[derive(Default)]
pub(super) struct Reliable(BTreeMap<WatcherId, Owed>);

struct Owed {
    wish: Wish,
    /// The first undelivered revision; 0 before the first response.
    next: Revision,
}

impl Owed {
    fn told(&mut self, events: &[Event], truth: &Truth) -> Verdict {
        let Some(last) = events.last().map(event_revision) else { return Ok(()) };
        let mut told = events.iter();
        for (at, changes) in truth.owed(&self.wish, self.next).take_while(|(at, _)| *at <= last) {
            for change in changes {
                let event = told.next().and_then(|event| Some((event_revision(event), &event.kv.as_ref()?.key)));
                must(event == Some((at, &change.kv.key)), || {
                    format!("got {event:?}, expected {:?} at {at}, starting from {}", change.kv.key, self.next)
                })?;
            }
        }
        must(told.next().is_none(), || "unexpected event".to_owned())?;
        self.next = last.next();
        Ok(())
    }
}

impl Invariant for Reliable {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        let Seen::Watch(watcher, watch) = seen else { return Ok(()) };
        if let Watch::Opened { wish, start } = watch {
            // Reopening at a later revision waives the earlier events.
            let next = self.0.get(watcher).map_or(*start, |owed| owed.next.max(*start));
            self.0.insert(*watcher, Owed { wish: wish.clone(), next });
            return Ok(());
        }
        let Some(owed) = self.0.get_mut(watcher) else { return Err(format!("watcher {watcher} never opened")) };
        match watch {
            Watch::Created { revision } if owed.next == Revision(0) => owed.next = revision.next(),
            Watch::Told { events, .. } => {
                owed.told(events, truth).map_err(|why| format!("watcher {watcher} of {:?}: {why}", owed.wish))?;
            }
            Watch::Compacted { compacted } => owed.next = owed.next.max(*compacted),
            _ => {}
        }
        Ok(())
    }
}
