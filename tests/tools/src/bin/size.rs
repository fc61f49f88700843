//! `make size`: what a member takes as it grows past what etcd can hold.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{self, size};

/// What the default caches are chosen for, and what a restart may take.
const MOST: [(&str, f64); 2] = [("memory_mb", 400.0), ("restart_s", 5.0)];

#[derive(Debug, Parser)]
#[command(about = "Grows one member, and measures memory, restart, lists, backups and newcomers at each size")]
struct Args {
    /// GiB of values; the disk needs room for three times the last.
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    gib: Vec<u64>,
    /// Where JSON and table go; nowhere if absent.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { gib, out } = Args::parse();
    bench::must_be_measurable()?;
    let result = size::run(&gib).await?;
    println!("{}", size::markdown(&result));
    out.iter().try_for_each(|folder| bench::write(&result, &size::markdown(&result), folder, "size"))?;
    for row in result["rows"].as_array().into_iter().flatten() {
        ensure!(MOST.iter().all(|(field, most)| row[field].as_f64() <= Some(*most)), "above {MOST:?}: {row}");
    }
    Ok(())
}
