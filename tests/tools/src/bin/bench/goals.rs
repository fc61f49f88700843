//! Measures the workloads in which etcd is hardest to beat, each against a target ratio.

use std::{fs, process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    process::{Kind, Options, Server, peers},
};
use conclave_wire::etcdserverpb as pb;
use tokio::runtime::Runtime;

use super::{
    LARGE_QUOTA, Plan, background, changes, cpu, etcd_tool,
    one::{HUGE_PUT, PUT},
    page::{Page, each, interleaved},
    sample::{Load, Sample, Target, load, measure},
    store::on_disk,
    three::target,
};

pub(super) const KINDS: [Kind; 2] = [Kind::Conclave, Kind::Etcd];
/// Time for both servers to free space after a compaction.
const RECLAIM_SECONDS: u32 = 15;

/// Adds rows whose names start with the given one.
type Workload = fn(&mut Run<'_>, &str) -> Result<()>;

const WORKLOADS: [(&str, Workload); 10] = [
    ("put 100 KiB, 64 clients", huge_puts),
    ("put 4 KiB, 1,000 clients", large_puts),
    ("txn-mixed, 64 clients", txn_mixed),
    ("watch-latency, 100 watchers", watch_latency),
    ("snapshot save", snapshot_save),
    ("new member", new_member),
    ("bulk load", bulk_load),
    ("put 256 B, 64 clients, one member", |run, name| small_puts(run, name, 1, false)),
    ("put 256 B, 64 clients, to the leader of three", |run, name| small_puts(run, name, 3, false)),
    ("put 256 B, 64 clients, to all three members", |run, name| small_puts(run, name, 3, true)),
];

struct Run<'a> {
    plan: &'a Plan,
    page: Page,
    runtime: Runtime,
}

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut run = Run { plan, page: Page::against_etcd()?, runtime };
    for (name, workload) in WORKLOADS.into_iter().filter(|(name, _)| plan.has(name)) {
        workload(&mut run, name).context(name)?;
    }
    Ok(run.page)
}

impl Run<'_> {
    fn sample(&self, target: &Target<'_>, load: Load) -> Result<Sample> {
        let sample = measure(target, load, None, self.plan.seconds)?;
        ensure!(sample.errors == 0.0, "{} requests failed", sample.errors);
        Ok(sample)
    }

    fn fill(&self, server: &Server, keys: u32, value_bytes: u32) -> Result<Sample> {
        self.sample(&Target::of(server), load("grow", 1_000, keys, value_bytes))
    }

    /// Adds a row for each figure of the samples, given its description and goal.
    fn rows<const N: usize>(&mut self, name: &str, figures: [(&str, Option<f64>); N], samples: &[Vec<[f64; N]>; 2]) {
        for (index, (figure, goal)) in figures.into_iter().enumerate() {
            let values = each(samples, |sample| sample[index]);
            self.page.measurement_with_goal(&format!("{name}: {figure}"), goal, values);
        }
    }
}

fn start(kind: Kind) -> Result<Server> {
    Server::start(kind, &Options { flags: vec![LARGE_QUOTA.to_owned()], ..Options::default() })
}

/// Takes each sample on a new server, so that the background work of one cannot affect the next.
pub(super) fn on_new_servers<T>(rounds: u32, sample: impl Fn(&Server) -> Result<T>) -> Result<[Vec<T>; 2]> {
    interleaved(rounds, |side| sample(&start(KINDS[side])?))
}

pub(super) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

pub(super) fn number_after(text: &str, label: &str) -> Result<f64> {
    let word = text.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(word.with_context(|| format!("no {label:?} in {text}"))?.parse()?)
}

fn huge_puts(run: &mut Run<'_>, name: &str) -> Result<()> {
    let samples =
        on_new_servers(run.plan.rounds, |server| Ok([run.sample(&Target::of(server), HUGE_PUT)?.server_cpu_us]))?;
    run.rows(name, [("CPU per put, µs", Some(0.7))], &samples);
    Ok(())
}

fn large_puts(run: &mut Run<'_>, name: &str) -> Result<()> {
    let puts = load("put", 1_000, 1_000, 4 << 10);
    let samples =
        on_new_servers(run.plan.rounds, |server| Ok([1e6 / run.sample(&Target::of(server), puts)?.ops_per_s]))?;
    run.rows(name, [("time per put, µs", Some(0.6))], &samples);
    Ok(())
}

fn txn_mixed(run: &mut Run<'_>, name: &str) -> Result<()> {
    const SHAPE: &str = "--clients=64 --conns=8 --key-space-size=1000 --val-size=256";
    let [updates, total] = [25_000, 10_000].map(|count| count / run.plan.shrink);
    let samples = on_new_servers(run.plan.rounds, |server| {
        etcd_tool::report(&[server.url()], &[], &format!("put {SHAPE} --sequential-keys --total={updates}"))?;
        let before = cpu::seconds_of(server.pid())?;
        etcd_tool::report(&[server.url()], &[], &format!("txn-mixed {SHAPE} --limit=100 --total={total}"))?;
        Ok([(cpu::seconds_of(server.pid())? - before) * 1e6 / f64::from(total)])
    })?;
    run.rows(name, [("CPU per operation, µs", Some(0.5))], &samples);
    Ok(())
}

/// The tool times an event from the response to its put. The put's latency shows whether that response was just late.
fn watch_latency(run: &mut Run<'_>, name: &str) -> Result<()> {
    // The tool sends the first 100 puts at once, and then 100 per second.
    let args = format!("watch-latency --put-total={}", 100 + 100 * run.plan.seconds);
    let samples = on_new_servers(run.plan.rounds, |server| {
        let report = etcd_tool::report(&[server.url()], &[], &args)?;
        let (puts, events) = report.split_once("Watch events summary").context("no events in the report")?;
        // An event that precedes the response counts as 0, which has no ratio.
        let median_us = |summary| number_after(summary, "50% in").map(|seconds| (seconds * 1e6).max(1.0));
        Ok([median_us(events)?, median_us(puts)?])
    })?;
    run.rows(name, [("median from response to event, µs", Some(1.0)), ("median of the put, µs", None)], &samples);
    Ok(())
}

pub(super) fn snapshot_save_ms(server: &Server) -> Result<f64> {
    let mut etcdctl = Command::new(peers()?.join("etcdctl"));
    let dir = tempfile::tempdir()?;
    let started = Instant::now();
    output(etcdctl.args(["--endpoints", &server.url(), "snapshot", "save"]).arg(dir.path().join("db")))?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

fn snapshot_save(run: &mut Run<'_>, name: &str) -> Result<()> {
    let (keys, servers) = (200_000 / run.plan.shrink, [start(Kind::Conclave)?, start(Kind::Etcd)?]);
    let save = |side: usize| snapshot_save_ms(&servers[side]).map(|time| [time]);
    servers.iter().try_for_each(|server| run.fill(server, keys, 256).map(drop))?;
    run.rows(&format!("{name}, {keys} keys"), [("time, ms", Some(1.0))], &interleaved(run.plan.rounds, save)?);
    servers.iter().try_for_each(|server| run.runtime.block_on(background::forget(&server.url())))?;
    run.rows(
        &format!("{name}, {keys} keys, compacted"),
        [("time, ms", Some(1.0))],
        &interleaved(run.plan.rounds, save)?,
    );
    Ok(())
}

fn new_member(run: &mut Run<'_>, name: &str) -> Result<()> {
    let mib = 1_024 / run.plan.shrink;
    let [ours, theirs] = KINDS.map(|kind| {
        let mut cluster = run.runtime.block_on(Cluster::bootstrap(kind, 1, &[LARGE_QUOTA]))?;
        let server = cluster.members[0].server.as_ref().context("the member runs")?;
        run.fill(server, mib * 256, 4 << 10)?;
        run.runtime.block_on(background::forget(&server.url()))?;
        anyhow::Ok(vec![[run.runtime.block_on(changes::add_member(&mut cluster, None))?]])
    });
    run.rows(&format!("{name} copies {mib} MiB"), [("time, s", Some(0.7))], &[ours?, theirs?]);
    Ok(())
}

fn bulk_load(run: &mut Run<'_>, name: &str) -> Result<()> {
    let keys = 1_000_000 / run.plan.shrink;
    let [ours, theirs] = KINDS.map(|kind| {
        let server = start(kind)?;
        let written = run.fill(&server, keys, 256)?.written_per_op;
        run.runtime.block_on(background::forget(&server.url()))?;
        run.runtime.block_on(background::wait_one_period(RECLAIM_SECONDS));
        anyhow::Ok(vec![[written, (on_disk(&server.data_dir)? >> 20) as f64]])
    });
    let figures = [("disk bytes written per key", None), ("on disk after a compaction, MB", None)];
    run.rows(&format!("{name}, {keys} keys"), figures, &[ours?, theirs?]);
    Ok(())
}

/// Returns the bytes that the kernel has charged to the servers, and their revision.
async fn written_so_far(target: &Target<'_>) -> Result<(f64, i64)> {
    let of =
        |server: &&Server| number_after(&fs::read_to_string(format!("/proc/{}/io", server.pid()))?, "\nwrite_bytes:");
    let status = Client::connect(&target.endpoints[0]).await?.maintenance.status(pb::StatusRequest {}).await?;
    Ok((target.servers.iter().map(of).sum::<Result<_>>()?, status.into_inner().header.context("no header")?.revision))
}

fn small_puts(run: &mut Run<'_>, name: &str, members: usize, to_all: bool) -> Result<()> {
    let [ours, theirs] = KINDS.map(|kind| Cluster::unproxied(kind, members, Vec::new()));
    let clusters = [ours?, theirs?];
    let samples = interleaved(run.plan.rounds, |side| {
        let target = run.runtime.block_on(target(&clusters[side], to_all))?;
        let (bytes_before, first) = run.runtime.block_on(written_so_far(&target))?;
        let cpu_us = run.sample(&target, PUT)?.server_cpu_us;
        let (bytes, last) = run.runtime.block_on(written_so_far(&target))?;
        Ok([cpu_us, (bytes - bytes_before) / (last - first) as f64])
    })?;
    let cpu = ("CPU per put, µs", Some(if to_all { 0.33 } else { 0.25 }));
    run.rows(name, [cpu, ("`write_bytes` per put", None)], &samples);
    Ok(())
}
