//! Compares Conclave and etcd as they are deployed: three members, mutual TLS to clients and peers, authentication, and
//! clients on all members. Every row is repeated without TLS and authentication.
//!
//! The client's certificate names its user, which is not `root`. With a password, etcd's client logs in again for each
//! new stream, so a mutex would mostly measure bcrypt.

use std::thread;

use anyhow::Result;
use conclave_tests::{
    cluster::{APP, Cluster, Layout, MemberAddresses},
    process::Kind,
};

use super::{
    Plan,
    one::{GET, MUTEX, PUT},
    page::{Goal::CpuAtMost, Page, interleaved},
    sample::{Load, Sample, Target, generate, load},
    three::target,
};

/// A name, a load, whether it goes to all members or only to the leader, and the target ratio of CPU time.
type Row = (&'static str, Load, bool, f64);

const PUTS: &[Row] = &[
    ("put 256 B, 64 clients, to all members", PUT, true, 0.33),
    ("put 256 B, 64 clients, to the leader", PUT, false, 0.25),
];
const GETS_AND_HANDOVERS: &[Row] =
    &[("get, 64 clients, to all members", GET, true, 0.25), ("mutex handover, 16 contenders", MUTEX, true, 0.33)];
const PEAK_MEMORY_GOAL: f64 = 0.9;

/// The generator adds a lock for every ten registrations. Each client has its own connection.
const REGISTRY: Load = load("registry", 100, 5_000, 256);
/// The instances and lock holders that are replaced per second.
const TURNOVER_RATE: f64 = 25.0;
const REGISTRY_CPU_GOAL: f64 = 0.33;
const REGISTRY_MEMORY_GOAL: f64 = 0.7;
/// Bounds the history, so that memory can reach a steady state.
const COMPACTION: &str = "--auto-compaction-retention=5m";

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for is_secured in [true, false] {
        runtime.block_on(Comparison { plan, page: &mut page, is_secured }.run())?;
    }
    Ok(page)
}

struct Comparison<'a> {
    plan: &'a Plan,
    page: &'a mut Page,
    is_secured: bool,
}

impl Comparison<'_> {
    async fn run(mut self) -> Result<()> {
        if let Some(clusters) = self.saturate(PUTS).await? {
            let [ours, theirs] = clusters.map(|cluster| Target::all(&cluster).memory());
            let name = self.name("peak memory under the puts, MB");
            self.page.measurement_with_goal(&name, Some(PEAK_MEMORY_GOAL), [vec![ours? as f64], vec![theirs? as f64]]);
        }
        self.saturate(GETS_AND_HANDOVERS).await?;
        self.registry().await
    }

    fn name(&self, row: &str) -> String {
        format!("{}: {row}", if self.is_secured { "secured" } else { "plain" })
    }

    /// Measures the selected rows, if any, and returns their clusters. These are new, so that the background work of
    /// earlier rows does not count.
    async fn saturate(&mut self, rows: &[Row]) -> Result<Option<[Cluster; 2]>> {
        let rows: Vec<_> = rows.iter().filter(|(row, ..)| self.plan.has(&self.name(row))).collect();
        if rows.is_empty() {
            return Ok(None);
        }

        let clusters = [self.start(Kind::Conclave).await?, self.start(Kind::Etcd).await?];
        for &(row, load, to_all, goal) in rows {
            let flags = [self.flags(&clusters[0], to_all).await?, self.flags(&clusters[1], to_all).await?];
            let samples = interleaved(self.plan.rounds, |side| generate(&flags[side], load, None, self.plan.seconds))?;
            self.page.row(&self.name(row), &[CpuAtMost(goal)], samples)?;
        }
        Ok(Some(clusters))
    }

    /// Loads both clusters at the same time, which exposes them to the same noise.
    async fn registry(&mut self) -> Result<()> {
        let name = self.name("registrations and locks");
        if !self.plan.has(&name) {
            return Ok(());
        }

        let clusters = [self.start(Kind::Conclave).await?, self.start(Kind::Etcd).await?];
        let flags = [self.flags(&clusters[0], true).await?, self.flags(&clusters[1], true).await?];
        let load = Load { keys: REGISTRY.keys / self.plan.shrink, ..REGISTRY };
        let seconds = self.plan.steady.steady_seconds;
        let [ours, theirs] = thread::scope(|scope| {
            let generators = flags.map(|mut flags| {
                flags.push(format!("-connections={}", load.clients));
                scope.spawn(move || generate(&flags, load, Some(TURNOVER_RATE), seconds))
            });
            generators.map(|generator| generator.join().expect("running the generator does not panic"))
        });
        // The disk's counter includes the writes of both clusters.
        let samples = [ours?, theirs?].map(|sample| Sample { written_per_op: 0.0, ..sample });

        let duration = match seconds {
            120.. if seconds.is_multiple_of(60) => format!("{} minutes", seconds / 60),
            _ => format!("{seconds} s"),
        };
        let memory = samples.each_ref().map(|sample| vec![sample.resident_mb]);
        self.page.row(&name, &[CpuAtMost(REGISTRY_CPU_GOAL)], samples.map(|sample| vec![sample]))?;
        let name = format!("{name}: memory after {duration}, MB");
        self.page.measurement_with_goal(&name, Some(REGISTRY_MEMORY_GOAL), memory);
        Ok(())
    }

    async fn start(&self, kind: Kind) -> Result<Cluster> {
        let flags = vec![COMPACTION.to_owned()];
        if !self.is_secured {
            return Cluster::unproxied(kind, 3, flags);
        }

        let addresses = (0..3).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
        let mut cluster = Cluster::configure(&Layout { kind, size: 3, seed: 0, flags, dir: None, addresses })?;
        cluster.require_certificates()?;
        cluster.start_members(&[0, 1, 2])?;
        cluster.enable_authentication().await?;
        Ok(cluster)
    }

    /// Returns the generator's flags.
    async fn flags(&self, cluster: &Cluster, to_all: bool) -> Result<Vec<String>> {
        let mut flags = target(cluster, to_all).await?.flags()?;
        if self.is_secured {
            let dir = cluster.dir().display();
            flags.push(format!("-cacert={dir}/authority.pem"));
            flags.push(format!("-cert={dir}/{APP}.pem"));
            flags.push(format!("-key={dir}/{APP}.key"));
        }
        Ok(flags)
    }
}
