//! `make locks`: benchmarks lock handoffs, long wait queues and killed holders.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        locks::{Plan, run},
        results::Output,
    },
    holder::hold,
};

#[derive(Debug, Parser)]
#[command(about = "Measures locks against those of etcd's client library on etcd")]
struct Args {
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    contenders: Vec<u32>,
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    #[arg(long, default_value_t = 2)]
    rounds: u32,
    /// Number of holders to kill in each language.
    #[arg(long, default_value_t = 100)]
    kills: u32,
    /// Fail if the p99 lock failover time exceeds this many ms.
    #[arg(long, default_value_t = 1_000.0)]
    failover_ms: f64,
    #[command(flatten)]
    out: Output,
    /// Only hold a lock, given a URL and a lock name.
    #[arg(long, hide = true, num_args = 2)]
    hold: Option<Vec<String>>,
}

fn main() -> Result<()> {
    let Args { contenders, seconds, rounds, kills, failover_ms, out, hold: lock } = Args::parse();
    if let Some([url, name]) = lock.as_deref() {
        return hold(url, name);
    }
    bench::must_be_measurable()?;
    let result = run(&Plan { contenders, seconds, rounds, kills, failover_ms, waiters: [100, 9_000] })?;
    out.report("locks", &result)?;
    for goal in result["goals"].as_array().into_iter().flatten() {
        ensure!(goal["value"].as_f64() <= goal["at_most"].as_f64(), "a goal was missed: {goal}");
    }
    Ok(())
}
