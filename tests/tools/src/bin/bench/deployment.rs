//! Measures what each way to follow a service costs during a rolling deployment.
//!
//! A change adds a new instance or removes the oldest. The ways take turns on one cluster of three members, so that the
//! members' CPU time belongs to one of them. The row without a watcher shows what the writes alone cost.

use std::{net::Ipv4Addr, ops::Range, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_client::Record;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, Layout, MemberAddresses, eventually_within},
    consul::Ports,
    delay::delay,
    process::{Kind, free_ports},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    collection::put_op,
    cpu,
    load_program::{
        Counters,
        Language::{self, Go, Python, Rust},
        LoadProgram,
    },
    report::Report,
    sample::Target,
};

pub(super) const SERVICE: &str = "web";
const CHANGES_PER_SECOND: u32 = 20;
const PUTS_PER_TXN: usize = 100;
const LISTINGS: u32 = 5;
/// Longer than any watcher merges changes.
const SETTLE_PERIOD: Duration = Duration::from_millis(300);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// A name, the watchers' program and job, and their number.
type Way = (&'static str, Language, &'static str, usize);

const WAYS: [Way; 14] = [
    ("No watcher", Rust, "", 0),
    ("Go: `WatchServiceChanges`", Go, "changes", 1),
    ("Go: `WatchInstances`", Go, "instances", 1),
    ("Python: `watch_service_changes`", Python, "changes", 1),
    ("Python: `watch_instances`", Python, "instances", 1),
    ("Rust: `Discovery::changes`", Rust, "changes", 1),
    ("Rust: `Discovery::instances`", Rust, "instances", 1),
    ("Rust: `Channel`", Rust, "channel", 1),
    ("xDS", Rust, "xds", 1),
    ("xDS, 10 watchers", Rust, "xds", 10),
    ("Consul's blocking queries", Rust, "consul", 1),
    ("Consul's blocking queries, 10 watchers", Rust, "consul", 10),
    ("DNS, 10 watchers", Rust, "dns", 10),
    ("Console, 10 watchers", Rust, "console", 10),
];
const LISTERS: [(&str, Language); 2] =
    [("Go: one call of `Instances`", Go), ("Python: one call of `instances`", Python)];

// clap would use a doc comment as the program's description.
#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    /// Sizes of the service.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=100_000))]
    instances: Vec<u32>,
    /// Seconds of each measurement, with 20 changes per second.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Number of samples of each row.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Only rows whose name contains one of these, such as Go,Python.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

impl Plan {
    pub(super) fn published(&super::Plan { shrink, seconds, rounds, .. }: &super::Plan) -> Self {
        let only = ["No watcher", "Go: `Watch", "Python: `watch", "xDS, 10", "queries, 10", "DNS"];
        Self { instances: vec![10_000 / shrink], seconds, rounds, only: only.map(str::to_owned).into() }
    }

    fn has(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|text| row.contains(text.as_str()))
    }
}

pub(super) async fn measure(plan: &Plan) -> Result<Report> {
    let ways: Vec<_> = WAYS.into_iter().filter(|(name, ..)| plan.has(name)).collect();
    let listers: Vec<_> = LISTERS.into_iter().filter(|(name, _)| plan.has(name)).collect();
    ensure!(ways.len() + listers.len() > 0, "--only matches no row");

    let mut report = Report::default();
    for &size in &plan.instances {
        let mut service = Service::start(size).await?;
        let watcher_column = format!("{size} instances: watcher, µs");
        // The first changes also pay for the start.
        service.deploy(WAYS[0], plan.seconds).await?;
        for &way in (0..plan.rounds).flat_map(|_| &ways) {
            let (name, .., watchers) = way;
            let costs = service.deploy(way, plan.seconds).await.context(name)?;
            report.column(&format!("{size} instances: members, µs")).add(name, costs.members_us);
            if watchers > 0 {
                report.column(&watcher_column).add(name, costs.watcher_us);
            }
            if costs.updates > 0.0 {
                report.column(&format!("{size} instances: updates")).add(name, costs.updates.round());
            }
        }
        for &(name, language) in (0..plan.rounds).flat_map(|_| &listers) {
            report.column(&watcher_column).add(name, service.listing_us(language).context(name)?);
        }
    }
    Ok(report)
}

struct Costs {
    /// The CPU time per change of all members.
    members_us: f64,
    /// The CPU time per change of an average watcher.
    watcher_us: f64,
    /// The number of updates that an average watcher received.
    updates: f64,
}

struct Service {
    /// The numbers of the registered instances.
    live: Range<u32>,
    writer: Client,
    ports: Ports,
    xds_url: String,
    cluster: Cluster,
}

impl Service {
    async fn start(size: u32) -> Result<Self> {
        let ports = Ports::free()?;
        let xds_url = format!("http://{}", free_ports()?.0);
        let addresses = (0..3).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
        let layout = Layout { kind: Kind::Conclave, size: 3, seed: 0, flags: Vec::new(), dir: None, addresses };
        let mut cluster = Cluster::configure(&layout)?;
        cluster.members[0].flags = [ports.flags(), vec![format!("--listen-xds-urls={xds_url}")]].concat();
        cluster.start_members(&[0, 1, 2])?;
        ports.wait_until_writable()?;

        let writer = cluster.client(cluster.leader().await?).await?;
        let mut service = Self { live: 0..0, writer, ports, xds_url, cluster };
        for batch in Vec::from_iter(0..size).chunks(PUTS_PER_TXN) {
            service.add(batch.len() as u32).await?;
        }
        Ok(service)
    }

    async fn add(&mut self, count: u32) -> Result<()> {
        let puts = (self.live.end..self.live.end + count).map(|number| {
            let labels = [("version", "1.4.2"), ("team", "shop")].map(|(name, value)| (name.into(), value.into()));
            let record = Record { zone: "a".to_owned(), labels: labels.into(), ..Record::new(address(number)) };
            put_op(key(number), record.encode().into())
        });
        self.writer.kv.txn(pb::TxnRequest { success: puts.collect(), ..Default::default() }).await?;
        self.live.end += count;
        Ok(())
    }

    async fn remove_oldest(&mut self) -> Result<()> {
        self.writer.kv.delete_range(pb::DeleteRangeRequest { key: key(self.live.start), ..Default::default() }).await?;
        self.live.start += 1;
        Ok(())
    }

    async fn deploy(&mut self, (_, language, job, count): Way, seconds: u32) -> Result<Costs> {
        let endpoint = [match job {
            "xds" => self.xds_url.clone(),
            "consul" => self.ports.http.to_string(),
            "dns" => self.ports.dns.to_string(),
            _ => self.cluster.members[0].url(),
        }];
        let start = |_| LoadProgram::start(&mut language.command(job, &endpoint)?);
        let watchers = (0..count).map(start).collect::<Result<Vec<_>>>()?;
        let before = self.wait_for(&watchers, job).await?;
        let members_before_us = Target::all(&self.cluster).cpu_us()?;

        // The last change is one removal more, so only a watcher that has caught up can know that size.
        let changes = CHANGES_PER_SECOND * seconds + 1;
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / CHANGES_PER_SECOND);
        for remaining in (0..changes).rev() {
            ticks.tick().await;
            let change =
                if remaining > 0 && remaining % 2 == 0 { self.add(1).await } else { self.remove_oldest().await };
            change?;
        }
        match watchers.first() {
            Some(watcher) => cpu::wait_until_idle(watcher.pid(), SETTLE_PERIOD)?,
            None => delay(SETTLE_PERIOD, "all rows include the same idle time").await,
        }
        let after = self.wait_for(&watchers, job).await?;
        let members_us = Target::all(&self.cluster).cpu_us()? - members_before_us;

        drop(watchers);
        self.add(1).await?;
        let mean_increase = |field: fn(&Counters) -> f64| {
            after.iter().zip(&before).map(|(after, before)| field(after) - field(before)).sum::<f64>()
                / count.max(1) as f64
        };
        Ok(Costs {
            members_us: members_us / f64::from(changes),
            watcher_us: mean_increase(|counters| counters.cpu_us) / f64::from(changes),
            updates: mean_increase(|counters| counters.updates),
        })
    }

    /// Returns the watchers' counters once they are current.
    async fn wait_for(&self, watchers: &[LoadProgram], job: &str) -> Result<Vec<Counters>> {
        let size = self.live.len() as f64;
        let gets_only_a_part = matches!(job, "dns" | "console");
        eventually_within(CATCH_UP_TIMEOUT, "current list in the watchers", async || {
            let all = watchers.iter().map(LoadProgram::counters).collect::<Result<Vec<_>>>()?;
            for Counters { instances, .. } in &all {
                ensure!(
                    *instances == size || (gets_only_a_part && *instances > 0.0),
                    "{instances} of {size} instances"
                );
            }
            Ok(all)
        })
        .await
    }

    fn listing_us(&self, language: Language) -> Result<f64> {
        let lister = LoadProgram::start(&mut language.command("list", &[self.cluster.members[0].url()])?)?;
        // The first listing also connects.
        let first = lister.counters()?;
        for _ in 1..LISTINGS {
            lister.counters()?;
        }
        let last = lister.counters()?;
        ensure!(last.instances == self.live.len() as f64, "the list has {} instances", last.instances);
        Ok((last.cpu_us - first.cpu_us) / f64::from(LISTINGS))
    }
}

/// Returns a loopback address, which nothing calls.
fn address(number: u32) -> String {
    format!("{}:8080", Ipv4Addr::from_bits(0x7f01_0001 + number))
}

fn key(number: u32) -> Bytes {
    format!("{SERVICE}/{}", address(number)).into()
}
