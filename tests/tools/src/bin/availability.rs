//! `make availability`: measures the client impact of kills, leadership transfers, partitions and slow members.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use conclave_tests::bench::{
    self,
    availability::{Plan, markdown, run},
    write,
};

#[derive(Debug, Parser)]
#[command(about = "Measures the client impact of kills, leadership transfers, partitions and slow members")]
struct Args {
    /// How often the leader is killed, a follower is killed, and leadership is moved.
    #[arg(long, default_value_t = 50)]
    times: usize,
    /// Seconds per p99 measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// State size in megabytes when all members are killed together.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// Run only this part.
    #[arg(long, value_parser = ["kills", "ailments", "storms"])]
    only: Option<String>,
    /// Directory for the JSON and the table; by default no files are written.
    #[arg(long)]
    out: Option<PathBuf>,
}

fn main() -> Result<()> {
    let Args { times, seconds, state_mb, only, out } = Args::parse();
    ensure!(times > 0, "--times 0: nothing would happen");
    bench::must_be_measurable()?;
    let result = run(&Plan { times, seconds, state_mb, only })?;
    println!("{}", markdown(&result));
    if let Some(folder) = out {
        write(&result, &markdown(&result), &folder, "availability")?;
    }
    for row in result["rows"].as_array().into_iter().flatten() {
        let (measured, most) = (row["measured"].as_f64(), row["most"].as_f64());
        ensure!(measured <= most, "{}: {}: {measured:?}, at most {most:?}", row["event"], row["what"]);
    }
    Ok(())
}
