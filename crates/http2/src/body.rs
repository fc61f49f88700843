//! Passes a request body from the connection to its handler.

use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http_body::{Body, Frame};

/// A request body, readable by any task on the connection's thread. Reading or dropping it reopens the flow-control
/// window.
pub struct Incoming(Rc<RefCell<Inbox>>);

/// The call was reset, or its connection ended, before all of its body had come.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the stream closed before the request was complete")]
pub struct Cancelled;

/// The connection's half of a body.
pub(crate) struct Feed(Rc<RefCell<Inbox>>);

struct Inbox {
    /// One contiguous buffer, so that tiny frames add no memory overhead.
    unread: Vec<u8>,
    /// How the body ended, or `None` while more data may arrive.
    end: Option<Result<(), Cancelled>>,
    /// Wakes the handler when data or the end arrives.
    reader: Option<Waker>,
    /// Makes the connection poll this stream, which returns the consumed bytes to the flow-control windows.
    stream: Waker,
}

/// Creates a body. `stream` is woken when data is consumed.
pub(crate) fn open(stream: Waker) -> (Feed, Incoming) {
    let inbox = Rc::new(RefCell::new(Inbox { unread: Vec::new(), end: None, reader: None, stream }));
    (Feed(Rc::clone(&inbox)), Incoming(inbox))
}

impl Feed {
    /// Adds data, and ends the body if `end` is set. Only the first end counts, so dropping the feed of a complete body
    /// does not cancel it.
    pub(crate) fn push(&self, data: &[u8], end: Option<Result<(), Cancelled>>) {
        let mut inbox = self.0.borrow_mut();
        let handler_holds_body = Rc::strong_count(&self.0) > 1;
        if handler_holds_body {
            inbox.unread.extend_from_slice(data);
        }
        inbox.end = inbox.end.or(end);
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.borrow().end.is_some()
    }

    pub(crate) fn unread(&self) -> usize {
        self.0.borrow().unread.len()
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.push(&[], Some(Err(Cancelled)));
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = Cancelled;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cancelled>>> {
        let mut inbox = self.0.borrow_mut();
        if !inbox.unread.is_empty() {
            // No wake is needed if the stream itself is polling: it updates its windows after every poll.
            if !inbox.stream.will_wake(cx.waker()) {
                inbox.stream.wake_by_ref();
            }
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut inbox.unread).into()))));
        }
        let Some(end) = inbox.end else {
            inbox.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(end.err().map(Err))
    }

    fn is_end_stream(&self) -> bool {
        let inbox = self.0.borrow();
        inbox.unread.is_empty() && matches!(inbox.end, Some(Ok(())))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let mut inbox = self.0.borrow_mut();
        if !std::mem::take(&mut inbox.unread).is_empty() {
            inbox.stream.wake_by_ref();
        }
    }
}
