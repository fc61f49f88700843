//! Measures client latency before and during an event.
//!
//! Requests arrive at a fixed rate. Latency counts from the time when a request was *due*, so that stalls count in full.

use std::{
    ops::Range,
    process::{Child, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{cluster::Cluster, delay::delay};
use serde::Deserialize;

use super::{
    background::wait_one_period,
    cpu::Ticks,
    one::PUT,
    rank,
    report::Column,
    sample::{Load, Target, measure},
};

/// Puts from enough clients that a slow response rarely delays the next request.
pub(super) const OPEN: Load = Load { clients: 256, ..PUT };

/// A load at a fixed number of requests per second.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    pub load: Load,
    pub rate: f64,
}

impl Traffic {
    pub(super) fn puts(rate: f64) -> Self {
        Self { load: OPEN, rate }
    }

    /// Measures the peak throughput for `seconds`, and returns puts at a quarter of it.
    pub(super) fn quarter_of_peak(cluster: &Cluster, seconds: u32) -> Result<Self> {
        Ok(Self::puts(measure(&Target::all(cluster), PUT, None, seconds)?.ops_per_s / 4.0))
    }

    /// Records the traffic for a fixed time.
    pub(super) async fn run_for(self, urls: &[String], seconds: u32) -> Result<Timeline> {
        let recording = self.start(urls).await?;
        wait_one_period(seconds).await;
        recording.finish()
    }

    pub(super) async fn start(self, urls: &[String]) -> Result<Recording> {
        let mut command = self.load.command(Some(self.rate))?;
        command.args(["-endpoint", &urls.join(","), "-until-eof", "-duration=24h"]);
        let generator = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("the load generator")?;

        delay(Duration::from_millis(1_200), "the load generator connects and warms up").await;
        Ok(Recording { generator, started: SystemTime::now(), ticks: Ticks::now()? })
    }
}

/// Running traffic. The generator ends when its standard input closes.
pub(super) struct Recording {
    generator: Child,
    started: SystemTime,
    ticks: Ticks,
}

impl Recording {
    pub(super) fn finish(self) -> Result<Timeline> {
        let period = self.started..SystemTime::now();
        let stolen = self.ticks.stolen_since()?;

        let output = self.generator.wait_with_output()?;
        ensure!(output.status.success(), "the load generator failed ({})", output.status);
        Ok(Timeline { stolen, ..serde_json::from_slice(&output.stdout)? }.within(period))
    }
}

#[derive(Clone, Copy, Deserialize)]
struct Request {
    /// Seconds since the Unix epoch.
    due: f64,
    ms: f64,
    #[serde(default)]
    failed: bool,
}

/// The requests of a period.
#[derive(Deserialize)]
pub(super) struct Timeline {
    #[serde(rename = "timeline")]
    requests: Vec<Request>,
    rate: f64,
    /// The fraction of CPU time that the hypervisor took during the whole recording.
    #[serde(skip)]
    stolen: f64,
}

impl Timeline {
    pub(super) fn within(&self, period: Range<SystemTime>) -> Self {
        let is_due = |request: &Request| period.contains(&(UNIX_EPOCH + Duration::from_secs_f64(request.due)));
        Self { requests: self.requests.iter().copied().filter(is_due).collect(), ..*self }
    }

    fn quantile_ms(&self, part: f64) -> f64 {
        rank(&mut self.requests.iter().map(|request| request.ms).collect::<Vec<_>>(), part)
    }

    pub(super) fn p99_ms(&self) -> f64 {
        self.quantile_ms(0.99)
    }

    pub(super) fn failed(&self) -> usize {
        self.requests.iter().filter(|request| request.failed).count()
    }
}

/// One occurrence of an event.
pub(super) struct Round {
    pub baseline: Timeline,
    pub during: Timeline,
    pub seconds: f64,
}

impl Round {
    /// Adds the round to a report, with limits for the p99 relative to the baseline and for the event's duration.
    pub(super) fn report(&self, column: &mut Column, max_ratio: Option<f64>, max_seconds: Option<f64>) {
        let Self { baseline, during, seconds } = self;
        column.add("Puts/s", during.rate);
        column.add("Baseline p50, ms", baseline.quantile_ms(0.5));
        column.add("Baseline p99, ms", baseline.p99_ms());
        column.add("p50 during, ms", during.quantile_ms(0.5));
        column.add("p99 during, ms", during.p99_ms());
        column.add("Slowest put during, ms", during.quantile_ms(1.0));
        column.add_limited("p99 / baseline", during.p99_ms() / baseline.p99_ms(), max_ratio);
        column.add_limited("Duration, s", *seconds, max_seconds);
        column.add("Failed puts", during.failed() as f64);
        column.add("CPU time stolen by the hypervisor, %", 100.0 * baseline.stolen.max(during.stolen));
    }
}
