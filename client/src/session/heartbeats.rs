//! Lets the sessions of one connection share their heartbeats (`docs/internals/session-protocol.md`).
//!
//! A heartbeat *names* the other streams that have used half of their interval, and the member's response has a promise
//! for each. A named stream sends no heartbeat of its own, unless that promise is late or too short.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_proto::conclave::v1::{LockSessionResponse, MAX_OTHERS, SessionStream};
use tokio::time::Instant;

use super::{SessionShared, timing::Timing};
use crate::{clock, locked};

/// How long a stream stays out of its group after a refusal. Behind a balancer, the streams may be at different
/// members, which always refuse.
const TIME_ALONE: Duration = Duration::from_secs(60);

/// The session streams of one connection.
#[derive(Default)]
pub(crate) struct HeartbeatGroup(Mutex<HashMap<SessionStream, Entry>>);

struct Entry {
    session: Arc<SessionShared>,
    timing: Timing,
    /// When the latest heartbeat of this stream, or that names it, was sent.
    last_sent: Instant,
    /// The same, without the heartbeats that named it and have brought no promise yet.
    last_counted: Instant,
    /// The stream waits for a response of its own that shows its member to be healthy, so no other may name it.
    is_waiting: bool,
    /// Until then the stream takes no part, because a heartbeat that named it has brought no promise.
    alone_until: Instant,
}

impl Entry {
    fn is_shared(&self) -> bool {
        Instant::now() >= self.alone_until && !self.session.is_emulated.load(Relaxed)
    }
}

/// A heartbeat that names other streams, and awaits its response.
struct SharedHeartbeat {
    number: u64,
    sent: Instant,
    /// The same time on the clock that measures protection.
    sent_ms: u64,
    others: Vec<SessionStream>,
}

/// One stream's place in a group, until it is dropped.
pub(super) struct Participant<'a> {
    group: &'a HeartbeatGroup,
    name: SessionStream,
    unanswered: Option<SharedHeartbeat>,
}

impl HeartbeatGroup {
    /// Adds a stream whose start was sent at `started`.
    pub(super) fn join(
        &self,
        name: SessionStream,
        session: Arc<SessionShared>,
        timing: Timing,
        started: Instant,
    ) -> Participant<'_> {
        let entry = Entry {
            session,
            timing,
            last_sent: started,
            last_counted: started,
            is_waiting: false,
            alone_until: started,
        };
        locked(&self.0).insert(name, entry);
        Participant { group: self, name, unanswered: None }
    }
}

impl Participant<'_> {
    /// Returns when the stream must send a heartbeat, and how much of the time until then is a wait for a promise.
    pub(super) fn next_heartbeat(&self) -> (Instant, Duration) {
        let entry = &locked(&self.group.0)[&self.name];
        let awaits_promise = entry.is_shared() && entry.last_sent > entry.last_counted;
        let delay = if awaits_promise { entry.timing.interval / 4 } else { Duration::ZERO };
        (entry.last_counted + entry.timing.interval + delay, delay)
    }

    /// Records a heartbeat that is about to be sent, and returns the streams that it names.
    pub(super) fn begin_heartbeat(&mut self, number: u64) -> Vec<SessionStream> {
        let now = Instant::now();
        let mut entries = locked(&self.group.0);
        let own = entries.get_mut(&self.name).expect("an entry lasts as long as its participant");
        own.last_sent = now;
        own.last_counted = now;
        own.is_waiting = true;
        if !own.is_shared() || self.unanswered.is_some() {
            return Vec::new();
        }

        let is_due = |entry: &Entry| {
            entry.is_shared() && !entry.is_waiting && now >= entry.last_sent + entry.timing.interval / 2
        };
        let mut others = Vec::new();
        for (name, entry) in entries.iter_mut().filter(|(_, entry)| is_due(entry)).take(MAX_OTHERS) {
            entry.last_sent = now;
            others.push(*name);
        }
        self.unanswered = (!others.is_empty()).then(|| SharedHeartbeat {
            number,
            sent: now,
            sent_ms: clock::now_ms(),
            others: others.clone(),
        });
        others
    }

    pub(super) fn end_wait(&self) {
        locked(&self.group.0).entry(self.name).and_modify(|own| own.is_waiting = false);
    }

    /// Passes the promises in a response to the sessions that the heartbeat named.
    pub(super) fn distribute(&mut self, response: &LockSessionResponse) {
        let Some(status) = response.status else { return };
        let Some(heartbeat) = self.unanswered.take_if(|heartbeat| heartbeat.number == status.beat) else { return };

        let mut entries = locked(&self.group.0);
        for (position, name) in heartbeat.others.iter().enumerate() {
            let Some(entry) = entries.get_mut(name) else { continue };
            let safe_ms = response.others_safe_ms.get(position).and_then(|ms| u64::try_from(*ms).ok()).unwrap_or(0);
            let promise = Duration::from_millis(safe_ms);
            if safe_ms == 0 {
                entry.alone_until = Instant::now() + TIME_ALONE;
            } else if promise >= entry.timing.min_promise && entry.session.extend_if_alive(heartbeat.sent_ms, safe_ms) {
                entry.last_counted = entry.last_counted.max(heartbeat.sent);
            }
        }
    }
}

impl Drop for Participant<'_> {
    fn drop(&mut self) {
        locked(&self.group.0).remove(&self.name);
    }
}
