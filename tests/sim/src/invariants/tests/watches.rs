//! History mutations that violate the watch invariants.

use bytes::Bytes;
use conclave_storage::types::Revision;
use conclave_wire::mvccpb::{Event, event::EventType};

use super::{History, Mutation, and_then, at_last, last};
use crate::observation::{Observation, Watch, event_revision};

fn at_last_delivery(history: History, mutate: impl Fn(&mut Vec<Event>) -> bool) -> Option<History> {
    at_last(history, |observation| match observation {
        Observation::Watch(_, Watch::Delivered { events, .. }) => mutate(events),
        _ => false,
    })
}

pub(super) const MUTATIONS: &[(&str, &str, Mutation)] = &[
    ("W1", "events are out of order", |history| {
        at_last_delivery(history, |events| {
            let several = events.len() > 1 && event_revision(&events[0]) != event_revision(&events[events.len() - 1]);
            events.reverse();
            several
        })
    }),
    ("W1", "a header is older than its events", |history| {
        at_last(history, |observation| match observation {
            Observation::Watch(_, Watch::Delivered { revision, .. }) => {
                *revision = Revision(1);
                true
            }
            _ => false,
        })
    }),
    ("W2", "an event comes twice", |history| {
        let reported = last(&history, |observation| {
            matches!(observation, Observation::Watch(_, Watch::Delivered { .. })).then(|| observation.clone())
        })?;
        and_then(history, [reported])
    }),
    ("W3", "an event is left out", |history| {
        at_last_delivery(history, |events| {
            let several = events.len() > 1;
            if several {
                events.remove(0);
            }
            several
        })
    }),
    ("W4", "a revision comes in two responses", |mut history| {
        let index = history.iter().rposition(|observation| {
            matches!(observation, Observation::Watch(_, Watch::Delivered { events, .. })
                if events.windows(2).any(|two| event_revision(&two[0]) == event_revision(&two[1])))
        })?;
        let Observation::Watch(watcher, Watch::Delivered { revision, mut events }) = history.remove(index) else {
            return None;
        };
        let split = events.windows(2).position(|two| event_revision(&two[0]) == event_revision(&two[1]))? + 1;
        let rest = events.split_off(split);
        history.insert(index, Observation::Watch(watcher, Watch::Delivered { revision, events }));
        history.insert(index + 1, Observation::Watch(watcher, Watch::Delivered { revision, events: rest }));
        Some(history)
    }),
    ("W5", "a resumed watcher gets an earlier event", |mut history| {
        let opened = history.iter().rposition(
            |observation| matches!(observation, Observation::Watch(_, Watch::Opened { start, .. }) if start.0 > 0),
        )?;
        let reported = last(&history, |observation| {
            matches!(observation, Observation::Watch(_, Watch::Delivered { .. })).then(|| observation.clone())
        })?;
        let (Observation::Watch(_, reported), Observation::Watch(watcher, _)) = (reported, history[opened].clone())
        else {
            return None;
        };
        if let Observation::Watch(_, Watch::Opened { start, .. }) = &mut history[opened] {
            *start = Revision(i64::MAX);
        }
        history.insert(opened + 1, Observation::Watch(watcher, reported));
        Some(history)
    }),
    ("W6", "progress passes an undelivered event", |mut history| {
        let index = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Delivered { .. })))?;
        let Observation::Watch(watcher, Watch::Delivered { revision, .. }) = history[index].clone() else {
            return None;
        };
        history.insert(index, Observation::Watch(watcher, Watch::Progress { revision }));
        Some(history)
    }),
    ("W12", "an event has the wrong value", |history| {
        at_last_delivery(history, |events| {
            events[0].kv.as_mut().is_some_and(|kv| {
                kv.value = Bytes::from_static(b"another");
                true
            })
        })
    }),
    ("W9", "a nonexistent compaction is reported", |history| {
        let watcher = last(&history, |observation| match observation {
            Observation::Watch(watcher, Watch::Delivered { .. }) => Some(*watcher),
            _ => None,
        })?;
        and_then(history, [Observation::Watch(watcher, Watch::Compacted { compacted: Revision(i64::MAX) })])
    }),
    ("W7", "an event has the wrong previous value", |history| {
        at_last_delivery(history, |events| {
            events.iter_mut().any(|event| {
                let prev = event.prev_kv.as_mut();
                prev.map(|prev| prev.version += 1).is_some()
            })
        })
    }),
    ("W7", "an existing key is reported as new", |history| {
        at_last_delivery(history, |events| {
            events.iter_mut().any(|event| {
                let old = event.kv.as_mut().filter(|kv| kv.version > 1);
                old.map(|kv| kv.create_revision = kv.mod_revision).is_some()
            })
        })
    }),
    ("W7", "a watcher gets a filtered event", |mut history| {
        let index = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Delivered { .. })))?;
        let Observation::Watch(watcher, Watch::Delivered { events, .. }) = &history[index] else { return None };
        let (watcher, deletes) = (*watcher, events[0].r#type() == EventType::Delete);
        let mut options = last(&history, |observation| match observation {
            Observation::Watch(member, Watch::Opened { options, .. }) if *member == watcher => Some(options.clone()),
            _ => None,
        })?;
        (options.no_put, options.no_delete) = (!deletes, deletes);
        history.insert(index, Observation::Watch(watcher, Watch::Opened { options, start: Revision(1) }));
        Some(history)
    }),
    ("W8", "progress comes before the start", |history| {
        let (watcher, start) = last(&history, |observation| match observation {
            Observation::Watch(watcher, Watch::Opened { start, .. }) if start.0 > 1 => Some((*watcher, *start)),
            _ => None,
        })?;
        and_then(history, [Observation::Watch(watcher, Watch::Progress { revision: Revision(start.0 - 1) })])
    }),
    ("W8", "an event comes before the start", |mut history| {
        let index = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Delivered { .. })))?;
        let Observation::Watch(watcher, Watch::Delivered { events, .. }) = &history[index] else { return None };
        let (watcher, start) = (*watcher, event_revision(&events[0]).next());
        let options = last(&history, |observation| match observation {
            Observation::Watch(member, Watch::Opened { options, .. }) if *member == watcher => Some(options.clone()),
            _ => None,
        })?;
        history.insert(index, Observation::Watch(watcher, Watch::Opened { options, start }));
        Some(history)
    }),
    ("W9", "a watcher gets a response after compaction canceled it", |mut history| {
        let index = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Compacted { .. })))?;
        let Observation::Watch(watcher, Watch::Compacted { compacted }) = history[index] else { return None };
        history.insert(index + 1, Observation::Watch(watcher, Watch::Progress { revision: compacted }));
        Some(history)
    }),
    ("W10", "a watcher waits for its last event for ever", |mut history| {
        let opened = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Opened { .. })))?;
        let reported = history[opened..]
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Delivered { .. })));
        let index = opened + reported?;
        history.remove(index);
        Some(history)
    }),
    ("W11", "a watcher's member returns to an earlier revision", |mut history| {
        let index = history
            .iter()
            .rposition(|observation| matches!(observation, Observation::Watch(_, Watch::Delivered { .. })))?;
        let Observation::Watch(watcher, Watch::Delivered { revision, .. }) = &history[index] else { return None };
        let before = Watch::Progress { revision: Revision(revision.0 - 1) };
        history.insert(index + 1, Observation::Watch(*watcher, before));
        Some(history)
    }),
];
