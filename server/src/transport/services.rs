//! The tonic services: one for the unary methods, and one for the streaming methods.
//!
//! A call's [`Codec`] has two roles: tonic reads the request body from it, and decodes the messages with it. Large
//! responses do not go through tonic's encoder. [`Bypass::split`] takes them out of the handler's stream, and
//! [`Bypass::merge`] puts them back into the response body, in order.

use std::{
    future::{Ready, ready},
    pin::Pin,
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{Call, SmallMessage, Status};
use send_wrapper::SendWrapper;
use tonic::{
    Request, Response, Streaming,
    metadata::MetadataMap,
    server::{Grpc, ServerStreamingService, StreamingService},
};

use super::{
    Body, Messages,
    body::{Bypass, SmallMessages},
    codec::{Codec, to_tonic},
    reader::Reader,
};

type Outcome = Result<Response<SmallMessages>, tonic::Status>;

/// Serves a unary call. Fails if its request cannot be read.
///
/// The response is a stream of one message, which is the same on the wire and lets a large one be sent in chunks.
pub(super) async fn unary(call: &mut Call, reader: Reader) -> Result<http::Response<Body>, Status> {
    let codec = Codec::new(reader);
    let bypass = Bypass::default();
    let service = UnaryMethod(Some((call, &bypass)));
    let response = server(&codec).server_streaming(service, http::Request::new(codec.clone())).await;
    // tonic does not report every read error, so the codec keeps the original one.
    codec.take_failure()?;
    Ok(bypass.merge(response))
}

/// Serves a streaming call. Its handler reads the requests, so that a shutdown also ends a call that has sent none.
pub(super) async fn streaming(call: Call, reader: Reader, deadline: Option<Duration>) -> http::Response<Body> {
    let codec = Codec::new(reader);
    let bypass = Bypass::default();
    let metadata = MetadataMap::from_headers(call.response_metadata().await);
    let service = StreamingMethod { call: Some(SendWrapper::new((call, &bypass))), codec: &codec, metadata, deadline };
    let response = server(&codec).streaming(service, http::Request::new(codec.clone())).await;
    bypass.merge(response)
}

/// The reader enforces the size limit, with grpc-go's error.
fn server(codec: &Codec) -> Grpc<Codec> {
    Grpc::new(codec.clone()).max_decoding_message_size(usize::MAX)
}

/// The service of one call. It holds an `Option` so that `call`, which gets only `&mut self`, can move the contents
/// out.
struct UnaryMethod<'a>(Option<(&'a mut Call, &'a Bypass)>);

impl<'a> ServerStreamingService<Bytes> for UnaryMethod<'a> {
    type Response = SmallMessage;
    type ResponseStream = SmallMessages;
    type Future = Pin<Box<dyn Future<Output = Outcome> + 'a>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let (call, bypass) = self.0.take().expect("tonic calls a service once per request");
        Box::pin(async move {
            let responses = call.unary(request.into_inner()).await.map_err(|status| to_tonic(&status))?;
            Ok(Response::new(bypass.split(responses)))
        })
    }
}

struct StreamingMethod<'a> {
    /// An `Option` as in [`UnaryMethod`]. tonic requires a streaming service to be `Send`, which a `Call` is not.
    /// `SendWrapper` meets that bound, and panics if it is used on another thread.
    call: Option<SendWrapper<(Call, &'a Bypass)>>,
    codec: &'a Codec,
    metadata: MetadataMap,
    deadline: Option<Duration>,
}

impl StreamingService<Bytes> for StreamingMethod<'_> {
    type Response = SmallMessage;
    type ResponseStream = SmallMessages;
    type Future = Ready<Outcome>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let send_wrapper = self.call.take().expect("tonic calls a service once per request");
        let (call, bypass) = send_wrapper.take();
        let requests = Messages::from_tonic(request.into_inner(), self.codec.clone());
        let mut response = Response::new(bypass.split(call.stream(Box::pin(requests), self.deadline)));
        *response.metadata_mut() = std::mem::take(&mut self.metadata);
        ready(Ok(response))
    }
}
