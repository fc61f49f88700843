//! `make size`: benchmarks one member with a large store.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{self, results::Output, size};

/// Limits for memory with the default caches, and for restart time.
const LIMITS: [(&str, f64); 2] = [("memory_mb", 400.0), ("restart_s", 5.0)];

#[derive(Debug, Parser)]
#[command(about = "Measures memory, restart, reads, backup and member addition at each store size")]
struct Args {
    /// Store sizes in GiB, ascending. Needs free disk space of three times the largest.
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    gib: Vec<u64>,
    #[command(flatten)]
    out: Output,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { gib, out } = Args::parse();
    bench::must_be_measurable()?;
    let result = size::run(&gib).await?;
    out.report("size", &result)?;
    for row in result["rows"].as_array().into_iter().flatten() {
        ensure!(LIMITS.iter().all(|(field, max)| row[field].as_f64() <= Some(*max)), "above {LIMITS:?}: {row}");
    }
    Ok(())
}
