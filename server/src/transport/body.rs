//! [`Body`], the one body type of all HTTP and gRPC responses.
//!
//! A gRPC handler yields its response as a stream of [`Part`]s. A small message is a single part. A large message is a
//! start followed by chunks, so that it never has to be in one buffer. tonic can encode only whole messages, so the
//! parts of a large message go around it, through the [`Bypass`].

use std::{
    cell::RefCell,
    convert::Infallible,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use conclave_api::{Part, Responses, SmallMessage, Status, ok_trailers};
use futures::{Stream, StreamExt};
use http::{HeaderMap, Response};
use http_body::{Frame, SizeHint};
use send_wrapper::SendWrapper;

use super::{
    codec::{put_prefix, to_tonic, with_prefix},
    reader::PREFIX_BYTES,
};

/// The body of any response of this server.
pub struct Body(Inner);

enum Inner {
    /// Plain HTTP, or no body at all.
    Complete(Bytes),
    /// A streaming body produced by another module.
    Other(Pin<Box<dyn http_body::Body<Data = Bytes, Error = Infallible>>>),
    /// A gRPC response whose small messages tonic encodes. Large ones take the [`Bypass`].
    Tonic(tonic::body::Body, Bypass),
    /// A gRPC response that does not pass through tonic.
    Direct(Responses),
}

impl Body {
    pub fn empty() -> Self {
        Self::full(Bytes::new())
    }

    pub fn full(bytes: impl Into<Bytes>) -> Self {
        Self(Inner::Complete(bytes.into()))
    }

    pub fn other(body: impl http_body::Body<Data = Bytes, Error = Infallible> + 'static) -> Self {
        Self(Inner::Other(Box::pin(body)))
    }

    pub(super) fn direct(responses: Responses) -> Self {
        Self(Inner::Direct(responses))
    }
}

impl From<Bytes> for Body {
    fn from(whole: Bytes) -> Self {
        Self::full(whole)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match &mut self.0 {
            Inner::Complete(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Inner::Complete(bytes) => Frame::data(std::mem::take(bytes)),
            Inner::Other(body) => return body.as_mut().poll_frame(cx),
            Inner::Tonic(body, bypass) => match Pin::new(body).poll_frame(cx) {
                Poll::Ready(Some(Ok(mut frame))) => {
                    if let Some(trailers) = frame.trailers_mut() {
                        escape_as_grpc_go(trailers);
                    }
                    frame
                }
                // tonic fails only on a status that is not a valid header, and it escapes every status.
                Poll::Ready(Some(Err(_)) | None) => return Poll::Ready(None),
                // tonic has sent all that it had, so a diverted part is next in order.
                Poll::Pending => match bypass.0.take() {
                    Some(part) => data_frame(part),
                    None => return Poll::Pending,
                },
            },
            Inner::Direct(responses) => match ready!(responses.poll_next_unpin(cx)) {
                Some(Ok(part)) => data_frame(part),
                Some(Err(status)) => Frame::trailers(status.trailers()),
                None => Frame::trailers(ok_trailers()),
            },
        };
        // Trailers end the body.
        if frame.is_trailers() {
            *self = Self::empty();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Inner::Complete(bytes) => bytes.is_empty(),
            Inner::Other(body) => body.is_end_stream(),
            Inner::Tonic(body, _) => body.is_end_stream(),
            Inner::Direct(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Inner::Complete(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Inner::Other(body) => body.size_hint(),
            // No exact size: hyper would add a content-length, which gRPC responses do not carry.
            Inner::Tonic(..) | Inner::Direct(_) => SizeHint::default(),
        }
    }
}

/// Encodes a small message, or the start or a later chunk of a large one. Each message begins with gRPC's length prefix.
fn data_frame(part: Part) -> Frame<Bytes> {
    Frame::data(match part {
        Part::Message(message) => {
            let mut buffer = Vec::with_capacity(PREFIX_BYTES + message.encoded_len());
            put_prefix(&mut buffer, message.encoded_len());
            message.write(&mut buffer);
            buffer.into()
        }
        Part::Start { length, head } => with_prefix(length, &head),
        Part::Chunk(chunk) => chunk,
    })
}

/// tonic also escapes spaces and quotes, which would break a client that compares etcd's errors without decoding them.
fn escape_as_grpc_go(headers: &mut HeaderMap) {
    if let Some(status) = Status::read(headers) {
        status.write(headers);
    }
}

/// Carries the parts of large messages past tonic's encoder, which needs each message in one buffer.
///
/// While a part waits here, tonic's source is pending. tonic then yields the messages that it has buffered, and is
/// pending itself only when it has none. [`Body`] sends the part at that point, which keeps the order.
#[derive(Clone, Default)]
pub(super) struct Bypass(Rc<RefCell<Option<Part>>>);

impl Bypass {
    /// Returns the responses that tonic encodes, and diverts the others.
    pub(super) fn split(&self, responses: Responses) -> SmallMessages {
        SmallMessages(SendWrapper::new((responses, self.clone())))
    }

    /// Adds the diverted parts to tonic's response.
    pub(super) fn merge(self, mut response: Response<tonic::body::Body>) -> Response<Body> {
        escape_as_grpc_go(response.headers_mut());
        response.map(|body| Body(Inner::Tonic(body, self)))
    }
}

/// The source of tonic's encoder.
pub(super) struct SmallMessages(SendWrapper<(Responses, Bypass)>);

impl Stream for SmallMessages {
    type Item = Result<SmallMessage, tonic::Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (responses, Bypass(waiting)) = &mut *self.0;
        if waiting.borrow().is_some() {
            return Poll::Pending;
        }
        Poll::Ready(match ready!(responses.poll_next_unpin(cx)) {
            Some(Ok(Part::Message(message))) => Some(Ok(message)),
            Some(Ok(part)) => {
                // No wake-up is needed: `Body::poll_frame`, which is polling tonic, takes the part and returns it.
                waiting.replace(Some(part));
                return Poll::Pending;
            }
            Some(Err(status)) => Some(Err(to_tonic(&status))),
            None => None,
        })
    }
}
