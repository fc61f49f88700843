//! `make leases`: what clients feel of many leases that run out at once.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    leases::{Plan, markdown, run},
};

/// Until all are gone, from the first one on; and times the quiet 99th percentile.
const MOST: [(&str, f64); 2] = [("all_gone_s", 3.0), ("ratio", 1.5)];

#[derive(Debug, Parser)]
#[command(about = "Measures how soon leases that run out at once are gone, and puts meanwhile")]
struct Args {
    #[arg(long, default_value_t = 100_000)]
    leases: i64,
    /// Seconds that each lives; more than granting them takes twice, or some are noted as half gone.
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Keys in another order than their leases, as those with random names are; that makes a page of its own.
    #[arg(long)]
    scattered: bool,
    /// Puts a second.
    #[arg(long, default_value_t = 500)]
    rate: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Rounds of the real etcd, which takes three minutes or more for each.
    #[arg(long, default_value_t = 1)]
    etcd_rounds: u32,
    /// Where JSON and table go; nowhere if absent.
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
