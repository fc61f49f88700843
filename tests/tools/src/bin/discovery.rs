//! `scripts/measure.sh discovery`: compares service discovery with Consul.

use anyhow::Result;
use clap::Parser;
use conclave_tests::bench::{self, discovery, results::Output};

#[derive(Debug, Parser)]
#[command(about = "Measures DNS queries, health queries, memory and the delay to watchers beside Consul")]
struct Args {
    #[command(flatten)]
    size: discovery::Size,
    #[command(flatten)]
    out: Output,
}

fn main() -> Result<()> {
    let Args { size, out } = Args::parse();
    bench::must_be_measurable()?;
    out.report("discovery", &serde_json::to_value(discovery::run(size)?)?)
}
