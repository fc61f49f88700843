//! Raw samples of a comparison, stored as JSON and rendered by [`report`](super::report).

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::{Plan, commit, machine, report, sample::Sample};
use crate::process::Kind;

/// One page of `docs/benchmarks`. Of every pair, the first is Conclave's and the second its peer's.
#[derive(Debug, Deserialize, Serialize)]
pub struct Page {
    pub(super) title: String,
    /// Explanatory notes for the rows.
    pub(super) about: String,
    pub(super) peer: String,
    /// Versions of the compared systems.
    pub(super) versions: Vec<String>,
    pub(super) commit: String,
    pub(super) machine: String,
    pub(super) seconds: u32,
    pub(super) rows: Vec<Row>,
    pub(super) figures: Vec<Figure>,
}

/// One load. Samples with the same index were taken consecutively.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Row {
    pub name: String,
    pub goals: Vec<Goal>,
    pub samples: [Vec<Sample>; 2],
}

/// A standalone measurement; lower is better.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Figure {
    pub name: String,
    pub values: [Vec<f64>; 2],
}

/// A target for the ratio of the two sides.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    CpuAtMost(f64),
    RateAtLeast(f64),
    P99AtMost(f64),
    WrittenAtMost(f64),
}

impl Page {
    pub(super) fn new(title: &str, about: &str, plan: &Plan) -> Result<Self> {
        Ok(Self {
            title: title.to_owned(),
            about: about.to_owned(),
            peer: Kind::Etcd.name().to_owned(),
            versions: vec![first_line(Command::new(Kind::Etcd.program()?).arg("--version"))?],
            commit: commit(),
            machine: machine(),
            seconds: plan.seconds,
            rows: Vec::new(),
            figures: Vec::new(),
        })
    }

    /// # Errors
    /// Fails if any request failed, because fast rejections would distort the results.
    pub(super) fn row(&mut self, name: &str, goals: &[Goal], samples: [Vec<Sample>; 2]) -> Result<()> {
        let failed = samples.each_ref().map(|side| side.iter().map(|sample| sample.errors).sum::<f64>());
        ensure!(failed == [0.0; 2], "{name}: {failed:?} requests failed");
        let row = Row { name: name.to_owned(), goals: goals.to_vec(), samples };
        eprintln!("{}", report::progress(&row));
        self.rows.push(row);
        Ok(())
    }

    pub(super) fn figure(&mut self, name: &str, values: [Vec<f64>; 2]) {
        eprintln!("{name:<64} {values:.2?}");
        self.figures.push(Figure { name: name.to_owned(), values });
    }

    /// # Errors
    /// Fails if `NAME.json` is missing or invalid.
    pub fn read(folder: &Path, name: &str) -> Result<Self> {
        let path = folder.join(format!("{name}.json"));
        Ok(serde_json::from_slice(&fs::read(&path).with_context(|| path.display().to_string())?)?)
    }

    /// Writes the JSON, table and chart.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn write(&self, folder: &Path, name: &str) -> Result<()> {
        fs::create_dir_all(folder)?;
        // A sample a line.
        let json = serde_json::to_string(self)?.replace(r#"{""#, "\n{\"");
        fs::write(folder.join(format!("{name}.json")), json.trim_start().to_owned() + "\n")?;
        fs::write(folder.join(format!("{name}.md")), report::markdown(self, name))?;
        Ok(fs::write(folder.join(format!("{name}.svg")), report::picture(self))?)
    }
}

/// Measures in A B B A order, so that machine noise affects both sides equally.
pub(super) fn in_turns<T>(rounds: u32, mut measure: impl FnMut(usize) -> Result<T>) -> Result<[Vec<T>; 2]> {
    let mut sides = [Vec::new(), Vec::new()];
    for side in (0..rounds).flat_map(|_| [0, 1, 1, 0]) {
        sides[side].push(measure(side)?);
    }
    Ok(sides)
}

pub(super) fn first_line(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}
