//! Tests trace export against a mock collector.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        mpsc::{Receiver, channel},
    },
    task::{Context, Poll},
    thread,
    time::Duration,
};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb as pb,
    otlp::{ExportTraceServiceRequest, KeyValue, Span, any_value::Value, span::Kind},
};
use http::{Request, Response};
use http_body::{Body, Frame};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::task::LocalSet;

use super::{
    super::ok_trailers,
    services::{bytes, on_a_watched_member},
};
use crate::traces::{Traces, TracesConfig};

#[derive(Clone)]
struct Local;

impl<F: Future<Output: 'static> + 'static> hyper::rt::Executor<F> for Local {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

/// An empty message and its trailers.
struct EmptyReply(std::array::IntoIter<Frame<Bytes>, 2>);

impl Body for EmptyReply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.next().map(Ok))
    }
}

async fn take(request: Request<Incoming>) -> ExportTraceServiceRequest {
    assert_eq!(request.uri().path(), "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
    let (mut body, mut message) = (request.into_body(), Vec::new());
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        message.extend(frame.unwrap().into_data().unwrap());
    }
    ExportTraceServiceRequest::decode(&message[5..]).unwrap()
}

/// Listens for one connection. Its thread ends with it.
fn collector() -> (String, Receiver<ExportTraceServiceRequest>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, received) = channel();
    thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async move {
            let response = service_fn(move |request| {
                let sender = sender.clone();
                async move {
                    sender.send(take(request).await).unwrap();
                    let frames = [Frame::data(Bytes::from_static(&[0; 5])), Frame::trailers(ok_trailers())];
                    Response::builder().header("content-type", "application/grpc").body(EmptyReply(frames.into_iter()))
                }
            });
            let io = TokioIo::new(tokio::net::TcpStream::from_std(stream).unwrap());
            // The client disconnects after its response.
            let _ = http2::Builder::new(Local).serve_connection(io, response).await;
        });
    });
    (address, received)
}

fn attributes(attributes: &[KeyValue]) -> Vec<String> {
    let displayed = |attribute: &KeyValue| match attribute.value.as_ref().unwrap().value.as_ref().unwrap() {
        Value::StringValue(text) => format!("{}={text}", attribute.key),
        Value::IntValue(number) => format!("{}={number}", attribute.key),
    };
    attributes.iter().map(displayed).collect()
}

#[test]
fn a_call_joins_its_callers_trace() {
    let (address, received) = collector();
    let (service_name, instance_id) = ("things".to_owned(), "m1".to_owned());
    let config = TracesConfig { address, service_name, instance_id, per_million: 0 };
    let traces = Arc::new(Traces::start(&config).unwrap());
    on_a_watched_member(None, Some(Arc::clone(&traces)), |client| async move {
        let put = |key: &str| pb::PutRequest { key: bytes(key), value: bytes("canary"), ..Default::default() };
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        let path = "/etcdserverpb.KV/Put";
        client.call(path, &put("canary"), &[("traceparent", &format!("{trace}-01")), ("tracestate", "a=b")]).await;
        client.call(path, &put(""), &[("traceparent", &format!("{trace}-01"))]).await;
        // An unsampled parent is respected, and calls without a parent are not sampled here.
        client.call(path, &put("a"), &[("traceparent", &format!("{trace}-00"))]).await;
        client.call(path, &put("b"), &[]).await;
    });
    drop(Arc::into_inner(traces).expect("the member has gone"));
    let request = received.recv_timeout(Duration::from_secs(20)).unwrap();
    assert!(!request.encode_to_vec().windows(6).any(|bytes| bytes == b"canary"), "{request:?}");
    let [of_member] = &request.resource_spans[..] else { panic!("{request:?}") };
    let resource = attributes(&of_member.resource.as_ref().unwrap().attributes);
    assert_eq!(resource, ["service.name=things", "service.instance.id=m1"]);
    let [first, rejected] = &of_member.scope_spans[0].spans[..] else { panic!("{request:?}") };
    for (span, code, state) in [(first, 0, "a=b"), (rejected, 3, "")] {
        let Span { trace_id, parent_span_id, name, kind, .. } = span;
        assert_eq!(trace_id[..], 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128.to_be_bytes());
        assert_eq!(parent_span_id[..], 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
        assert_eq!((&**name, *kind, &*span.trace_state), ("etcdserverpb.KV/Put", Kind::Server as i32, state));
        let expected = ["rpc.system=grpc", "rpc.service=etcdserverpb.KV", "rpc.method=Put"].map(str::to_owned);
        let code = format!("rpc.grpc.status_code={code}");
        assert_eq!(attributes(&span.attributes), [&expected[..], &[code]].concat());
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano && span.status.is_none());
    }
    assert_ne!(first.span_id, rejected.span_id);
}
