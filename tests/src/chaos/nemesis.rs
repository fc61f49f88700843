//! Injects and undoes faults, and tracks which member exits are expected.

use std::{
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::ExitStatus,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rand::Rng;
use rustix::process::Signal;

use super::{
    Plan,
    clocks::Clock,
    disks::{Disk, DiskFault},
    faults::Fault,
    final_checks,
    network::{Network, Rule},
    operator::{self, Replacement, Step},
    report::FaultCounts,
};
use crate::{client::TIMEOUT, cluster::Cluster, delay::delay, process::Kind};

/// Exit codes for engine and log disk errors, and for a removed member (`docs/reference/exit-codes.md`).
const OF_DISKS: [i32; 2] = [74, 75];
const REMOVED: i32 = 79;
/// Timeout per member in a rolling restart; another fault may keep it from responding.
const ROLL: Duration = Duration::from_secs(2);
/// Between two steps of a replacement.
const STEP: Duration = Duration::from_millis(100);

/// A member's disk and clock.
struct Machine {
    disk: Disk,
    clock: Clock,
    /// The disk currently returns errors.
    disk_failing: bool,
    /// The disk has been faulty since the process started.
    disk_failed: bool,
}

/// The fault injector and its cluster.
pub struct Nemesis<'a> {
    /// Declared before `machines`, so that processes exit before their disks are dropped.
    pub cluster: Cluster,
    pub fault_counts: FaultCounts,
    network: &'a Network,
    machines: Vec<Machine>,
    previous: Option<PathBuf>,
    replacement: Option<Replacement>,
}

impl<'a> Nemesis<'a> {
    /// Attaches disks and clocks to members that have not started yet.
    ///
    /// # Errors
    /// Fails if a disk, clock or network cannot be set up.
    pub fn new(mut cluster: Cluster, network: &'a Network, plan: &Plan) -> Result<Self> {
        let mut machines = Vec::new();
        for member in &mut cluster.members {
            let disk = Disk::make(&member.data_dir, plan.shims)?;
            let clock = Clock::make(&member.data_dir.with_extension("clock"))?;
            member.data_dir = disk.path().join(&member.name);
            member.program.clone_from(&plan.previous);
            if plan.fault_support.clocks {
                member.under.extend(clock.under()?);
            }
            machines.push(Machine { disk, clock, disk_failing: false, disk_failed: false });
        }
        network.heal(&cluster)?;
        let (fault_counts, previous) = (FaultCounts::default(), plan.previous.clone());
        Ok(Self { cluster, fault_counts, network, machines, previous, replacement: None })
    }

    /// Injects a fault, skipping members that are not running.
    ///
    /// # Errors
    /// Fails if injection fails or a member exited unexpectedly.
    pub async fn inflict(&mut self, fault: &Fault, leader: Option<usize>, rng: &mut impl Rng) -> Result<()> {
        self.reap()?;
        match fault {
            Fault::Kill(victims) => self.kill(victims, leader)?,
            Fault::PowerCut(victims) => {
                self.pause(victims, true)?;
                victims.iter().try_for_each(|n| self.inject_disk_fault(*n, DiskFault::Off))?;
                self.kill(victims, leader)?;
                self.fault_counts.power_cuts +=
                    victims.iter().filter(|n| self.machines[**n].disk.lose_power(rng) > 0).count();
            }
            Fault::LongOutage(n) => {
                self.kill(&[*n], leader)?;
                self.fault_counts.away += 1;
            }
            Fault::Stop(n) => self.stop(*n)?,
            Fault::Pause(victims) => {
                let paused = self.pause(victims, true)?;
                self.fault_counts.pauses += paused.len();
                self.fault_counts.leaders_paused += usize::from(leader.is_some_and(|leader| paused.contains(&leader)));
            }
            Fault::Links(rule, pairs) => self.degrade_links(*rule, pairs, leader)?,
            Fault::Swallow(victims) => {
                victims.iter().for_each(|n| Network::swallow(&self.cluster, *n, true));
                self.fault_counts.partitions += 1;
            }
            Fault::Disk(n, disk_fault) => self.inject_disk_fault(*n, *disk_fault)?,
            Fault::Clock(n, seconds) => {
                self.machines[*n].clock.set(*seconds)?;
                self.fault_counts.clock_steps += 1;
            }
            Fault::Transfers(successors) => self.transfer(successors, leader).await,
            Fault::Replace { index, joint } => {
                // A read replica has no vote to hand over.
                let joint = *joint && self.cluster.voters().contains(index);
                self.replacement.get_or_insert_with(|| Replacement::of(&self.cluster, *index, joint));
            }
            Fault::Roll(order) => self.roll(order).await?,
        }
        Ok(())
    }

    /// Undoes a fault.
    ///
    /// # Errors
    /// Fails if a member or link cannot be restored.
    pub fn undo(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Kill(victims) | Fault::PowerCut(victims) => victims.iter().try_for_each(|n| self.start(*n))?,
            Fault::Stop(n) | Fault::LongOutage(n) => self.start(*n)?,
            Fault::Pause(victims) => drop(self.pause(victims, false)?),
            Fault::Links(rule, pairs) => self.network.rule(*rule, pairs, false)?,
            Fault::Swallow(victims) => victims.iter().for_each(|n| Network::swallow(&self.cluster, *n, false)),
            Fault::Disk(n, _) => {
                self.machines[*n].disk.clear_fault();
                self.machines[*n].disk_failing = false;
            }
            Fault::Clock(..) | Fault::Transfers(_) | Fault::Replace { .. } | Fault::Roll(_) => {}
        }
        Ok(())
    }

    /// Waits for `time` while advancing any replacement.
    ///
    /// # Errors
    /// Fails if the new member cannot be started.
    pub async fn hold(&mut self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while let Some(remaining) = until.checked_duration_since(Instant::now()) {
            delay(remaining.min(STEP), "the fault lasts for a drawn time").await;
            self.replace(Duration::ZERO).await?;
        }
        Ok(())
    }

    /// Restarts exited members and clears disk space alarms between faults.
    ///
    /// # Errors
    /// Fails if a member exited unexpectedly.
    pub async fn repair_members(&mut self) -> Result<()> {
        self.reap()?;
        (0..self.machines.len()).try_for_each(|n| self.start(n))?;
        if self.fault_counts.full_disks > 0 {
            let any = rand::random_range(0..self.machines.len());
            self.fault_counts.alarms += operator::disarm(&self.cluster, any).await.unwrap_or(0);
        }
        Ok(())
    }

    /// After all faults are undone, finishes the replacement and clears alarms. Returns the time from the last change
    /// or start until all members responded.
    ///
    /// # Errors
    /// Fails if that time exceeds `bound`, or the replacement stalls.
    pub async fn heal(&mut self, bound: Duration) -> Result<Duration> {
        let (until, mut steps) = (Instant::now() + TIMEOUT, tokio::time::interval(STEP));
        while self.replacement.is_some() {
            steps.tick().await;
            self.repair_members().await?;
            let rejected = self.replace(bound).await?;
            ensure!(Instant::now() < until, "{:?} makes no progress: {rejected:?}", self.replacement);
        }
        // A background I/O error can stop the member at any later write, so restart it now.
        for n in 0..self.machines.len() {
            if self.machines[n].disk_failed {
                self.stop(n)?;
            }
        }
        self.repair_members().await?;
        let elapsed = final_checks::check_liveness(&self.cluster, bound).await?;
        let cleared = crate::cluster::eventually("cleared alarms", async || operator::disarm(&self.cluster, 0).await);
        self.fault_counts.alarms += cleared.await?;
        Ok(elapsed)
    }

    /// Reaps exited members.
    ///
    /// # Errors
    /// Fails if a member exited by itself without a disk error or removal.
    pub fn reap(&mut self) -> Result<()> {
        for n in 0..self.machines.len() {
            let Some(server) = &mut self.cluster.members[n].server else { continue };
            let Some(status) = server.ended()? else { continue };
            let log = server.log();
            ensure!(
                self.is_expected_exit(n, status),
                "{} exited unexpectedly ({status})\n{log}",
                self.cluster.members[n].name
            );
            self.cluster.members[n].server = None;
        }
        Ok(())
    }

    /// Kills the members and saves their disks for inspection.
    pub fn keep(&mut self) {
        self.cluster.members.iter_mut().for_each(|member| member.server = None);
        self.machines.iter().for_each(|machine| machine.disk.keep());
    }

    fn is_expected_exit(&mut self, n: usize, status: ExitStatus) -> bool {
        let of_disk = self.machines[n].disk_failed && status.code().is_some_and(|code| OF_DISKS.contains(&code));
        self.fault_counts.stopped_by_disks += usize::from(of_disk);
        let leaves = self.replacement.as_ref().is_some_and(|one| one.index == n && one.is_leaving(&self.cluster));
        of_disk || (leaves && (status.code() == Some(REMOVED) || self.cluster.kind == Kind::Etcd))
    }

    fn start(&mut self, n: usize) -> Result<()> {
        if self.cluster.members[n].server.is_none() {
            self.machines[n].disk_failed = self.machines[n].disk_failing;
            self.cluster.spawn(n)?;
        }
        Ok(())
    }

    /// Pauses or resumes the running victims and returns their indexes.
    fn pause(&self, victims: &[usize], paused: bool) -> Result<Vec<usize>> {
        let running = victims.iter().filter_map(|n| Some((*n, self.cluster.members[*n].server.as_ref()?)));
        running.map(|(n, server)| server.signal_pause(paused).map(|()| n)).collect()
    }

    fn kill(&mut self, victims: &[usize], leader: Option<usize>) -> Result<()> {
        // Pause all first, so that no victim observes another's death.
        let victims = self.pause(victims, true)?;
        victims.iter().try_for_each(|n| self.cluster.kill(*n))?;
        self.fault_counts.kills += victims.len();
        self.fault_counts.leaders_killed += usize::from(leader.is_some_and(|leader| victims.contains(&leader)));
        self.fault_counts.all_killed += usize::from(victims.len() == self.machines.len());
        Ok(())
    }

    /// Stops a member gracefully and waits for it.
    ///
    /// # Errors
    /// Fails if it does not exit cleanly.
    pub fn stop(&mut self, n: usize) -> Result<()> {
        let Some(mut server) = self.cluster.members[n].server.take() else { return Ok(()) };
        let name = self.cluster.members[n].name.clone();
        server.pause(false)?;
        let status = server.stop().with_context(|| format!("cannot stop {name}\n{}", server.log()))?;
        // etcd exits by the signal. So does Conclave until it installs its handlers, which it does before its first log
        // line.
        let may_die = server.kind == Kind::Etcd || server.log().is_empty();
        let as_expected = status.success() || (may_die && status.signal() == Some(Signal::TERM.as_raw()));
        ensure!(
            as_expected || self.is_expected_exit(n, status),
            "{name} exited with {status} on a stop request\n{}",
            server.log()
        );
        self.fault_counts.stops += 1;
        Ok(())
    }

    fn degrade_links(&mut self, rule: Rule, pairs: &[(usize, usize)], leader: Option<usize>) -> Result<()> {
        match rule {
            Rule::Drop => {
                self.fault_counts.partitions += 1;
                self.fault_counts.one_way += usize::from(pairs.iter().any(|(from, to)| !pairs.contains(&(*to, *from))));
                let reaches = |n: usize| (0..self.machines.len()).any(|to| to != n && !pairs.contains(&(n, to)));
                self.fault_counts.leaders_cut_off += usize::from(leader.is_some_and(|leader| !reaches(leader)));
            }
            Rule::Lossy => self.fault_counts.lossy += 1,
            Rule::Double => self.fault_counts.doubling += 1,
            // The shaper counts reordered packets.
            Rule::Delay => {}
        }
        self.network.rule(rule, pairs, true)
    }

    fn inject_disk_fault(&mut self, n: usize, fault: DiskFault) -> Result<()> {
        let (Some(server), machine) = (&self.cluster.members[n].server, &mut self.machines[n]) else { return Ok(()) };
        machine.disk_failing = matches!(fault, DiskFault::Failing { .. } | DiskFault::Full);
        machine.disk_failed |= machine.disk_failing;
        match fault {
            DiskFault::Slow(_) => self.fault_counts.slow_disks += 1,
            DiskFault::Failing { .. } => self.fault_counts.failing_disks += 1,
            DiskFault::Full => self.fault_counts.full_disks += 1,
            DiskFault::Off => {}
        }
        machine.disk.inject(fault, server.pid())
    }

    /// Transfers leadership to each of `successors`, until a transfer fails.
    async fn transfer(&mut self, successors: &[usize], leader: Option<usize>) {
        let Some(mut leader) = leader else { return };
        for successor in successors {
            if *successor != leader {
                let Ok(()) = operator::transfer(&self.cluster, leader, *successor).await else { return };
                self.fault_counts.transfers += 1;
                leader = *successor;
            }
        }
    }

    async fn roll(&mut self, order: &[usize]) -> Result<()> {
        for n in order {
            self.stop(*n)?;
            let program = &mut self.cluster.members[*n].program;
            *program = if program.is_some() { None } else { self.previous.clone() };
            self.fault_counts.upgrades += usize::from(self.previous.is_some());
            self.start(*n)?;
            let _ = tokio::time::timeout(ROLL, final_checks::wait_serving(&self.cluster.members[*n].url())).await;
        }
        self.fault_counts.rolls += 1;
        Ok(())
    }

    /// Advances any replacement by one step. Returns the step's error, if any.
    async fn replace(&mut self, timeout: Duration) -> Result<Option<anyhow::Error>> {
        let Some(replacement) = &mut self.replacement else { return Ok(None) };
        let index = replacement.index;
        match replacement.step(&mut self.cluster, timeout).await {
            Ok(Step::Continue) => {}
            Ok(Step::Moved) => {
                self.cluster.members[index].server = None;
                self.start(index)?;
            }
            Ok(Step::Done(changes)) => {
                self.fault_counts.member_changes += changes;
                self.replacement = None;
            }
            Err(rejected) => return Ok(Some(rejected)),
        }
        Ok(None)
    }
}
