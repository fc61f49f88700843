//! History mutations that violate the watch invariants.

use bytes::Bytes;
use conclave_proto::mvccpb::{Event, event::EventType};
use conclave_storage::types::Revision;

use super::{Bend, History, and_then, at_last, last};
use crate::observation::{Seen, Watch, event_revision};

fn at_last_told(history: History, bend: impl Fn(&mut Vec<Event>) -> bool) -> Option<History> {
    at_last(history, |seen| match seen {
        Seen::Watch(_, Watch::Told { events, .. }) => bend(events),
        _ => false,
    })
}

pub(super) const BENDS: &[(&str, &str, Bend)] = &[
    ("W1", "events are out of order", |history| {
        at_last_told(history, |events| {
            let several = events.len() > 1 && event_revision(&events[0]) != event_revision(&events[events.len() - 1]);
            events.reverse();
            several
        })
    }),
    ("W1", "a header is older than its events", |history| {
        at_last(history, |seen| match seen {
            Seen::Watch(_, Watch::Told { revision, .. }) => {
                *revision = Revision(1);
                true
            }
            _ => false,
        })
    }),
    ("W2", "an event comes twice", |history| {
        let told = last(&history, |seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })).then(|| seen.clone()))?;
        and_then(history, [told])
    }),
    ("W3", "an event is left out", |history| {
        at_last_told(history, |events| {
            let several = events.len() > 1;
            if several {
                events.remove(0);
            }
            several
        })
    }),
    ("W4", "a revision comes in two responses", |mut history| {
        let place = history.iter().rposition(|seen| {
            matches!(seen, Seen::Watch(_, Watch::Told { events, .. })
                if events.windows(2).any(|two| event_revision(&two[0]) == event_revision(&two[1])))
        })?;
        let Seen::Watch(watcher, Watch::Told { revision, mut events }) = history.remove(place) else { return None };
        let split = events.windows(2).position(|two| event_revision(&two[0]) == event_revision(&two[1]))? + 1;
        let rest = events.split_off(split);
        history.insert(place, Seen::Watch(watcher, Watch::Told { revision, events }));
        history.insert(place + 1, Seen::Watch(watcher, Watch::Told { revision, events: rest }));
        Some(history)
    }),
    ("W5", "a resumed watcher gets an earlier event", |mut history| {
        let opened = history
            .iter()
            .rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Opened { start, .. }) if start.0 > 0))?;
        let told = last(&history, |seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })).then(|| seen.clone()))?;
        let (Seen::Watch(_, told), Seen::Watch(watcher, _)) = (told, history[opened].clone()) else { return None };
        if let Seen::Watch(_, Watch::Opened { start, .. }) = &mut history[opened] {
            *start = Revision(i64::MAX);
        }
        history.insert(opened + 1, Seen::Watch(watcher, told));
        Some(history)
    }),
    ("W6", "progress passes an undelivered event", |mut history| {
        let place = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })))?;
        let Seen::Watch(watcher, Watch::Told { revision, .. }) = history[place].clone() else { return None };
        history.insert(place, Seen::Watch(watcher, Watch::Progress { revision }));
        Some(history)
    }),
    ("W12", "an event has the wrong value", |history| {
        at_last_told(history, |events| {
            events[0].kv.as_mut().is_some_and(|kv| {
                kv.value = Bytes::from_static(b"another");
                true
            })
        })
    }),
    ("W9", "a nonexistent compaction is reported", |history| {
        let watcher = last(&history, |seen| match seen {
            Seen::Watch(watcher, Watch::Told { .. }) => Some(*watcher),
            _ => None,
        })?;
        and_then(history, [Seen::Watch(watcher, Watch::Compacted { compacted: Revision(i64::MAX) })])
    }),
    ("W7", "an event has the wrong previous value", |history| {
        at_last_told(history, |events| {
            events.iter_mut().any(|event| {
                let prev = event.prev_kv.as_mut();
                prev.map(|prev| prev.version += 1).is_some()
            })
        })
    }),
    ("W7", "an existing key is reported as new", |history| {
        at_last_told(history, |events| {
            events.iter_mut().any(|event| {
                let old = event.kv.as_mut().filter(|kv| kv.version > 1);
                old.map(|kv| kv.create_revision = kv.mod_revision).is_some()
            })
        })
    }),
    ("W7", "a watcher gets a filtered event", |mut history| {
        let place = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })))?;
        let Seen::Watch(watcher, Watch::Told { events, .. }) = &history[place] else { return None };
        let (watcher, deletes) = (*watcher, events[0].r#type() == EventType::Delete);
        let mut wish = last(&history, |seen| match seen {
            Seen::Watch(who, Watch::Opened { wish, .. }) if *who == watcher => Some(wish.clone()),
            _ => None,
        })?;
        (wish.no_put, wish.no_delete) = (!deletes, deletes);
        history.insert(place, Seen::Watch(watcher, Watch::Opened { wish, start: Revision(1) }));
        Some(history)
    }),
    ("W8", "progress comes before the start", |history| {
        let (watcher, start) = last(&history, |seen| match seen {
            Seen::Watch(watcher, Watch::Opened { start, .. }) if start.0 > 1 => Some((*watcher, *start)),
            _ => None,
        })?;
        and_then(history, [Seen::Watch(watcher, Watch::Progress { revision: Revision(start.0 - 1) })])
    }),
    ("W8", "an event comes before the start", |mut history| {
        let place = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })))?;
        let Seen::Watch(watcher, Watch::Told { events, .. }) = &history[place] else { return None };
        let (watcher, start) = (*watcher, event_revision(&events[0]).next());
        let wish = last(&history, |seen| match seen {
            Seen::Watch(who, Watch::Opened { wish, .. }) if *who == watcher => Some(wish.clone()),
            _ => None,
        })?;
        history.insert(place, Seen::Watch(watcher, Watch::Opened { wish, start }));
        Some(history)
    }),
    ("W9", "a watcher gets a response after compaction canceled it", |mut history| {
        let place = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Compacted { .. })))?;
        let Seen::Watch(watcher, Watch::Compacted { compacted }) = history[place] else { return None };
        history.insert(place + 1, Seen::Watch(watcher, Watch::Progress { revision: compacted }));
        Some(history)
    }),
    ("W10", "a watcher waits for its last event for ever", |mut history| {
        let opened = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Opened { .. })))?;
        let told = history[opened..].iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })));
        let place = opened + told?;
        history.remove(place);
        Some(history)
    }),
    ("W11", "a watcher's member returns to an earlier revision", |mut history| {
        let place = history.iter().rposition(|seen| matches!(seen, Seen::Watch(_, Watch::Told { .. })))?;
        let Seen::Watch(watcher, Watch::Told { revision, .. }) = &history[place] else { return None };
        let before = Watch::Progress { revision: Revision(revision.0 - 1) };
        history.insert(place + 1, Seen::Watch(*watcher, before));
        Some(history)
    }),
];
