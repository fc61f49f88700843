//! Compares the ZooKeeper front end with ZooKeeper 3.9. One generator, built on go-zookeeper, loads both.
//!
//! These are the loads that the everyday jobs do not have.

use std::{net::SocketAddr, process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    drop_in::Started,
    process::{Server, peak_memory_mb},
    zookeeper::{Ensemble, Session, connect_string, four_letter_word, program, request, start_cluster},
};
use conclave_zookeeper::codec::Opcode;
use tokio::runtime::Runtime;

use super::{
    LARGE_QUOTA, Plan, cpu,
    page::{
        Goal::{self, CpuAtMost, RateAtLeast},
        Page, interleaved,
    },
    sample::Sample,
};

/// A name, the generator's flags, and goals.
type Row = (&'static str, &'static str, &'static [Goal]);

const WRITE: &[Goal] = &[RateAtLeast(1.0), CpuAtMost(0.5)];
const READ: &[Goal] = &[RateAtLeast(1.2), CpuAtMost(0.5)];
const LIST: &[Goal] = &[RateAtLeast(0.5)];

/// Rows for one member and for three.
const COMMON_ROWS: &[Row] = &[
    ("setData, 1 client", "-workload=set -nodes=1000", WRITE),
    ("setData, 1 session with 1,000 in flight", "-workload=set -workers=1000 -nodes=1000", WRITE),
];
const ONE_MEMBER_ROWS: &[Row] = &[
    ("exists, 64 clients", "-workload=exists -sessions=64 -workers=64 -nodes=1000", READ),
    ("getChildren of 10", "-workload=children -sessions=64 -workers=64 -nodes=10", LIST),
    ("getChildren of 10 after 1M deletes", "-workload=churned -sessions=64 -workers=64 -nodes=10", LIST),
];
const MIXED: &str = "mixed: setData and getData in turn, 1 session";
/// The pairs of a write and a read that the mixed load sends at a time.
const MIXED_PAIRS: usize = 200;
const IDLE: &str = "10,000 idle sessions: CPU, ms/s";
const MILLION: &str = "1M znodes";
const FAILOVER: &str = "leader killed: longest write gap of 8 sessions, ms";

/// Seconds per load for Java's JIT compiler. The first load also warms the code that all of them share.
const WARM_UP: u32 = 2;
const FIRST_WARM_UP: u32 = 10;
/// The generator's sessions ping once in this many seconds.
const PING_INTERVAL: u32 = 10;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let (mut page, runtime) = (Page::default(), tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let servers = Servers::start(&runtime, 1)?;
    page.versions.extend(four_letter_word(servers.addresses(1)[0], "srvr")?.split('-').next().map(str::to_owned));
    servers.rows(&mut page, plan, "1 member", &[COMMON_ROWS, ONE_MEMBER_ROWS].concat())?;
    if plan.has(IDLE) {
        let idle = |side| servers.sample(side, "-workload=idle -sessions=10000", PING_INTERVAL);
        page.measurement(IDLE, [idle(0)?, idle(1)?].map(|sample| vec![sample.server_cpu_us / 1e3]));
    }
    drop(servers);
    if plan.has(MILLION) {
        Servers::start(&runtime, 1)?.million_nodes(&mut page)?;
    }
    let mut servers = Servers::start(&runtime, 3)?;
    servers.rows(&mut page, plan, "3 members", COMMON_ROWS)?;
    if plan.has(FAILOVER) {
        page.measurement(FAILOVER, interleaved(plan.rounds, |side| servers.write_gap_ms(side))?);
    }
    Ok(page)
}

/// Both systems. Side 0 is Conclave, and side 1 is ZooKeeper.
struct Servers<'a> {
    runtime: &'a Runtime,
    cluster: Cluster,
    listeners: Vec<SocketAddr>,
    ensemble: Ensemble,
}

impl<'a> Servers<'a> {
    fn start(runtime: &'a Runtime, size: usize) -> Result<Self> {
        let flags = [LARGE_QUOTA, "--max-connections=20000", "--max-connections-per-address=20000"];
        let (cluster, listeners) = runtime.block_on(start_cluster(size, &flags))?;
        Ok(Self { runtime, cluster, listeners, ensemble: runtime.block_on(Ensemble::start(size, &["-Xmx2g"]))? })
    }

    fn addresses(&self, side: usize) -> &[SocketAddr] {
        if side == 0 { &self.listeners } else { &self.ensemble.addresses }
    }

    fn pids(&self, side: usize) -> Vec<u32> {
        let members = self.cluster.members.iter().flat_map(|member| &member.server);
        if side == 0 { members.map(Server::pid).collect() } else { self.ensemble.pids() }
    }

    fn kill(&mut self, side: usize, n: usize) -> Result<()> {
        if side == 0 {
            return self.cluster.kill(n);
        }
        self.ensemble.kill(n);
        Ok(())
    }

    /// Starts a killed server, and waits until it grants a session.
    fn restart(&mut self, side: usize, n: usize) -> Result<()> {
        if side == 0 { self.cluster.start_members(&[n]) } else { self.runtime.block_on(self.ensemble.restart(n)) }?;
        self.runtime.block_on(eventually("session", async || Session::open(self.addresses(side)[n]).await.map(drop)))
    }

    fn generator(&self, side: usize, flags: &str, seconds: u32) -> Result<Command> {
        let mut command = program("go")?;
        command
            .args(["load", &connect_string(self.addresses(side)), &format!("-duration={seconds}s")])
            .args(flags.split(' '));
        Ok(command)
    }

    fn sample(&self, side: usize, flags: &str, seconds: u32) -> Result<Sample> {
        let pids: Vec<_> = self.pids(side).iter().map(u32::to_string).collect();
        let output = self.generator(side, flags, seconds)?.args(["-pids", &pids.join(" ")]).output()?;
        ensure!(output.status.success(), "side {side}, {flags}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    fn rows(&self, page: &mut Page, plan: &Plan, size: &str, rows: &[Row]) -> Result<()> {
        let mut warm_up = FIRST_WARM_UP;
        for (name, flags, goals) in rows {
            let name = format!("{size}: {name}");
            if plan.has(&name) {
                self.sample(1, flags, std::mem::replace(&mut warm_up, WARM_UP))?;
                page.row(&name, goals, interleaved(plan.rounds, |side| self.sample(side, flags, plan.seconds))?)?;
            }
        }

        let name = format!("{size}: {MIXED}");
        if plan.has(&name) {
            self.runtime.block_on(self.mixed(1, warm_up))?;
            let sides = interleaved(plan.rounds, |side| self.runtime.block_on(self.mixed(side, plan.seconds)))?;
            let [ours, theirs]: [(Vec<_>, Vec<_>); 2] = sides.map(|side| side.into_iter().unzip());
            page.row(&name, &[RateAtLeast(1.0), CpuAtMost(0.7)], [ours.0, theirs.0])?;
            page.measurement_with_goal(&format!("{name}: log syncs per 1,000 writes"), Some(1.0), [ours.1, theirs.1]);
        }
        Ok(())
    }

    /// Returns the CPU seconds and the log syncs of all servers of one side.
    fn totals(&self, side: usize) -> Result<(f64, f64)> {
        let mut syncs = 0.0;
        for address in self.addresses(side) {
            let fields = four_letter_word(*address, "mntr")?;
            let count = fields.lines().find_map(|line| line.strip_prefix("zk_cnt_fsynctime\t"));
            syncs += count.context("mntr reports no syncs")?.parse::<f64>()?;
        }
        Ok((self.pids(side).into_iter().map(cpu::seconds_of).sum::<Result<f64>>()?, syncs))
    }

    /// Uses the raw client, because the generator cannot fix the order on the connection. Also returns the syncs.
    async fn mixed(&self, side: usize, seconds: u32) -> Result<(Sample, f64)> {
        let follows = |address: &&SocketAddr| {
            four_letter_word(**address, "srvr").is_ok_and(|text| !text.contains("Mode: leader"))
        };
        let mut session = Session::open(*self.addresses(side).iter().find(follows).context("no follower")?).await?;
        let mut requests = Vec::new();
        for path in (0..MIXED_PAIRS).map(|number| format!("/mixed{number}")) {
            // It exists after the first run.
            session.call(&request::create(&path, b"", request::PERSISTENT)).await?;
            requests.push(request::set_data(&path, &rand::random::<[u8; 256]>(), -1));
            requests.push(request::read(Opcode::GetData, &path, false));
        }

        let (cpu_before, syncs_before) = self.totals(side)?;
        let own_cpu_before = cpu::seconds_of(std::process::id())?;
        let started = Instant::now();
        let mut latencies_ms = Vec::new();
        while started.elapsed().as_secs() < u64::from(seconds) {
            let sent = Instant::now();
            session.send(&requests).await?;
            for request in &requests {
                ensure!(session.receive().await?.is_some_and(|reply| reply.code == 0), "{request:?} failed");
                latencies_ms.push(sent.elapsed().as_secs_f64() * 1e3);
            }
        }

        let count = latencies_ms.len() as f64;
        let ops_per_s = count / started.elapsed().as_secs_f64();
        let client_cpu_us = (cpu::seconds_of(std::process::id())? - own_cpu_before) * 1e6 / count;
        let (cpu_after, syncs_after) = self.totals(side)?;
        let server_cpu_us = (cpu_after - cpu_before) * 1e6 / count;
        latencies_ms.sort_by(f64::total_cmp);
        let [p50_ms, p99_ms, max_ms] =
            [50, 99, 100].map(|percent| latencies_ms[(latencies_ms.len() - 1) * percent / 100]);
        let latencies_ns = latencies_ms.iter().map(|ms| ms * 1e6).collect();
        let sample = Sample {
            ops_per_s,
            server_cpu_us,
            client_cpu_us,
            p50_ms,
            p99_ms,
            max_ms,
            latencies_ns,
            ..Sample::default()
        };
        Ok((sample, (syncs_after - syncs_before) * 1e3 / (count / 2.0)))
    }

    fn million_nodes(&mut self, page: &mut Page) -> Result<()> {
        let (mut memory, mut restart) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
        for side in 0..2 {
            self.sample(side, "-workload=get -sessions=32 -workers=32 -nodes=1000000", 1)?;
            memory[side].push(peak_memory_mb(self.pids(side)[0])? as f64);
            self.kill(side, 0)?;
            let started = Instant::now();
            self.restart(side, 0)?;
            restart[side].push(started.elapsed().as_secs_f64());
        }
        page.measurement(&format!("{MILLION}: peak memory, MB"), memory);
        page.measurement(&format!("{MILLION}: restart after a kill, s"), restart);
        Ok(())
    }

    /// The generator fails if a session is lost.
    fn write_gap_ms(&mut self, side: usize) -> Result<f64> {
        let leads =
            |address: &SocketAddr| four_letter_word(*address, "srvr").is_ok_and(|text| text.contains("Mode: leader"));
        let leader = self.addresses(side).iter().position(leads).context("no leader")?;
        let mut generator = Started::new(self.generator(side, "-workload=failover -sessions=8 -workers=8", 2)?)?;
        generator.until("measuring")?;
        self.kill(side, leader)?;
        let sample: Sample = serde_json::from_str(&generator.until("max_ms")?)?;
        self.restart(side, leader)?;
        Ok(sample.max_ms)
    }
}
