//! W3: a watcher receives every matching change from its start revision, without gaps.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;
use conclave_wire::mvccpb::Event;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatchOptions, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Reliable(BTreeMap<WatcherId, ExpectedEvents>);

struct ExpectedEvents {
    options: WatchOptions,
    /// The first undelivered revision; 0 before the first response.
    next: Revision,
}

impl ExpectedEvents {
    fn check_events(&mut self, events: &[Event], committed: &CommittedHistory) -> CheckResult {
        let Some(last) = events.last().map(event_revision) else { return Ok(()) };
        let mut delivered = events.iter();
        for (at, changes) in committed.expected_events(&self.options, self.next).take_while(|(at, _)| *at <= last) {
            for change in changes {
                let event = delivered.next().and_then(|event| Some((event_revision(event), &event.kv.as_ref()?.key)));
                must(event == Some((at, &change.kv.key)), || {
                    format!("got {event:?}, expected {:?} at {at}, starting from {}", change.kv.key, self.next)
                })?;
            }
        }
        must(delivered.next().is_none(), || "unexpected event".to_owned())?;
        self.next = last.next();
        Ok(())
    }
}

impl Invariant for Reliable {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, watch) = observation else { return Ok(()) };
        if let Watch::Opened { options, start } = watch {
            // Reopening at a later revision waives the earlier events.
            let next = self.0.get(watcher).map_or(*start, |pending| pending.next.max(*start));
            self.0.insert(*watcher, ExpectedEvents { options: options.clone(), next });
            return Ok(());
        }
        let Some(pending) = self.0.get_mut(watcher) else { return Err(format!("watcher {watcher} never opened")) };
        match watch {
            Watch::Created { revision } if pending.next == Revision(0) => pending.next = revision.next(),
            Watch::Delivered { events, .. } => {
                pending
                    .check_events(events, committed)
                    .map_err(|reason| format!("watcher {watcher} of {:?}: {reason}", pending.options))?;
            }
            Watch::Compacted { compacted } => pending.next = pending.next.max(*compacted),
            _ => {}
        }
        Ok(())
    }
}
