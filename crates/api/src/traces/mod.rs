//! OpenTelemetry spans for client calls. Disabled unless `--enable-distributed-tracing` is set.
//!
//! A call with a W3C `traceparent` joins its caller's trace. Other calls start a trace at the rate set by
//! `--distributed-tracing-sampling-rate`. Sampling decisions match etcd's library, so a trace can span etcd and
//! Conclave members.
//!
//! # Invariants
//!
//! - Calls never wait for the collector. Spans go into a bounded queue, and overflow is dropped and counted
//!   (`tests::an_unreachable_collector_blocks_no_call`).
//! - A span contains method names, codes and addresses, but no keys, values or users.
//! - A call that is not traced costs one check of an `Option` or a header.
//!
//! [`Traces::begin`] starts a span when a call's headers arrive, and [`Span::end`] ends it when the call is counted as
//! handled. [`export`] batches spans for a few seconds and sends them in one call.
//!
//! The exporter calls the collector through `conclave_net::unary`, a small gRPC client.
//!
//! References: W3C Trace Context; OpenTelemetry's RPC conventions; etcd's `server/embed/config_tracing.go`.

mod context;
mod export;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{SystemTime, UNIX_EPOCH},
};

use conclave_state::error::Code;
use conclave_wire::otlp::{self, KeyValue, any_value, span, status};
use http::HeaderMap;
use tokio::{
    runtime,
    sync::{mpsc, watch},
};

use context::Context;
use export::Exporter;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracesConfig {
    /// The collector's `host:port`.
    pub address: String,
    pub service_name: String,
    /// Empty if unset.
    pub instance_id: String,
    /// The sampling rate for calls without a parent trace.
    pub per_million: u32,
}

/// Maximum queued spans, of about 300 bytes each (`OTEL_BSP_MAX_QUEUE_SIZE`).
const QUEUE: usize = 2048;

const MILLION: u128 = 1_000_000;

/// A member's tracer. Dropping it flushes queued spans, with a short timeout.
pub struct Traces {
    /// A new trace is sampled if the random part of its ID is below this.
    bound: u64,
    /// Finished spans on their way to the exporter. `None` only during drop.
    queue: Option<mpsc::Sender<otlp::Span>>,
    /// Counts the spans that were lost.
    dropped: Arc<AtomicU64>,
    shutdown: watch::Sender<bool>,
    exporter: Option<JoinHandle<()>>,
}

/// A call that is traced.
pub struct Span {
    traces: Arc<Traces>,
    span: Box<otlp::Span>,
}

impl Traces {
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(config: &TracesConfig) -> io::Result<Self> {
        let (queue, spans) = mpsc::channel(QUEUE);
        let (shutdown, shutdown_requested) = watch::channel(false);
        let dropped = Arc::new(AtomicU64::new(0));
        let exporter = Exporter::new(config, Arc::clone(&dropped), shutdown_requested);
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let exporter = thread::Builder::new().name("traces".to_owned()).spawn(move || {
            runtime.block_on(exporter.run(spans));
        })?;
        // As in etcd's library, sampling uses 63 bits of the ID's last 8 bytes.
        let bound = u64::try_from((u128::from(config.per_million) << 63) / MILLION).unwrap_or(u64::MAX);
        Ok(Self { bound, queue: Some(queue), dropped, shutdown, exporter: Some(exporter) })
    }

    /// Starts a span for a call. Returns `None` if it is not sampled.
    pub fn begin(
        self: &Arc<Self>,
        (service, method): (&str, &str),
        headers: &HeaderMap,
        origin: Option<SocketAddr>,
    ) -> Option<Span> {
        let parent = Context::read(headers);
        let trace_id = parent.as_ref().map_or_else(rand::random, |parent| parent.trace_id);
        let sampled = parent.as_ref().map_or_else(|| self.samples(trace_id), |parent| parent.sampled);
        if !sampled {
            return None;
        }

        let mut attributes = vec![text("rpc.system", "grpc"), text("rpc.service", service), text("rpc.method", method)];
        if let Some(origin) = origin {
            attributes.push(text("network.peer.address", &origin.ip().to_string()));
            attributes.push(number("network.peer.port", origin.port().into()));
        }
        let flags = context::SAMPLED | context::HAS_IS_REMOTE | if parent.is_some() { context::IS_REMOTE } else { 0 };
        let parent = parent.unwrap_or_default();
        let span = otlp::Span {
            trace_id: trace_id.to_vec().into(),
            span_id: rand::random::<[u8; 8]>().to_vec().into(),
            parent_span_id: parent.span_id.into(),
            trace_state: parent.state,
            name: format!("{service}/{method}"),
            kind: span::Kind::Server.into(),
            start_time_unix_nano: now(),
            attributes,
            flags,
            ..otlp::Span::default()
        };
        Some(Span { traces: Arc::clone(self), span: Box::new(span) })
    }

    fn samples(&self, trace_id: [u8; 16]) -> bool {
        let (_, random) = trace_id.split_last_chunk().expect("a trace ID has 16 bytes");
        u64::from_be_bytes(*random) >> 1 < self.bound
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        self.shutdown.send_replace(true);
        self.queue = None;
        if let Some(exporter) = self.exporter.take() {
            // A panic has already been reported.
            let _ = exporter.join();
        }
    }
}

impl Span {
    /// Ends the span. `text` is the status message sent to the client.
    pub fn end(mut self, code: Code, text: &str) {
        self.span.end_time_unix_nano = now();
        self.span.attributes.push(number("rpc.grpc.status_code", i64::from(code as u8)));
        if is_server_error(code) {
            self.span.status = Some(otlp::Status { message: text.to_owned(), code: status::Code::Error.into() });
        }

        let is_queued = self.traces.queue.as_ref().is_some_and(|queue| queue.try_send(*self.span).is_ok());
        if !is_queued {
            self.traces.dropped.fetch_add(1, Relaxed);
        }
    }
}

/// By OpenTelemetry's conventions, client errors do not mark a server span as failed.
fn is_server_error(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, any_value::Value::StringValue(value.to_owned()))
}

fn number(key: &str, value: i64) -> KeyValue {
    attribute(key, any_value::Value::IntValue(value))
}

fn attribute(key: &str, value: any_value::Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(otlp::AnyValue { value: Some(value) }) }
}
