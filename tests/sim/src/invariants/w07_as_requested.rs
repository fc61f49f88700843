//! W7: events respect the watcher's filters, include the previous value only if requested, and mark a key as new
//! exactly when it is.

use std::collections::BTreeMap;

use conclave_wire::mvccpb::{Event, event::EventType};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatchOptions, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct AsRequested(BTreeMap<WatcherId, WatchOptions>);

fn check(event: &Event, options: &WatchOptions, committed: &CommittedHistory) -> CheckResult {
    let (at, kv) = (event_revision(event), event.kv.clone().unwrap_or_default());
    let put = event.r#type() == EventType::Put;
    must(if put { !options.no_put } else { !options.no_delete }, || {
        format!("got a filtered {:?} event", event.r#type())
    })?;
    let replaced = committed.change(at, &kv.key).and_then(|change| change.prev.as_ref());
    must(!put || (kv.create_revision == kv.mod_revision) == replaced.is_none(), || {
        format!("{:?} has the wrong create revision {} in its change at {at}", kv.key, kv.create_revision)
    })?;
    // The previous value may be gone if the change's own revision is compacted.
    let gone = event.prev_kv.is_none() && at <= committed.position().compacted;
    let pending = replaced.filter(|_| options.prev_kv && !gone);
    must(event.prev_kv.as_ref() == pending, || {
        format!("the previous value at {at} is {:?}, expected {pending:?}", event.prev_kv)
    })
}

impl Invariant for AsRequested {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Watch(watcher, Watch::Opened { options, .. }) => {
                drop(self.0.insert(*watcher, options.clone()))
            }
            Observation::Watch(watcher, Watch::Delivered { events, .. }) => {
                let Some(options) = self.0.get(watcher) else { return Ok(()) };
                let mut checks = events.iter().map(|event| check(event, options, committed));
                checks
                    .find(Result::is_err)
                    .unwrap_or(Ok(()))
                    .map_err(|reason| format!("watcher {watcher}: {reason}"))?;
            }
            _ => {}
        }
        Ok(())
    }
}
