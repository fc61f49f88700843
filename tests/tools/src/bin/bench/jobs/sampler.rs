//! Warms up a job on one system, and takes its samples.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, Process},
};
use serde::Deserialize;

use super::{
    Cost, Method, Steps,
    sides::{Side, block_on},
};
use crate::{cpu, failover, fleet, load_program::LoadProgram};

/// A shorter job is repeated.
const MIN_SECONDS: f64 = 0.1;
/// The first repetitions may have been untypically fast.
const MAX_STEP: f64 = 20.0;
/// A sample starts once the servers have been idle for this long, so that it does not pay for the previous one.
const IDLE_PERIOD: Duration = Duration::from_millis(20);
/// Each application renews its lease at least once in this time.
const REST_SECONDS: u32 = 4;

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ClusterJob {
    Rest,
    CatchUp,
}

/// What a load generator prints.
#[derive(Deserialize)]
struct Load {
    ops_per_s: f64,
    server_cpu_us: f64,
    errors: u64,
}

pub(super) struct Sampler<'a> {
    side: &'a Side,
    steps: &'a Steps,
    interface: &'a str,
    size: u32,
    /// How often the latest sample did the job.
    times: u32,
    /// It stays connected between the samples of a job that can be repeated.
    program: Option<LoadProgram>,
    _background: Option<Process>,
}

impl<'a> Sampler<'a> {
    /// Discards a first sample of a job that can be repeated. Loads and clusters warm up within each sample.
    pub(super) fn begin(side: &'a Side, steps: &'a Steps, interface: &'a str, size: u32) -> Result<Self> {
        let interface = steps.program.as_deref().unwrap_or(interface);
        let background = steps.during.as_ref().map(|text| side.spawn(text, size, 1, "background.log")).transpose()?;
        let mut sampler = Self { side, steps, interface, size, times: 1, program: None, _background: background };
        if !steps.is_once && matches!(steps.method, Method::Run(_) | Method::Call(_)) {
            sampler.sample()?;
        }
        Ok(sampler)
    }

    /// Returns the cost of doing the job once.
    pub(super) fn sample(&mut self) -> Result<Cost> {
        let Self { side, steps, interface, size, .. } = *self;
        steps.before.iter().try_for_each(|text| side.script(text, size, 1))?;

        let cost = match &steps.method {
            Method::Run(text) => {
                ensure!(steps.check.is_some(), "a script needs a check");
                let repeated = format!("for ((N = 0; N < TIMES; N++)); do {text}; done >out");
                self.repeat(|times| side.script(&repeated, size, times))?
            }
            Method::Call(call) => {
                let program = match self.program.take() {
                    Some(running) => running,
                    None => LoadProgram::start(&mut side.load_program(interface, call, size)?)?,
                };
                let cost = self.repeat(|times| program.change(times).map(drop))?;
                self.program = (!steps.is_once).then_some(program);
                cost
            }
            Method::Load(text) => self.under_load(text)?,
            Method::Cluster(job) => block_on(self.on_new_cluster(*job))?,
        };
        steps.check.iter().try_for_each(|text| side.script(text, size, self.times)).map(|()| cost)
    }

    fn wait_until_idle(&self) -> Result<()> {
        self.side.pids.iter().try_for_each(|pid| cpu::wait_until_idle(*pid, IDLE_PERIOD))
    }

    fn repeat(&mut self, work: impl Fn(u32) -> Result<()>) -> Result<Cost> {
        self.wait_until_idle()?;
        loop {
            let (before, started) = (cpu::Usage::of(&self.side.pids)?, Instant::now());
            work(self.times)?;
            let seconds = started.elapsed().as_secs_f64();
            let cpu_seconds = cpu::Usage::of(&self.side.pids)?.seconds_since(&before);

            let count = f64::from(self.times);
            if self.steps.is_once || seconds >= MIN_SECONDS {
                return Ok(Cost { seconds: seconds / count, cpu_seconds: cpu_seconds / count });
            }
            self.times = (count * MAX_STEP.min(1.4 * MIN_SECONDS / seconds)).ceil() as u32;
        }
    }

    fn under_load(&self, script: &str) -> Result<Cost> {
        self.wait_until_idle()?;
        self.side.script(&format!("{script} >out"), self.size, 1)?;
        let load: Load = serde_json::from_slice(&fs::read(self.side.dir().join("out"))?)?;
        ensure!(load.errors == 0, "{} requests failed", load.errors);
        Ok(Cost { seconds: load.ops_per_s.recip(), cpu_seconds: load.server_cpu_us / 1e6 })
    }

    async fn on_new_cluster(&self, job: ClusterJob) -> Result<Cost> {
        let kind = if self.side.is_ours { Kind::Conclave } else { Kind::Etcd };
        let (seconds, cpu_seconds) = match job {
            ClusterJob::Rest => (0.0, fleet::resting_cpu(kind, self.size, REST_SECONDS).await?),
            ClusterJob::CatchUp => failover::catch_up(&mut Cluster::unproxied(kind, 3, Vec::new())?, self.size).await?,
        };
        Ok(Cost { seconds, cpu_seconds })
    }
}
