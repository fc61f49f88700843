//! The command line of the benchmark program.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Parser, builder::PossibleValuesParser};
use conclave_tests::{holder, process::ETCD_STAND_IN};

use super::{
    PAGES, Plan, agents, apiserver, availability, catch_up, changes, deployment, discovery, fan_out, follow, jobs,
    leases, locks, profile, queues, report, results, scale, sessions, size, takeover,
};

/// The pages in which there is no etcd for another build to stand in for.
const WITHOUT_ETCD: [&str; 5] = ["cores", "threads", "stacks", "zookeeper", "consul"];
/// A name for the pages `zookeeper` and `consul-keys` together.
const OTHERS: &str = "others";
/// Another name for the page `calls`.
const SMALL_CALLS: &str = "small-calls";

#[derive(Debug, Parser)]
#[command(about = "Benchmarks Conclave. CONCLAVE_BIN names the server", args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    comparison: Comparison,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// The same loads on Conclave and on etcd, ZooKeeper, Consul or another build (the default)
    #[command(alias = "bench")]
    Compare(Comparison),
    /// Measure all figures of docs/benchmarks.md and docs/internals/measurements.md, and update them
    Publish(results::Selection),
    /// Failure detection, log entries, memory and node watchers of `conclavectl consul agent`, beside Consul
    Agents(agents::Plan),
    /// Conclave and etcd as the store of a real Kubernetes
    Apiserver(apiserver::Plan),
    /// Latency while members are killed, partitioned, slow or overloaded
    Availability(availability::Plan),
    /// Latency while a lagging follower catches up
    #[command(alias = "catch_up")]
    CatchUp(catch_up::Plan),
    /// Latency during leadership transfer, member addition, backup and compaction
    Changes(changes::Plan),
    /// CPU time per change for each way to follow a service, during a rolling deployment
    Deployment(deployment::Plan),
    /// The memory of a catalog and the size of a reply, beside Consul
    Discovery(discovery::Size),
    /// The time for an event to reach many watchers behind the gRPC proxy
    FanOut(fan_out::Plan),
    /// The delay from a change to its file with `conclavectl follow`, beside consul-template
    Follow(follow::Plan),
    /// Everyday jobs through each interface at two sizes, beside the peers, worst first
    Jobs(jobs::Plan),
    /// The duration of a mass lease expiry, and latency during it
    Leases(leases::Plan),
    /// Lock handoffs, long wait queues and killed holders
    Locks(locks::Plan),
    /// CPU time by component
    Profile(profile::Plan),
    /// The client library's queue, topic and assigner
    Queues(queues::Plan),
    /// Memory, restart and compaction with a million keys
    Scale(scale::Plan),
    /// Up to 100,000 resting sessions beside etcd, and the cost of an application in each language
    Sessions(sessions::Plan),
    /// Memory, restart, reads, backup and member addition at each store size
    Size(size::Plan),
    /// The time until a standby works after its leader fails, beside ZooKeeper, etcd and Consul
    Takeover(takeover::Plan),
    /// The program that the takeover benchmark runs under a lock
    #[command(hide = true)]
    Lead(takeover::Work),
    /// A lock holder, which a benchmark or test kills
    #[command(hide = true)]
    Hold { url: String, lock: String },
    /// A queue worker, which a benchmark kills
    #[command(hide = true)]
    Work { url: String, batch: usize },
}

#[derive(Debug, clap::Args)]
struct Comparison {
    /// Comparisons to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = page_names())]
    page: Vec<String>,
    #[command(flatten)]
    plan: Plan,
    /// Run this build of Conclave in etcd's place.
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// The same as `--page stacks`.
    #[arg(long, conflicts_with_all = ["page", "against"])]
    stacks: bool,
}

impl Comparison {
    /// Returns the names in [`PAGES`] that the options select. An empty list selects the default pages.
    fn chosen_pages(&self) -> Vec<&str> {
        let pages = self.page.iter().flat_map(|name| match name.as_str() {
            OTHERS => vec!["zookeeper", "consul-keys"],
            SMALL_CALLS => vec!["calls"],
            name => vec![name],
        });
        pages.chain(self.stacks.then_some("stacks")).collect()
    }
}

fn page_names() -> PossibleValuesParser {
    PAGES.iter().map(|(name, _)| *name).chain([OTHERS, SMALL_CALLS]).into()
}

/// Runs the benchmark that the process's arguments name.
///
/// # Errors
/// Fails if the benchmark does, or misses one of its limits.
pub(crate) fn run() -> Result<()> {
    let Args { command, comparison } = Args::parse();
    let command = command.unwrap_or(Command::Compare(comparison));

    // Servers are built with this program's profile, unless one is named.
    let is_measurable = !cfg!(debug_assertions) || std::env::var_os("CONCLAVE_BIN").is_some();
    let is_child = matches!(command, Command::Lead(_) | Command::Hold { .. } | Command::Work { .. });
    ensure!(is_measurable || is_child, "build with --release: a debug build measures nothing");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match command {
        Command::Compare(comparison) => compare(&comparison),
        Command::Publish(selection) => results::publish(&selection),
        Command::Agents(plan) => runtime.block_on(agents::report(&plan)),
        Command::Apiserver(plan) => runtime.block_on(apiserver::report(&plan)),
        Command::Availability(plan) => runtime.block_on(availability::report(&plan)),
        Command::CatchUp(plan) => runtime.block_on(catch_up::report(&plan)),
        Command::Changes(plan) => runtime.block_on(changes::report(&plan)),
        Command::Deployment(plan) => runtime.block_on(deployment::measure(&plan))?.finish("CPU time per change"),
        Command::Discovery(size) => discovery::run(size, 1).map(|page| report::print("discovery", &page)),
        Command::FanOut(plan) => runtime.block_on(fan_out::report(plan)),
        Command::Follow(plan) => runtime.block_on(follow::report(plan)),
        Command::Jobs(plan) => jobs::run(&plan)?.finish(),
        Command::Leases(plan) => runtime.block_on(leases::report(&plan)),
        Command::Locks(plan) => locks::report(&plan),
        Command::Profile(plan) => profile::report(&plan),
        Command::Queues(plan) => runtime.block_on(queues::report(&plan)),
        Command::Scale(plan) => runtime.block_on(scale::report(plan)),
        Command::Sessions(plan) => runtime.block_on(sessions::report(&plan)),
        Command::Size(plan) => runtime.block_on(size::report(&plan)),
        Command::Takeover(plan) => runtime.block_on(takeover::report(&plan)),
        Command::Lead(work) => runtime.block_on(work.run()),
        Command::Hold { url, lock } => holder::hold(&url, &lock),
        Command::Work { url, batch } => runtime.block_on(queues::work(&url, batch)),
    }
}

fn compare(comparison: &Comparison) -> Result<()> {
    let chosen = comparison.chosen_pages();
    let other_build = comparison.against.clone().map(|program| ETCD_STAND_IN.get_or_init(|| program));
    let can_run = |name: &str| other_build.is_none() || !WITHOUT_ETCD.iter().any(|system| name.starts_with(system));
    ensure!(chosen.iter().all(|name| can_run(name)), "--against needs pages that compare with etcd");
    // `one-member` includes the rows of `calls`.
    let is_default = |name: &str| chosen.is_empty() && can_run(name) && name != "calls";

    let mut has_results = false;
    for (name, run) in PAGES.iter().filter(|(name, _)| is_default(name) || chosen.contains(name)) {
        let mut page = run(&comparison.plan)?;
        if let Some(program) = other_build {
            page.versions = vec![program.display().to_string()];
            page.expect_no_regression();
        }
        has_results |= !page.rows.is_empty() || !page.figures.is_empty();
        report::print(name, &page);
        if other_build.is_some() {
            println!("{}", report::precise_cpu_ratios(&page));
        }
    }
    ensure!(has_results, "--only matches no load on these pages");
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_options_of_all_commands_are_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn aliases_select_existing_pages() {
        let cases: [(&str, &[&str]); 3] = [
            ("--page=deployed,small-calls", &["deployed", "calls"]),
            ("--stacks", &["stacks"]),
            ("--page=others", &["zookeeper", "consul-keys"]),
        ];
        for (option, pages) in cases {
            let command = Args::try_parse_from(["bench", "bench", option]).unwrap().command;
            let Some(Command::Compare(comparison)) = command else { panic!("{option} is not a comparison") };
            assert_eq!(comparison.chosen_pages(), pages);
            assert!(pages.iter().all(|page| PAGES.iter().any(|(name, _)| name == page)), "{option}");
        }
    }
}
