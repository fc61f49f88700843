//! A request body from either HTTP implementation.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use conclave_http2::Cancelled;
use http_body::{Body, Frame, SizeHint};

/// A request body. Reading fails if the stream is reset or the connection closes early.
pub enum Incoming {
    Own(conclave_http2::Incoming),
    /// HTTP/1, and HTTP/2 under `--http2=hyper`.
    Hyper(hyper::body::Incoming),
    /// A body produced by the gateway or the proxy.
    Local(super::Body),
}

impl From<super::Body> for Incoming {
    fn from(body: super::Body) -> Self {
        Self::Local(body)
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = Cancelled;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cancelled>>> {
        match &mut *self {
            Self::Own(body) => Pin::new(body).poll_frame(cx),
            Self::Hyper(body) => Pin::new(body).poll_frame(cx).map_err(|_| Cancelled),
            Self::Local(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Hyper(body) => body.size_hint(),
            Self::Local(body) => body.size_hint(),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(body) => body.is_end_stream(),
            Self::Hyper(body) => body.is_end_stream(),
            Self::Local(body) => body.is_end_stream(),
        }
    }
}
