//! The cluster and clients of one trial, and the actions from which procedures are built.

use std::{ops::RangeBounds, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, Layout, MemberAddresses, eventually},
    drop_in::retry_until_ok,
    process::{Kind, conclavectl, run_to_end, stdout_of},
};
use conclave_wire::etcdserverpb as pb;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tokio::runtime::Runtime;

use super::clients::Clients;

/// A restore or a recovery raises a small revision by at least this much.
pub(super) const REVISION_BUMP: i64 = 1_000_000_000;

/// A command prefix that kills the program when one of its threads makes one of `calls` for the `nth` time.
pub(crate) fn killed_at(calls: &str, nth: usize) -> Vec<String> {
    // With -D the program stays the caller's child.
    let line = format!("strace -D -f -qq -o /dev/null --trace={calls} --inject={calls}:signal=KILL:when={nth}");
    line.split(' ').map(str::to_owned).collect()
}

/// Plans a cluster without proxies, so that the ports of a stopped member are closed.
pub(super) fn plan(kind: Kind, size: usize) -> Result<Cluster> {
    let addresses = (0..size).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
    Cluster::configure(&Layout { kind, size, seed: 0, flags: Vec::new(), dir: None, addresses })
}

pub(super) struct World {
    /// Declared first, so that they stop before the members' ports are released.
    clients: Clients,
    pub(super) runtime: Runtime,
    pub(super) cluster: Cluster,
    pub(super) random: ChaCha8Rng,
}

impl World {
    /// Starts the first `size` members, and clients for all.
    pub(super) fn start(mut cluster: Cluster, size: usize, random: ChaCha8Rng) -> Result<Self> {
        cluster.start_members(&(0..size).collect::<Vec<_>>())?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let clients = runtime.block_on(Clients::start(cluster.members.iter().map(|member| member.url()).collect()))?;
        let world = Self { runtime, cluster, random, clients };
        world.wait_for_writes()?;
        Ok(world)
    }

    /// Checks that the cluster serves, and that no started member has lost anything. Returns the number of writes.
    pub(super) fn check(&self) -> Result<usize> {
        self.wait_for_writes()?;
        let writes = self.clients.writers.count();
        self.cluster.urls().iter().try_for_each(|url| self.runtime.block_on(self.clients.check(url)))?;
        Ok(writes)
    }

    /// Waits for a write that was sent after this call.
    pub(super) fn wait_for_writes(&self) -> Result<()> {
        let enough = self.clients.writers.count() + self.cluster.members.len() + 1;
        retry_until_ok(|| (self.clients.writers.count() >= enough).then_some(()).context("no write succeeds"))
    }

    /// Lets the clients make a random number of attempts, whether or not they succeed.
    pub(super) fn let_clients_try(&mut self) -> Result<()> {
        let enough = self.clients.attempts() + self.random.random_range(0..4 * self.cluster.members.len());
        self.wait_for_attempts(enough)
    }

    fn wait_for_attempts(&self, enough: usize) -> Result<()> {
        retry_until_ok(|| (self.clients.attempts() >= enough).then_some(()).context("the clients have stopped"))
    }

    /// Declares that the procedure discards the writes made so far at these revisions.
    pub(super) fn discard(&self, revisions: impl RangeBounds<i64>) {
        self.runtime.block_on(self.clients.writers.forget(revisions));
    }

    /// Kills the member if it runs.
    pub(super) fn kill(&mut self, n: usize) {
        self.cluster.members[n].server = None;
    }

    pub(super) fn kill_all(&mut self) {
        (0..self.cluster.members.len()).for_each(|n| self.kill(n));
    }

    /// Starts a new process for the member, without waiting for it.
    pub(super) fn respawn(&mut self, n: usize) -> Result<()> {
        self.kill(n);
        self.cluster.spawn(n)
    }

    /// Starts a new process for the member, and waits until it is ready.
    pub(super) fn restart(&mut self, n: usize) -> Result<()> {
        self.kill(n);
        self.cluster.start_members(&[n])
    }

    /// Starts the member, and kills it at a random sync, or after a while if it makes too few.
    pub(super) fn crash_while_starting(&mut self, n: usize) -> Result<()> {
        self.cluster.members[n].under = self.random_crash(12);
        self.respawn(n)?;
        self.cluster.members[n].under.clear();
        self.let_clients_try()?;
        self.kill(n);
        Ok(())
    }

    fn random_crash(&mut self, calls: usize) -> Vec<String> {
        killed_at("fsync,fdatasync,unlinkat", self.random.random_range(1..=calls))
    }

    /// Gives the stopped member a path that holds no data. Its old directory stays.
    pub(super) fn use_new_directory(&mut self, n: usize) {
        self.cluster.members[n].data_dir.as_mut_os_string().push(format!("-{:x}", self.random.random::<u32>()));
    }

    pub(super) fn data_dir_flag(&self, n: usize) -> String {
        format!("--data-dir={}", self.cluster.members[n].data_dir.display())
    }

    fn ctl_command(&self, prefix: &[String], through: usize, line: &str) -> Result<Command> {
        let mut command = Command::new("env");
        command.args(prefix).arg(conclavectl()?).arg(format!("--endpoints={}", self.cluster.members[through].url()));
        command.args(line.split(' '));
        Ok(command)
    }

    /// Runs conclavectl against a member, and returns its output.
    pub(super) fn ctl(&self, through: usize, line: &str) -> Result<String> {
        stdout_of(self.ctl_command(&[], through, line)?)
    }

    /// Runs conclavectl, and kills it at one of its first `calls` syncs or deletions.
    pub(super) fn crash_ctl(&mut self, through: usize, line: &str, calls: usize) -> Result<()> {
        let prefix = self.random_crash(calls);
        let ended = run_to_end(self.ctl_command(&prefix, through, line)?)?;
        ensure!(matches!(ended.status.code(), None | Some(0)), "{line}: {}", ended.stderr);
        Ok(())
    }

    /// Runs conclavectl while a random member is killed and restarted. The command may fail.
    pub(super) fn crash_member_during_ctl(&mut self, through: usize, line: &str, victims: &[usize]) -> Result<()> {
        let victim = victims[self.random.random_range(0..victims.len())];
        let enough = self.clients.attempts() + self.random.random_range(0..self.cluster.members.len());
        let command = self.ctl_command(&[], through, line)?;
        let running = std::thread::spawn(move || run_to_end(command));

        self.wait_for_attempts(enough)?;
        self.restart(victim)?;
        running.join().ok().context("the thread panicked")??;
        self.wait_for_writes()
    }

    /// Member `n` as the cluster lists it.
    pub(super) fn listed(&self, through: usize, n: usize) -> Result<Option<pb::Member>> {
        let members = self.runtime.block_on(eventually("member list", async || self.cluster.table(through).await))?;
        Ok(members.into_iter().find(|member| member.peer_ur_ls == [self.cluster.members[n].peer_url()]))
    }

    pub(super) fn add_learner_command(&self, n: usize) -> String {
        format!(
            "member add {} --learner --peer-urls={}",
            self.cluster.members[n].name,
            self.cluster.members[n].peer_url()
        )
    }

    /// Adds member `n` as a learner unless it is listed, and prepares its first start.
    pub(super) fn add_learner(&mut self, through: usize, n: usize) -> Result<()> {
        retry_until_ok(|| match self.listed(through, n)? {
            Some(_) => Ok(()),
            None => self.ctl(through, &self.add_learner_command(n)).map(drop),
        })?;

        let mut members = Vec::new();
        for other in 0..self.cluster.members.len() {
            members.extend(self.listed(through, other)?.map(|_| other));
        }
        self.cluster.members[n].initial_cluster = self.cluster.initial_cluster(members);
        self.cluster.members[n].flags = vec!["--initial-cluster-state=existing".to_owned()];
        self.use_new_directory(n);
        Ok(())
    }

    pub(super) fn promote(&self, through: usize, n: usize) -> Result<()> {
        retry_until_ok(|| match self.listed(through, n)?.context("the member is not listed")? {
            member if member.is_learner => self.ctl(through, &format!("member promote {:x}", member.id)).map(drop),
            _ => Ok(()),
        })
    }

    /// Removes member `n` if it is listed, and kills it.
    pub(super) fn remove(&mut self, through: usize, n: usize) -> Result<()> {
        retry_until_ok(|| match self.listed(through, n)? {
            Some(member) => self.ctl(through, &format!("member remove {:x}", member.id)).map(drop),
            None => Ok(()),
        })?;
        self.kill(n);
        Ok(())
    }
}
