//! Serves the stream of `conclave-xds` as gRPC.
//!
//! xDS is Envoy's discovery protocol, with which proxies and gRPC clients subscribe to the endpoints of services. An
//! [`AdsStream`] holds one client's subscriptions and produces its encoded responses. This module adds gRPC's framing.
//! The [`Gate`] checks the client's credentials and limits.

use std::convert::Infallible;

use bytes::Bytes;
use conclave_api::{Credentials, Gate, Shape, Status, is_grpc, ok_trailers};
use conclave_state::{error::Code, memory::Backlog};
use conclave_xds::{AdsStream, MAX_REQUEST_BYTES, Rpc, log_refusal};
use futures::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;

use super::{Body, Incoming, Messages, Reader, codec::with_prefix, encoding, reject, rejection};

const UNKNOWN_METHOD: Status = Status::new(
    Code::Unimplemented,
    "conclave: this port serves only the gRPC methods StreamAggregatedResources and StreamEndpoints of xDS v3",
);

/// Handles a request to an xDS listener.
pub(crate) async fn serve(gate: Gate, request: Request<Incoming>) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let credentials = Credentials::from_request(&parts);
    if !is_grpc(&parts.headers) {
        log_refusal(credentials.origin, "the request is not gRPC");
        return reject(StatusCode::UNSUPPORTED_MEDIA_TYPE, &UNKNOWN_METHOD);
    }
    let Some(rpc) = Rpc::from_path(parts.uri.path()) else {
        log_refusal(credentials.origin, &format!("unsupported method {}", parts.uri.path()));
        return rejection(&UNKNOWN_METHOD);
    };

    let mut reader = Reader::new(body, MAX_REQUEST_BYTES, encoding(&parts.headers), Shape::BidiStream);
    let backlog: Backlog = parts.extensions.get().cloned().unwrap_or_default();
    reader.charge_stream_to(gate.memory().clone(), backlog.clone());

    match AdsStream::open(&gate, rpc, &credentials, backlog, Messages::from_reader(reader)).await {
        Ok(ads) => {
            // The state becomes `None` with the trailers, and `ads?` then ends the body.
            let frames =
                stream::unfold(Some(ads), |ads| async { Some(next_frames(ads?).await) }).flat_map(stream::iter);
            super::stream(Body::other(StreamBody::new(frames.map(Ok::<_, Infallible>))))
        }
        Err(status) => {
            log_refusal(credentials.origin, &status.text);
            rejection(&status)
        }
    }
}

/// Returns the frames of the next message or the trailers, and the stream if it continues.
async fn next_frames(mut ads: AdsStream<Messages>) -> (Vec<Frame<Bytes>>, Option<AdsStream<Messages>>) {
    match ads.next_response().await {
        Ok(Some(chunks)) => {
            let prefix = with_prefix(chunks.iter().map(Bytes::len).sum(), &[]);
            ([prefix].into_iter().chain(chunks).map(Frame::data).collect(), Some(ads))
        }
        Ok(None) => (vec![Frame::trailers(ok_trailers())], None),
        Err(status) => (vec![Frame::trailers(status.trailers())], None),
    }
}
