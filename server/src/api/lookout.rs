//! One watcher of the member's own: how calls that wait for a change are woken.
//!
//! It is a client of the watch hub like any other, so what bounds watchers bounds these, and nobody polls. It may be told
//! less than a client is: when it is asked to look again, history that it needed is compacted, and the caller reads the
//! present state instead.

use std::{collections::VecDeque, future::poll_fn};

use conclave_proto::{etcdserverpb as pb, mvccpb::Event};
use prost::Message as _;

use super::{Api, watch::Stream};
use crate::{
    error::Error,
    mvcc::KeyRange,
    types::Revision,
    watch::{Create, Frame, Input, Outbox, Taken},
};

/// Which changes are of interest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Of {
    Puts,
    Deletes,
    Both,
}

/// A change, and the header that a watching client would have got with it. Nothing: changes may have been missed, and the
/// present state has to be read.
type Seen = Option<(pb::ResponseHeader, Event)>;

pub(super) struct Lookout<'a> {
    stream: Stream<'a>,
    frames: Vec<Frame>,
    seen: VecDeque<Seen>,
}

impl<'a> Lookout<'a> {
    /// Watches a range for what comes after a revision.
    pub(super) fn open(api: &'a Api, range: KeyRange, after: Revision, of: Of) -> Result<Self, Error> {
        let stream = Stream::open(api.handle.watch_inbox(), Outbox::new(api.limits.watch_outbox_bytes))?;
        let create = Create {
            watch_id: 0,
            ranges: vec![range],
            start: after.next(),
            progress_notify: false,
            no_put: of == Of::Deletes,
            no_delete: of == Of::Puts,
            prev_kv: false,
            fragment: false,
            keys_only: false,
        };
        stream.send(Input::Create { stream: stream.id, create })?;
        Ok(Self { stream, frames: Vec::new(), seen: VecDeque::new() })
    }

    /// # Errors
    /// `RequestTooManyRequests` if the member has as many watchers as it may have.
    pub(super) async fn next(&mut self) -> Result<Seen, Error> {
        loop {
            if let Some(seen) = self.seen.pop_front() {
                return Ok(seen);
            }
            let taken = poll_fn(|cx| self.stream.outbox.poll_take(cx, &mut self.frames)).await;
            for frame in std::mem::take(&mut self.frames) {
                self.take_in(frame)?;
            }
            match taken {
                Taken::All => {}
                Taken::AllSendDrained => self.stream.send(Input::Drained { stream: self.stream.id })?,
                Taken::Closed => return Err(Error::RequestTooManyRequests),
            }
        }
    }

    fn take_in(&mut self, frame: Frame) -> Result<(), Error> {
        // The body lacks the watch id alone, which there is only one of.
        let response = pb::WatchResponse::decode(frame.body).expect("the hub's own encoding");
        if response.canceled && response.created {
            return Err(Error::RequestTooManyRequests);
        }
        if response.canceled || frame.stored.is_some() {
            self.seen.push_back(None);
        }
        let header = response.header.unwrap_or_default();
        self.seen.extend(response.events.into_iter().map(|event| Some((header, event))));
        Ok(())
    }
}
