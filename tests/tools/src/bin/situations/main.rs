//! Runs the promises of `docs/guarantees.md` as scenarios on real clusters, in many situations.
//!
//! A scenario gets a healthy cluster and prepares its work. It calls `disturb` at the moment that matters most, and
//! checks what must hold meanwhile and after `heal`. The scenarios of a group share a cluster (`catalog`). After each,
//! all members must have every acknowledged record and the same hash.

mod backups;
mod catalog;
mod consul;
mod disks;
mod keys;
mod locks;
mod members;
mod recipes;
mod runner;

use std::num::NonZero;

use anyhow::{Result, ensure};
use clap::{Parser, builder::PossibleValuesParser};
use conclave_sim::situation::Situation;
use conclave_tests::mutants;

use runner::Job;

#[derive(Parser)]
#[command(about = "Runs each scenario in situations that cover every pair of values")]
struct Args {
    /// Run only this situation, such as `restored,replica,snapshot`. Can be repeated.
    #[arg(long)]
    situation: Vec<Situation>,
    /// Run only these scenarios.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(catalog::all().map(|one| one.name)))]
    scenario: Vec<String>,
    /// Run the small fixed sample of `make verify`.
    #[arg(long, conflicts_with_all = ["situation", "scenario"])]
    sample: bool,
    /// Check that the scenarios find planted defects. CONCLAVE_BIN must name the program from `mutants server`.
    #[arg(long, conflicts_with_all = ["situation", "scenario", "sample"])]
    mutants: bool,
    /// Print the situations and their scenarios without running them.
    #[arg(long, conflicts_with = "mutants")]
    list: bool,
    /// Clusters that run at the same time.
    #[arg(long, default_value = "3")]
    jobs: NonZero<usize>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    catalog::check_promises()?;
    if args.mutants {
        return mutants::found_by_scenarios()?.iter().try_for_each(|(mutant, scenario)| find_mutant(mutant, scenario));
    }

    let jobs = if args.sample {
        catalog::sample()?
    } else {
        let is_wanted = |name: &str| args.scenario.is_empty() || args.scenario.iter().any(|wanted| wanted == name);
        if args.situation.is_empty() { catalog::pairwise(is_wanted) } else { catalog::jobs(&args.situation, is_wanted) }
    };
    ensure!(!jobs.is_empty(), "no selected scenario applies to this situation");
    if args.list {
        for job in &jobs {
            println!("{}: {}", job.situation, job.scenarios.iter().map(|one| one.name).collect::<Vec<_>>().join(" "));
        }
        return Ok(());
    }

    let runs: usize = jobs.iter().map(|job| job.scenarios.len()).sum();
    let passed = runner::run_all(&jobs, args.jobs.get());
    ensure!(passed == runs, "only {passed} of {runs} runs passed");
    println!("step passed: {runs} runs of scenarios");
    Ok(())
}

/// Runs a scenario in its pairwise situations until one fails with the defect. That one must pass without it.
fn find_mutant(mutant: &str, scenario: &str) -> Result<()> {
    for (tried, job) in (1..).zip(catalog::pairwise(|name| name == scenario)) {
        if (Job { mutant: Some(mutant.to_owned()), ..job.clone() }).run()? == 0 {
            ensure!(job.run()? == 1, "{scenario} also fails without {mutant}");
            println!("{mutant} killed by the scenario {scenario} in situation {tried}: {}", job.situation);
            return Ok(());
        }
    }
    anyhow::bail!("{mutant} survives the scenario {scenario}")
}
