//! Measures the time until a standby works after its leader has failed, beside ZooKeeper, etcd and Consul.
//!
//! Each system has three servers and its default settings. A *machine* is a network namespace, and each candidate is the
//! first process of a container on it. The leaders of each kind of failure have one machine, and all standbys another.
//!
//! No client library is asked who leads. Every program logs the time of each step of its work, and this process compares
//! the logs. Trials mostly wait, so all trials of a round run side by side, each with its own lock.

mod candidate;
mod systems;
mod work;

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    chaos::network::{self, MAX_MEMBERS, Namespaces, Network},
    cluster::eventually,
    delay::delay,
};

use super::{
    MISSED_LIMITS_STATUS, middle,
    report::{MissedLimits, digits, table},
};
use candidate::Candidate;
use systems::{Servers, System};
pub(super) use work::Work;

const STANDBY_MACHINE: usize = MAX_MEMBERS - 1;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Number of trials of each failure on each system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long to wait for a standby.
    #[arg(long, default_value_t = 60)]
    seconds: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Restarted,
    Killed,
    CutOff,
    Hung,
}

impl Failure {
    const ALL: [Self; 4] = [Self::Restarted, Self::Killed, Self::CutOff, Self::Hung];

    fn description(self) -> &'static str {
        match self {
            Self::Restarted => "Its container is killed and restarts (from the restart)",
            Self::Killed => "All its processes are killed",
            Self::CutOff => "Its machine is cut off",
            Self::Hung => "Its program hangs, and ignores TERM",
        }
    }

    /// The most seconds that `conclavectl lock` should take.
    fn goal(self) -> f64 {
        match self {
            Self::Restarted => 0.5,
            Self::Killed => 6.0,
            Self::CutOff => 6.5,
            Self::Hung => 20.0,
        }
    }

    fn machine(self) -> usize {
        self as usize
    }
}

struct Trial {
    system: System,
    failure: Failure,
    leader: Candidate,
    standby: Candidate,
    /// In seconds since the epoch, like all times here.
    failed_at: f64,
}

struct Outcome {
    system: System,
    failure: Failure,
    /// Infinite if no standby worked in time.
    seconds: f64,
    has_overlap: bool,
}

pub(super) async fn report(plan: &Plan) -> Result<()> {
    let network = Network::of_this_process();
    if matches!(network, Network::Proxies) {
        return run_in_namespaces().await;
    }

    let mut servers = Servers::start(&network).await?;
    let mut outcomes = Vec::new();
    for round in 0..plan.rounds {
        let dir = tempfile::tempdir()?;
        let mut trials = start_trials(&servers, round, dir.path()).await?;
        cause_failures(&mut trials).await?;
        outcomes.extend(observe(&trials, plan.seconds.into()).await?);

        drop(trials);
        set_link(Failure::CutOff.machine(), "up")?;
        servers.restart_agent(Failure::CutOff.machine())?;
    }

    println!("Seconds until the standby works\n{}", render(&outcomes, plan));
    let missed: Vec<_> = Failure::ALL.into_iter().filter_map(|failure| missed_goal(&outcomes, failure)).collect();
    ensure!(missed.is_empty(), MissedLimits(missed));
    Ok(())
}

/// Runs this benchmark again, in the namespace that connects the machines.
async fn run_in_namespaces() -> Result<()> {
    network::possible().context("this benchmark needs network namespaces")?;
    Servers::install()?;
    match Namespaces::make(MAX_MEMBERS)?.run_inside().await?.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(MISSED_LIMITS_STATUS) => bail!(MissedLimits(vec!["see above".to_owned()])),
        _ => bail!("the takeover benchmark failed"),
    }
}

async fn start_trials(servers: &Servers, round: u32, dir: &Path) -> Result<Vec<Trial>> {
    let mut trials = Vec::new();
    // The failures come in this order. The slowest takeovers are first, so that the round ends sooner.
    for failure in Failure::ALL.into_iter().rev() {
        for system in System::ALL {
            let lock = format!("{system:?}-{failure:?}-{round}");
            let start = |role: &str, machine| {
                let steps = dir.join(format!("{lock}-{role}"));
                let command = servers.lock_command(system, &lock, &steps, failure == Failure::Hung)?;
                Candidate::start(servers.enter(machine), command, steps)
            };
            let leader = start("leader", failure.machine())?;
            eventually(&lock, async || leader.work_period()?.with_context(|| leader.output())).await?;
            let standby = start("standby", STANDBY_MACHINE)?;
            trials.push(Trial { system, failure, leader, standby, failed_at: 0.0 });
        }
    }

    let pause = Duration::from_millis(rand::random_range(5_000..10_000));
    delay(pause, "the standbys queue, and a failure comes at any time between two renewals").await;
    for Trial { leader, standby, .. } in &trials {
        leader.ensure_running()?;
        standby.ensure_running()?;
        ensure!(standby.work_period()?.is_none(), "a standby works before any failure: {}", standby.output());
    }
    Ok(trials)
}

async fn cause_failures(trials: &mut [Trial]) -> Result<()> {
    let mut cut_at = None;
    for trial in trials {
        trial.failed_at = now();
        match trial.failure {
            Failure::Restarted => {
                trial.leader.kill()?;
                trial.failed_at = now();
                trial.leader.restart()?;
                delay(Duration::from_secs(1), "one program's start must not slow down the next").await;
            }
            Failure::Killed => trial.leader.kill()?,
            Failure::CutOff => {
                set_link(trial.failure.machine(), "down")?;
                trial.failed_at = *cut_at.get_or_insert(trial.failed_at);
            }
            Failure::Hung => trial.leader.hang()?,
        }
    }
    Ok(())
}

/// Waits until each standby works, or has had `limit` seconds.
async fn observe(trials: &[Trial], limit: f64) -> Result<Vec<Outcome>> {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    for trial in trials {
        while trial.standby.work_period()?.is_none() && now() < trial.failed_at + limit {
            trial.standby.ensure_running()?;
            ticker.tick().await;
        }
    }
    delay(Duration::from_secs(1), "an old leader that still works logs another step").await;

    let outcome_of = |&Trial { system, failure, ref leader, ref standby, failed_at }: &Trial| {
        // A restarted leader appends to the same log, so its work would count too.
        let last_step = *leader.work_period()?.context("the leader never worked")?.end();
        let first_step = standby.work_period()?.map_or(f64::INFINITY, |period| *period.start());
        let (seconds, has_overlap) = (first_step - failed_at, last_step > first_step);
        eprintln!("{system:?}, {failure:?}: {seconds:.2} s, and {:.2} s between leaders", first_step - last_step);
        Ok(Outcome { system, failure, seconds, has_overlap })
    };
    trials.iter().map(outcome_of).collect()
}

/// Returns the median time of one case, and the number of its trials in which two leaders worked at once.
fn summarize(outcomes: &[Outcome], system: System, failure: Failure) -> (f64, usize) {
    let of_case = || outcomes.iter().filter(|outcome| outcome.system == system && outcome.failure == failure);
    let mut seconds: Vec<_> = of_case().map(|outcome| outcome.seconds).collect();
    (middle(&mut seconds), of_case().filter(|outcome| outcome.has_overlap).count())
}

fn render(outcomes: &[Outcome], plan: &Plan) -> String {
    let cell = |system, failure| {
        let (seconds, overlaps) = summarize(outcomes, system, failure);
        let time = if seconds.is_finite() { digits(seconds) } else { format!("Over {}", plan.seconds) };
        if overlaps == 0 { time } else { format!("{time}, **two leaders** in {overlaps} of {}", plan.rounds) }
    };
    let rows = Failure::ALL.into_iter().map(|failure| {
        let times = System::ALL.map(|system| cell(system, failure));
        [&[failure.description().to_owned(), failure.goal().to_string()][..], &times].concat()
    });
    table(&[&["The leader's failure", "Goal"][..], &System::ALL.map(System::title)].concat(), rows)
}

fn missed_goal(outcomes: &[Outcome], failure: Failure) -> Option<String> {
    let (seconds, overlaps) = summarize(outcomes, System::Conclave, failure);
    let is_missed = seconds > failure.goal() || overlaps > 0;
    is_missed.then(|| format!("{}: {seconds:.2} s, and two leaders in {overlaps} trials", failure.description()))
}

fn set_link(machine: usize, state: &str) -> Result<()> {
    network::run(&format!("ip link set m{} {state}", machine + 1)).map(drop)
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}
