//! A simulated watch client with one watcher, which moves between members. It reports its responses and keeps only its
//! resume revision.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use conclave_state::{
    mvcc::KeyRange,
    watch::{Create, DrainState, Frame, Inbox, Input, Outbox, StreamId},
};
use conclave_storage::types::Revision;
use conclave_wire::etcdserverpb::WatchResponse;
use prost::Message as _;
use rand::{Rng, RngExt};

use super::{
    commands, holders,
    observation::{Watch, WatchOptions, event_revision},
};

/// Small, so that most watchers lag now and then.
const OUTBOX_BYTES: usize = 2_000;

pub(super) struct Watcher {
    pub(super) options: WatchOptions,
    /// The first undelivered revision; 0 before the first response.
    pub(super) next: Revision,
    /// The member that serves the stream.
    pub(super) member: Option<usize>,
    stream: Option<(StreamId, Arc<Outbox>)>,
}

impl Watcher {
    /// Creates a watcher of the lock's wait queue.
    pub(super) fn for_lock() -> Self {
        let options = WatchOptions { range: holders::queue_range(), no_put: false, no_delete: false, prev_kv: false };
        Self { options, next: Revision(0), member: None, stream: None }
    }

    pub(super) fn random(rng: &mut impl Rng) -> Self {
        let (from, mut to) = (commands::key(rng), commands::range_end(rng));
        if to <= from {
            // An empty range is rejected, so watch to the end of the key space.
            to = Bytes::from_static(b"\0");
        }
        let range = KeyRange::parse(&from, &to);
        let (no_put, no_delete) =
            [(false, false), (false, false), (true, false), (false, true)][rng.random_range(0..4)];
        let options = WatchOptions { range, no_put, no_delete, prev_kv: rng.random() };
        Self { options, next: Revision(0), member: None, stream: None }
    }

    /// Drops the stream and its queued responses after a crash or disconnect.
    pub(super) fn disconnect(&mut self) {
        self.stream = None;
        self.member = None;
    }

    /// Opens a stream at the resume revision.
    pub(super) fn open(&mut self, member: usize, inbox: &Inbox) -> Watch {
        let stream = inbox.next_stream();
        let outbox = Outbox::new(OUTBOX_BYTES);
        let create = Create {
            watch_id: 0,
            ranges: vec![self.options.range.clone()],
            start: self.next,
            progress_notify: false,
            no_put: self.options.no_put,
            no_delete: self.options.no_delete,
            prev_kv: self.options.prev_kv,
            fragment: false,
            keys_only: false,
        };
        self.stream = Some((stream, Arc::clone(&outbox)));
        self.member = Some(member);
        let sent = inbox.send(Input::Open { stream, outbox }) && inbox.send(Input::Create { stream, create });
        assert!(sent, "a few watchers do not fill the inbox");
        Watch::Opened { options: self.options.clone(), start: self.next }
    }

    pub(super) fn close(&mut self, inbox: &Inbox) {
        if let Some((stream, _)) = self.stream.take() {
            assert!(inbox.send(Input::Close { stream }), "the inbox always accepts a close");
        }
        self.member = None;
    }

    /// Moves the resume point to a future revision.
    pub(super) fn skip_to(&mut self, revision: Revision) {
        if self.options.range != holders::queue_range() {
            self.next = self.next.max(revision);
        }
    }

    pub(super) fn request_progress(&self, inbox: &Inbox) {
        if let Some((stream, _)) = self.stream {
            assert!(inbox.send(Input::Progress { stream }), "a few watchers do not fill the inbox");
        }
    }

    /// Drains the outbox.
    pub(super) fn take(&mut self, inbox: &Inbox) -> Vec<Watch> {
        let Some((stream, outbox)) = self.stream.clone() else { return Vec::new() };
        let mut frames: Vec<Frame> = Vec::new();
        let taken = outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames);
        let mut reported = Vec::new();
        for frame in frames {
            let mut bytes = Vec::new();
            frame.write(&mut bytes);
            let response = WatchResponse::decode(bytes.as_slice()).expect("the hub writes messages");
            reported.push(self.handle_response(response, inbox));
        }
        if taken == Poll::Ready(DrainState::AllSendDrained) {
            assert!(inbox.send(Input::Drained { stream }), "the inbox always accepts a drain notice");
        }
        reported
    }

    fn handle_response(&mut self, response: WatchResponse, inbox: &Inbox) -> Watch {
        let revision = Revision(response.header.as_ref().expect("missing header").revision);
        if response.canceled {
            assert_eq!(response.cancel_reason, "", "nothing but a compaction ends a watcher here");
            let compacted = Revision(response.compact_revision);
            self.next = compacted;
            self.close(inbox);
            return Watch::Compacted { compacted };
        }
        if response.created {
            if self.next == Revision(0) {
                self.next = revision.next();
            }
            return Watch::Created { revision };
        }
        match response.events.last().map(event_revision) {
            None => Watch::Progress { revision },
            Some(last) => {
                self.next = last.next();
                Watch::Delivered { revision, events: response.events }
            }
        }
    }
}
