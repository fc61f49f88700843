//! `make profile`: breaks down the CPU time of a put, a get and a watch event.

use anyhow::Result;
use clap::Parser;
use conclave_tests::bench::{must_be_measurable, profile, results::Output};

#[derive(Debug, Parser)]
#[command(about = "Profiles a member with perf and draws flame graphs")]
struct Args {
    /// Seconds of each load.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    #[command(flatten)]
    out: Output,
}

fn main() -> Result<()> {
    let args = Args::parse();
    must_be_measurable()?;
    args.out.report("profile", &profile::run(args.seconds, args.out.dir().as_deref())?)
}
