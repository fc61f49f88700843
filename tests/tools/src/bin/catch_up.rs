//! `make catchup`: measures client latency while a member catches up from the log or a snapshot.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    catch_up::{Case, Plan, markdown, run},
    write,
};

#[derive(Debug, Parser)]
#[command(about = "Measures puts while a member that was away catches up")]
struct Args {
    /// Number of entries that the member misses.
    #[arg(long, default_value_t = 1_000_000)]
    entries: u64,
    /// Snapshot size in megabytes.
    #[arg(long, default_value_t = 300)]
    state_mb: u64,
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// `log` or `archive`; both if absent.
    #[arg(long)]
    only: Option<String>,
    /// Fail if p99 latency exceeds the baseline by this factor.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
    /// Directory for the JSON and the table; by default no files are written.
    #[arg(long)]
    out: Option<PathBuf>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    bench::must_be_measurable()?;
    let cases = match args.only.as_deref() {
        None => vec![Case::Log, Case::Archive],
        Some("log") => vec![Case::Log],
        Some("archive") => vec![Case::Archive],
        Some(other) => bail!("--only {other}: log or archive"),
    };
    let (entries, state_mb, rounds) = (args.entries, args.state_mb, args.rounds);
    let result = run(&Plan { entries, state_mb, rounds, cases })?;
    println!("{}", markdown(&result));
    if let Some(folder) = args.out {
        write(&result, &markdown(&result), &folder, "catch-up")?;
    }
    for case in result["cases"].as_array().into_iter().flatten() {
        let ratio = case["p99_ratio_median"].as_f64().unwrap_or(f64::INFINITY);
        ensure!(ratio <= args.most, "{}: p99 is {ratio:.2} times the quiet one", case["case"]);
    }
    Ok(())
}
