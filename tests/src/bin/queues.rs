//! `make queues`: benchmarks a million jobs with killed workers, topic throughput and shard handoffs.

use anyhow::Result;
use clap::Parser;
use conclave_tests::{
    bench::{self, queues, results::Output},
    process::Kind,
};

#[derive(Debug, Parser)]
#[command(about = "Measures the client library's queue, topic and assigner on Conclave and on etcd")]
struct Args {
    #[arg(long, default_value_t = 1_000_000)]
    jobs: usize,
    /// Only the jobs, on Conclave, in batches of this size.
    #[arg(long)]
    batch: Option<usize>,
    #[command(flatten)]
    out: Output,
    /// Run as a worker, given a URL and a batch size.
    #[arg(long, hide = true, num_args = 2)]
    work: Option<Vec<String>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { jobs, batch, out, work } = Args::parse();
    if let Some([url, batch]) = work.as_deref() {
        return queues::work(url, batch.parse()?).await;
    }
    if let Some(batch) = batch {
        return queues::jobs(Kind::Conclave, jobs, batch).await.map(|result| println!("{result}"));
    }
    bench::must_be_measurable()?;
    let result = queues::run(jobs).await?;
    out.report("queues", &result)
}
