//! `make changes`: benchmarks maintenance operations under load.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        changes::{CASES, Plan, run},
        results::Output,
    },
    process::Kind,
};

#[derive(Debug, Parser)]
#[command(about = "Measures put latency during leadership transfer, member addition, backup and compaction")]
struct Args {
    /// Number of leadership transfers.
    #[arg(long, default_value_t = 100)]
    moves: usize,
    /// Size of the state that is copied, in megabytes.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// 100 puts and 900 gets a second, instead of puts at a quarter of the peak.
    #[arg(long, conflicts_with = "etcd")]
    mixed: bool,
    /// Seconds per baseline measurement. Use about the duration of a copy.
    #[arg(long, default_value_t = 50)]
    seconds: u32,
    /// Directory for backups and for the member of `add-isolated`. Keep it off the members' disk.
    #[arg(long, default_value = "/dev/shm")]
    backup_to: PathBuf,
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Cases to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = CASES)]
    only: Vec<String>,
    /// Measure etcd instead, without checking the limits.
    #[arg(long)]
    etcd: bool,
    /// Fail if the p99 write gap of a leadership transfer exceeds this many ms.
    #[arg(long, default_value_t = 300.0)]
    gap_ms: f64,
    /// Fail if the p99 of puts during a copy exceeds this multiple of the baseline.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
    /// Fail if a copy takes more seconds than this.
    #[arg(long, default_value_t = 60.0)]
    copy_s: f64,
    #[command(flatten)]
    out: Output,
}

fn main() -> Result<()> {
    let args = Args::parse();
    bench::must_be_measurable()?;
    let kind = if args.etcd { Kind::Etcd } else { Kind::Conclave };
    let Args { moves, state_mb, mixed, seconds, rounds, backup_to, .. } = args;
    let result = run(&Plan { kind, moves, state_mb, mixed, seconds, rounds, backup_to, only: args.only })?;
    let name = match (args.etcd, mixed) {
        (true, _) => "changes-etcd",
        (_, true) => "changes-mixed",
        _ => "changes",
    };
    args.out.report(name, &result)?;
    if args.etcd {
        return Ok(());
    }
    if let Some(gap) = result["moves"]["gap_p99_ms"].as_f64() {
        ensure!(gap <= args.gap_ms, "the p99 write gap of leadership transfers is {gap:.0} ms");
    }
    // A mirror is an ordinary client, so it is not throttled.
    for case in result["copies"].as_array().into_iter().flatten().filter(|case| case["case"] != "mirror") {
        let (name, number) = (&case["case"], |field: &str| case[field].as_f64().unwrap_or(f64::INFINITY));
        let (ratio, elapsed) = (number("p99_ratio_median"), number("took_s_median"));
        ensure!(ratio <= args.most, "{name}: p99 is {ratio:.2} times the baseline");
        ensure!(elapsed <= args.copy_s, "{name}: it took {elapsed:.0} s");
    }
    Ok(())
}
