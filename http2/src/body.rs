//! The body of a request, between the connection and whoever reads it.

use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http_body::{Body, Frame};

/// The body of a request. Any task of the connection's thread may read it; the client sends more as it is read, or once it is dropped.
pub struct Incoming(Rc<RefCell<Inbox>>);

/// The call was reset, or its connection ended, before all of its body had come.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the call ended before its request did")]
pub struct Cancelled;

/// The connection's end of it.
pub(crate) struct Feed(Rc<RefCell<Inbox>>);

struct Inbox {
    /// In one piece, so that a million frames of one byte take a million bytes.
    unread: Vec<u8>,
    end: Option<Result<(), Cancelled>>,
    reader: Option<Waker>,
    stream: Waker,
}

/// `stream` is woken when there is less that is unread.
pub(crate) fn open(stream: Waker) -> (Feed, Incoming) {
    let inbox = Rc::new(RefCell::new(Inbox { unread: Vec::new(), end: None, reader: None, stream }));
    (Feed(Rc::clone(&inbox)), Incoming(inbox))
}

impl Feed {
    pub(crate) fn push(&self, data: &[u8], end: Option<Result<(), Cancelled>>) {
        let mut inbox = self.0.borrow_mut();
        if Rc::strong_count(&self.0) > 1 {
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
            // A stream looks after its windows whenever it was polled.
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
