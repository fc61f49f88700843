//! Deploys a site as the manual describes it, and counts what its applications lose when a member's machine fails,
//! or during `planned` work. The part `traffic` counts the failed requests of a service's callers instead.
//!
//! Three `machines` run the `servers`, and two run the `applications`. Each `round` deploys a new site with one of the
//! `routes`, and applies one of the `events`. The `journal` holds what the applications reported, and the
//! `verdict` compares that with the guarantee. `scripts/site.sh` installs the programs and starts this one.
//!
//! A round's route is used by 24 applications in Rust, Go, Python and `conclavectl`. Each holds a lock, stands by for
//! another, registers itself and watches. etcd's Go client runs beside them on every route, kazoo on the direct ones,
//! and `consul lock` behind the gateway.

mod applications;
mod beacon;
mod credentials;
mod events;
mod journal;
mod losses;
mod machines;
mod planned;
mod refusals;
mod round;
mod routes;
mod rust_application;
mod servers;
mod settings;
mod traffic;
mod verdict;

use std::{
    env,
    fmt::Display,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use conclave_tests::{
    chaos::network::{self, Namespaces, Network},
    process::skip,
};

use crate::{
    applications::Library,
    events::{Event, Victim},
    machines::Machines,
    round::Round,
    routes::Route,
    servers::System,
};

#[derive(Debug, Parser)]
#[command(about = "Fails one machine of a deployed site, and prints what its applications lost")]
struct Args {
    /// The ways in which a machine fails.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Event::value_variants().to_vec())]
    events: Vec<Event>,
    /// The members whose machines fail.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Victim::value_variants().to_vec())]
    victims: Vec<Victim>,
    /// The ways in which applications reach the members.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Route::FOR_FAILURES)]
    routes: Vec<Route>,
    /// The clients that the applications use.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Library::value_variants().to_vec())]
    libraries: Vec<Library>,
    /// Applications for each library, on each of the two machines.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    copies: u8,
    /// Length of each event. The default is 15, or 50 where `consul lock` runs, whose locks take that long to pass on.
    /// With `traffic`, it replaces the length of each outage.
    #[arg(long, value_parser = clap::value_parser!(u64).range(12..=3_600))]
    seconds: Option<u64>,
    /// The servers. The other systems show what their own clients lose there.
    #[arg(long, value_enum, default_value = "conclave")]
    system: System,
    #[command(flatten)]
    programs: Programs,
    #[command(subcommand)]
    part: Option<Part>,
}

#[derive(Debug, clap::Subcommand)]
enum Part {
    /// Does planned work under a fleet of applications, instead of failing machines.
    Planned(planned::Selection),
    /// Sends requests through proxies and resolvers, and prints how many failed in each event.
    Traffic(traffic::Selection),
}

/// The programs that `scripts/site.sh` has installed.
#[derive(Debug, clap::Args)]
struct Programs {
    #[arg(long, hide = true)]
    go: PathBuf,
    #[arg(long, hide = true)]
    pool: PathBuf,
    #[arg(long, hide = true)]
    slow_sync: PathBuf,
    #[arg(long, hide = true)]
    python: PathBuf,
    #[arg(long, hide = true)]
    kazoo: PathBuf,
    #[arg(long, hide = true)]
    consul: PathBuf,
}

/// Returns the name that a value has on the command line.
fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    if env::args().nth(1).as_deref() == Some(rust_application::ARGUMENT) {
        return rust_application::run().await.map(|()| ExitCode::SUCCESS);
    }

    let args = Args::parse();
    let network = Network::of_this_process();
    if let Network::Namespaces { .. } = network {
        let machines = Machines::connect(network)?;
        match &args.part {
            Some(Part::Planned(selection)) => {
                let run = async |round: &planned::Round, dir: &Path| round.run(&args, &machines, dir).await;
                run_rounds(&args, &machines, selection.rounds(), run).await?;
            }
            Some(Part::Traffic(selection)) => {
                let run = async |round: &&traffic::Selection, dir: &Path| round.run(&args, &machines, dir).await;
                run_rounds(&args, &machines, vec![selection], run).await?;
            }
            None => {
                let run = async |round: &Round, dir: &Path| round::run(&args, &machines, *round, dir).await;
                run_rounds(&args, &machines, Round::plan(&args), run).await?;
            }
        }
        return Ok(ExitCode::SUCCESS);
    }

    if let Err(reason) = network::possible() {
        eprintln!("{reason:#}");
        skip("no network namespaces: the loss of a machine is not tested");
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(Part::Planned(selection)) = &args.part {
        ensure!(args.system == System::Conclave, "planned work follows Conclave's manual, so it takes no --system");
        selection.install()?;
    }
    if let Some(Part::Traffic(selection)) = &args.part {
        traffic::install(selection, args.system)?;
    }
    args.system.install()?;
    let status = Namespaces::make(machines::APPLICATIONS.end)?.run_inside().await?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run_rounds<R: Display>(
    args: &Args,
    machines: &Machines,
    rounds: Vec<R>,
    run: impl AsyncFn(&R, &Path) -> Result<()>,
) -> Result<()> {
    ensure!(!rounds.is_empty(), "no round fits all of the selected values");

    let mut failed = Vec::new();
    for round in rounds {
        println!("{round}");
        let dir = tempfile::Builder::new().prefix("conclave-site-").tempdir()?;
        let outcome = run(&round, dir.path()).await;
        machines.heal().context("healing the network")?;
        if let Err(error) = outcome {
            println!("  FAILED, with logs in {}: {error:#}", dir.keep().display());
            failed.push(round.to_string());
        }
    }

    ensure!(failed.is_empty(), "these rounds failed:\n{}", failed.join("\n"));
    if args.system == System::Conclave && !matches!(args.part, Some(Part::Traffic(_))) {
        println!("Losses and overlaps of Conclave's clients: none");
    }
    println!("step passed: site");
    Ok(())
}
