//! `make changes`: measures client latency during leadership transfer, member addition and backup.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        changes::{CASES, Plan, markdown, run},
        write,
    },
    process::Kind,
};

#[derive(Debug, Parser)]
#[command(about = "Measures puts while leadership moves, a new member receives a snapshot, and a backup is taken")]
struct Args {
    /// How often leadership is moved.
    #[arg(long, default_value_t = 100)]
    moves: usize,
    /// Size of the state that is copied, in megabytes.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// 100 puts and 900 gets a second, instead of puts at a quarter of the peak.
    #[arg(long, conflicts_with = "etcd")]
    mixed: bool,
    /// Seconds per baseline measurement; should match the duration of a copy.
    #[arg(long, default_value_t = 50)]
    seconds: u32,
    /// Directory for backups and a separately stored new member. The default is in memory, to avoid the disk that the
    /// three members share.
    #[arg(long, default_value = "/dev/shm")]
    backup_to: PathBuf,
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Cases to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = CASES)]
    only: Vec<String>,
    /// Measure etcd instead, without enforcing limits.
    #[arg(long)]
    etcd: bool,
    /// Fail if the p99 write gap during transfers exceeds this many milliseconds.
    #[arg(long, default_value_t = 300.0)]
    gap_ms: f64,
    /// Fail if a copy raises p99 put latency above the baseline by this factor.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
    /// Fail if a copy takes more than this many seconds.
    #[arg(long, default_value_t = 60.0)]
    copy_s: f64,
    /// Directory for the JSON and the table; by default no files are written.
    #[arg(long)]
    out: Option<PathBuf>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    bench::must_be_measurable()?;
    let kind = if args.etcd { Kind::Etcd } else { Kind::Conclave };
    let Args { moves, state_mb, mixed, seconds, rounds, backup_to, .. } = args;
    let result = run(&Plan { kind, moves, state_mb, mixed, seconds, rounds, backup_to, only: args.only })?;
    println!("{}", markdown(&result));
    if let Some(folder) = args.out {
        let name = match (args.etcd, mixed) {
            (true, _) => "changes-etcd",
            (_, true) => "changes-mixed",
            _ => "changes",
        };
        write(&result, &markdown(&result), &folder, name)?;
    }
    if args.etcd {
        return Ok(());
    }
    if let Some(gap) = result["moves"]["gap_p99_ms"].as_f64() {
        ensure!(gap <= args.gap_ms, "p99 of the gaps of moves is {gap:.0} ms");
    }
    // A mirror is an ordinary client, so no limit applies to it.
    for case in result["copies"].as_array().into_iter().flatten().filter(|case| case["case"] != "mirror") {
        let (name, number) = (&case["case"], |field: &str| case[field].as_f64().unwrap_or(f64::INFINITY));
        let (ratio, took) = (number("p99_ratio_median"), number("took_s_median"));
        ensure!(ratio <= args.most, "{name}: p99 is {ratio:.2} times the quiet one");
        ensure!(took <= args.copy_s, "{name}: it took {took:.0} s");
    }
    Ok(())
}
