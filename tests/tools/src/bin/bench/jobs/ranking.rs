//! The results of the everyday jobs, worst first.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::GROWTH;
use crate::report::{MissedLimits, digits, hundredths, table};

/// Two samples of one job can differ by this much, so less growth does not affect a row's rank.
const NOTABLE_GROWTH: f64 = 1.5;

const HEADERS: [&str; 10] =
    ["Job", "Through", "Size", "Time", "CPU", "Growth", "Beside", "Time ratio", "CPU ratio", "Goal"];
/// The columns of `docs/benchmarks.md`, which shows neither growth nor goals.
const SHORT_COLUMNS: [usize; 8] = [0, 1, 2, 3, 4, 6, 7, 8];
/// The name of a peer begins with one of these, unless that peer is Conclave itself.
const OTHER_SYSTEMS: [&str; 4] = ["etcd", "Consul", "PostgreSQL", "ZooKeeper"];
/// The jobs by which users choose a system, in the order of `docs/benchmarks.md`.
const COMMON_JOBS: &[&str] = &[
    "Go: A second of rest",
    "Go: Put a key",
    "Go: Get a key",
    "Go: Compare and put",
    "Go: Put a key and see its event",
    "Go: List all keys",
    "Go: Lock and unlock",
    "Go: Lock and unlock, with the early release",
    "Go: Register an instance and leave",
    "Go: List a service",
    "Python: Put a key",
    "Python: Get a key",
    "Rust: Lock and unlock",
    "Node.js: Lead and step down",
    "conclavectl: `lock -- true`",
    "conclavectl: `get --prefix`",
    "conclavectl: `del --prefix`",
    "conclavectl: `snapshot save`",
    "Consul: Register all instances",
    "Consul: List 100 healthy instances",
    "Consul: Lock and unlock",
    "DNS: Resolve a service",
    "ZooKeeper: `getData`, 64 clients",
    "ZooKeeper: `setData`, 64 clients",
    "ZooKeeper: Hand over a lock",
];

/// The cost of doing a job once. A resting load has no time, and the CPU time of one second.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Cost {
    pub seconds: f64,
    pub cpu_seconds: f64,
}

type Field = fn(&Cost) -> f64;

const TIME: Field = |cost| cost.seconds;
const CPU: Field = |cost| cost.cpu_seconds;

/// The highest ratio to the peer at the full size, or the highest growth, that meets a job's goal.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Goal {
    Time(f64),
    Cpu(f64),
    Growth(f64),
}

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Row {
    pub job: String,
    pub interface: String,
    /// The full size, and what it counts.
    pub size: (u32, String),
    pub is_bulk: bool,
    pub peer: Option<String>,
    pub goal: Option<Goal>,
    /// At the small size and then at the full one: Conclave's cost, and then the peer's.
    pub costs: Vec<Vec<Cost>>,
    pub failure: Option<String>,
}

impl Row {
    pub(super) fn name(&self) -> String {
        format!("{}: {}", self.interface, self.job)
    }

    pub(super) fn progress(&self) -> String {
        let cost = |cost: &Cost| format!("{}, CPU {}", duration(cost.seconds), duration(cost.cpu_seconds));
        let costs: Vec<_> = self.costs.last().into_iter().flatten().map(cost).collect();
        let outcome = self.failure.as_ref().map_or_else(|| costs.join(" / "), |failure| format!("FAILED: {failure}"));
        format!("{:<64} {outcome}", self.name())
    }

    fn ratio(&self, size: usize, field: Field) -> Option<f64> {
        let [ours, theirs] = &self.costs.get(size)?[..] else { return None };
        Some(field(ours) / field(theirs)).filter(|ratio| ratio.is_normal())
    }

    /// Compares the full size with the small one. 1 means the same time for a call, or for each item of a bulk job.
    fn growth(&self) -> Option<f64> {
        let [small, full] = &self.costs[..] else { return None };
        let is_resting = full[0].seconds == 0.0;
        let field = if is_resting { CPU } else { TIME };
        Some(field(&full[0]) / field(&small[0]) / if self.is_bulk { GROWTH.into() } else { 1.0 })
    }

    /// Returns what the goal limits, its value, and the limit.
    fn against_goal(&self) -> Option<(&'static str, Option<f64>, f64)> {
        Some(match self.goal? {
            Goal::Time(limit) => ("time", self.ratio(1, TIME), limit),
            Goal::Cpu(limit) => ("CPU", self.ratio(1, CPU), limit),
            Goal::Growth(limit) => ("growth", self.growth(), limit),
        })
    }

    fn misses_goal(&self) -> bool {
        self.against_goal().is_some_and(|(_, value, limit)| value.is_none_or(|value| value > limit))
    }

    /// Returns whether another system takes less time or less CPU time, at either size.
    fn is_loss(&self) -> bool {
        let peer = self.peer.as_deref().unwrap_or_default();
        OTHER_SYSTEMS.iter().any(|system| peer.starts_with(*system)) && self.ratios().any(|ratio| ratio > 1.0)
    }

    fn ratios(&self) -> impl Iterator<Item = f64> {
        [(0, TIME), (0, CPU), (1, TIME), (1, CPU)].map(|(size, field)| self.ratio(size, field)).into_iter().flatten()
    }

    /// The highest of the ratios and of notable growth. A goal above 1 says that its baseline does less.
    fn severity(&self) -> f64 {
        let allowed = self.against_goal().map_or(1.0, |(.., limit)| limit.max(1.0));
        self.ratios().chain(self.growth().filter(|growth| *growth > NOTABLE_GROWTH)).fold(0.0, f64::max) / allowed
    }

    fn cells(&self) -> Vec<String> {
        let none = || "–".to_owned();
        let ours = |field: Field| self.costs.get(1).map_or("**failed**".to_owned(), |full| duration(field(&full[0])));
        let marked = |ratio: f64| if ratio > 1.0 { format!("**{ratio:.2}**") } else { hundredths(ratio) };
        let ratios = |field| match [0, 1].map(|size| self.ratio(size, field).map(marked)) {
            [None, None] => none(),
            both => both.map(|ratio| ratio.unwrap_or_else(none)).join(" → "),
        };
        let verdict = if self.misses_goal() { "**missed**" } else { "met" };
        vec![
            self.job.clone(),
            self.interface.clone(),
            format!("{} {}", thousands(self.size.0), self.size.1),
            ours(TIME),
            ours(CPU),
            self.growth().map_or_else(none, hundredths),
            self.peer.clone().unwrap_or_else(none),
            ratios(TIME),
            ratios(CPU),
            self.against_goal().map(|(name, _, limit)| format!("{name} {limit}, {verdict}")).unwrap_or_default(),
        ]
    }
}

fn short_table(rows: &[&Row]) -> String {
    let shorten = |cells: Vec<String>| Vec::from(SHORT_COLUMNS.map(|column| cells[column].clone()));
    table(&SHORT_COLUMNS.map(|column| HEADERS[column]), rows.iter().map(|row| shorten(row.cells())))
}

fn thousands(number: u32) -> String {
    if number < 1_000 { number.to_string() } else { format!("{},{:03}", thousands(number / 1_000), number % 1_000) }
}

fn duration(seconds: f64) -> String {
    match seconds {
        1.0.. => format!("{} s", digits(seconds)),
        0.001.. => format!("{} ms", digits(seconds * 1e3)),
        ..=0.0 => "–".to_owned(),
        _ => format!("{} µs", digits(seconds * 1e6)),
    }
}

/// Failed rows come first, and then those that miss their goals.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Ranking(Vec<Row>);

impl Ranking {
    pub(super) fn of(mut rows: Vec<Row>) -> Self {
        rows.sort_by(|left, right| right.severity().total_cmp(&left.severity()));
        rows.sort_by_key(|row| (row.failure.is_none(), !row.misses_goal()));
        Self(rows)
    }

    /// Adds the rows of an earlier run that this one has not measured again.
    pub(crate) fn over(mut self, mut earlier: Self) -> Self {
        earlier.0.retain(|old| self.0.iter().all(|new| new.name() != old.name()));
        self.0.append(&mut earlier.0);
        Self::of(self.0)
    }

    pub(crate) fn markdown(&self) -> String {
        table(&HEADERS, self.0.iter().map(Row::cells))
    }

    /// Renders the jobs by which users choose a system.
    pub(crate) fn common_table(&self) -> String {
        let rows: Vec<_> =
            COMMON_JOBS.iter().filter_map(|name| self.0.iter().find(|row| row.name() == *name)).collect();
        short_table(&rows)
    }

    /// Renders every job in which another system is ahead, grouped by that system.
    pub(crate) fn losses_table(&self) -> String {
        let mut rows: Vec<_> = self.0.iter().filter(|row| row.is_loss()).collect();
        rows.sort_by_key(|row| row.peer.clone());
        short_table(&rows)
    }

    /// Fails if a job did.
    pub(crate) fn check(&self) -> Result<()> {
        let failed: Vec<_> = self.0.iter().filter(|row| row.failure.is_some()).map(Row::progress).collect();
        ensure!(failed.is_empty(), "jobs failed:\n{}", failed.join("\n"));
        Ok(())
    }

    /// Prints the table, and fails if a job failed or missed its goal.
    pub(crate) fn finish(&self) -> Result<()> {
        println!("{}", self.markdown());
        self.check()?;
        let missed: Vec<_> = self.0.iter().filter(|row| row.misses_goal()).map(Row::name).collect();
        ensure!(missed.is_empty(), MissedLimits(missed));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(job: &str, times: [[f64; 2]; 2]) -> Row {
        let costs = times.map(|sides| sides.map(|seconds| Cost { seconds, cpu_seconds: seconds }).to_vec()).to_vec();
        Row { job: job.to_owned(), costs, ..Row::default() }
    }

    #[test]
    fn failures_and_missed_goals_rank_above_ratios_and_growth() {
        let ranking = Ranking::of(vec![
            Row { is_bulk: true, ..row("proportional", [[1.0, 4.0], [10.0, 40.0]]) },
            row("slow when small", [[2.0, 1.0], [2.0, 4.0]]),
            row("growing", [[1.0, 4.0], [10.0, 40.0]]),
            Row { goal: Some(Goal::Time(0.5)), ..row("missed", [[1.0, 4.0], [1.0, 1.9]]) },
            Row { job: "failed".to_owned(), failure: Some(String::new()), ..Row::default() },
        ]);

        let jobs: Vec<_> = ranking.0.iter().map(|row| row.job.as_str()).collect();
        assert_eq!(jobs, ["failed", "missed", "growing", "slow when small", "proportional"]);
        assert!(ranking.markdown().contains("| 0.25 → 0.53 | time 0.5, **missed** |"), "{}", ranking.markdown());
        assert!(ranking.check().is_err());
    }

    #[test]
    fn the_losses_are_those_to_other_systems_at_either_size() {
        let beside = |peer: &str, row: Row| Row { peer: Some(peer.to_owned()), ..row };
        let ranking = Ranking::of(vec![
            beside("etcd, from Go", row("slow when small", [[2.0, 1.0], [2.0, 4.0]])),
            beside("etcd", row("faster", [[1.0, 2.0], [1.0, 2.0]])),
            beside("listing both revisions", row("slower than a baseline", [[2.0, 1.0], [2.0, 1.0]])),
        ]);

        let table = ranking.losses_table();
        let jobs: Vec<_> = table.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next()).collect();
        assert_eq!(jobs, ["Job", "slow when small"]);
    }
}
