//! `check`: performance checks with etcdctl's thresholds and output.
//!
//! `check perf` writes at a fixed rate for a minute, and compares throughput and latency with the thresholds. `check
//! datascale` writes a fixed number of keys, and reports how much one member's memory has grown. Both require an unused
//! prefix, and delete their keys at the end. `--load` selects a row of `PERF` or `DATASCALE`.

use std::time::Duration;

use bytes::Bytes;
use conclave_state::state;
use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient};

use super::{
    diagnose::{Page, metrics_endpoints},
    endpoint,
};
use crate::{
    cli::{Check, CheckRun, Globals},
    client::{Client, Deadline, Endpoint, Fault, METRICS, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    load::{self, Load, Pacer, Worker},
    print::{emit, quote, shell_word},
};

/// The loads of `check perf`: (name, writes per second, concurrent clients).
const PERF: [(&str, f64, usize); 4] =
    [("s", 150.0, 50), ("m", 1_000.0, 200), ("l", 8_000.0, 500), ("xl", 15_000.0, 1_000)];
/// The loads of `check datascale`: (name, keys to write, concurrent clients).
const DATASCALE: [(&str, u64, usize); 4] =
    [("s", 10_000, 50), ("m", 100_000, 200), ("l", 1_000_000, 500), ("xl", 3_000_000, 1_000)];
const PERF_KEY_BYTES: usize = 256;
const PERF_VALUE_BYTES: usize = 1024;
const DATASCALE_KEY_BYTES: usize = 512;
const DATASCALE_VALUE_BYTES: usize = 512;
const PERF_DURATION: Duration = Duration::from_secs(60);
/// More connections would use file descriptors without adding throughput.
const MAX_CONNECTIONS: usize = 200;
/// Timeout for compaction and defragmentation.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Fraction of the target write rate that must be exceeded.
const MIN_THROUGHPUT: f64 = 0.9;
const MAX_LATENCY_S: f64 = 0.5;
const MAX_DEVIATION_S: f64 = 0.1;

pub(super) async fn run(globals: &Globals, command: Check) -> Result<(), Failure> {
    match command {
        Check::Perf { run, prefix, .. } => perf(&Invocation::new(globals)?, &run, &prefix).await,
        Check::Datascale { run, prefix, metrics, .. } => {
            let metrics_urls = metrics_endpoints(&metrics.metrics_urls)?;
            datascale(&Invocation::new(globals)?, &run, &prefix, &metrics_urls).await
        }
    }
}

/// Looks up a load by its short or long name. Returns its write rate or key count, and its number of clients.
fn find_load<T: Copy>(all: [(&str, T, usize); 4], load: &str) -> Result<(T, usize), Failure> {
    let short = match load {
        "small" => "s",
        "medium" => "m",
        "large" => "l",
        "xLarge" => "xl",
        short => short,
    };
    let found = all.into_iter().find(|(name, ..)| *name == short);
    found.map(|(_, amount, clients)| (amount, clients)).ok_or_else(|| {
        Failure::new(code::BAD_FEATURE, format!("unknown load option {load}")).hint("--load is one of s, m, l and xl.")
    })
}

/// Writes a new key each time.
struct Writer {
    client: Client,
    prefix: String,
    key_size: usize,
    value: Bytes,
}

impl Writer {
    fn all(clients: Vec<Client>, prefix: &str, key_size: usize, value_size: usize) -> Vec<Self> {
        let value = Bytes::from(vec![0; value_size]);
        let writer = |client| Self { client, prefix: prefix.to_owned(), key_size, value: value.clone() };
        clients.into_iter().map(writer).collect()
    }
}

impl Worker for Writer {
    async fn send_one(&mut self) -> Result<(), Fault> {
        let key = format!("{}{:0size$x}", self.prefix, rand::random::<u64>(), size = self.key_size);
        let request = pb::PutRequest { key: key.into(), value: self.value.clone(), ..Default::default() };
        rpc!(self.client, Repeat::No, KvClient.put, request).map(drop)
    }
}

/// Fails if the prefix has keys, which the check would count and delete.
async fn require_empty_prefix(client: &mut Client, prefix: &str) -> Result<(), Failure> {
    let key = Bytes::from(prefix.to_owned());
    let request = pb::RangeRequest { range_end: state::prefix_end(&key), key, limit: 1, ..Default::default() };
    let response = rpc!(*client, Repeat::Yes, KvClient.range, request)?;
    if response.kvs.is_empty() {
        return Ok(());
    }
    let quoted = quote(prefix.as_bytes());
    let text =
        format!("prefix {quoted} has keys. Delete with 'etcdctl del --prefix {}' first", shell_word(prefix.as_bytes()));
    Err(Failure::new(code::INVALID_INPUT, text))
}

async fn perf(invocation: &Invocation, run: &CheckRun, prefix: &str) -> Result<(), Failure> {
    let (rate, client_count) = find_load(PERF, &run.load)?;
    let mut stop = Stop::new()?;
    let clients = load::connect_clients(invocation, client_count, client_count.min(MAX_CONNECTIONS)).await?;
    let mut client = clients[0].clone();
    require_empty_prefix(&mut client, prefix).await?;

    let writers = Writer::all(clients, prefix, PERF_KEY_BYTES, PERF_VALUE_BYTES);
    let load = load::run(Pacer::new(Some(rate), Some(PERF_DURATION), None), writers, &mut stop).await;
    let deleted = load::delete_prefix(&mut client, prefix.as_bytes()).await;
    let is_cleaned_up = deleted.is_ok();
    match deleted {
        Ok(revision) => compact_and_defragment(invocation, &mut client, run, revision).await?,
        Err(fault) => emit(format!("FAIL: Cleanup failed during key deletion: ERROR({})\n", fault.text()).as_bytes())?,
    }
    if load.stopped {
        return Err(if is_cleaned_up { interrupted() } else { Failure::silent(code::INTERRUPTED) });
    }

    let (text, passed) = evaluate(&load, rate, is_cleaned_up);
    emit(text.as_bytes())?;
    if passed { Ok(()) } else { Err(Failure::silent(code::ERROR)) }
}

fn interrupted() -> Failure {
    Failure::new(code::INTERRUPTED, "the check was interrupted; its keys were deleted")
}

/// Returns the report, and whether the check passed.
fn evaluate(load: &Load, rate: f64, is_cleaned_up: bool) -> (String, bool) {
    let mut text = errors(load);
    let per_second = load.per_second();
    let mut passed = text.is_empty() && is_cleaned_up;
    let mut report_check = |good: bool, pass: String, fail: String| {
        passed &= good;
        text += if good { &pass } else { &fail };
    };

    let rounded_up = per_second as u64 + 1;
    let slowest = load.service_time.max();
    let deviation = load.service_time.deviation();
    report_check(
        per_second / rate > MIN_THROUGHPUT,
        format!("PASS: Throughput is {rounded_up} writes/s\n"),
        format!("FAIL: Throughput too low: {rounded_up} writes/s\n"),
    );
    report_check(
        slowest <= MAX_LATENCY_S,
        format!("PASS: Slowest request took {slowest:.6}s\n"),
        format!("Slowest request took too long: {slowest:.6}s\n"),
    );
    report_check(
        deviation <= MAX_DEVIATION_S,
        format!("PASS: Stddev is {deviation:.6}s\n"),
        format!("Stddev too high: {deviation:.6}s\n"),
    );
    (text + if passed { "PASS\n" } else { "FAIL\n" }, passed)
}

/// Formats the errors, if any.
fn errors(load: &Load) -> String {
    let head = if load.errors.is_empty() { "" } else { "FAIL: too many errors\n" };
    let lines = load.errors.iter().map(|(error, count)| format!("FAIL: ERROR({error}) -> {count}\n"));
    head.to_owned() + &lines.collect::<String>()
}

/// Applies `--auto-compact` and `--auto-defrag`.
async fn compact_and_defragment(
    invocation: &Invocation,
    client: &mut Client,
    run: &CheckRun,
    revision: i64,
) -> Result<(), Failure> {
    if run.auto_compact {
        emit(format!("Compacting with revision {revision}\n").as_bytes())?;
        let request = pb::CompactionRequest { revision, physical: true };
        let deadline = Deadline::after(CLEANUP_TIMEOUT);
        rpc!(client, by deadline, Repeat::No, KvClient.compact, request)?;
        emit(format!("Compacted with revision {revision}\n").as_bytes())?;
    }
    if run.auto_defrag {
        for target in invocation.config.targets.clone() {
            let name = quote(target.text.as_bytes());
            emit(format!("Defragmenting {name}\n").as_bytes())?;
            let mut client = endpoint::member_client(invocation, target);
            let deadline = Deadline::after(CLEANUP_TIMEOUT);
            rpc!(client, by deadline, Repeat::No, MaintenanceClient.defragment, pb::DefragmentRequest {})?;
            emit(format!("Defragmented {name}\n").as_bytes())?;
        }
    }
    Ok(())
}

async fn datascale(
    invocation: &Invocation,
    run: &CheckRun,
    prefix: &str,
    metrics_endpoints: &[Endpoint],
) -> Result<(), Failure> {
    let (keys, client_count) = find_load(DATASCALE, &run.load)?;
    let mut stop = Stop::new()?;
    // Measure one member: the first metrics URL, or else the first endpoint.
    let endpoint = metrics_endpoints.first().unwrap_or(&invocation.config.targets[0]).clone();
    let clients = load::connect_clients(invocation, client_count, client_count.min(MAX_CONNECTIONS)).await?;
    let mut client = clients[0].clone();
    require_empty_prefix(&mut client, prefix).await?;

    let before = memory(invocation, &endpoint, "before").await?;
    let text = format!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, {client_count} concurrent \
         clients].\n"
    );
    emit(text.as_bytes())?;
    let writers = Writer::all(clients, prefix, DATASCALE_KEY_BYTES, DATASCALE_VALUE_BYTES);
    let load = load::run(Pacer::for_count(keys), writers, &mut stop).await;
    // Delete the keys even if this measurement fails.
    let after = memory(invocation, &endpoint, "after").await;
    let revision = load::delete_prefix(&mut client, prefix.as_bytes()).await?;
    if load.stopped {
        return Err(interrupted());
    }

    let used_mib = (after? - before) / f64::from(1 << 20);
    compact_and_defragment(invocation, &mut client, run, revision).await?;
    if !load.errors.is_empty() {
        emit(errors(&load).as_bytes())?;
        return Err(Failure::silent(code::ERROR));
    }
    emit(format!("PASS: Approximate system memory used : {used_mib:.2} MB.\n").as_bytes())
}

/// Returns the member's resident memory in bytes.
async fn memory(invocation: &Invocation, endpoint: &Endpoint, when: &str) -> Result<f64, Failure> {
    const NAME: &str = "process_resident_memory_bytes";
    let page = async { invocation.config.http_client(endpoint)?.get(METRICS).await };
    let reason = match page.await {
        Ok(response) => match Page::parse(&response.text).value(NAME) {
            Some(bytes) => return Ok(bytes),
            None => format!("could not find: {NAME}"),
        },
        Err(reason) => format!("fetch error: {reason}"),
    };
    emit(format!("{reason}\nFAIL: Could not read {NAME} {when} the put operations.\n").as_bytes())?;
    Err(Failure::silent(code::ERROR))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn load(count: u64, slowest: Duration) -> Load {
        let mut load = Load { seconds: 10.0, ..Default::default() };
        (1..count).for_each(|_| load.service_time.add(Duration::from_millis(2)));
        load.service_time.add(slowest);
        load
    }

    #[test]
    fn results_match_etcdctl() {
        let (text, passed) = evaluate(&load(1_500, Duration::from_millis(2)), 150.0, true);
        let expected = "PASS: Throughput is 151 writes/s\nPASS: Slowest request took 0.002000s\nPASS: Stddev is \
                        0.000000s\nPASS\n";
        assert_eq!((text.as_str(), passed), (expected, true));
        let mut bad = load(100, Duration::from_secs(9));
        bad.errors.insert("etcdserver: too many requests".to_owned(), 3);
        let (text, passed) = evaluate(&bad, 150.0, true);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[..2], ["FAIL: too many errors", "FAIL: ERROR(etcdserver: too many requests) -> 3"]);
        assert_eq!(lines[2..4], ["FAIL: Throughput too low: 11 writes/s", "Slowest request took too long: 9.000000s"]);
        assert!(lines[4].starts_with("Stddev too high: 0.89") && lines[5] == "FAIL" && !passed, "{text}");
    }

    #[test]
    fn a_check_that_leaves_its_keys_behind_fails() {
        let (text, passed) = evaluate(&load(1_500, Duration::from_millis(2)), 150.0, false);
        assert!(!passed && text.ends_with("\nFAIL\n"), "{text}");
    }

    #[test]
    fn loads_accept_short_and_long_names() {
        assert_eq!(find_load(PERF, "xLarge").unwrap(), (15_000.0, 1_000));
        assert_eq!(find_load(DATASCALE, "m").unwrap(), (100_000, 200));
        let rejected = find_load(PERF, "huge").unwrap_err();
        assert_eq!((rejected.code, rejected.text()), (code::BAD_FEATURE, "unknown load option huge"));
    }
}
