//! W12: each event matches a committed change in its type and all fields.

use conclave_proto::mvccpb::event::EventType;
use conclave_state::mvcc::Kind;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, event_revision};

#[derive(Default)]
pub(super) struct True;

impl Invariant for True {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        let Seen::Watch(watcher, Watch::Told { events, .. }) = seen else { return Ok(()) };
        for event in events {
            let change = event.kv.as_ref().and_then(|kv| truth.change(event_revision(event), &kv.key));
            let same = change.is_some_and(|change| {
                let kind = if change.kind == Kind::Delete { EventType::Delete } else { EventType::Put };
                event.kv.as_ref() == Some(&change.kv) && event.r#type() == kind
            });
            must(same, || format!("watcher {watcher} got {event:?}, but the change was {change:?}"))?;
        }
        Ok(())
    }
}
