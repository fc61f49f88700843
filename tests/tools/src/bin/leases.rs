//! `make leases`: measures client latency while many leases expire together.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    leases::{Plan, markdown, run},
};

/// Limits on the time from first to last expiry, and on p99 latency relative to the baseline.
const MOST: [(&str, f64); 2] = [("all_gone_s", 3.0), ("ratio", 1.5)];

#[derive(Debug, Parser)]
#[command(about = "Measures how soon leases that run out at once are gone, and puts meanwhile")]
struct Args {
    #[arg(long, default_value_t = 100_000)]
    leases: i64,
    /// Lease TTL in seconds. Use more than twice the time to grant them all, or some are checkpointed.
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Order keys differently from their leases, as with random names. Writes a separate page.
    #[arg(long)]
    scattered: bool,
    /// Puts a second.
    #[arg(long, default_value_t = 500)]
    rate: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Rounds against etcd, each of which takes at least three minutes.
    #[arg(long, default_value_t = 1)]
    etcd_rounds: u32,
    /// Directory for the JSON and the table; by default no files are written.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { leases, ttl, scattered, rate, rounds, etcd_rounds, out } = Args::parse();
    bench::must_be_measurable()?;
    let result = run(&Plan { leases, ttl, scattered, rate, rounds, etcd_rounds }).await?;
    println!("{}", markdown(&result));
    let page = if scattered { "leases-scattered" } else { "leases" };
    out.iter().try_for_each(|folder| bench::write(&result, &markdown(&result), folder, page))?;
    let ours = &result["servers"][0];
    ensure!(MOST.iter().all(|(field, most)| ours[field].as_f64().is_some_and(|is| is <= *most)), "above {MOST:?}");
    Ok(())
}
