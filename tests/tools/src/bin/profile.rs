//! `make profile`: where the CPU of a put, a get and an event goes.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use conclave_tests::bench::{must_be_measurable, profile};

#[derive(Debug, Parser)]
#[command(about = "Tells by perf where the CPU of a member goes, and draws flame graphs")]
struct Args {
    /// Seconds of each load.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    /// Directory of performance.md, for tables and charts; by default they are only printed.
    #[arg(long)]
    docs: Option<PathBuf>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    must_be_measurable()?;
    print!("{}", profile::run(args.seconds, args.docs.as_deref())?);
    Ok(())
}
