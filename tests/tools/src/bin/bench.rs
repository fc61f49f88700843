//! `make bench`: compares Conclave with other stores and generates the pages in `docs/benchmarks`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use conclave_tests::bench::{self, PAGES, Page, Plan, report};

#[derive(Debug, Parser)]
#[command(about = "Measures Conclave against etcd 3.7.1, ZooKeeper and Consul, interleaved")]
struct Args {
    /// Seconds of each measurement, after half a second of warm-up.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of A-B-B-A rounds per workload.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Pages to generate; all by default.
    #[arg(long, value_delimiter = ',', value_parser = PAGES.map(|(name, _)| name))]
    page: Vec<String>,
    /// Only loads whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Directory for samples, tables and charts; by default no files are written.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Regenerate tables and charts from existing samples without measuring.
    #[arg(long, requires = "out")]
    again: bool,
    /// Instead, print the CPU time per put and per get on both HTTP/2 stacks. CONCLAVE_BIN names the server.
    #[arg(long, conflicts_with_all = ["page", "out"])]
    stacks: bool,
}

fn main() -> Result<()> {
    let Args { seconds, rounds, page: chosen, only, out, again, stacks } = Args::parse();
    let plan = Plan { seconds, rounds, only };
    if stacks {
        bench::must_be_measurable()?;
        print!("{}", bench::stacks::run(&plan)?);
        return Ok(());
    }
    for (name, run) in PAGES.into_iter().filter(|(name, _)| chosen.is_empty() || chosen.iter().any(|one| one == name)) {
        let page = match &out {
            Some(folder) if again => Page::read(folder, name)?,
            _ => bench::must_be_measurable().and_then(|()| run(&plan))?,
        };
        println!("{}", report::markdown(&page, name));
        out.as_ref().map_or(Ok(()), |folder| page.write(folder, name))?;
    }
    Ok(())
}
