//! Cuts power to the members' file systems at random times and checks the client history.
//!
//! Needs root and loop devices; uses `mkfs.xfs` if available (`scripts/setup.sh power`).

mod disk;
mod flood;
mod full;
mod round;

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Parser;
use conclave_tests::process::{Kind, skip};

use disk::{FileSystem, inside, possible, run_inside};
use round::{Load, Plan, Report, round};

#[derive(Debug, Parser)]
#[command(about = "Cuts the power of real members on real file systems, and checks the clients' histories")]
struct Args {
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Power cuts per round.
    #[arg(long, default_value_t = 8)]
    cuts: usize,
    /// Members of a cluster; by default three, and one in every third round.
    #[arg(long)]
    members: Option<usize>,
    /// `ext4` or `xfs`; by default ext4, and xfs in every fourth round.
    #[arg(long)]
    file_system: Option<String>,
    /// `histories` or `floods`; by default they take turns.
    #[arg(long)]
    load: Option<String>,
    /// Seed of the first round, incremented per round. Defaults to the current time.
    #[arg(long)]
    seed: Option<u64>,
    /// Seconds that members may take to answer after their start.
    #[arg(long, default_value_t = 30)]
    bound: u64,
    /// Run a disk scenario instead of power cuts: `full-one`, `full-all`, `hard`, `failing-one` or `failing-all`.
    #[arg(long)]
    scenario: Option<String>,
    /// Skip the coverage check, for short runs.
    #[arg(long)]
    short: bool,
}

fn main() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let args = Args::parse();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let first = args.seed.unwrap_or(now);
    let Some(dir) = inside() else {
        if let Err(reason) = possible() {
            eprintln!("{reason:#}");
            skip("no loop devices: power loss on real file systems is not tested");
            return Ok(());
        }
        // Build before entering the mount namespace.
        Kind::Conclave.program()?;
        std::process::exit(run_inside()?.code().unwrap_or(1));
    };
    if let Some(scenario) = &args.scenario {
        return runtime.block_on(play(scenario, &dir, first));
    }
    let mut all = Report::default();
    for n in 0..args.rounds {
        let seed = first + n as u64;
        let load = match args.load.as_deref() {
            None if n % 2 == 0 => Load::Histories,
            None | Some("floods") => Load::Floods,
            Some("histories") => Load::Histories,
            Some(other) => bail!("unknown load {other}"),
        };
        let file_system = match args.file_system.as_deref() {
            None if n % 4 == 3 && has_xfs() => FileSystem::Xfs,
            None | Some("ext4") => FileSystem::Ext4,
            Some("xfs") => FileSystem::Xfs,
            Some(other) => bail!("unknown file system {other}"),
        };
        let size = args.members.unwrap_or(if n % 3 == 2 { 1 } else { 3 });
        let dir = dir.join(format!("{seed}"));
        std::fs::create_dir(&dir)?;
        let bound = Duration::from_secs(args.bound);
        let plan = Plan { size, seed, cuts: args.cuts, load, file_system, bound, dir };
        let report = runtime.block_on(round(&plan)).with_context(|| format!("{plan:?}"))?;
        println!("seed {seed}, {size} members, {load:?} on {file_system:?}: {report:?}");
        all.add(report);
    }
    println!("{all:#?}");
    let missing = all.missing();
    if !args.short && !missing.is_empty() {
        bail!("never happened: {}", missing.join(", "));
    }
    Ok(())
}

async fn play(scenario: &str, dir: &Path, seed: u64) -> Result<()> {
    let acknowledged = match scenario {
        "full-one" => full::full(dir, seed, &[0]).await?,
        "full-all" => full::full(dir, seed, &[0, 1, 2]).await?,
        "hard" => {
            let (acknowledged, stopped) = full::hard(dir, seed).await?;
            println!("the member {}", if stopped { "stopped" } else { "lived" });
            acknowledged
        }
        "failing-one" | "failing-all" if !has_xfs() => {
            skip("no xfs_io: disks that reject writes are not tested");
            return Ok(());
        }
        "failing-one" => full::failing(dir, seed, &[1]).await?,
        "failing-all" => full::failing(dir, seed, &[0, 1, 2]).await?,
        other => bail!("unknown scenario {other}"),
    };
    println!("{scenario}: {acknowledged} writes were acknowledged, and all of them are there");
    Ok(())
}

fn has_xfs() -> bool {
    std::process::Command::new("mkfs.xfs").arg("-V").output().is_ok_and(|output| output.status.success())
}
