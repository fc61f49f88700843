//! What campaigns of faults add up to: `tests/ledger.tsv`, a line for each, written by `sim`, `chaos`, `power` and `rot` when they are given
//! `--ledger`, also for one that failed.

use std::{fs::OpenOptions, io::Write as _, path::Path, time::Duration};

use anyhow::{Context, Result};

use crate::bench::commit;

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
    fn counts(&mut self) -> [&mut u64; 9] {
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

    fn columns(mut self) -> Vec<String> {
        let first = [self.runs.to_string(), format!("{:.2}", self.time.as_secs_f64() / 3_600.0)];
        first.into_iter().chain(self.counts().map(|count| count.to_string())).collect()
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
