//! `make apiserver`: runs a real Kubernetes API server on Conclave and on etcd.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use conclave_tests::{
    bench::{
        self,
        apiserver::{Plan, run},
    },
    process::Kubernetes,
};

#[derive(Debug, Parser)]
#[command(
    about = "Has twenty workers make, change and delete objects of a Kubernetes that stores in Conclave, then in etcd"
)]
struct Args {
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    #[arg(long, default_value_t = 20)]
    workers: usize,
    /// Versions of Kubernetes.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "1.36,1.37")]
    kubernetes: Vec<Kubernetes>,
    /// Directory for the table and figures.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { objects, workers, kubernetes, out } = Args::parse();
    bench::must_be_measurable()?;
    let (result, page) = run(&Plan { kubernetes, objects, workers }).await?;
    println!("{page}");
    if let Some(folder) = out {
        bench::write(&result, &page, &folder, "apiserver")?;
    }
    Ok(())
}
