//! Body wrappers that make a request replayable and report how a response ends.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, Request, request::Parts};
use http_body::{Body as _, Frame};
use tonic::{Code, Status, body::Body};

/// Larger requests are not buffered for retries, to bound memory.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

/// A buffered request: complete for a unary call, and only the start for a stream.
pub(super) struct Outgoing {
    parts: Parts,
    data: Vec<Bytes>,
    /// The part of the body that is not buffered, until `request` takes it.
    rest: Option<Body>,
    /// Whether `data` is the whole body.
    is_fully_buffered: bool,
}

impl Outgoing {
    /// Buffers the part of the body that is available without waiting.
    pub(super) async fn buffer(request: Request<Body>) -> Result<Self, Status> {
        let (parts, mut body) = request.into_parts();
        let mut data = Vec::new();
        let mut bytes = 0;
        loop {
            if bytes > MAX_BUFFERED_BYTES {
                return Ok(Self { parts, data, rest: Some(body), is_fully_buffered: false });
            }
            // Poll exactly once: the outer `Ready` keeps the `await` from waiting for a frame.
            match poll_fn(|context| Poll::Ready(Pin::new(&mut body).poll_frame(context))).await {
                Poll::Ready(None) => return Ok(Self { parts, data, rest: None, is_fully_buffered: true }),
                Poll::Pending => return Ok(Self { parts, data, rest: Some(body), is_fully_buffered: false }),
                Poll::Ready(Some(frame)) => {
                    // A gRPC request has no trailers.
                    if let Ok(frame) = frame?.into_data() {
                        bytes += frame.len();
                        data.push(frame);
                    }
                }
            }
        }
    }

    pub(super) fn parts(&self) -> &Parts {
        &self.parts
    }

    pub(super) fn is_fully_buffered(&self) -> bool {
        self.is_fully_buffered
    }

    /// Builds the request. For a stream, call it only once: the unbuffered part cannot be replayed.
    pub(super) fn request(&mut self) -> Request<Body> {
        let body = Resumed { data: self.data.clone().into(), rest: self.rest.take() };
        Request::from_parts(self.parts.clone(), Body::new(body))
    }
}

/// A body's buffered frames, followed by its remainder.
struct Resumed {
    data: VecDeque<Bytes>,
    rest: Option<Body>,
}

impl http_body::Body for Resumed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.data.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &mut self.rest {
            Some(rest) => Pin::new(rest).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.rest.as_ref().is_none_or(http_body::Body::is_end_stream)
    }
}

/// A response body that reports its final status or a lost connection. Reports nothing if dropped early.
pub(super) struct ReportingBody<F> {
    pub(super) body: Body,
    pub(super) notify: Option<F>,
}

impl<F: FnOnce(Code) + Unpin> http_body::Body for ReportingBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let code = match &frame {
            None => Some(Code::Ok),
            Some(Err(_)) => Some(Code::Unavailable),
            Some(Ok(frame)) => frame.trailers_ref().map(|trailers| code_of(trailers).unwrap_or(Code::Ok)),
        };
        if let Some(code) = code
            && let Some(notify) = self.notify.take()
        {
            notify(code);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        // Keep the reader polling until the status has been reported.
        self.notify.is_none() && self.body.is_end_stream()
    }
}

/// Returns the `grpc-status` code, if present.
pub(super) fn code_of(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_fully_buffered_request_can_be_sent_again() -> Result<(), Status> {
        for (first_bytes, is_fully_buffered) in [(1, true), (MAX_BUFFERED_BYTES + 1, false)] {
            let body = Resumed { data: [vec![0; first_bytes].into(), "end".into()].into(), rest: None };
            let mut call = Outgoing::buffer(Request::new(Body::new(body))).await?;
            drop(call.request());
            assert_eq!(call.is_fully_buffered(), is_fully_buffered);
        }
        Ok(())
    }
}
