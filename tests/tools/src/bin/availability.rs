//! `make availability`: benchmarks a cluster under faults and overload.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    availability::{Plan, run},
    results::Output,
};

#[derive(Debug, Parser)]
#[command(about = "Measures client latency while members are killed, partitioned, slow or overloaded")]
struct Args {
    /// Number of leader kills, of follower kills and of leadership transfers.
    #[arg(long, default_value_t = 50)]
    times: usize,
    /// Seconds per p99 measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// Store size when all members are killed together, in megabytes.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// Run only this group of scenarios.
    #[arg(long, value_parser = ["kills", "degraded", "storms"])]
    only: Option<String>,
    #[command(flatten)]
    out: Output,
}

fn main() -> Result<()> {
    let Args { times, seconds, state_mb, only, out } = Args::parse();
    ensure!(times > 0, "--times must be at least 1");
    bench::must_be_measurable()?;
    let result = run(&Plan { times, seconds, state_mb, only })?;
    out.report("availability", &result)?;
    for row in result["rows"].as_array().into_iter().flatten() {
        let (measured, max) = (row["measured"].as_f64(), row["most"].as_f64());
        ensure!(measured <= max, "{}: {}: {measured:?}, at most {max:?}", row["event"], row["measure"]);
    }
    Ok(())
}
