//! An HTTP/1 connection that frees hyper's buffers while a blocking query of the Consul API waits.
//!
//! The buffers take 16 KiB, several times the query's own memory, and each query needs a connection. So the connection is *parked*:
//! hyper is dropped, and only the handler and the socket remain. Once the response is ready, a new hyper connection reads a stand-in
//! for the request, and sends that response.
//!
//! A *blocking query* is a GET with `?index=`, which waits until its result changes.

mod header_timer;

use std::{
    cell::RefCell,
    convert::Infallible,
    future::{poll_fn, ready},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{FutureExt, future::Map};
use http::{Method, Request, Response, Version, header};
use http_body::Body as _;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::header_timer::HeaderTimer;
use super::{Ended, Handler, PendingResponse, Settings, coalesce::BufferedConnection, prefixed::Prefixed};
use crate::transport::{Body, Incoming};

/// hyper sends a response only after it has read a request, so this one replaces the parked request.
const STAND_IN: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
/// The stand-in during a shutdown. It makes hyper close the connection after the response.
const LAST_STAND_IN: &[u8] = b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n";

/// Whether the request is a blocking query whose response is framed like that of [`STAND_IN`]: an HTTP/1.1 GET
/// without a body, after which the connection stays open.
fn may_park(request: &Request<hyper::body::Incoming>) -> bool {
    request.uri().query().is_some_and(|query| query.contains("index="))
        && request.uri().path().starts_with("/v1/")
        && request.method() == Method::GET
        && request.version() == Version::HTTP_11
        && request.body().is_end_stream()
        && keeps_connection_open(request)
}

fn keeps_connection_open(request: &Request<hyper::body::Incoming>) -> bool {
    request
        .headers()
        .get_all(header::CONNECTION)
        .iter()
        .all(|value| value.as_bytes().eq_ignore_ascii_case(b"keep-alive"))
}

/// The handler of the current blocking query, which outlives hyper.
#[derive(Clone, Default)]
struct Query(Rc<RefCell<Option<PendingResponse>>>);

impl Query {
    /// Returns whether a response has yet to be taken. That is so while the handler waits, and again after `unpark` has
    /// put the finished response back for hyper.
    fn is_pending(&self) -> bool {
        self.0.borrow().is_some()
    }

    fn start(&self, handler: PendingResponse) {
        *self.0.borrow_mut() = Some(handler);
    }

    fn poll_response(&self, cx: &mut Context<'_>) -> Poll<Response<Body>> {
        let mut handler = self.0.borrow_mut();
        let response = ready!(handler.as_mut().expect("a query is polled only while it is pending").poll_unpin(cx));
        *handler = None;
        Poll::Ready(response)
    }
}

#[derive(Clone)]
struct Responder<'a> {
    call: Handler<'a>,
    query: Query,
}

/// The type of `Ok` as a function. hyper needs a named future that yields a `Result`, and a closure has no name.
type IntoResult = fn(Response<Body>) -> Result<Response<Body>, Infallible>;

impl hyper::service::Service<Request<hyper::body::Incoming>> for Responder<'_> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Map<PendingResponse, IntoResult>;

    fn call(&self, request: Request<hyper::body::Incoming>) -> Self::Future {
        // hyper handles one request at a time, so a request that arrives while a query is pending is the stand-in.
        if !self.query.is_pending() {
            let is_query = may_park(&request);
            let handler = (self.call)(request.map(Incoming::Hyper));
            if !is_query {
                return handler.map(Ok as IntoResult);
            }
            self.query.start(handler);
        }
        let query = self.query.clone();
        poll_fn(move |cx| query.poll_response(cx)).boxed_local().map(Ok as IntoResult)
    }
}

type Hyper<'a, S> = http1::Connection<TokioIo<Prefixed<BufferedConnection<S>>>, Responder<'a>>;

pub(super) struct Connection<'a, S> {
    stream: BufferedConnection<S>,
    responder: Responder<'a>,
    settings: &'a Settings,
    /// `None` while parked.
    hyper: Option<Box<Hyper<'a, S>>>,
    /// The input that follows the parked request.
    unread: Vec<u8>,
    is_closing: bool,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin + 'static> Connection<'a, S> {
    pub(super) fn new(stream: BufferedConnection<S>, call: Handler<'a>, settings: &'a Settings) -> Self {
        let responder = Responder { call, query: Query::default() };
        let mut connection = Self { stream, responder, settings, hyper: None, unread: Vec::new(), is_closing: false };
        connection.start_hyper(Bytes::new());
        connection
    }

    /// Serves requests until the last one is answered. Leaves the stream open.
    pub(super) fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        let is_parked = self.hyper.is_none();
        if is_parked {
            self.stream.release_buffer();
            self.fail_if_client_closed(cx)?;
            let response = ready!(self.responder.query.poll_response(cx));

            self.unpark(response);
        }

        if let Some(hyper) = &mut self.hyper
            && hyper.poll_without_shutdown(cx)?.is_ready()
        {
            return Poll::Ready(Ok(()));
        }

        // Park if a query is waiting, but not before hyper flushes: it may hold a part of the previous response.
        if self.responder.query.is_pending() && self.stream.is_flushed() {
            self.unread = self.stop_hyper();
            // hyper may have yielded before it polled the handler or the socket.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Starts hyper again, to send the parked query's `response`.
    fn unpark(&mut self, response: Response<Body>) {
        // Store the response as a finished query, which hyper picks up when it handles the stand-in.
        self.responder.query.start(Box::pin(ready(response)));
        let stand_in = if self.is_closing { LAST_STAND_IN } else { STAND_IN };
        let unread = std::mem::take(&mut self.unread);
        self.start_hyper([stand_in, &unread[..]].concat().into());
    }

    /// Ends the connection after the current request.
    pub(super) fn begin_shutdown(&mut self) {
        self.is_closing = true;
        if let Some(hyper) = &mut self.hyper {
            Pin::new(&mut **hyper).graceful_shutdown();
        }
    }

    /// Creates a hyper connection that reads `first` before it reads the socket.
    fn start_hyper(&mut self, first: Bytes) {
        let max_bytes = usize::try_from(self.settings.header_bytes).expect("usize has 32 bits at least");
        let mut builder = http1::Builder::new();
        builder
            .timer(HeaderTimer { has_input: self.stream.input_flag() })
            .header_read_timeout(self.settings.header_timeout);
        builder.max_buf_size(max_bytes).title_case_headers(true);
        let stream = TokioIo::new(Prefixed { prefix: first, stream: self.stream.clone() });
        self.hyper = Some(Box::new(builder.serve_connection(stream, self.responder.clone())));
    }

    /// Drops hyper, and returns the input that it has not parsed.
    pub(super) fn stop_hyper(&mut self) -> Vec<u8> {
        let Some(hyper) = self.hyper.take() else { return Vec::new() };
        let parts = hyper.into_parts();
        [&parts.read_buf[..], &parts.io.inner().prefix[..]].concat()
    }

    /// Fails if the client has closed the connection. Like hyper, it stops reading once a further request has begun.
    ///
    /// The check reads one byte. If there is one, it is kept in `unread` for hyper.
    fn fail_if_client_closed(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut byte = [0];
        let mut input = ReadBuf::new(&mut byte);
        if !self.unread.is_empty() {
            return Ok(());
        }
        if Pin::new(&mut self.stream).poll_read(cx, &mut input)?.is_ready() {
            if input.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.unread = input.filled().to_vec();
        }
        Ok(())
    }
}
