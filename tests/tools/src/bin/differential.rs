//! The differential test with its seed and length as arguments: `differential --ops 100000 --seed 7`.
//!
//! Without `--first` and `--second` it starts a fresh etcd and a fresh conclave; `--second etcd` compares etcd to itself.

use anyhow::Result;
use clap::Parser;
use conclave_tests::{
    differential::{Config, FLAGS, Mutation, run},
    process::{Kind, Options, Server},
};

/// A script of this length covers every case; the rarest is expected 16 times.
const COMPLETE_FROM: u64 = 50_000;

#[derive(Debug, Parser)]
#[command(about = "Runs one random script against two servers and compares every reply")]
struct Args {
    /// Number of random operations.
    #[arg(long, default_value_t = 100_000)]
    ops: u64,
    /// Script seed. A seed gives the same script as long as the responses are the same.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// `etcd`, `conclave` or the URL of a fresh server.
    #[arg(long, default_value = "etcd")]
    first: String,
    /// The server under test, in the same form.
    #[arg(long, default_value = "conclave")]
    second: String,
    /// Inject a wrong response to check that it is detected.
    #[arg(long, value_enum)]
    mutation: Option<Mutation>,
    /// Print how often everything occurred.
    #[arg(long)]
    counts: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let (first, a) = server(&args.first)?;
    let (second, b) = server(&args.second)?;
    let config = Config {
        urls: [first, second],
        seed: args.seed,
        ops: args.ops,
        mutation: args.mutation,
        complete: args.ops >= COMPLETE_FROM,
    };
    let result = run(&config).await;
    if let (Err(_), Some(server)) = (&result, &b) {
        let log = server.log();
        let last = log.lines().rev().take(5).collect::<Vec<_>>();
        eprintln!("the last lines that the second server logged, newest first:\n{}", last.join("\n"));
    }
    drop((a, b));
    let summary = result?;
    if args.counts {
        for (name, count) in &summary.counts {
            println!("{count:>9} {name}");
        }
    }
    println!(
        "seed {}: {} operations, {} calls to each server, {} kinds covered, no difference, {:.0} s",
        args.seed,
        args.ops,
        summary.calls,
        summary.counts.len(),
        summary.seconds
    );
    Ok(())
}

fn server(which: &str) -> Result<(String, Option<Server>)> {
    let kind = match which {
        "etcd" => Kind::Etcd,
        "conclave" => Kind::Conclave,
        url => return Ok((url.to_owned(), None)),
    };
    let options = Options { flags: FLAGS.map(String::from).into(), ..Options::default() };
    let server = Server::start(kind, &options)?;
    Ok((server.url(), Some(server)))
}
