//! Breaks down CPU time per request with `perf`, and compares it with lower bounds.
//!
//! Recording stacks costs CPU, so each load runs twice: once for the total and once for the breakdown.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, Options, Server},
};

use super::{
    LARGE_QUOTA, floors,
    one::{ECHO, FAN_OUT, GET, PUT},
    report::Report,
    sample::{Load, Target, load, measure},
};

/// Column header, optional name of a file of stacks, member count and load.
const COLUMNS: [(&str, Option<&str>, usize, Load); 7] = [
    ("put, 1 client", None, 1, Load { clients: 1, ..PUT }),
    ("put, 64", Some("put"), 1, PUT),
    ("put, 1,000", None, 1, Load { clients: 1_000, ..PUT }),
    ("put, 64, three members", None, 3, PUT),
    ("get, 64", Some("get"), 1, GET),
    ("event, 1,000 watchers", Some("event"), 1, FAN_OUT),
    ("list of 10,000", None, 1, load("list-all", 4, 10_000, 1_024)),
];

/// Name and function name patterns. A sample is attributed to its innermost matching function.
const PARTS: [(&str, &[&str]); 12] = [
    ("kernel: sleeping and waking", &["__schedule", "try_to_wake_up", "futex", "epoll_wait", "eventfd"]),
    ("kernel: sockets", &["tcp_", "sock_", "sys_sendto", "sys_recvfrom"]),
    (
        "kernel: files and syncs",
        &["sys_pwrite", "sys_pread", "sys_write", "sys_fdatasync", "sys_fsync", "sys_sync_file"],
    ),
    ("kernel: page faults", &["page_fault"]),
    ("RocksDB", &["rocksdb"]),
    ("protobuf", &["prost::", "conclave_wire::", "range_encoder"]),
    ("HTTP/2", &["conclave_http2::", "connection::pings"]),
    ("raft", &["raft::", "::peer::"]),
    ("log", &["replica::log", "storage::fs", "stages::log"]),
    ("watch", &["::watch::"]),
    ("apply and read", &["::state::", "::mvcc::", "::engine::", "conclave_disk::", "stages::apply"]),
    ("handlers and runtime", &["conclave_", "tokio::"]),
];
const UNKNOWN: &str = "other";

fn part(function: &str) -> Option<&'static str> {
    PARTS.iter().find(|(_, words)| words.iter().any(|word| function.contains(word))).map(|(name, _)| *name)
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

/// Returns each part's share, and the folded stacks: a line `thread;outer;inner samples` for each.
fn fold(script: &str) -> (BTreeMap<&'static str, f64>, String) {
    let mut shares = BTreeMap::new();
    let mut stacks = BTreeMap::<String, usize>::new();
    let samples: Vec<_> = script.split("\n\n").filter(|sample| !sample.trim().is_empty()).collect();
    for sample in &samples {
        let mut lines = sample.trim().lines().map(str::trim);
        let thread = lines.next().unwrap_or_default().trim_end_matches(|c: char| c == '-' || c.is_ascii_digit());
        let functions: Vec<_> = lines.filter_map(|line| Some(line.split_once(' ')?.1)).collect();
        let known = functions.iter().find_map(|function| part(function));
        *shares.entry(known.unwrap_or(UNKNOWN)).or_default() += 1.0 / samples.len() as f64;
        let displayed = functions.iter().rev().filter(|function| !is_noise(function));
        // The name of an array type contains the separator.
        let stack = displayed.fold(thread.to_owned(), |stack, function| stack + ";" + &function.replace(';', ","));
        *stacks.entry(stack).or_default() += 1;
    }
    (shares, stacks.iter().map(|(stack, samples)| format!("{stack} {samples}\n")).collect())
}

/// Returns whether a frame only adds noise to a flame graph.
fn is_noise(function: &str) -> bool {
    ["std::", "core::", "<core::", "[unknown]", "start_thread", "__clone", "clone3"]
        .iter()
        .any(|start| function.starts_with(start))
}

fn report_floors(seconds: u32) -> Result<()> {
    let mut report = Report::default();
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let echo = |clients| measure(&Target::of(&server), Load { clients, ..ECHO }, None, seconds);
    let alone = echo(1)?;
    let (sync_ms, sync_us) = floors::fdatasync(PUT.value as usize)?;

    let cpu = report.add_column("CPU, µs");
    cpu.add("health check, 1 client", alone.server_cpu_us);
    cpu.add("health check, 64 clients", echo(64)?.server_cpu_us);
    cpu.add("256 B write and fdatasync", sync_us);
    cpu.add("put in plain RocksDB, batches of 32", floors::rocksdb(PUT.value as usize, 32)?);

    let latency = report.add_column("p50, ms");
    latency.add("health check, 1 client", alone.p50_ms);
    latency.add("256 B write and fdatasync", sync_ms);
    report.finish("lower bounds")
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Seconds of each load.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    /// Write folded stacks of a put, a get and a watch event to this directory, for a flame graph viewer.
    #[arg(long, value_name = "DIRECTORY")]
    flame_graphs: Option<PathBuf>,
}

pub(super) fn report(plan: &Plan) -> Result<()> {
    let mut report = Report::default();
    for (head, file_name, members, load) in COLUMNS {
        let cluster = Cluster::unproxied(Kind::Conclave, members, vec![LARGE_QUOTA.to_owned()])?;
        let target = Target::all(&cluster);
        let sample = measure(&target, load, None, plan.seconds)?;
        let (shares, stacks) = fold(&record(&target, load, plan.seconds)?);
        if let Some((dir, name)) = plan.flame_graphs.as_ref().zip(file_name) {
            fs::create_dir_all(dir)?;
            fs::write(dir.join(format!("flame-{name}.folded")), stacks)?;
        }

        let column = report.add_column(head);
        for name in PARTS.iter().map(|(name, _)| *name).chain([UNKNOWN]) {
            column.add(name, sample.server_cpu_us * shares.get(name).unwrap_or(&0.0));
        }
        column.add("total", sample.server_cpu_us);
        column.add("latency p50, ms", sample.p50_ms);
    }
    report.finish("profile, CPU µs/op")?;
    report_floors(plan.seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_attributed_to_its_innermost_known_function() {
        let of_raft = "api-0 \n\t 1f memcpy\n\t 2f raft::Raft::step\n\t 3f conclave_node::handle::mailbox::poll\n\n";
        let script = of_raft.repeat(2)
            + "apply \n\t 4f rocksdb::MemTable::Add\n\t 5f conclave_state::state::apply\n\nlog \n\t 6f x\n\n";
        let (shares, stacks) = fold(&script);
        assert_eq!(shares, [("raft", 0.5), ("RocksDB", 0.25), (UNKNOWN, 0.25)].into());
        assert_eq!(stacks.lines().next(), Some("api;conclave_node::handle::mailbox::poll;raft::Raft::step;memcpy 2"));
    }
}
