//! Measures the resources of all processes, and records them in `samples.csv`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Write,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use conclave_tests::{
    http1::send_request,
    pki::{self, Issued},
};
use tokio::time::{MissedTickBehavior, interval};

use crate::deployment::{BACKUP_DIR, Deployment, MEMBERS};

/// It divides no period of the test, so samples fall into all phases of the load, compactions and backups.
const INTERVAL: Duration = Duration::from_millis(1_730);
const MIB: f64 = 1_048_576.0;
/// The size at which a small store starts a new RocksDB manifest.
const MAX_MANIFEST_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An amount that must not grow.
    Level,
    /// A running total, whose increase per operation must not grow.
    Cost,
    /// An amount that only helps to explain another.
    Detail,
    /// The CPU time of a fixed job. It shows how much other work on the host slows every process.
    Reference,
}

pub(crate) struct Reading {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) value: f64,
}

pub(crate) struct Sample {
    /// The leases, watches, locks and registrations so far. Each stands for a fixed number of requests.
    pub(crate) operations: u64,
    /// In the same order in every sample.
    pub(crate) readings: Vec<Reading>,
}

pub(crate) async fn collect(deployment: &Deployment, length: Duration) -> Result<Vec<Sample>> {
    let path = deployment.cluster.dir().join("samples.csv");
    let mut file = File::create(&path)?;
    println!("Sampling for {length:?} into {}", path.display());

    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let started = Instant::now();
    let mut samples = Vec::new();
    while started.elapsed() < length {
        ticker.tick().await;
        let sample = take(deployment).await?;
        let row = |cell: fn(&Reading) -> String| sample.readings.iter().map(cell).collect::<Vec<_>>().join(",");
        if samples.is_empty() {
            writeln!(file, "seconds,operations,{}", row(|reading| reading.name.clone()))?;
        }
        let values = row(|reading| format!("{:.2}", reading.value));
        writeln!(file, "{},{},{values}", started.elapsed().as_secs(), sample.operations)?;
        samples.push(sample);
    }
    Ok(samples)
}

async fn take(deployment: &Deployment) -> Result<Sample> {
    let operations = deployment.application.counts()?.iter().sum();

    let mut readings = of_members(deployment).await?;
    readings.extend(of_process("application", deployment.application.pid())?);
    readings.extend(of_process("backup", deployment.backups.pid())?);
    let value = disk_bytes(&deployment.cluster.dir().join(BACKUP_DIR)) as f64 / MIB;
    readings.push(Reading { name: "backup disk (MiB)".to_owned(), kind: Kind::Level, value });
    readings.push(Reading { name: "fixed job CPU (µs)".to_owned(), kind: Kind::Reference, value: time_fixed_job()? });
    Ok(Sample { operations, readings })
}

/// The members take turns to lead, so they are compared over time by their mean and their maximum.
async fn of_members(deployment: &Deployment) -> Result<Vec<Reading>> {
    let mut members: Vec<Vec<Reading>> = Vec::new();
    for n in 0..MEMBERS {
        members.push(of_member(deployment, n).await?);
    }

    let mut readings = Vec::new();
    for (column, Reading { name, kind, .. }) in members[0].iter().enumerate() {
        let values = || members.iter().map(|member| member[column].value);
        readings.push(Reading { name: name.clone(), kind: *kind, value: values().sum::<f64>() / MEMBERS as f64 });
        if *kind == Kind::Level {
            let value = values().fold(0.0, f64::max);
            readings.push(Reading { name: format!("highest {name}"), kind: *kind, value });
        }
    }
    Ok(readings)
}

async fn of_member(deployment: &Deployment, n: usize) -> Result<Vec<Reading>> {
    let cluster = &deployment.cluster;
    let member = &cluster.members[n];
    let connection = pki::open(member.client, Some(&Issued::from_file(&cluster.dir().join("root.pem"))))?;
    // The member may be paused, and this thread must stay free to resume it.
    let page = tokio::task::spawn_blocking(|| send_request(connection, "GET", "/metrics", &[], "")?.text()).await??;
    let series: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).collect();
    let mebibytes = |name: &str| -> Result<f64> {
        let value = series.iter().find_map(|line| line.strip_prefix(name)).with_context(|| format!("no {name}"))?;
        Ok(value.trim().parse::<f64>()? / MIB)
    };

    let more = [
        ("disk (MiB)", Kind::Level, disk_bytes(&member.data_dir) as f64 / MIB),
        ("metric series", Kind::Level, series.len() as f64),
        ("store (MiB)", Kind::Detail, mebibytes("conclave_store_disk_bytes")?),
        ("block cache (MiB)", Kind::Detail, mebibytes("conclave_store_block_cache_bytes")?),
        ("memtables (MiB)", Kind::Detail, mebibytes("conclave_store_memtable_bytes")?),
        ("value cache (MiB)", Kind::Detail, mebibytes("conclave_store_value_cache_bytes")?),
    ];
    let mut readings = Vec::from(of_process("member", cluster.server(n)?.pid())?);
    readings.extend(more.map(|(name, kind, value)| Reading { name: format!("member {name}"), kind, value }));
    Ok(readings)
}

fn of_process(process: &str, pid: u32) -> Result<[Reading; 3]> {
    // The pages of the program are left out. They would hide a leak in a larger total.
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    let kibibytes: f64 = memory.with_context(|| format!("the {process} process has ended"))?.trim().parse()?;
    let readings = [
        ("memory (MiB)", Kind::Level, kibibytes / 1024.0),
        ("descriptors", Kind::Level, fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64),
        ("CPU (µs)", Kind::Cost, conclave_tests::process::cpu_seconds(pid)? * 1e6),
    ];
    Ok(readings.map(|(name, kind, value)| Reading { name: format!("{process} {name}"), kind, value }))
}

fn time_fixed_job() -> Result<f64> {
    let thread_ns = || -> Result<f64> {
        // The scheduler updates its count only when it runs.
        std::thread::yield_now();
        let counts = fs::read_to_string("/proc/thread-self/schedstat")?;
        Ok(counts.split(' ').next().unwrap_or_default().parse::<f64>()?)
    };
    let before = thread_ns()?;
    std::hint::black_box((0..5_000_u32).map(|n| n.reverse_bits().to_string()).collect::<BTreeSet<String>>());
    Ok((thread_ns()? - before) / 1e3)
}

/// Leaves out the ballast, whose size follows the free space, and files that are deleted meanwhile.
///
/// A manifest counts as full. It takes longer than a quarter of the run to fill, so its phase would decide the verdict.
fn disk_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.file_name() != "ballast");
    let bytes = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        if metadata.is_dir() {
            return Some(disk_bytes(&entry.path()));
        }
        let is_manifest = entry.file_name().to_string_lossy().starts_with("MANIFEST-");
        let min_bytes = if is_manifest { MAX_MANIFEST_BYTES } else { 0 };
        Some((metadata.blocks() * 512).max(min_bytes))
    };
    entries.filter_map(bytes).sum()
}
