//! An internal watcher, which wakes calls that wait for a change without polling.
//!
//! It is an ordinary client of the watch hub and counts against the same limits. If the history it needs is compacted,
//! it reports a gap, and the caller rereads the current state.

use std::{collections::VecDeque, future::poll_fn};

use conclave_state::{
    error::Error,
    mvcc::KeyRange,
    watch::{Create, DrainState, Frame, Input, Outbox},
};
use conclave_storage::types::Revision;
use conclave_wire::{etcdserverpb as pb, mvccpb::Event};
use prost::Message as _;

use crate::{Api, services::watch::Stream};

/// The event types to watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventFilter {
    Puts,
    Deletes,
    Both,
    /// Both types, without values.
    Keys,
}

/// An event with its response header. `None` means that events may have been missed, and the caller must reread the
/// state.
type WatchedEvent = Option<(pb::ResponseHeader, Event)>;

pub(crate) struct InternalWatcher<'a> {
    stream: Stream<'a>,
    frames: Vec<Frame>,
    events: VecDeque<WatchedEvent>,
}

impl<'a> InternalWatcher<'a> {
    /// Watches `range` for changes after revision `after`.
    pub(crate) fn open(api: &'a Api, range: KeyRange, after: Revision, filter: EventFilter) -> Result<Self, Error> {
        let stream = Stream::open(api.handle.watch_inbox(), Outbox::new(api.limits.watch_outbox_bytes))?;
        let create = Create {
            watch_id: 0,
            ranges: vec![range],
            start: after.next(),
            progress_notify: false,
            no_put: filter == EventFilter::Deletes,
            no_delete: filter == EventFilter::Puts,
            prev_kv: false,
            fragment: false,
            keys_only: filter == EventFilter::Keys,
        };
        stream.send(Input::Create { stream: stream.id, create })?;
        Ok(Self { stream, frames: Vec::new(), events: VecDeque::new() })
    }

    /// # Errors
    /// Returns `RequestTooManyRequests` if the member's watcher limit is reached.
    pub(crate) async fn next(&mut self) -> Result<WatchedEvent, Error> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            let drain_state = poll_fn(|cx| self.stream.outbox.poll_take(cx, &mut self.frames)).await;
            for frame in std::mem::take(&mut self.frames) {
                self.queue_events(frame)?;
            }
            match drain_state {
                DrainState::All => {}
                // The hub has held frames back, and waits to hear that the outbox has space.
                DrainState::AllSendDrained => self.stream.send(Input::Drained { stream: self.stream.id })?,
                DrainState::Closed => return Err(Error::RequestTooManyRequests),
            }
        }
    }

    fn queue_events(&mut self, frame: Frame) -> Result<(), Error> {
        // The body lacks only the watch ID, and this stream has a single watcher.
        let response = pb::WatchResponse::decode(frame.body).expect("the watch hub encodes valid responses");
        // The hub reports a rejected watcher as both created and cancelled.
        if response.canceled && response.created {
            return Err(Error::RequestTooManyRequests);
        }
        // Report a gap if a compaction has cancelled the watcher, or if the hub has left the events in the store
        // instead of putting them in the frame.
        if response.canceled || frame.stored.is_some() {
            self.events.push_back(None);
        }
        let header = response.header.unwrap_or_default();
        self.events.extend(response.events.into_iter().map(|event| Some((header, event))));
        Ok(())
    }
}
