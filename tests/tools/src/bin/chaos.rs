//! Real members under faults of processes, networks, disks and clocks; what their clients saw is judged.
//!
//! As root, with `ip` and `iptables` (`scripts/setup.sh chaos`), members get network namespaces of their own.

use std::{path::PathBuf, time::Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use conclave_tests::{
    chaos::{
        Plan, clocks, disks,
        faults::Means,
        network::{MOST_MEMBERS, Namespaces, Network, possible},
        report::Report,
        round,
    },
    process::{Kind, skip},
};

/// Rounds that a campaign goes on beyond its end while something has not happened yet.
const SPARE_ROUNDS: usize = 3;

#[derive(Debug, Parser)]
#[command(about = "Kills, pauses and cuts off members of real clusters, and judges what their clients saw")]
struct Args {
    /// Ends when so many processes were killed.
    #[arg(long, default_value_t = usize::MAX)]
    kills: usize,
    /// Begins no round after so many seconds.
    #[arg(long, default_value_t = 3_600)]
    seconds: u64,
    /// Members of a cluster; by default three, and five in two rounds of five.
    #[arg(long)]
    members: Option<usize>,
    /// Of the first round; later ones count on. By default another one each time.
    #[arg(long)]
    seed: Option<u64>,
    /// Judge the real etcd instead: what fails there is a fault of the judge.
    #[arg(long)]
    etcd: bool,
    /// Stay in this network, with a proxy in front of each member.
    #[arg(long)]
    proxies: bool,
    /// Whether members keep so little of their logs that who was away gets the whole state: `always`, `never`, or by
    /// default in two rounds of three.
    #[arg(long, default_value = "mostly", value_parser = ["always", "never", "mostly"])]
    short_logs: String,
    /// A `conclave` of an earlier version: members begin with it, and rolling restarts are upgrades and rollbacks.
    #[arg(long)]
    previous: Option<PathBuf>,
    /// A short run, in which not everything has to happen.
    #[arg(long)]
    short: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let kind = if args.etcd { Kind::Etcd } else { Kind::Conclave };
    let network = Network::of_this_process();
    if matches!(network, Network::Proxies) && !args.proxies {
        match possible() {
            Ok(()) => {
                // Built outside, where a module proxy can be reached.
                kind.program()?;
                let namespaces = Namespaces::make(MOST_MEMBERS)?;
                let status = runtime.block_on(namespaces.run_inside())?;
                drop(namespaces);
                std::process::exit(status.code().unwrap_or(1));
            }
            Err(why) => {
                eprintln!("{why:#}");
                skip("no network namespaces: a proxy stands before each member instead");
            }
        }
    }
    runtime.block_on(campaign(&args, kind, &network))
}

/// Says what is left out.
fn means(kind: Kind, network: &Network) -> Means {
    let (namespaces, is_ours) = (matches!(network, Network::Namespaces { .. }), kind == Kind::Conclave);
    let has = |is_there: bool, otherwise: &str| {
        if !is_there {
            skip(otherwise);
        }
        is_there
    };
    Means {
        namespaces,
        shaping: namespaces && has(network.can_shape(), "no NFQUEUE or TEE: packets are not held back or doubled"),
        // etcd panics where its disk fails, and Go asks no library for the time.
        disks: namespaces && is_ours && has(disks::possible().is_ok(), "no FUSE or ptrace: disks stay well in chaos"),
        clocks: namespaces && is_ours && has(clocks::library().is_ok(), "no libfaketime: clocks do not step"),
        joint: is_ours,
    }
}

async fn campaign(args: &Args, kind: Kind, network: &Network) -> Result<()> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let (means, began) = (means(kind, network), Instant::now());
    let (mut all, mut spare) = (Report::default(), 0..if args.short { 0 } else { SPARE_ROUNDS });
    for seed in args.seed.unwrap_or(now).. {
        let is_over = all.strokes.kills >= args.kills || began.elapsed().as_secs() >= args.seconds;
        if is_over && (all.missing(means).is_empty() || spare.next().is_none()) {
            break;
        }
        // All by the seed, so that a failing one is run again as it was.
        let size = args.members.unwrap_or(if seed % 5 < 2 { 5 } else { 3 });
        let short_logs = args.short_logs == "always" || (args.short_logs == "mostly" && seed % 3 != 2);
        let shims = means.disks && seed % 4 != 3;
        let folder = tempfile::Builder::new().prefix(&format!("conclave-chaos-{seed}-")).tempdir()?;
        let (kills, previous) =
            (if is_over { usize::MAX } else { args.kills - all.strokes.kills }, args.previous.clone());
        let plan =
            Plan { kind, size, seed, means, short_logs, shims, previous, kills, folder: folder.path().to_owned() };
        let judged = round(&plan, network).await;
        let again = || format!("again with `make chaos SEED={seed} MEMBERS={size}`; kept: {}", folder.keep().display());
        let report = judged.with_context(again)?;
        let (answers, kills) = (report.history.done, report.strokes.kills);
        println!("{:>5} s  seed {seed}, {size} members: {answers} answers, {kills} kills", began.elapsed().as_secs());
        all.add(&report);
    }
    println!("{all}");
    let missing = all.missing(means);
    if !args.short && !missing.is_empty() {
        bail!("never happened: {}", missing.join(", "));
    }
    Ok(())
}
