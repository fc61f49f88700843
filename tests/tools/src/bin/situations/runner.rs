//! Runs scenarios on clusters, and reports their outcomes.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_sim::situation::Situation;
use conclave_tests::{cluster::Cluster, mutants};

use crate::catalog::Scenario;

/// Turns a hang into a failure.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(180);

/// Scenarios that run on one cluster, in order.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) situation: Situation,
    pub(crate) scenarios: Vec<&'static Scenario>,
    /// The planted defect to enable in all members.
    pub(crate) mutant: Option<String>,
}

/// Returns the number of scenario runs that passed.
pub(crate) fn run_all(jobs: &[Job], threads: usize) -> usize {
    let next = AtomicUsize::new(0);
    let passed = AtomicUsize::new(0);
    let work = || {
        while let Some(job) = jobs.get(next.fetch_add(1, Relaxed)) {
            let outcome = job.run().inspect_err(|error| println!("FAILED to enter {}: {error:#}", job.situation));
            passed.fetch_add(outcome.unwrap_or(0), Relaxed);
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    passed.into_inner()
}

impl Job {
    /// Returns the number of scenarios that passed. After a failure, the others continue on a new cluster.
    ///
    /// # Errors
    /// Fails if a cluster does not reach the situation.
    pub(crate) fn run(&self) -> Result<usize> {
        let situation = self.situation;
        let mut reusable = None;
        let mut passed = 0;
        for scenario in &self.scenarios {
            // Dropping the runtime ends the scenario's clients.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let mut cluster = reusable.take().map_or_else(|| runtime.block_on(self.start()), Ok)?;

            let name = scenario.name;
            let started = Instant::now();
            match runtime.block_on(check(scenario, &mut cluster)) {
                Ok(()) => {
                    println!("ok {situation} {name} ({:.1?})", started.elapsed());
                    passed += 1;
                    reusable = Some(cluster);
                }
                Err(error) if self.mutant.is_some() => println!("found {situation} {name}: {error:#}"),
                Err(error) => println!(
                    "FAILED {situation} {name}: {error:#}\n  repeat with `make situations SITUATION={situation} SCENARIO={name}`; \
                     m{} was under test; files kept in {}",
                    cluster.subject() + 1,
                    cluster.keep().display()
                ),
            }
        }
        Ok(passed)
    }

    async fn start(&self) -> Result<Cluster> {
        let mut cluster = Cluster::plan_for(self.situation)?;
        if let Some(mutant) = &self.mutant {
            for member in &mut cluster.members {
                member.under = mutants::launcher(mutant);
            }
        }
        match Box::pin(cluster.enter(self.situation)).await {
            Ok(()) => Ok(cluster),
            Err(error) => Err(error.context(format!("files kept in {}", cluster.keep().display()))),
        }
    }
}

async fn check(scenario: &Scenario, cluster: &mut Cluster) -> Result<()> {
    cluster.settle().await.context("before the scenario")?;
    let disturbances = cluster.disturbances();
    tokio::time::timeout(SCENARIO_TIMEOUT, (scenario.run)(cluster)).await.context("the scenario hangs")??;
    ensure!(cluster.disturbances() > disturbances, "the scenario never met the situation's condition");

    cluster.heal().await.context("after the scenario")?;
    for n in cluster.indexes() {
        cluster.check_records(n).await.context("after the scenario")?;
    }
    cluster.wait_converged().await.map(drop)
}
