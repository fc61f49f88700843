//! What campaigns of faults add up to: `tests/ledger.tsv`, a line for each, written by `sim`, `chaos`, `power` and `rot` when they are given
//! `--ledger`, also for one that failed. `docs/guarantees.md` states the sums, and a test compares.

use std::{
    fmt,
    fs::{self, OpenOptions},
    io::Write as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{bench::commit, process::root};

/// Names of the columns that are counted, in the order of [`Sum::counts`].
const COUNTED: [&str; 9] = [
    "operations",
    "crashes",
    "cuts",
    "pauses",
    "disk_faults",
    "clock_faults",
    "member_changes",
    "transfers",
    "violations",
];

/// Who ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Campaign {
    /// Hours are virtual.
    Simulator,
    /// Real processes.
    Chaos,
    /// Real processes on disks whose power is cut.
    Power,
    /// A real process on files that were damaged.
    Rot,
}

impl Campaign {
    const ALL: [Self; 4] = [Self::Simulator, Self::Chaos, Self::Power, Self::Rot];

    fn name(self) -> &'static str {
        match self {
            Self::Simulator => "simulator",
            Self::Chaos => "chaos",
            Self::Power => "power",
            Self::Rot => "rot",
        }
    }
}

/// What one campaign did, or several together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sum {
    /// Seeds or rounds.
    pub runs: u64,
    pub time: Duration,
    /// Answered requests that were judged.
    pub operations: u64,
    /// Members that were killed or lost their power.
    pub crashes: u64,
    /// Of the network.
    pub cuts: u64,
    pub pauses: u64,
    /// Sectors lost, calls that failed, bits that rotted, disks that were exchanged or slow.
    pub disk_faults: u64,
    /// Clocks that stepped or stood still.
    pub clock_faults: u64,
    /// Members that were added, promoted, removed or replaced.
    pub member_changes: u64,
    /// Of leadership.
    pub transfers: u64,
    pub violations: u64,
}

impl Sum {
    fn counts(&mut self) -> [&mut u64; COUNTED.len()] {
        let Self {
            operations,
            crashes,
            cuts,
            pauses,
            disk_faults,
            clock_faults,
            member_changes,
            transfers,
            violations,
            ..
        } = self;
        [operations, crashes, cuts, pauses, disk_faults, clock_faults, member_changes, transfers, violations]
    }

    fn add(&mut self, mut other: Self) {
        self.runs += other.runs;
        self.time += other.time;
        self.counts().into_iter().zip(other.counts()).for_each(|(count, more)| *count += *more);
    }

    fn columns(mut self) -> Vec<String> {
        let first = [self.runs.to_string(), format!("{:.2}", self.time.as_secs_f64() / 3_600.0)];
        first.into_iter().chain(self.counts().map(|count| count.to_string())).collect()
    }

    fn parse(columns: &[&str]) -> Result<Self> {
        ensure!(columns.len() == 2 + COUNTED.len(), "{} columns", columns.len());
        let time = Duration::from_secs_f64(columns[1].parse::<f64>()? * 3_600.0);
        let mut sum = Self { runs: columns[0].parse()?, time, ..Self::default() };
        for (count, column) in sum.counts().into_iter().zip(&columns[2..]) {
            *count = column.parse()?;
        }
        Ok(sum)
    }
}

/// Prints the line of a campaign, and adds it to the file if there is one.
///
/// # Errors
/// If it cannot be written.
pub fn note(file: Option<&Path>, campaign: Campaign, sum: &Sum) -> Result<()> {
    let date = chrono::Utc::now().format("%Y-%m-%d");
    let line = format!("{date}\t{}\t{}\t{}\n", commit(), campaign.name(), sum.columns().join("\t"));
    print!("for the ledger: {line}");
    let Some(file) = file else { return Ok(()) };
    let mut ledger = OpenOptions::new().append(true).open(file).with_context(|| file.display().to_string())?;
    Ok(ledger.write_all(line.as_bytes())?)
}

/// The table of `docs/guarantees.md`.
#[derive(Debug)]
pub struct Totals([(Campaign, Sum); Campaign::ALL.len()]);

impl Totals {
    /// Of the lines in the repository.
    ///
    /// # Errors
    /// If a line is not one of [`note`]'s.
    pub fn read() -> Result<Self> {
        let text = fs::read_to_string(root().join("tests/ledger.tsv"))?;
        let mut lines = text.lines();
        let head = format!("date\tcommit\tcampaign\truns\thours\t{}", COUNTED.join("\t"));
        ensure!(lines.next() == Some(&head), "the ledger has another head");
        let mut totals = Campaign::ALL.map(|campaign| (campaign, Sum::default()));
        for line in lines {
            let columns: Vec<_> = line.split('\t').collect();
            let [_date, _commit, name, rest @ ..] = &columns[..] else { anyhow::bail!("too short: {line}") };
            let total = totals.iter_mut().find(|(campaign, _)| campaign.name() == *name);
            let (_, total) = total.with_context(|| format!("no campaign {name}"))?;
            total.add(Sum::parse(rest).with_context(|| line.to_owned())?);
        }
        Ok(Self(totals))
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| campaign | runs | hours | {} |", COUNTED.join(" | ").replace('_', " "))?;
        write!(f, "|---|{}", "--:|".repeat(2 + COUNTED.len()))?;
        self.0
            .iter()
            .try_for_each(|(campaign, sum)| write!(f, "\n| {} | {} |", campaign.name(), sum.columns().join(" | ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_as_it_was_written() {
        let time = Duration::from_secs(5_400);
        let sum = Sum {
            runs: 3,
            time,
            operations: 4,
            crashes: 5,
            cuts: 6,
            pauses: 7,
            disk_faults: 8,
            clock_faults: 9,
            member_changes: 10,
            transfers: 11,
            violations: 12,
        };
        let columns = sum.columns().join("\t");
        assert_eq!(Sum::parse(&columns.split('\t').collect::<Vec<_>>()).expect("it is whole"), sum);
        assert!(Sum::parse(&["3", "1.5", "4"]).is_err());
    }

    #[test]
    fn the_page_states_the_sums() {
        let totals = Totals::read().expect("the ledger can be read").to_string();
        let page = fs::read_to_string(root().join("docs/guarantees.md")).expect("the page");
        assert!(
            page.contains(&totals),
            "docs/guarantees.md has other sums than tests/ledger.tsv, which are:\n{totals}"
        );
    }
}
