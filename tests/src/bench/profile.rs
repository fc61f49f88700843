//! Breaks down CPU time per request with `perf`, and compares it with lower bounds.
//!
//! Recording stacks costs CPU, so each load runs twice: once for the total and once for the breakdown.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use super::{
    ROOMY, commit,
    flame::Flame,
    floors, machine,
    one::{ECHO, FAN_OUT, GET, PUT},
    report::digits,
    sample::{Load, Sample, Target, load, measure},
};
use crate::{
    cluster::Cluster,
    process::{Kind, Options, Server},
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
    ("protobuf", "#dd7", &["prost::", "conclave_proto::", "api::encode"]),
    ("HTTP/2", "#7cc", &["conclave_http2::", "server::pings"]),
    ("raft", "#e9c", &["raft::", "node::drive", "node::core", "raft_thread", "::peer::"]),
    ("log", "#c9e", &["node::log"]),
    ("watch", "#9d7", &["::watch::"]),
    ("apply, and reading", "#fc7", &["::state::", "::mvcc::", "::engine::", "apply_thread"]),
    ("handlers and runtime", "#ad9", &["conclave_server::", "tokio::"]),
];
const UNKNOWN: &str = "not told";
/// Delimits the generated section of `performance.md`.
const MARK: &str = "<!-- make profile -->\n";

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
    ensure!(perf.wait()?.success(), "perf may not look into the kernel: be root, or lower kernel.perf_event_paranoid");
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
        let shown = functions.iter().rev().filter(|function| !is_plumbing(function));
        let coloured = shown.scan("#eee", |colour, function| {
            *colour = part(function).map_or(*colour, |(_, own)| own);
            Some((*function, *colour))
        });
        flame.add([(thread, "#eee")].into_iter().chain(coloured));
    }
    (shares, flame)
}

/// Returns whether a frame only adds noise to the flame graph.
fn is_plumbing(function: &str) -> bool {
    ["std::", "core::", "<core::", "[unknown]", "start_thread", "__clone", "clone3"]
        .iter()
        .any(|start| function.starts_with(start))
}

fn floors_of(echoes: &[Sample; 2], put: &Sample) -> Result<String> {
    let ((sync_ms, sync_us), [alone, many]) = (floors::fdatasync(PUT.value as usize)?, echoes);
    let (rocksdb, least_ms) = (floors::rocksdb(PUT.value as usize, 32)?, sync_ms + alone.p50_ms);
    Ok(format!(
        "| floor | CPU µs | p50 ms |\n|---|--:|--:|\n\
         | echo on the same gRPC stack (a health check), 1 client | {:.1} | {:.3} |\n\
         | the same, 64 clients | {:.1} | |\n\
         | a write of 256 B and its `fdatasync`, in a loop | {sync_us:.1} | {sync_ms:.3} |\n\
         | a put's records to RocksDB as it comes, 32 in a batch, flushed | {rocksdb:.1} | |\n\n\
         A put of one client takes {:.3} ms: **{:.1}** times one sync and one echo.\n",
        alone.server_cpu_us,
        alone.p50_ms,
        many.server_cpu_us,
        put.p50_ms,
        put.p50_ms / least_ms,
    ))
}

/// Returns the profile tables. If `docs` is set, also writes them to `performance.md` and the flame graphs to
/// `benchmarks`.
///
/// # Errors
/// Fails if a member or `perf` fails.
pub fn run(seconds: u32, docs: Option<&Path>) -> Result<String> {
    let mut columns = Vec::new();
    for (head, picture, members, load) in COLUMNS {
        let cluster = Cluster::unproxied(Kind::Conclave, members, vec![ROOMY.to_owned()])?;
        let servers = cluster.members.iter().filter_map(|member| member.server.as_ref()).collect();
        let target = Target { servers, endpoints: cluster.urls() };
        let (sample, script) = (measure(&target, load, None, seconds)?, record(&target, load, seconds)?);
        let (shares, flame) = fold(&script);
        if let Some((docs, name)) = docs.zip(picture) {
            fs::write(docs.join(format!("benchmarks/flame-{name}.svg")), flame.svg(head))?;
        }
        eprintln!("{head}: {} µs", digits(sample.server_cpu_us));
        columns.push((sample, shares));
    }
    let mut out = format!(
        "Commit {}, {}. CPU µs of the server for one operation; values have 256 B, in the list 1 KiB.\n\n| | {} |\n|---|{}\n",
        commit(),
        machine(),
        COLUMNS.map(|(head, ..)| head).join(" | "),
        "--:|".repeat(COLUMNS.len()),
    );
    for name in PARTS.iter().map(|(name, ..)| *name).chain([UNKNOWN]) {
        let cell = |(sample, shares): &(Sample, BTreeMap<_, f64>)| {
            digits(sample.server_cpu_us * shares.get(name).unwrap_or(&0.0))
        };
        let _ = writeln!(out, "| {name} | {} |", columns.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
    let all: Vec<_> = columns.iter().map(|(sample, _)| format!("**{}**", digits(sample.server_cpu_us))).collect();
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let echo = |clients| measure(&Target::of(&server), Load { clients, ..ECHO }, None, seconds);
    let _ = write!(out, "| **all** | {} |\n\n{}", all.join(" | "), floors_of(&[echo(1)?, echo(64)?], &columns[0].0)?);
    if let Some(page) = docs.map(|docs| docs.join("performance.md")) {
        let text = fs::read_to_string(&page)?;
        let [before, _, after] = text.split(MARK).collect::<Vec<_>>()[..] else { anyhow::bail!("no two of {MARK}") };
        fs::write(page, [before, &out, after].join(MARK))?;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_attributed_to_its_innermost_known_function() {
        let of_raft = "api-0 \n\t 1f memcpy\n\t 2f raft::Raft::step\n\t 3f conclave_server::node::mailbox::poll\n\n";
        let script = of_raft.repeat(2)
            + "apply \n\t 4f rocksdb::MemTable::Add\n\t 5f conclave_server::state::apply\n\nlog \n\t 6f x\n\n";
        let (shares, flame) = fold(&script);
        assert_eq!(shares, [("raft", 0.5), ("RocksDB", 0.25), (UNKNOWN, 0.25)].into());
        assert!(flame.svg("").contains("<title>raft::Raft::step: 50.0 %</title>"));
    }
}
