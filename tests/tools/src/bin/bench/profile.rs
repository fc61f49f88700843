//! Breaks down CPU time per request with `perf`, and compares it with lower bounds.
//!
//! Recording stacks costs CPU, so each load runs twice: once for the total and once for the breakdown.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, Options, Server},
};
use serde_json::{Value, json};

use super::{
    LARGE_QUOTA,
    flame::Flame,
    floors,
    one::{ECHO, FAN_OUT, GET, PUT},
    report::digits,
    sample::{Load, Sample, Target, load, measure},
    tables,
};

/// Column header, optional flame graph name, member count and load.
const COLUMNS: [(&str, Option<&str>, usize, Load); 7] = [
    ("put, 1 client", None, 1, Load { clients: 1, ..PUT }),
    ("put, 64", Some("put"), 1, PUT),
    ("put, 1,000", None, 1, Load { clients: 1_000, ..PUT }),
    ("put, 64, three members", None, 3, PUT),
    ("get, 64", Some("get"), 1, GET),
    ("event, 1,000 watchers", Some("event"), 1, FAN_OUT),
    ("list of 10,000", None, 1, load("list-all", 4, 10_000, 1_024)),
];

/// Name, colour and function name patterns. A sample is attributed to its innermost matching function.
const PARTS: [(&str, &str, &[&str]); 12] = [
    ("kernel: sleeping and waking", "#bbb", &["__schedule", "try_to_wake_up", "futex", "epoll_wait", "eventfd"]),
    ("kernel: sockets", "#9cf", &["tcp_", "sock_", "sys_sendto", "sys_recvfrom"]),
    (
        "kernel: files and syncs",
        "#99d",
        &["sys_pwrite", "sys_pread", "sys_write", "sys_fdatasync", "sys_fsync", "sys_sync_file"],
    ),
    ("kernel: page faults", "#cbc", &["page_fault"]),
    ("RocksDB", "#e96", &["rocksdb"]),
    ("protobuf", "#dd7", &["prost::", "conclave_wire::", "range_encoder"]),
    ("HTTP/2", "#7cc", &["conclave_http2::", "server::pings"]),
    ("raft", "#e9c", &["raft::", "::peer::"]),
    ("log", "#c9e", &["replica::log", "storage::fs", "stages::log"]),
    ("watch", "#9d7", &["::watch::"]),
    ("apply and read", "#fc7", &["::state::", "::mvcc::", "::engine::", "conclave_disk::", "stages::apply"]),
    ("handlers and runtime", "#ad9", &["conclave_", "tokio::"]),
];
const UNKNOWN: &str = "other";

fn part(function: &str) -> Option<(&'static str, &'static str)> {
    let found = PARTS.iter().find(|(.., words)| words.iter().any(|word| function.contains(word)));
    found.map(|(name, colour, _)| (*name, *colour))
}

/// Returns `perf script` output: each sample's thread and functions, innermost first.
fn record(target: &Target<'_>, load: Load, seconds: u32) -> Result<String> {
    let (file, pids) = (tempfile::tempdir()?, target.servers.iter().map(|server| server.pid().to_string()));
    let file = file.path().join("perf.data");
    let mut perf = Command::new("perf");
    perf.args(["record", "--quiet", "--event=cpu-clock", "--freq=999", "--call-graph=dwarf,32768", "--mmap-pages=32M"]);
    perf.args(["--no-buildid-cache", "--pid", &pids.collect::<Vec<_>>().join(",")]).arg("--output").arg(&file);
    // `perf` records until the stdin of `cat` closes.
    let mut perf = perf.args(["--", "cat"]).stdin(Stdio::piped()).spawn().context("perf (Debian: linux-perf)")?;
    let measured = measure(target, load, None, seconds);
    ensure!(perf.wait()?.success(), "perf cannot profile the kernel: run as root, or lower kernel.perf_event_paranoid");
    measured?;
    let script =
        Command::new("perf").args(["script", "--no-inline", "--fields=comm,ip,sym", "--input"]).arg(&file).output()?;
    ensure!(script.status.success(), "perf script: {}", String::from_utf8_lossy(&script.stderr));
    Ok(String::from_utf8_lossy(&script.stdout).into_owned())
}

/// Returns each part's share and the flame graph.
fn fold(script: &str) -> (BTreeMap<&'static str, f64>, Flame<'_>) {
    let (mut shares, mut flame) = (BTreeMap::new(), Flame::default());
    let samples: Vec<_> = script.split("\n\n").filter(|sample| !sample.trim().is_empty()).collect();
    for sample in &samples {
        let mut lines = sample.trim().lines().map(str::trim);
        let thread = lines.next().unwrap_or_default().trim_end_matches(|c: char| c == '-' || c.is_ascii_digit());
        let functions: Vec<_> = lines.filter_map(|line| Some(line.split_once(' ')?.1)).collect();
        let known = functions.iter().find_map(|function| part(function));
        *shares.entry(known.map_or(UNKNOWN, |(name, _)| name)).or_default() += 1.0 / samples.len() as f64;
        let displayed = functions.iter().rev().filter(|function| !is_noise(function));
        let coloured = displayed.scan("#eee", |colour, function| {
            *colour = part(function).map_or(*colour, |(_, own)| own);
            Some((*function, *colour))
        });
        flame.add([(thread, "#eee")].into_iter().chain(coloured));
    }
    (shares, flame)
}

/// Returns whether a frame only adds noise to the flame graph.
fn is_noise(function: &str) -> bool {
    ["std::", "core::", "<core::", "[unknown]", "start_thread", "__clone", "clone3"]
        .iter()
        .any(|start| function.starts_with(start))
}

fn floors_of([alone, many]: &[Sample; 2], put: &Sample) -> Result<Value> {
    let (sync_ms, sync_us) = floors::fdatasync(PUT.value as usize)?;
    Ok(json!([
        { "name": "health check, 1 client", "cpu_us": alone.server_cpu_us, "p50_ms": alone.p50_ms },
        { "name": "health check, 64 clients", "cpu_us": many.server_cpu_us },
        { "name": "256 B write and fdatasync", "cpu_us": sync_us, "p50_ms": sync_ms },
        { "name": "put in plain RocksDB, batches of 32", "cpu_us": floors::rocksdb(PUT.value as usize, 32)? },
        { "name": "put in Conclave, 1 client", "p50_ms": put.p50_ms },
    ]))
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Seconds of each load.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    /// Write flame graphs of a put, a get and a watch event to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    flame_graphs: Option<PathBuf>,
}

pub(super) fn report(plan: &Plan) -> Result<()> {
    tables::print("profile", &run(plan.seconds, plan.flame_graphs.as_deref())?)
}

/// Returns the profile as JSON. Writes flame graphs to `graph_dir`, if it is set.
///
/// # Errors
/// Fails if a member or `perf` fails.
fn run(seconds: u32, graph_dir: Option<&Path>) -> Result<Value> {
    let mut columns = Vec::new();
    for (head, report, members, load) in COLUMNS {
        let cluster = Cluster::unproxied(Kind::Conclave, members, vec![LARGE_QUOTA.to_owned()])?;
        let servers = cluster.members.iter().filter_map(|member| member.server.as_ref()).collect();
        let target = Target { servers, endpoints: cluster.urls() };
        let (sample, script) = (measure(&target, load, None, seconds)?, record(&target, load, seconds)?);
        let (shares, flame) = fold(&script);
        if let Some((dir, name)) = graph_dir.zip(report) {
            fs::create_dir_all(dir)?;
            fs::write(dir.join(format!("flame-{name}.svg")), flame.svg(head))?;
        }
        eprintln!("{head}: {} µs", digits(sample.server_cpu_us));
        columns.push((sample, shares));
    }
    let mut parts = Vec::new();
    for name in PARTS.iter().map(|(name, ..)| *name).chain([UNKNOWN]) {
        let cpu_us = columns.iter().map(|(sample, shares)| sample.server_cpu_us * shares.get(name).unwrap_or(&0.0));
        parts.push(json!({ "name": name, "cpu_us": cpu_us.collect::<Vec<_>>() }));
    }
    let totals: Vec<_> = columns.iter().map(|(sample, _)| sample.server_cpu_us).collect();
    parts.push(json!({ "name": "total", "cpu_us": totals }));
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let echo = |clients| measure(&Target::of(&server), Load { clients, ..ECHO }, None, seconds);
    let floors = floors_of(&[echo(1)?, echo(64)?], &columns[0].0)?;
    Ok(json!({ "loads": COLUMNS.map(|(head, ..)| head), "parts": parts, "floors": floors }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_attributed_to_its_innermost_known_function() {
        let of_raft = "api-0 \n\t 1f memcpy\n\t 2f raft::Raft::step\n\t 3f conclave_node::handle::mailbox::poll\n\n";
        let script = of_raft.repeat(2)
            + "apply \n\t 4f rocksdb::MemTable::Add\n\t 5f conclave_state::state::apply\n\nlog \n\t 6f x\n\n";
        let (shares, flame) = fold(&script);
        assert_eq!(shares, [("raft", 0.5), ("RocksDB", 0.25), (UNKNOWN, 0.25)].into());
        assert!(flame.svg("").contains("<title>raft::Raft::step: 50.0 %</title>"));
    }
}
