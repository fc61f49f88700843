//! Corrupts a real member's files one at a time, and checks that no response is wrong.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::corruption::Report;

/// Number of corruptions before a new member is created.
const ROUND: usize = 200;

#[derive(Debug, Parser)]
#[command(about = "Damages each kind of file of a real member in many ways, and checks its responses")]
struct Args {
    #[arg(long, default_value_t = 2 * ROUND)]
    damages: usize,
    /// Corrupt one of three members and expect self-repair, instead of using a single member.
    #[arg(long)]
    heal: bool,
    /// Seed of the first round, incremented for later ones; different on each run by default.
    #[arg(long)]
    seed: Option<u64>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (args, mut report) = (Args::parse(), Report::default());
    let (first, mut runs) = (args.seed.unwrap_or_else(|| rand::random::<u32>().into()), 0);
    while report.count() < args.damages && report.violations.is_empty() {
        let (seed, damages) = (first + runs, ROUND.min(args.damages - report.count()));
        if args.heal {
            report.cluster_round(seed, damages).await?
        } else {
            report.round(seed, damages).await?
        }
        println!("seed {}: {} of {} corruptions", first + runs, report.count(), args.damages);
        runs += 1;
    }
    println!("{report}");
    ensure!(report.violations.is_empty(), "repeat with `make rot SEED={}`", first + runs - 1);
    ensure!(!args.heal || report.unhealed() * 100 <= report.count(), "{} were not repaired", report.unhealed());
    Ok(())
}
