//! `make size`: measures a member's resource use as it grows past etcd's size limit.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{self, size};

/// The memory target of the default caches, and the restart time limit.
const MOST: [(&str, f64); 2] = [("memory_mb", 400.0), ("restart_s", 5.0)];

#[derive(Debug, Parser)]
#[command(about = "Grows one member, and measures memory, restart, lists, backups and newcomers at each size")]
struct Args {
    /// Sizes in GiB of values; the disk needs three times the last one free.
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    gib: Vec<u64>,
    /// Directory for the JSON and the table; by default no files are written.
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
