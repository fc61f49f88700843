//! Exports spans to the collector in batches, with bounded retries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_net::{dial, lookup, unary};
use conclave_wire::otlp::{
    ExportTraceServiceRequest, ExportTraceServiceResponse, Resource, ResourceSpans, Scope, ScopeSpans, Span,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::text;
use crate::traces::TracesConfig;

const PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Maximum batch size and delay (`OTEL_BSP_MAX_EXPORT_BATCH_SIZE`, `OTEL_BSP_SCHEDULE_DELAY`).
pub(super) const MAX_BATCH_SPANS: usize = 512;
const BATCH_DELAY: Duration = Duration::from_secs(5);

/// Timeouts for a call (`OTEL_EXPORTER_OTLP_TIMEOUT`) and for connecting.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial and maximum retry backoff.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// How long a batch is retried before it is dropped in favor of newer spans.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for each remaining batch at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Exporter {
    address: String,
    resource: Resource,
    dropped: Arc<AtomicU64>,
    /// The number of dropped spans already logged.
    reported: u64,
    stopping: watch::Receiver<bool>,
    /// The last attempt failed. Only the first of consecutive failures is logged.
    failing: bool,
}

impl Exporter {
    pub(super) fn new(config: &TracesConfig, dropped: Arc<AtomicU64>, stopping: watch::Receiver<bool>) -> Self {
        let mut attributes = vec![text("service.name", &config.service_name)];
        if !config.instance_id.is_empty() {
            attributes.push(text("service.instance.id", &config.instance_id));
        }
        let resource = Resource { attributes };
        Self { address: config.address.clone(), resource, dropped, reported: 0, stopping, failing: false }
    }

    /// Runs until the member stops.
    pub(super) async fn run(mut self, mut spans: mpsc::Receiver<Span>) {
        loop {
            let mut batch = Vec::new();
            let is_open = next_batch(&mut spans, &mut batch).await;
            if !batch.is_empty() {
                self.export(batch).await;
            }
            if !is_open {
                return;
            }
        }
    }

    async fn export(&mut self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        let scope = Scope { name: "conclave".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
        let scope_spans = vec![ScopeSpans { scope: Some(scope), spans }];
        let resource_spans = vec![ResourceSpans { resource: Some(self.resource.clone()), scope_spans }];
        let request = ExportTraceServiceRequest { resource_spans };

        let started = Instant::now();
        let mut pause = FIRST_PAUSE;
        loop {
            let connecting = async { dial::connect_any(lookup::resolve_authority(&self.address).await?).await };
            let server = format!("http://{}", self.address);
            let call = timeout(
                CALL_TIMEOUT,
                unary::call(connecting, CONNECT_TIMEOUT, &server, /* token */ "", PATH, &request),
            );
            let response = tokio::select! {
                response = call => match response {
                    Ok(result) => result.map_err(|error| error.to_string()),
                    Err(_) => Err("request timed out".to_owned()),
                },
                () = shutdown_deadline(self.stopping.clone()) => Err("no response before shutdown".to_owned()),
            };
            let reason = match response {
                Ok(reply) => return self.record_success(&reply),
                Err(reason) => reason,
            };

            let shutdown = *self.stopping.borrow();
            if !self.failing {
                self.failing = true;
                tracing::warn!(collector = self.address, reason, "cannot send traces; they are kept for a minute");
            }
            if shutdown || started.elapsed() + pause > EXPORT_TIMEOUT {
                self.dropped.fetch_add(count, Relaxed);
                return;
            }
            tokio::select! {
                () = sleep(pause) => {}
                // A dropped sender also means shutdown.
                _ = self.stopping.wait_for(|stopping| *stopping) => {}
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    fn record_success(&mut self, reply: &ExportTraceServiceResponse) {
        let rejected = reply.partial_success.as_ref().map_or(0, |partial| partial.rejected_spans);
        let rejected = u64::try_from(rejected).unwrap_or(0);
        let dropped = self.dropped.fetch_add(rejected, Relaxed) + rejected;
        if dropped > self.reported {
            tracing::warn!(collector = self.address, spans = dropped - self.reported, "dropped trace spans");
            self.reported = dropped;
        }
        if self.failing {
            self.failing = false;
            tracing::info!(collector = self.address, "trace export resumed");
        }
    }
}

/// Completes `SHUTDOWN_TIMEOUT` after shutdown begins.
async fn shutdown_deadline(mut stopping: watch::Receiver<bool>) {
    // A dropped sender also means shutdown.
    let _ = stopping.wait_for(|stopping| *stopping).await;
    sleep(SHUTDOWN_TIMEOUT).await;
}

/// Waits for a span, then for a full batch or the batch delay. Returns false if the channel is closed.
async fn next_batch(spans: &mut mpsc::Receiver<Span>, batch: &mut Vec<Span>) -> bool {
    if spans.recv_many(batch, MAX_BATCH_SPANS).await == 0 {
        return false;
    }
    let until = Instant::now() + BATCH_DELAY;
    while batch.len() < MAX_BATCH_SPANS {
        match timeout_at(until, spans.recv_many(batch, MAX_BATCH_SPANS - batch.len())).await {
            Ok(0) => return false,
            Ok(_) => {}
            Err(_) => break,
        }
    }
    true
}
