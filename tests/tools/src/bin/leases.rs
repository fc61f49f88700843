//! `make leases`: benchmarks mass lease expiry.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        leases::{Plan, run},
        results::Output,
    },
    process::Kind,
};

/// Limits for the duration of the expiry, and for the p99 of puts relative to the baseline.
const LIMITS: [(&str, f64); 2] = [("all_gone_s", 3.0), ("ratio", 1.5)];

#[derive(Debug, Parser)]
#[command(about = "Measures the duration of a mass lease expiry, and put latency during it")]
struct Args {
    #[arg(long, default_value_t = 100_000)]
    leases: i64,
    /// Lease TTL in seconds. Must exceed twice the time needed to grant all leases.
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Shuffle the keys, as random names would. Measures only Conclave.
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
    #[command(flatten)]
    out: Output,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { leases, ttl, scattered, rate, rounds, etcd_rounds, out } = Args::parse();
    bench::must_be_measurable()?;
    let plan = Plan { leases, ttl, scattered, rate };
    let ours = run(Kind::Conclave, rounds, &plan).await?;
    out.report(if scattered { "leases-scattered" } else { "leases" }, &ours)?;
    if etcd_rounds > 0 && !scattered {
        out.report("leases-etcd", &run(Kind::Etcd, etcd_rounds, &plan).await?)?;
    }
    ensure!(LIMITS.iter().all(|(field, max)| ours[field].as_f64().is_some_and(|is| is <= *max)), "above {LIMITS:?}");
    Ok(())
}
