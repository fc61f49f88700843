//! W12: each event matches a committed change in its type and all fields.

use conclave_state::mvcc::Kind;
use conclave_wire::mvccpb::event::EventType;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, event_revision};

#[derive(Default)]
pub(super) struct True;

impl Invariant for True {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, Watch::Delivered { events, .. }) = observation else { return Ok(()) };
        for event in events {
            let change = event.kv.as_ref().and_then(|kv| committed.change(event_revision(event), &kv.key));
            let same = change.is_some_and(|change| {
                let kind = if change.kind == Kind::Delete { EventType::Delete } else { EventType::Put };
                event.kv.as_ref() == Some(&change.kv) && event.r#type() == kind
            });
            must(same, || format!("watcher {watcher} got {event:?}, but the change was {change:?}"))?;
        }
        Ok(())
    }
}
