//! A leader checks its leadership before each step. No check may pass once the next leader's term has begun.

use std::{fs::File, process::Command, sync::atomic::Ordering::SeqCst, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_client::Keys;
use conclave_tests::{
    process::{root, stdout_of},
    proxy::Proxy,
};
use futures::future::try_join_all;
use rustix::process::Signal;

use super::{
    LONG_TTL, Language, World,
    candidate::Candidate,
    leaders::{Election, in_each_language},
};

/// How many steps the successor takes while the former leader runs but cannot reach the cluster.
const OBSERVED_STEPS: usize = 10;

/// A leader behind a relay, and the candidate that waits for its place.
struct Rivals<'a> {
    election: Election<'a>,
    relay: Proxy,
    leader: Candidate,
    successor: Candidate,
}

impl<'a> Rivals<'a> {
    async fn start(election: Election<'a>, files: &[(&str, &str)]) -> Result<Self> {
        let world = election.world;
        let (relay, settings) = world.relay(LONG_TTL)?;
        let election = election.through(&settings.endpoints);
        let leader = election.leader("", files).await?;
        leader.until("step ", 2).await?;

        let steps = [("steps", "waiting")];
        let successor = Candidate::start(Language::Rust, &world.cluster.urls(), "", &election.name, &steps)?;
        world.queue(&election.name, 2).await?;
        Ok(Self { election, relay, leader, successor })
    }

    /// Cuts the leader off, so that only its clock can tell it of the loss, and waits for the successor's term.
    async fn replace_leader(&self) -> Result<()> {
        self.relay.faults.black_hole.store(true, SeqCst);
        self.successor.until("step ", 1).await
    }

    async fn expect_no_late_step(&self) -> Result<()> {
        self.successor.until("step ", self.successor.check_times()?.len() + OBSERVED_STEPS).await?;
        self.relay.faults.heal();
        // Once the former leader has exited or stands by, it has printed all its steps.
        if self.election.language == Language::Shell {
            self.leader.exit_status().await?;
        } else {
            self.election.world.queue(&self.election.name, 2).await?;
        }

        let term_began = self.successor.check_times()?[0];
        let late: Vec<_> = self.leader.check_times()?.iter().filter_map(|time| time.checked_sub(term_began)).collect();
        ensure!(late.is_empty(), "checks passed {late:?} ms after the next term began");
        Ok(())
    }
}

async fn paused(election: Election<'_>, steps: &str) -> Result<()> {
    let rivals = Rivals::start(election.case(steps), &[("steps", steps)]).await?;
    rivals.leader.signal(Signal::STOP)?;
    rivals.replace_leader().await?;
    rivals.leader.signal(Signal::CONT)?;
    rivals.expect_no_late_step().await.with_context(|| format!("paused between {steps} steps"))
}

pub(super) async fn pause(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        try_join_all(["waiting", "blocking"].map(|steps| paused(election.clone(), steps))).await
    });
    runs.await.map(drop)
}

/// The work never yields to its runtime or event loop.
pub(super) async fn blocking(world: &World) -> Result<()> {
    let files = [("steps", "blocking")];
    let cut_off = in_each_language(world, async |election| {
        let rivals = Rivals::start(election.case("cut"), &files).await?;
        rivals.replace_leader().await?;
        rivals.expect_no_late_step().await
    });
    // A forced release gives the holder no notice, so this only requires that its checks begin to fail.
    let deposed = in_each_language(world, async |election| {
        let leader = election.leader("", &files).await?;
        world.client.delete(&Keys::prefix(format!("{}/", election.name))).await?;
        election.resumes_or_reports(&leader).await
    });
    tokio::try_join!(cut_off, deposed).map(drop)
}

/// Go reads its clocks without the C library, and a program under `conclavectl` makes no checks, so neither takes part.
pub(super) async fn suspend(world: &World) -> Result<()> {
    let library = world.cluster.dir().join("suspend.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library);
    compiler.arg(root().join("tests/tests/cluster/lock_conformance/suspend.c"));
    stdout_of(compiler)?;

    let files = [("steps", "waiting"), ("preload", library.to_str().context("the path is not UTF-8")?)];
    let runs = [Language::Rust, Language::Threads, Language::Asyncio].map(|language| async move {
        let rivals = Rivals::start(Election::new(world, language), &files).await?;
        rivals.leader.signal(Signal::STOP)?;
        let suspended = Instant::now();
        rivals.replace_leader().await?;

        File::create(rivals.leader.file("suspended"))?.set_len(suspended.elapsed().as_secs())?;
        rivals.leader.signal(Signal::CONT)?;
        rivals.expect_no_late_step().await.with_context(|| format!("{language:?}"))
    });
    try_join_all(runs).await.map(drop)
}
