//! Runs real members under process, network, disk and clock faults, and checks the clients' histories.
//!
//! As root, with `ip` and `iptables` (`scripts/setup.sh chaos`), each member gets its own network namespace.

use std::{path::PathBuf, time::Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use conclave_sim::situation::{Condition, Origin, Role, Situation, Store};
use conclave_tests::{
    chaos::{
        Plan, clocks, disks,
        faults::FaultSupport,
        network::{MAX_MEMBERS, Namespaces, Network, possible},
        report::Report,
        round,
    },
    process::{Kind, conclavectl, skip},
    release::Release,
};

/// Extra rounds allowed while some fault has not yet occurred.
const SPARE_ROUNDS: usize = 3;

#[derive(Debug, Parser)]
#[command(about = "Kills, pauses and partitions members of real clusters, and checks the clients' histories")]
struct Args {
    /// Stop after this many kills.
    #[arg(long, default_value_t = usize::MAX)]
    kills: usize,
    /// Start no new round after this many seconds.
    #[arg(long, default_value_t = 3_600)]
    seconds: u64,
    /// Members of a cluster; by default three, and five in two rounds of five.
    #[arg(long)]
    members: Option<usize>,
    /// Seed of the first round, incremented for later ones; different on each run by default.
    #[arg(long)]
    seed: Option<u64>,
    /// Run etcd instead, to validate the checker.
    #[arg(long)]
    etcd: bool,
    /// Use a proxy in front of each member instead of network namespaces.
    #[arg(long)]
    proxies: bool,
    /// When to keep logs so short that a returning member needs a snapshot; by default in two of three rounds.
    #[arg(long, default_value = "mostly", value_parser = ["always", "never", "mostly"])]
    short_logs: String,
    /// An earlier `conclave` binary to start with, which turns rolling restarts into upgrades and rollbacks.
    #[arg(long)]
    previous: Option<PathBuf>,
    /// The situation of every round, such as `restored,passwords`; by default the seed draws it.
    #[arg(long, conflicts_with_all = ["etcd", "short_logs"])]
    situation: Option<Situation>,
    /// Do not require every fault to occur.
    #[arg(long)]
    short: bool,
}

impl Args {
    /// Returns whether a round can have the origin `upgraded`, whose release takes minutes to build.
    fn may_start_upgraded(&self) -> bool {
        match self.situation {
            Some(situation) => situation.origin == Origin::Upgraded,
            None => !self.etcd && self.previous.is_none(),
        }
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let kind = if args.etcd { Kind::Etcd } else { Kind::Conclave };
    let network = Network::of_this_process();
    if matches!(network, Network::Proxies) && !args.proxies {
        match possible() {
            Ok(()) => {
                // Build outside the namespaces, where the module proxy is reachable.
                kind.program()?;
                Kind::Etcd.program()?;
                conclavectl()?;
                if args.may_start_upgraded() {
                    Release::LATEST.programs()?;
                }
                let namespaces = Namespaces::make(MAX_MEMBERS)?;
                let status = runtime.block_on(namespaces.run_inside())?;
                drop(namespaces);
                std::process::exit(status.code().unwrap_or(1));
            }
            Err(reason) => {
                eprintln!("{reason:#}");
                skip("no network namespaces: network faults are injected by proxies instead");
            }
        }
    }
    runtime.block_on(campaign(&args, kind, &network))
}

/// Returns the available fault mechanisms and reports the skipped ones.
fn fault_support(kind: Kind, network: &Network) -> FaultSupport {
    let (namespaces, is_ours) = (matches!(network, Network::Namespaces { .. }), kind == Kind::Conclave);
    let has = |is_present: bool, otherwise: &str| {
        if !is_present {
            skip(otherwise);
        }
        is_present
    };
    FaultSupport {
        namespaces,
        shaping: namespaces && has(network.can_shape(), "no NFQUEUE or TEE: packets are not delayed or duplicated"),
        // etcd panics on disk errors, and Go does not get the time through libc.
        disks: namespaces
            && is_ours
            && has(disks::possible().is_ok(), "no FUSE or ptrace: chaos runs without disk faults"),
        clocks: namespaces && is_ours && has(clocks::library().is_ok(), "no libfaketime: clocks do not step"),
        joint: is_ours,
    }
}

/// Draws a situation that fits the seed's other choices and this machine.
fn draw_situation(args: &Args, seed: u64, size: usize, short_logs: bool, support: FaultSupport) -> Situation {
    if args.etcd || size < 3 {
        return Situation::default();
    }
    let store = if short_logs { Store::Snapshot } else { Store::First };
    if args.previous.is_some() {
        // The earlier version may lack what other situations need.
        return Situation { store, ..Situation::default() };
    }
    Situation::draw(seed, |situation| {
        situation.store == store
            && (situation.role != Role::Replica || size == MAX_MEMBERS)
            && (situation.condition != Condition::ApplyBehind || support.disks)
            && (situation.condition != Condition::WrongClock || support.clocks)
    })
}

async fn campaign(args: &Args, kind: Kind, network: &Network) -> Result<()> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let (support, started) = (fault_support(kind, network), Instant::now());
    let (mut all, mut spare) = (Report::default(), 0..if args.short { 0 } else { SPARE_ROUNDS });
    for seed in args.seed.unwrap_or(now).. {
        let is_finished = all.fault_counts.kills >= args.kills || started.elapsed().as_secs() >= args.seconds;
        if is_finished && (all.missing(support).is_empty() || spare.next().is_none()) {
            break;
        }
        // Derive all settings from the seed, so that a failure can be repeated.
        let has_replicas = args.situation.is_some_and(|situation| situation.role == Role::Replica);
        let size = args.members.unwrap_or(if seed % 5 < 2 || has_replicas { 5 } else { 3 });
        let short_logs = args.short_logs == "always" || (args.short_logs == "mostly" && seed % 3 != 2);
        let short_logs = args.situation.map_or(short_logs, |situation| situation.store == Store::Snapshot);
        let situation = args.situation.unwrap_or_else(|| draw_situation(args, seed, size, short_logs, support));
        // etcd cannot open its database on the FUSE file system.
        let shims = support.disks && seed % 4 != 3 && situation.origin != Origin::Converted;
        let dir = tempfile::Builder::new().prefix(&format!("conclave-chaos-{seed}-")).tempdir()?;
        let (kills, previous) =
            (if is_finished { usize::MAX } else { args.kills - all.fault_counts.kills }, args.previous.clone());
        let plan = Plan {
            kind,
            size,
            seed,
            fault_support: support,
            situation,
            short_logs,
            shims,
            previous,
            kills,
            dir: dir.path().to_owned(),
        };
        let checked = round(&plan, network).await;
        let again = || {
            format!(
                "{situation}: repeat with `make chaos SEED={seed} MEMBERS={size}`; files kept in {}",
                dir.keep().display()
            )
        };
        let report = checked.with_context(again)?;
        let (responses, kills) = (report.history.done, report.fault_counts.kills);
        println!(
            "{:>5} s  seed {seed}, {size} members, {situation}: {responses} responses, {kills} kills",
            started.elapsed().as_secs()
        );
        all.add(&report);
    }
    println!("{all}");
    let missing = all.missing(support);
    if !args.short && !missing.is_empty() {
        bail!("never happened: {}", missing.join(", "));
    }
    Ok(())
}
