//! Raw samples of a comparison, stored as JSON and rendered by [`report`](super::report). Goals are not stored.

use std::{mem::take, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::Kind;
use serde::{Deserialize, Serialize};

use super::{
    jobs::Ranking,
    rank,
    report::{self, Report},
    sample::Sample,
};

/// The samples of one comparison. In each pair, Conclave's are first.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Page {
    /// Versions of the compared systems.
    pub(super) versions: Vec<String>,
    pub(super) rows: Vec<Row>,
    pub(super) figures: Vec<Measurement>,
    /// The results that are not pairs.
    #[serde(default)]
    pub(super) report: Report,
    #[serde(default)]
    pub(super) jobs: Ranking,
}

/// One load. Samples with the same index were taken consecutively.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Row {
    pub name: String,
    #[serde(skip)]
    pub goals: Vec<Goal>,
    pub samples: [Vec<Sample>; 2],
    #[serde(default)]
    pub tails: [Tail; 2],
}

/// The 99th percentile of the requests of all samples together. An average of the samples' percentiles would not be one.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Tail {
    pub requests: usize,
    pub p99_ms: f64,
}

impl Tail {
    /// Takes the latencies out of the samples.
    fn pool(samples: &mut [Sample]) -> Self {
        let mut latencies_ns: Vec<_> = samples.iter_mut().flat_map(|sample| take(&mut sample.latencies_ns)).collect();
        if latencies_ns.is_empty() {
            return Self::default();
        }
        Self { requests: latencies_ns.len(), p99_ms: rank(&mut latencies_ns, 0.99) / 1e6 }
    }
}

/// A standalone measurement; lower is better.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Measurement {
    pub name: String,
    /// The highest ratio that meets the target.
    #[serde(skip)]
    pub goal: Option<f64>,
    pub values: [Vec<f64>; 2],
}

/// A target for the ratio of the two sides.
#[derive(Clone, Copy, Debug)]
pub(super) enum Goal {
    CpuAtMost(f64),
    RateAtLeast(f64),
    P99AtMost(f64),
    WrittenAtMost(f64),
}

impl Page {
    pub(super) fn against_etcd() -> Result<Self> {
        let versions = vec![first_line(Command::new(Kind::Etcd.program()?).arg("--version"))?];
        Ok(Self { versions, ..Self::default() })
    }

    /// # Errors
    /// Fails if any request failed, because fast rejections would distort the results.
    pub(super) fn row(&mut self, name: &str, goals: &[Goal], mut samples: [Vec<Sample>; 2]) -> Result<()> {
        let failed = samples.each_ref().map(|side| side.iter().map(|sample| sample.errors).sum::<f64>());
        ensure!(failed == [0.0; 2], "{name}: {failed:?} requests failed");

        let tails = samples.each_mut().map(|side| Tail::pool(side));
        let row = Row { name: name.to_owned(), goals: goals.to_vec(), samples, tails };
        eprintln!("{}", report::progress(&row));
        self.rows.push(row);
        Ok(())
    }

    /// Replaces the goals, which are relative to etcd, with those for a comparison of two builds.
    pub(super) fn expect_no_regression(&mut self) {
        const TOLERATED: f64 = 1.1;
        /// Below this, the bytes per operation come from background writes, not from the load.
        const MIN_WRITTEN: f64 = 500.0;
        for row in &mut self.rows {
            row.goals = vec![Goal::CpuAtMost(TOLERATED), Goal::RateAtLeast(0.9)];
            if row.samples[0].iter().all(|sample| sample.written_per_op >= MIN_WRITTEN) {
                row.goals.push(Goal::WrittenAtMost(TOLERATED));
            }
        }
        self.figures.iter_mut().for_each(|figure| figure.goal = Some(TOLERATED));
    }

    pub(super) fn measurement(&mut self, name: &str, values: [Vec<f64>; 2]) {
        self.measurement_with_goal(name, None, values);
    }

    pub(super) fn measurement_with_goal(&mut self, name: &str, goal: Option<f64>, values: [Vec<f64>; 2]) {
        eprintln!("{name:<64} {values:.2?}");
        self.figures.push(Measurement { name: name.to_owned(), goal, values });
    }
}

/// Takes one sample of each side per round, in A B B A order, so that machine noise affects both sides equally.
pub(super) fn interleaved<T>(rounds: u32, mut measure: impl FnMut(usize) -> Result<T>) -> Result<[Vec<T>; 2]> {
    let mut sides = [Vec::new(), Vec::new()];
    for side in (0..rounds).flat_map(|round| if round % 2 == 0 { [0, 1] } else { [1, 0] }) {
        sides[side].push(measure(side)?);
    }
    Ok(sides)
}

/// Returns one figure of each sample of both sides.
pub(super) fn each<T, F>(samples: &[Vec<T>; 2], figure: impl Fn(&T) -> F) -> [Vec<F>; 2] {
    samples.each_ref().map(|side| side.iter().map(&figure).collect())
}

pub(super) fn first_line(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}
