//! Times everyday jobs through each interface, at a size and at ten times it, beside a peer.
//!
//! `jobs.toml` lists the jobs. `sides` starts the systems, `sampler` measures them, and `ranking` renders the results.

mod postgres;
mod ranking;
mod sampler;
mod sides;

use std::{fs, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::root;
use serde::Deserialize;

use super::{
    discovery::{in_parallel, raise_file_limit},
    middle,
};
pub(super) use ranking::Ranking;
use ranking::{Cost, Goal, Row};
use sampler::{ClusterJob, Sampler};
use sides::{Peer, Servers};

const DIRECTORY: &str = "tests/tools/src/bin/bench/jobs";
/// The full size is this many times the small one.
const GROWTH: u32 = 10;
const SAMPLES: u32 = 3;
/// A second sample shows whether a job can be repeated.
const QUICK_SAMPLES: u32 = 2;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Only the rows whose "INTERFACE: JOB" contains this, such as "Go:" or "snapshot". May be repeated.
    #[arg(long)]
    pub only: Vec<String>,
    /// Divide all sizes by this, and take only two samples of each job, for a quick run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub shrink: u32,
}

#[derive(Deserialize)]
struct Table {
    group: Vec<Group>,
}

/// Jobs that run in their order on the same servers.
#[derive(Deserialize)]
struct Group {
    peer: Option<Peer>,
    size: Size,
    /// A script that fills each system.
    fill: Option<String>,
    jobs: Vec<Job>,
}

/// The full size, and what it counts.
#[derive(Deserialize)]
struct Size(u32, String);

#[derive(Deserialize)]
struct Job {
    name: String,
    /// The interfaces, each of which gets a row. `conclavectl` by default.
    through: Option<Vec<String>>,
    /// Replaces the group's size.
    size: Option<Size>,
    /// Whether the job handles every item, so that ten times the items may take ten times as long.
    #[serde(default)]
    is_bulk: bool,
    goal: Option<Goal>,
    /// The number of samples at each size, if three are too few. Their median counts.
    samples: Option<u32>,
    #[serde(default)]
    compare: Comparison,
    /// What to call the other side, if the peer's name does not say enough.
    beside: Option<String>,
    #[serde(flatten)]
    steps: Steps,
    /// The other side's steps, if they differ.
    theirs: Option<Steps>,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
enum Comparison {
    #[default]
    InTurn,
    /// The other side's steps run on Conclave too.
    Baseline,
    None,
}

#[derive(Deserialize)]
struct Steps {
    /// A script that runs in the background from before the first sample until after the last.
    during: Option<String>,
    /// A script that runs before each sample.
    before: Option<String>,
    #[serde(flatten)]
    method: Method,
    /// The interface whose load program makes the call, if it is not the row's.
    program: Option<String>,
    /// Whether the job uses up its data, which `before` or the start of its program must then replace. Any other job is
    /// repeated until its time can be measured.
    #[serde(default)]
    is_once: bool,
    /// A script that fails unless the job has had its effect.
    check: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Method {
    /// A script, whose output the check finds in the file `out`.
    Run(String),
    /// A call of the interface's load program, which checks its own results.
    Call(String),
    /// A script that prints its rate and the servers' CPU time, as the load generators do.
    Load(String),
    /// A job that starts three members of its own.
    Cluster(ClusterJob),
}

/// Measures the chosen rows. A row that fails says so, and the others still run.
pub(super) fn run(plan: &Plan) -> Result<Ranking> {
    raise_file_limit()?;
    let table: Table = toml_edit::de::from_str(&fs::read_to_string(root().join(DIRECTORY).join("jobs.toml"))?)?;
    let rows: Vec<_> = table.group.iter().flat_map(|group| group.measure(plan)).collect();
    ensure!(!rows.is_empty(), "--only matches no job");
    Ok(Ranking::of(rows))
}

impl Size {
    /// Returns the small and the full size.
    fn both(&self, plan: &Plan) -> [u32; 2] {
        let small = self.0.div_ceil(plan.shrink * GROWTH);
        [small, small * GROWTH]
    }
}

impl Group {
    fn rows(&self, plan: &Plan) -> Vec<(&Job, Row)> {
        let mut rows = Vec::new();
        for job in &self.jobs {
            let size = job.size.as_ref().unwrap_or(&self.size);
            let peer = job.beside.clone().or(self.peer.map(|peer| peer.name().to_owned()));
            for interface in job.through.clone().unwrap_or_else(|| vec!["conclavectl".to_owned()]) {
                let row = Row {
                    job: job.name.clone(),
                    interface,
                    size: (size.both(plan)[1], size.1.clone()),
                    is_bulk: job.is_bulk,
                    peer: peer.clone().filter(|_| job.compare != Comparison::None),
                    goal: job.goal,
                    ..Row::default()
                };
                if plan.only.is_empty() || plan.only.iter().any(|text| row.name().contains(text)) {
                    rows.push((job, row));
                }
            }
        }
        rows
    }

    fn measure(&self, plan: &Plan) -> Vec<Row> {
        let mut rows = self.rows(plan);
        if rows.is_empty() {
            return Vec::new();
        }

        let mut running = None;
        for (index, size) in self.size.both(plan).into_iter().enumerate() {
            let mut started = Instant::now();
            // ZooKeeper stays warm for the second size.
            if !matches!(self.peer, Some(Peer::ZooKeeper)) {
                running = None;
            }

            for (job, row) in rows.iter_mut().filter(|(_, row)| row.failure.is_none()) {
                let servers = running.get_or_insert_with(|| self.start(size));
                let size = job.size.as_ref().map_or(size, |own| own.both(plan)[index]);
                match servers.as_ref().map(|servers| job.measure(servers, &row.interface, size, plan)) {
                    Ok(Ok(costs)) => row.costs.push(costs),
                    Ok(Err(error)) => {
                        row.failure = Some(format!("{error:#}"));
                        // The job may have damaged its servers or their data.
                        running = None;
                    }
                    Err(error) => row.failure = Some(format!("no servers: {error:#}")),
                }
                eprintln!("{:5.1} s  {size:>6}  {}", started.elapsed().as_secs_f64(), row.progress());
                started = Instant::now();
            }
        }
        rows.into_iter().map(|(_, row)| row).collect()
    }

    fn start(&self, size: u32) -> Result<Servers> {
        let servers = Servers::start(self.peer)?;
        if let Some(fill) = &self.fill {
            in_parallel(&servers.sides, |side| side.script(fill, size, 1), || ())?;
        }
        Ok(servers)
    }
}

impl Job {
    /// Returns the cost on Conclave, and then that on the other side if there is one.
    fn measure(&self, servers: &Servers, interface: &str, size: u32, plan: &Plan) -> Result<Vec<Cost>> {
        let other = match self.compare {
            Comparison::InTurn => servers.sides.get(1),
            Comparison::Baseline => servers.sides.first(),
            Comparison::None => None,
        };
        let mut sides = vec![(&servers.sides[0], &self.steps)];
        sides.extend(other.map(|side| (side, self.theirs.as_ref().unwrap_or(&self.steps))));
        let mut samplers = Vec::new();
        for (side, steps) in sides {
            let sampler = Sampler::begin(side, steps, interface, size).with_context(|| format!("on {}", side.name))?;
            samplers.push((side.name, sampler, Vec::new()));
        }

        // The sides take turns, so that a change in the machine's speed hits both.
        for _ in 0..if plan.shrink == 1 { self.samples.unwrap_or(SAMPLES) } else { QUICK_SAMPLES } {
            for (name, sampler, costs) in &mut samplers {
                costs.push(sampler.sample().with_context(|| format!("on {name}"))?);
            }
        }
        Ok(samplers.iter().map(|(.., costs)| median(costs)).collect())
    }
}

fn median(costs: &[Cost]) -> Cost {
    let (mut times, mut cpu_times): (Vec<_>, Vec<_>) =
        costs.iter().map(|cost| (cost.seconds, cost.cpu_seconds)).unzip();
    Cost { seconds: middle(&mut times), cpu_seconds: middle(&mut cpu_times) }
}
