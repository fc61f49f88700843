//! Counts gRPC calls, their status codes and their durations.
//!
//! Each tokio runtime has its own [`Calls`], which only its thread may update. A scrape adds up those of all runtimes.
//!
//! `Durations<FIRST_US, BUCKETS>` is a histogram whose first bucket ends at `FIRST_US` microseconds. Each further bound
//! doubles.

use std::time::Duration;

use conclave_state::error::Code;

use super::{Counter, Durations};

/// Number of gRPC status codes (0 to 16).
const CODES: usize = 17;

/// Upper bounds of the call duration buckets, in milliseconds. These are client_golang's defaults, as in
/// go-grpc-prometheus.
pub const HANDLING_MS: [f64; 11] = [5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1_000.0, 2_500.0, 5_000.0, 10_000.0];

/// Histogram of one method's call durations.
#[derive(Debug, Default)]
struct Times {
    buckets: [Counter; HANDLING_MS.len() + 1],
    sum_us: Counter,
}

/// Values of the `client_api_version` label. Any other version counts as the first.
pub const API_VERSIONS: [&str; 11] = ["unknown", "3.0", "3.1", "3.2", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];

#[derive(Debug, Default)]
pub struct MethodCounts {
    pub messages_received: Counter,
    pub messages_sent: Counter,
    /// Durations of failed calls at index 0, and of successful calls at index 1.
    pub durations: [Durations<1_000, 14>; 2],
}

/// One runtime's call counters, indexed by method number.
#[derive(Debug, Default)]
pub struct Calls {
    pub methods: Vec<MethodCounts>,
    /// Unary and streaming calls, in the order of [`API_VERSIONS`].
    pub by_api_version: [[Counter; API_VERSIONS.len()]; 2],
    /// Range calls and read-only transactions that succeeded.
    pub reads: Counter,
    /// Successful lease renewals.
    pub renewals: Counter,
    /// Durations of failed Range calls at index 0, and of successful ones at index 1.
    pub ranges: [Durations<100, 20>; 2],
    /// Durations of successful Hash calls. The next two fields are for HashKV and Snapshot.
    pub hashes: Durations<10_000, 15>,
    pub kv_hashes: Durations<10_000, 15>,
    pub snapshots: Durations<10_000, 17>,
    /// How long clients waited for a lock.
    pub lock_waits: Durations<1_000, 24>,
    /// How long clients held a lock.
    pub lock_holds: Durations<1_000, 24>,
    started: Vec<Counter>,
    handled: Vec<[Counter; CODES]>,
    received_bytes: Counter,
    sent_bytes: Counter,
    /// Indexed by method. Empty unless histograms are enabled.
    times: Vec<Times>,
}

impl Calls {
    #[must_use]
    pub fn new(methods: usize) -> Self {
        Self {
            started: (0..methods).map(|_| Counter::default()).collect(),
            handled: (0..methods).map(|_| std::array::from_fn(|_| Counter::default())).collect(),
            methods: (0..methods).map(|_| MethodCounts::default()).collect(),
            ..Self::default()
        }
    }

    /// Sets whether durations are recorded in histograms.
    #[must_use]
    pub fn timed(self, histograms: bool) -> Self {
        let methods = if histograms { self.started.len() } else { 0 };
        Self { times: (0..methods).map(|_| Times::default()).collect(), ..self }
    }

    /// Records a call's duration. Call only from the owning runtime's thread.
    pub fn record_duration(&self, method: usize, time: Duration) {
        if let Some(times) = self.times.get(method) {
            let bucket = HANDLING_MS.iter().position(|bound| time.as_secs_f64() * 1e3 <= *bound);
            times.buckets[bucket.unwrap_or(HANDLING_MS.len())].add(1);
            times.sum_us.add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// Returns the counts for each bucket of [`HANDLING_MS`] and the overflow bucket, and the total in microseconds.
    /// Returns `None` if histograms are disabled.
    #[must_use]
    pub fn read_times(&self, method: usize) -> Option<([u64; HANDLING_MS.len() + 1], u64)> {
        let times = self.times.get(method)?;
        Some((std::array::from_fn(|bucket| times.buckets[bucket].get()), times.sum_us.get()))
    }

    /// Counts the start of a call.
    #[inline]
    pub fn started(&self, method: usize) {
        self.started[method].add(1);
    }

    /// Counts the end of a call, by its status code.
    #[inline]
    pub fn handled(&self, method: usize, code: Code) {
        self.handled[method][code as usize].add(1);
    }

    /// Counts message bytes from a client.
    #[inline]
    pub fn received(&self, bytes: usize) {
        self.received_bytes.add(bytes as u64);
    }

    /// Counts message bytes to a client.
    #[inline]
    pub fn sent(&self, bytes: usize) {
        self.sent_bytes.add(bytes as u64);
    }

    /// Bytes received from clients and sent to them, in messages.
    #[must_use]
    #[inline]
    pub fn read_bytes(&self) -> (u64, u64) {
        (self.received_bytes.get(), self.sent_bytes.get())
    }

    #[must_use]
    #[inline]
    pub fn read_started(&self, method: usize) -> u64 {
        self.started[method].get()
    }

    /// Handled calls by code number.
    #[must_use]
    #[inline]
    pub fn read_handled(&self, method: usize) -> [u64; CODES] {
        std::array::from_fn(|code| self.handled[method][code].get())
    }
}
