//! Keeps a watch stream within its user's present permissions.
//!
//! When the readable ranges change, the stream sends the hub a *restriction*, and the hub cancels the watchers outside
//! them. Until the hub confirms that, it may already have queued forbidden events, so the stream screens its frames.
//!
//! # Invariants
//!
//! - [`Access::follow_changes`] runs after frames are taken and before they are sent. A change is published before any
//!   later event, so no such event is sent unscreened.
//! - Every watcher is either within `readable`, or will be canceled by a restriction that is on its way.
//! - A watcher that has lost a response gets nothing more but its cancellation, so its client sees no gap.

use std::{borrow::Cow, cell::OnceCell, collections::BTreeSet, sync::Arc};

use conclave_state::{
    auth::PermittedRanges,
    error::Error,
    state,
    watch::{Frame, Input},
};
use conclave_wire::{conclave::raft::v1::Caller, etcdserverpb::WatchResponse};
use prost::Message;

use super::{Stream, cancel_reason};
use crate::{Api, pipeline::metadata::Metadata, policy::auth_changes::AuthStatus};

/// etcd's watch ID in a progress notification for the whole stream.
const ALL_WATCHERS: i64 = -1;

enum Admission {
    /// Authentication is on, and no watcher has been permitted yet.
    Pending,
    WithoutAuth,
    As(Caller),
}

pub(super) struct Access<'a> {
    api: &'a Api,
    metadata: &'a Metadata,
    /// The status at the last check.
    seen: AuthStatus,
    admission: Admission,
    /// The user whose credentials were valid when the stream opened.
    opener: Option<Caller>,
    /// The ranges that the user could read at the last check. `None` without a user.
    readable: Option<Arc<PermittedRanges>>,
    screen: Screen,
}

impl<'a> Access<'a> {
    pub(super) fn new(api: &'a Api, metadata: &'a Metadata) -> Self {
        let seen = api.auth_changes.status();
        let admission = if seen.stored.enabled { Admission::Pending } else { Admission::WithoutAuth };
        let opener = if seen.stored.enabled { valid_caller(api, metadata) } else { None };
        Self { api, metadata, seen, admission, opener, readable: None, screen: Screen::default() }
    }

    /// Returns the credentials by which a new watcher is permitted.
    ///
    /// Clients cannot renew the token of a stream, so the stream's user counts, for as long as it keeps its password.
    /// An issuer's token is verified again instead, because its expiry is its only revocation.
    pub(super) fn credentials(&self) -> Cow<'a, Metadata> {
        if self.metadata.bound_user().is_some() {
            return Cow::Owned(Metadata { credential: OnceCell::new(), ..self.metadata.clone() });
        }

        let caller = match &self.admission {
            Admission::As(caller) => Some(caller),
            Admission::Pending => self.opener.as_ref(),
            Admission::WithoutAuth => None,
        };
        let Some(caller) = caller else { return Cow::Borrowed(self.metadata) };
        self.api.extend_token(self.metadata);
        Cow::Owned(Metadata { caller: Some(caller.clone()), ..self.metadata.clone() })
    }

    /// Completes when [`Self::follow_changes`] has work to do.
    pub(super) fn next_change(&self) -> impl Future<Output = ()> + use<'a> {
        self.api.auth_changes.until_other_than(self.seen)
    }

    /// Applies the changes to users and roles since the last call. If there are none, this reads nothing from the store.
    pub(super) fn follow_changes(&mut self, stream: &Stream<'_>) -> Result<(), Error> {
        if self.api.auth_changes.status() == self.seen { Ok(()) } else { self.check(stream) }
    }

    /// Records that a new watcher was permitted to `caller`. The permission may be gone again by now, so the watcher
    /// must also pass [`Self::may_read`].
    pub(super) fn admit(&mut self, stream: &Stream<'_>, caller: Option<Caller>) -> Result<(), Error> {
        match (&self.admission, caller) {
            (_, None) => self.admission = Admission::WithoutAuth,
            (Admission::Pending, Some(caller)) => self.admission = Admission::As(caller),
            (Admission::WithoutAuth | Admission::As(_), Some(_)) => {}
        }
        self.check(stream)
    }

    pub(super) fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.readable.as_ref().is_none_or(|readable| readable.cover(key, range_end))
    }

    /// Removes the frames that the client must not get.
    pub(super) fn screen(&mut self, frames: &mut Vec<Frame>) {
        if self.screen.unconfirmed > 0 {
            *frames = self.screen.pass(std::mem::take(frames), self.readable.as_deref());
        }
    }

    fn check(&mut self, stream: &Stream<'_>) -> Result<(), Error> {
        self.seen = self.api.auth_changes.status();
        let view = self.api.handle.read_view();
        let caller = match &self.admission {
            Admission::Pending if view.is_auth_enabled => return Ok(()),
            Admission::Pending | Admission::WithoutAuth => None,
            Admission::As(caller) => Some(caller),
        };
        let Some(account) = self.api.admitted_account(&view, self.metadata, caller)? else {
            self.admission = Admission::WithoutAuth;
            self.readable = None;
            return Ok(());
        };

        let readable = account.readable();
        let before = self.readable.replace(Arc::clone(&readable));
        if before.is_none_or(|before| before == readable) {
            return Ok(());
        }
        self.screen.unconfirmed += 1;
        stream.send(Input::Restrict { stream: stream.id, readable, reason: cancel_reason(Error::PermissionDenied) })
    }
}

fn valid_caller(api: &Api, metadata: &Metadata) -> Option<Caller> {
    // The stream has identified its client already. A second attempt would count a bad token twice.
    metadata.credential.get()?;
    let view = api.handle.read_view();
    let caller = api.caller(&view, metadata).ok().flatten()?;
    // This fails for a deleted user, and for a signed token of an old auth revision.
    state::readable_ranges(&view.view, Some(&caller)).is_ok().then_some(caller)
}

#[derive(Default)]
struct Screen {
    /// The restrictions whose end the stream has not seen yet.
    unconfirmed: usize,
    /// The watchers that have lost a response, and whose cancellation is still to come.
    silenced: BTreeSet<i64>,
}

impl Screen {
    /// Returns the frames that may be sent. The fragments of a response are adjacent, and pass or fail together.
    fn pass(&mut self, frames: Vec<Frame>, readable: Option<&PermittedRanges>) -> Vec<Frame> {
        let mut passed = Vec::new();
        let mut response_start = 0;
        for frame in frames {
            if frame.is_end_of_restriction() {
                self.unconfirmed -= 1;
                continue;
            }

            let response = WatchResponse::decode(frame.body.clone()).expect("the hub has encoded this response");
            if response.canceled {
                self.silenced.remove(&frame.watch_id);
            } else if readable.is_some_and(|readable| !is_readable(&frame, &response, readable)) {
                self.silenced.insert(frame.watch_id);
                passed.truncate(response_start);
            }

            // Progress for the whole stream would claim that a silenced watcher has missed nothing.
            let is_false_progress = frame.watch_id == ALL_WATCHERS && !response.canceled && !self.silenced.is_empty();
            if !self.silenced.contains(&frame.watch_id) && !is_false_progress {
                passed.push(frame);
            }
            if !response.fragment {
                response_start = passed.len();
            }
        }
        passed
    }
}

fn is_readable(frame: &Frame, response: &WatchResponse, readable: &PermittedRanges) -> bool {
    let mut keys = response.events.iter().filter_map(|event| event.kv.as_ref());
    let mut stored_ranges = frame.stored.iter().flat_map(|stored| stored.ranges());
    keys.all(|kv| readable.cover(&kv.key, &[])) && stored_ranges.all(|range| readable.cover_range(range))
}

#[cfg(test)]
mod tests {
    use conclave_wire::mvccpb::{Event, KeyValue};

    use super::*;

    fn frame(watch_id: i64, response: WatchResponse) -> Frame {
        Frame::new(watch_id, WatchResponse { header: Some(Default::default()), ..response }.encode_to_vec().into())
    }

    #[test]
    fn a_watcher_that_loses_a_response_gets_only_its_cancellation() {
        let progress = |watch_id| frame(watch_id, WatchResponse::default());
        let event = Event { kv: Some(KeyValue { key: "secret".into(), ..Default::default() }), ..Default::default() };
        let created = frame(1, WatchResponse { created: true, ..Default::default() });
        let fragment = frame(1, WatchResponse { fragment: true, ..Default::default() });
        let forbidden = frame(1, WatchResponse { events: vec![event], ..Default::default() });
        let canceled = frame(1, WatchResponse { canceled: true, ..Default::default() });
        let nothing = PermittedRanges::default();
        let mut screen = Screen { unconfirmed: 1, ..Screen::default() };

        let first = vec![created.clone(), fragment, forbidden, progress(1), progress(2), progress(ALL_WATCHERS)];
        assert_eq!(screen.pass(first, Some(&nothing)), [created, progress(2)]);

        let second = vec![progress(1), canceled.clone(), Frame::new(0, Default::default()), progress(ALL_WATCHERS)];
        assert_eq!(screen.pass(second, Some(&nothing)), [canceled, progress(ALL_WATCHERS)]);
        assert_eq!(screen.unconfirmed, 0);
    }
}
