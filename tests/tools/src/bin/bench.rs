//! `make bench`: runs the same loads on Conclave, etcd, ZooKeeper and Consul.

use anyhow::Result;
use clap::Parser;
use conclave_tests::bench::{self, PAGES, Plan, results::Output};

#[derive(Debug, Parser)]
#[command(about = "Measures Conclave against etcd 3.7.1, ZooKeeper and Consul, interleaved")]
struct Args {
    /// Seconds of each measurement, after half a second of warm-up.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of A B B A rounds per load.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Comparisons to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = PAGES.map(|(name, _)| name))]
    page: Vec<String>,
    /// Only loads whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Divide the data sizes of the `goals` page by this, for a quick run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    shrink: u32,
    #[command(flatten)]
    out: Output,
    /// Instead, print the CPU time per put and per get on both HTTP/2 stacks. CONCLAVE_BIN names the server.
    #[arg(long, conflicts_with_all = ["page", "publish"])]
    stacks: bool,
}

fn main() -> Result<()> {
    let Args { seconds, rounds, page: chosen, only, shrink, out, stacks } = Args::parse();
    bench::must_be_measurable()?;
    let plan = Plan { seconds, rounds, only, shrink };
    if stacks {
        print!("{}", bench::stacks::run(&plan)?);
        return Ok(());
    }
    for (name, run) in PAGES.into_iter().filter(|(name, _)| chosen.is_empty() || chosen.iter().any(|one| one == name)) {
        out.report(name, &serde_json::to_value(run(&plan)?)?)?;
    }
    Ok(())
}
