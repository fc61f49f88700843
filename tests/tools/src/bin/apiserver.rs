//! `make apiserver`: benchmarks Conclave and etcd as the store of a real Kubernetes.

use anyhow::Result;
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        apiserver::{Plan, run},
        results::Output,
    },
    process::Kubernetes,
};

#[derive(Debug, Parser)]
#[command(about = "Creates, updates and deletes Kubernetes objects on Conclave, then on etcd")]
struct Args {
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    #[arg(long, default_value_t = 20)]
    workers: usize,
    /// Versions of Kubernetes.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "1.36,1.37")]
    kubernetes: Vec<Kubernetes>,
    #[command(flatten)]
    out: Output,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { objects, workers, kubernetes, out } = Args::parse();
    bench::must_be_measurable()?;
    let result = run(&Plan { kubernetes, objects, workers }).await?;
    out.report("apiserver", &result)?;
    Ok(())
}
