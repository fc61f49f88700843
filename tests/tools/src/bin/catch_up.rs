//! `make catchup`: benchmarks a follower that catches up from the log or from a snapshot.

use anyhow::{Result, bail, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    catch_up::{Case, Plan, run},
    results::Output,
};

#[derive(Debug, Parser)]
#[command(about = "Measures put latency while a lagging follower catches up")]
struct Args {
    /// Entries that the follower misses.
    #[arg(long, default_value_t = 1_000_000)]
    entries: u64,
    /// Size of the snapshot, in megabytes.
    #[arg(long, default_value_t = 300)]
    state_mb: u64,
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// `log` or `archive`; both if absent.
    #[arg(long)]
    only: Option<String>,
    /// Fail if the p99 exceeds this multiple of the baseline.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
    #[command(flatten)]
    out: Output,
}

fn main() -> Result<()> {
    let args = Args::parse();
    bench::must_be_measurable()?;
    let cases = match args.only.as_deref() {
        None => vec![Case::Log, Case::Snapshot],
        Some("log") => vec![Case::Log],
        Some("archive") => vec![Case::Snapshot],
        Some(other) => bail!("--only {other}: log or archive"),
    };
    let (entries, state_mb, rounds) = (args.entries, args.state_mb, args.rounds);
    let result = run(&Plan { entries, state_mb, rounds, cases })?;
    args.out.report("catch-up", &result)?;
    for case in result["cases"].as_array().into_iter().flatten() {
        let ratio = case["p99_ratio_median"].as_f64().unwrap_or(f64::INFINITY);
        ensure!(ratio <= args.most, "{}: p99 is {ratio:.2} times the baseline", case["case"]);
    }
    Ok(())
}
