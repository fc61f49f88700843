//! W7: events respect the watcher's filters, include the previous value only if requested, and mark a key as new
//! exactly when it is.

use std::collections::BTreeMap;

use conclave_proto::mvccpb::{Event, event::EventType};

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, WatcherId, Wish, event_revision};

#[derive(Default)]
pub(super) struct AsAsked(BTreeMap<WatcherId, Wish>);

fn judge(event: &Event, wish: &Wish, truth: &Truth) -> Verdict {
    let (at, kv) = (event_revision(event), event.kv.clone().unwrap_or_default());
    let put = event.r#type() == EventType::Put;
    must(if put { !wish.no_put } else { !wish.no_delete }, || format!("got a filtered {:?} event", event.r#type()))?;
    let replaced = truth.change(at, &kv.key).and_then(|change| change.prev.as_ref());
    must(!put || (kv.create_revision == kv.mod_revision) == replaced.is_none(), || {
        format!("{:?} has the wrong create revision {} in its change at {at}", kv.key, kv.create_revision)
    })?;
    // The previous value may be gone if the change's own revision is compacted.
    let gone = event.prev_kv.is_none() && at <= truth.position().compacted;
    let owed = replaced.filter(|_| wish.prev_kv && !gone);
    must(event.prev_kv.as_ref() == owed, || {
        format!("the previous value at {at} is {:?}, expected {owed:?}", event.prev_kv)
    })
}

impl Invariant for AsAsked {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Watch(watcher, Watch::Opened { wish, .. }) => drop(self.0.insert(*watcher, wish.clone())),
            Seen::Watch(watcher, Watch::Told { events, .. }) => {
                let Some(wish) = self.0.get(watcher) else { return Ok(()) };
                let mut verdicts = events.iter().map(|event| judge(event, wish, truth));
                verdicts.find(Result::is_err).unwrap_or(Ok(())).map_err(|why| format!("watcher {watcher}: {why}"))?;
            }
            _ => {}
        }
        Ok(())
    }
}
