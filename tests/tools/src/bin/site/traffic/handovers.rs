//! Hands a leader's lock over among three candidates behind HAProxy, and compares that with planned stops.
//!
//! Each candidate has its own host name, and runs `lock -- service register`. One that has exited is started again, as by
//! a service manager. The programs log when they start and exit, and this process compares those times.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use conclave_client::Client;
use conclave_tests::{
    client::wait_for_keys,
    cluster::eventually,
    delay::delay,
    process::{Process, conclavectl, succeed},
};
use rustix::process::Signal;

use super::{CALLER_MACHINE, INSTANCE_MACHINE, Site, instances::add_address, routes::Route};
use crate::servers::ETCD_PORT;

const LOCK: &str = "web-leader";
const CANDIDATES: u8 = 3;
const MAX_MEDIAN_GAP: Duration = Duration::from_millis(300);
/// A request's limit. HAProxy retries the requests of one change for that long, and the next change would fail them.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// A program's run, in seconds since the epoch.
struct Run {
    address: SocketAddr,
    start: f64,
    /// Infinite while it runs.
    exit: f64,
}

/// A change of the leader.
struct Change {
    began: SystemTime,
    leader: SocketAddr,
    /// The successor that a handover named. A planned stop has none.
    chosen: Option<SocketAddr>,
}

struct Candidates<'a> {
    site: Site<'a>,
    client: Client,
    running: Vec<(SocketAddr, Process)>,
}

fn endpoints() -> String {
    crate::routes::Route::List.endpoints("", ETCD_PORT, 0)
}

fn host_name(address: SocketAddr) -> String {
    format!("app-{}", address.ip())
}

impl<'a> Candidates<'a> {
    async fn deploy(site: Site<'a>) -> Result<Self> {
        let client = conclave_client::Options::new(endpoints().split(',')).connect().await?;
        let mut candidates = Self { site, client, running: Vec::new() };
        for number in 0..CANDIDATES {
            candidates.start(add_address(site, 10 + number)?).await?;
        }
        Ok(candidates)
    }

    async fn start(&mut self, address: SocketAddr) -> Result<()> {
        let mut command =
            self.site.machines.command(INSTANCE_MACHINE, "unshare", &self.site.dir.join("leaders.log"))?;
        command.args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, &host_name(address)]);
        command.arg(conclavectl()?).args(["lock", LOCK, "--"]);
        command.arg(conclavectl()?).args(["service", "register", "web", &address.to_string(), "--check=/health", "--"]);
        command.arg(&self.site.args.programs.go).args(["serve", &address.to_string(), "0s"]);

        self.running.push((address, Process::spawn_group(command.env("CONCLAVECTL_ENDPOINTS", endpoints()))?));
        wait_for_keys(&self.client, &format!("{LOCK}/"), self.running.len()).await
    }

    fn runs(&self) -> Result<Vec<Run>> {
        let mut runs = Vec::<Run>::new();
        for line in fs::read_to_string(self.site.dir.join("leaders.log"))?.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["start", address, time] => {
                    runs.push(Run { address: address.parse()?, start: time.parse()?, exit: f64::INFINITY });
                }
                ["exit", address, time] => {
                    let address = address.parse()?;
                    runs.iter_mut().rfind(|run| run.address == address).context("no start")?.exit = time.parse()?;
                }
                _ => {}
            }
        }
        Ok(runs)
    }

    /// Waits for the leader that follows this many changes.
    async fn leader_after(&self, changes: usize) -> Result<SocketAddr> {
        eventually("a leader", async || Ok(self.runs()?.get(changes).context("none has started")?.address)).await
    }

    /// Hands over to a random standby, or else stops the leader.
    async fn replace(&mut self, leader: SocketAddr, is_handover: bool) -> Result<Change> {
        let position = self.running.iter().position(|(address, _)| *address == leader).context("no such leader")?;
        let (_, process) = self.running.remove(position);
        let chosen = is_handover.then(|| self.running[rand::random_range(0..self.running.len())].0);

        let began = SystemTime::now();
        if let Some(successor) = chosen {
            let log = self.site.dir.join("handovers.log");
            let mut command = self.site.machines.command(CALLER_MACHINE, conclavectl()?, &log)?;
            command.args(["--endpoints", &endpoints(), "handover", LOCK, "--to", &host_name(successor)]);
            succeed(command).await?;
        } else {
            process.signal(Signal::TERM)?;
        }
        process.exit_status().await?;

        Ok(Change { began, leader, chosen })
    }
}

/// Makes `count` handovers, with a planned stop after every second one, so that both meet the same load on the host.
pub(super) async fn measure(site: Site<'_>, count: usize) -> Result<()> {
    let mut candidates = Candidates::deploy(site).await?;
    let caller = Route::Haproxy.start(site)?;
    let mut changes = Vec::<Change>::new();
    loop {
        let leader = candidates.leader_after(changes.len()).await?;
        caller.wait_until_it_reaches(&BTreeSet::from([leader.to_string()])).await?;
        // An earlier start would compete with the new leader's for the CPU.
        if let Some(last) = changes.last() {
            candidates.start(last.leader).await?;
        }
        let pause = SETTLING_TIME + Duration::from_millis(rand::random_range(0..1_000));
        delay(pause, "a change comes at any time between two of HAProxy's lookups").await;

        if changes.len() == count + count / 2 {
            return report(&changes, &candidates.runs()?, &caller.failure_times()?);
        }
        changes.push(candidates.replace(leader, /* is_handover */ changes.len() % 3 != 2).await?);
    }
}

/// The results of one kind of change.
#[derive(Default)]
struct Sample {
    /// The seconds from each old program's exit to the start of the next.
    gaps: Vec<f64>,
    failed_requests: Vec<f64>,
}

impl Sample {
    fn median_gap(&mut self) -> f64 {
        self.gaps.sort_by(f64::total_cmp);
        f64::midpoint(self.gaps[(self.gaps.len() - 1) / 2], self.gaps[self.gaps.len() / 2])
    }

    /// Returns the mean number of failed requests, and its standard error.
    fn failures(&self) -> (f64, f64) {
        let count = self.failed_requests.len() as f64;
        let mean = self.failed_requests.iter().sum::<f64>() / count;
        let variance = self.failed_requests.iter().map(|failed| (failed - mean).powi(2)).sum::<f64>() / (count - 1.0);
        (mean, (variance / count).sqrt())
    }

    fn print(&mut self, name: &str) {
        let (count, median, (mean, error)) = (self.gaps.len(), self.median_gap(), self.failures());
        let longest = self.gaps[count - 1];
        println!(
            "  {count} {name}: gap {median:.3} s (longest {longest:.3} s), failed requests {mean:.1} ± {error:.1}"
        );
    }
}

fn report(changes: &[Change], runs: &[Run], failure_times: &[SystemTime]) -> Result<()> {
    ensure!(runs.len() == changes.len() + 1, "{} programs ran for {} changes", runs.len(), changes.len());
    let (mut handovers, mut stops) = (Sample::default(), Sample::default());
    let (mut overlaps, mut missed) = (0, 0);
    for (number, (change, [old, new])) in changes.iter().zip(runs.array_windows()).enumerate() {
        overlaps += usize::from(new.start < old.exit);
        missed += usize::from(change.chosen.is_some_and(|chosen| chosen != new.address));

        let period = change.began..changes.get(number + 1).map_or_else(SystemTime::now, |next| next.began);
        let sample = if change.chosen.is_some() { &mut handovers } else { &mut stops };
        sample.gaps.push(new.start - old.exit);
        sample.failed_requests.push(failure_times.iter().filter(|&time| period.contains(time)).count() as f64);
    }

    handovers.print("handovers");
    stops.print("planned stops");
    println!("  {overlaps} overlaps, and {missed} handovers to another successor than the chosen one");
    ensure!(overlaps == 0 && missed == 0, "a handover went wrong");
    ensure!(handovers.median_gap() < MAX_MEDIAN_GAP.as_secs_f64(), "the median gap is not under {MAX_MEDIAN_GAP:?}");

    // The failures depend on the moment of HAProxy's next lookup, so the means differ by chance.
    let ((of_handover, first_error), (of_stop, second_error)) = (handovers.failures(), stops.failures());
    ensure!(
        of_handover <= of_stop + 2.0 * first_error.hypot(second_error),
        "a handover fails more requests than a stop"
    );
    Ok(())
}
