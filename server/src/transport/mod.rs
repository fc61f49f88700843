//! Serves the calls of `api` as gRPC, with tonic.
//!
//! [`serve`] passes a request to the tonic service for its kind of method ([`services`]). All methods share one
//! [`codec`], whose items are encoded messages, so tonic is compiled once per kind instead of once per method. The JSON
//! gateway calls [`serve`] too. On Conclave's own HTTP/2 stack, the four unary key-value methods skip tonic if their
//! request arrived whole. Either way, `api::Call` runs the same pipeline.
//!
//! tonic has no memory budget, and its errors differ from those of grpc-go. One adapter on each side supplies both.
//!
//! # Invariants
//!
//! - A request message is checked against the size limit and charged before tonic allocates its buffer, and an idle
//!   stream keeps no large buffer ([`reader`]).
//! - tonic copies only small responses. The chunks of a large one pass by its encoder, with their charge ([`body`]).
//! - A call never leaves its connection's thread. tonic requires `Send`, which `SendWrapper` provides by checking that.
//!
//! Listeners, TLS and the choice of HTTP/2 stack are in `server`. `docs/internals/decisions/cluster.md` has the
//! reasons.

mod body;
mod codec;
mod incoming;
mod progress;
mod reader;
mod services;
pub(crate) mod xds;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    pin::{Pin, pin},
    rc::Rc,
};

use bytes::Bytes;
use conclave_api::{Api, Call, ConnectionState, Method, Shape, Status};
use futures::future::Either;
use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};

use reader::Reader;

pub use body::Body;
pub use codec::{Messages, framed, in_frame, put_prefix};
pub use incoming::Incoming;
pub use reader::encoding;

/// Handles any request routed to gRPC, valid or not.
///
/// Unless it is rejected, a call takes one of four paths:
///
/// - A unary key-value call on Conclave's own HTTP/2 stack skips tonic, if its message arrived in one frame.
/// - Any other unary call goes through `services::unary`.
/// - A session on that stack skips tonic's encoder, which would add to the cost of each heartbeat.
/// - Any other streaming call goes through `services::streaming`.
///
/// Every call allocates the returned future, so it must be small. This is therefore no `async fn`: the headers are
/// handled before the future is created, and tonic's state is boxed separately.
pub fn serve(
    api: Rc<Api>,
    request: Request<Incoming>,
    connection: ConnectionState,
) -> impl Future<Output = Response<Body>> {
    let (parts, body) = request.into_parts();
    let (method, deadline) = match conclave_api::check_headers(&parts) {
        Ok(admitted) => admitted,
        Err((http, status)) => return boxed(async move { reject(http, &status) }),
    };

    let is_own_stack = matches!(body, Incoming::Own(_));
    let may_skip_tonic =
        is_own_stack && matches!(method, Method::Range | Method::Put | Method::Txn | Method::DeleteRange);
    let mut reader = Reader::new(body, api.max_message_bytes(), encoding(&parts.headers), method.shape());
    reader.charge_to(&api, &connection);

    match Call::start(api, method, &parts, connection) {
        Ok(mut call) if method.shape() == Shape::Unary => Either::Left(async move {
            let outcome = {
                let responding = pin!(async {
                    if may_skip_tonic && let Some(message) = reader.take_whole().await? {
                        return Ok(stream(Body::direct(call.unary(message).await?)));
                    }
                    Box::pin(services::unary(&mut call, reader)).await
                });
                conclave_api::within(deadline, responding).await
            };
            match outcome {
                Ok(response) => response,
                Err(status) => {
                    call.fail(&status);
                    rejection(&status)
                }
            }
        }),
        Ok(call) if is_own_stack && method == Method::LockSession => {
            boxed(async move { stream(Body::direct(call.stream(Box::pin(Messages::from_reader(reader)), deadline))) })
        }
        Ok(call) => boxed(services::streaming(call, reader, deadline)),
        Err(status) => boxed(async move {
            // Responding while the client is still sending would reset the stream.
            if method.shape() == Shape::Unary {
                reader.drain().await;
            }
            rejection(&status)
        }),
    }
}

type BoxedResponse = Pin<Box<dyn Future<Output = Response<Body>>>>;

/// Boxes a less common case of [`serve`], so that it does not enlarge the future of a unary call.
fn boxed<F>(response: impl Future<Output = Response<Body>> + 'static) -> Either<F, BoxedResponse> {
    Either::Right(Box::pin(response))
}

/// Builds the response for a failed call.
#[must_use]
pub fn rejection(status: &Status) -> Response<Body> {
    reject(StatusCode::OK, status)
}

/// Builds a unary response from an encoded message.
#[must_use]
pub fn respond(message: &Bytes) -> Response<Body> {
    stream(Body::direct(message.clone().into()))
}

/// Builds a gRPC response. `body` must frame its messages and end with trailers.
#[must_use]
pub fn stream(body: Body) -> Response<Body> {
    const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Builds a trailers-only response, whose status is in its headers.
fn reject(http: StatusCode, status: &Status) -> Response<Body> {
    let mut response = stream(Body::empty());
    *response.status_mut() = http;
    status.write(response.headers_mut());
    response
}
