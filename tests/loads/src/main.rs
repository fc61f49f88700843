//! The Rust clients of the benchmarks, with the options and the output of `clients/go/internal/fleet`.

mod consul;
mod http;
mod json;
mod library;
mod recipes;
mod watchers;

use std::{net::SocketAddr, path::PathBuf};

use anyhow::Result;
use clap::Parser;
use conclave_client::Client;
use futures::future::try_join_all;
use rand::{RngExt, distr::Alphanumeric};

/// The keys that fill a store start with this, as those of `tests/peers/loadgen` do.
const PREFIX: &str = "bench/";
const VALUE_BYTES: usize = 200;
const SERVICE: &str = "web";
/// The requests in flight while a store is filled.
const WRITERS: usize = 16;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Job {
    /// Make a call of the client library on request
    Calls,
    /// Make a call of the JSON API on request
    JsonCalls,
    /// Make a call of Consul's API on request; the second endpoint is that of DNS
    ConsulCalls,
    Applications,
    Instances,
    Changes,
    Channel,
    Xds,
    Consul,
    Dns,
    Console,
}

#[derive(Debug, Parser)]
struct Options {
    #[arg(long)]
    job: Job,
    #[arg(long, default_value = "get")]
    call: String,
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The number of applications, or of the keys, instances or jobs that a call concerns.
    #[arg(long, default_value_t = 10)]
    size: usize,
    #[arg(long, requires_all = ["cert", "key"])]
    cacert: Option<PathBuf>,
    #[arg(long)]
    cert: Option<PathBuf>,
    #[arg(long)]
    key: Option<PathBuf>,
}

impl Options {
    fn address(&self, number: usize) -> Result<SocketAddr> {
        let endpoint = &self.endpoints[number % self.endpoints.len()];
        Ok(endpoint.split_once("://").map_or(endpoint.as_str(), |(_, address)| address).parse()?)
    }

    async fn connect(&self, number: usize) -> Result<Client> {
        let mut options = conclave_client::Options::new([self.address(number)?.to_string()]);
        if let (Some(authority), Some(certificate), Some(key)) = (&self.cacert, &self.cert, &self.key) {
            options = options.mutual_tls_from_pem(authority, certificate, key)?;
        }
        Ok(options.connect().await?)
    }

    fn random_key(&self) -> String {
        key(rand::random_range(0..self.size))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    match options.job {
        Job::Calls => library::run(&options).await,
        Job::JsonCalls => json::run(&options).await,
        Job::ConsulCalls => consul::run(&options).await,
        _ => watchers::run(&options).await,
    }
}

/// Makes as many calls as each line of input says, and reports before and after them. A call gets its number, from 1.
async fn on_request(mut call: impl AsyncFnMut(i64) -> Result<()>) -> Result<()> {
    let mut turn = 0;
    loop {
        println!("{{}}");
        let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? else { return Ok(()) };
        for _ in 0..line?.parse::<u32>()? {
            turn += 1;
            call(turn).await?;
        }
    }
}

/// Lets several writers share the numbers below `count`.
async fn in_parallel(count: usize, write: impl AsyncFn(&mut dyn Iterator<Item = usize>) -> Result<()>) -> Result<()> {
    try_join_all((0..WRITERS).map(async |first| write(&mut (first..count).step_by(WRITERS)).await)).await.map(drop)
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:08}")
}

/// Returns random text, which hardly compresses.
fn value() -> String {
    rand::rng().sample_iter(Alphanumeric).take(VALUE_BYTES).map(char::from).collect()
}
