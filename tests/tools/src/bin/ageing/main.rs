//! The ageing test: a year of routine events in an hour, during which no process restarts and no resource may grow.
//!
//! `deployment` runs the members, the backups and the `application`, whose load has the same mix in every second. `samples`
//! measures them, `verdict` compares the last two quarters of the run, and `restore` checks the last backup.
//! No period depends on the length of the run, so a short run is the beginning of a long one.
//!
//! Each minute brings new certificates and an election, and every third a new CA. History is compacted every 3 s, and a
//! backup is taken every 9 s. The application uses a million leases, watches, locks and registrations over all three
//! protocols. Its ZooKeeper and Consul connections use passwords without TLS; all others use mutual TLS.

mod application;
mod certificates;
mod deployment;
mod restore;
mod samples;
mod verdict;

use std::{env, time::Duration};

use anyhow::{Result, ensure};
use clap::Parser;
use tokio::time::{Instant, interval_at};

use certificates::{Certificates, RENEWALS_PER_AUTHORITY};
use deployment::Deployment;

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, Parser)]
#[command(about = "Ages a cluster, an application and a backup schedule, and fails if their use of resources grows")]
struct Args {
    /// Length of the run. In less than an hour, bounded tables are still filling, which counts as growth.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(2..=10_080))]
    minutes: u32,
    /// Activate this mutant in the members. CONCLAVE_BIN must name the program from `mutants server`.
    #[arg(long)]
    mutant: Option<String>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    if let Ok(settings) = env::var(application::SETTINGS_VARIABLE) {
        return application::run(serde_json::from_str(&settings)?).await;
    }

    let args = Args::parse();
    let is_server_named = env::var_os("CONCLAVE_BIN").is_some();
    ensure!(is_server_named || args.mutant.is_none(), "--mutant needs CONCLAVE_BIN: the program from `mutants server`");
    let (mut deployment, mut certificates) = Deployment::start(MINUTE * args.minutes, args.mutant.as_deref()).await?;
    let outcome = age(&mut deployment, &mut certificates, args.minutes).await;
    if outcome.is_err() {
        eprintln!("The logs and samples are in {}", deployment.cluster.keep().display());
    }
    outcome
}

async fn age(deployment: &mut Deployment, certificates: &mut Certificates, minutes: u32) -> Result<()> {
    let first_term = deployment.cluster.status(0).await?.raft_term;
    let (samples, ()) = tokio::try_join!(
        samples::collect(deployment, MINUTE * minutes),
        cause_events(deployment, certificates, minutes)
    )?;
    let mut failures = verdict::compare_quarters(&samples)?;

    let restored = restore::check_last_backup(deployment).await;
    failures.extend(restored.err().map(|error| format!("restore: {error:#}")));

    let minutes = u64::from(minutes);
    let mut require = |name: &str, count: u64, per_hour: u64| {
        let required = per_hour * minutes / 60;
        println!("| {name} | {count} | {required} |");
        if count < required {
            failures.push(format!("too few {name}"));
        }
    };
    println!("\n| Event | Count | Required |\n|---|--:|--:|");
    require("certificate renewals", certificates.renewals, 12);
    require("changes of both CAs", certificates.renewals / RENEWALS_PER_AUTHORITY, 1);
    require("backups", deployment.backup_reports().len() as u64, 365);
    require("pruned backups", deployment.backups.log().matches("deleted conclave-").count() as u64, 360);
    require("compactions", deployment.compactions()?, 1_000);
    require("elections", deployment.cluster.status(0).await?.raft_term - first_term, 50);
    let counts = deployment.application.counts()?;
    for (load, count) in application::Load::ALL.into_iter().zip(counts) {
        require(load.description(), count, load.required_per_hour());
    }
    require("leases, watches, locks and registrations", counts.iter().sum(), 1_000_000);

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    println!("\nNothing grew, no lock was lost, and the last backup restored exactly.");
    Ok(())
}

/// Renews the certificates and changes the leader, in the middle of each minute.
async fn cause_events(deployment: &Deployment, certificates: &mut Certificates, minutes: u32) -> Result<()> {
    let mut ticker = interval_at(Instant::now() + MINUTE / 2, MINUTE);
    for minute in 0..minutes {
        ticker.tick().await;
        certificates.renew(&deployment.cluster).await?;
        if minute % 3 == 1 {
            deployment.pause_leader().await?;
        } else {
            deployment.move_leader().await?;
        }
    }
    Ok(())
}
