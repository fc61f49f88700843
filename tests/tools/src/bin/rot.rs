//! Damages the files of a real member, one at a time; no answer may be wrong.

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::rot::Report;

/// Damages of one member; then another is made.
const ROUND: usize = 200;

#[derive(Debug, Parser)]
#[command(about = "Damages each kind of file of a real member in many ways, and judges what it answers")]
struct Args {
    #[arg(long, default_value_t = 2 * ROUND)]
    damages: usize,
    /// Damage one of three members, which is to heal by itself; otherwise one that is alone.
    #[arg(long)]
    heal: bool,
    /// Of the first round; later ones count on. By default another one each time.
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
            report.round_among_others(seed, damages).await?
        } else {
            report.round(seed, damages).await?
        }
        println!("seed {}: {} of {} damages", first + runs, report.count(), args.damages);
        runs += 1;
    }
    println!("{report}");
    ensure!(report.violations.is_empty(), "again with `make rot SEED={}`", first + runs - 1);
    ensure!(!args.heal || report.unhealed() * 100 <= report.count(), "{} were not healed", report.unhealed());
    Ok(())
}
