//! Runs the real binary on corrupted files: each file kind with each kind of `damage`, one at a time.
//!
//! Four outcomes are acceptable ([`Outcome`]). A wrong response, a panic or a hang is a failure. A rejected start must do
//! no harm: restoring the file must restore all data.
//!
//! The test `data::integrity` covers corruption of a running member, and `snapshot_torture` covers snapshots in transit.

mod contents;
mod damage;
mod repair;
mod sole;

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use crate::{
    cluster::Cluster,
    process::{Kind, conclavectl, run_to_end},
};
use contents::copy;
pub use contents::{SHORT_LOG, fill_log};
use damage::Damage;
pub use damage::tamper;

/// File name patterns and their weights. `LOG` and `LOCK` are never read.
const KINDS: [(&str, usize); 11] = [
    (".seg", 5),
    (".sst", 5),
    ("MANIFEST", 3),
    ("hard-state", 1),
    ("identity", 1),
    ("known-peers", 1),
    ("members", 1),
    ("CURRENT", 1),
    ("OPTIONS", 1),
    ("IDENTITY", 1),
    ("backup", 1),
];
/// Marks an exit with a named cause in the log (`conclave_storage::failure`).
const NAMED: &str = "{\"cause\":";
/// Copies of the damaged member's data, in the cluster's directory: an old one, and one from just before the damage.
const EARLIER: &str = "earlier";
const INTACT: &str = "intact";

/// The outcome of a corruption.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// The member did not start, and named a cause; or the backup was not restored.
    Rejected,
    /// The member responded correctly until it read the damage, then exited with a named cause.
    Stopped,
    /// All responses were correct: the bytes were redundant or unused.
    Harmless,
    /// A cluster member detected and repaired the damage.
    Healed,
}

/// Counts of each [`Outcome`] by file kind.
#[derive(Debug, Default)]
pub struct Report {
    pub outcomes: BTreeMap<&'static str, [usize; 4]>,
    /// Unacceptable outcomes.
    pub violations: Vec<anyhow::Error>,
}

impl Report {
    /// Returns the number of corruptions tested.
    #[must_use]
    pub fn count(&self) -> usize {
        self.outcomes.values().flatten().sum::<usize>() + self.violations.len()
    }

    /// Tests `damages` corruptions of a single member. It is killed first for odd seeds, and stopped cleanly otherwise.
    ///
    /// # Errors
    /// Fails if the member cannot be created.
    pub async fn round(&mut self, seed: u64, damages: usize) -> Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &SHORT_LOG).await?;
        let right = sole::prepare(&mut cluster, seed % 2 == 1, &mut rng).await?;
        let data = cluster.members[0].data_dir.clone();
        for kind in kinds().take(damages) {
            copy(&cluster.dir().join(INTACT), &data)?;
            let (file, description) = damage_one(&data, &cluster.dir().join(EARLIER), kind, &mut rng)?;
            let outcome =
                if kind == "backup" { restore(&data, &file) } else { sole::check(&mut cluster, &right, &file).await };
            self.record(seed, kind, outcome.context(description));
        }
        Ok(())
    }

    /// Tests corruptions of one of three members, which should repair itself.
    ///
    /// # Errors
    /// Fails if the cluster cannot be created.
    pub async fn cluster_round(&mut self, seed: u64, damages: usize) -> Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &SHORT_LOG).await?;
        repair::prepare(&mut cluster, &mut rng).await?;
        for kind in kinds().filter(|kind| *kind != "backup").take(damages) {
            self.record(seed, kind, repair::check(&mut cluster, kind, &mut rng).await);
            if !self.violations.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Counts corruptions that left the HardState intact but still needed manual repair.
    #[must_use]
    pub fn unhealed(&self) -> usize {
        self.outcomes
            .iter()
            .filter(|(kind, _)| **kind != "hard-state")
            .map(|(_, outcomes)| outcomes[Outcome::Rejected as usize])
            .sum()
    }

    fn record(&mut self, seed: u64, kind: &'static str, outcome: Result<Outcome>) {
        match outcome.with_context(|| format!("seed {seed}")) {
            Ok(outcome) => self.outcomes.entry(kind).or_default()[outcome as usize] += 1,
            Err(violation) => self.violations.push(violation),
        }
    }
}

fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().flat_map(|(kind, times)| std::iter::repeat_n(*kind, *times)).cycle()
}

/// Corrupts one file of this kind. Returns its path and a description.
fn damage_one(data: &Path, earlier: &Path, kind: &str, rng: &mut impl Rng) -> Result<(PathBuf, String)> {
    let mut such = files(data, Path::new(""))?;
    such.retain(|file| file.to_string_lossy().contains(kind));
    loop {
        let (file, damage) = (such.choose(rng).with_context(|| format!("no {kind}"))?, Damage::draw(rng));
        if let Some(at) = damage.inflict(&data.join(file), &fs::read(earlier.join(file)).unwrap_or_default(), rng)? {
            return Ok((file.clone(), format!("{damage:?} at byte {at} of {}", file.display())));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| file | refused at the start | stopped when read | every answer right | healed |\n|---|--:|--:|--:|--:|"
        )?;
        for (kind, [rejected, stopped, harmless, healed]) in &self.outcomes {
            writeln!(f, "| `{kind}` | {rejected} | {stopped} | {harmless} | {healed} |")?;
        }
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation:#}"))?;
        write!(f, "{} corruptions, {} violations", self.count(), self.violations.len())
    }
}

/// Lists files recursively, relative to `data`.
fn files(data: &Path, dir: &Path) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(data.join(dir))? {
        let path = dir.join(entry?.file_name());
        all.extend(if data.join(&path).is_dir() { files(data, &path)? } else { vec![path] });
    }
    all.sort();
    Ok(all)
}

fn restore(data: &Path, file: &Path) -> Result<Outcome> {
    let (mut command, into) = (Command::new(conclavectl()?), data.join("restored"));
    command.args(["snapshot", "restore"]).arg(data.join(file)).arg("--data-dir").arg(&into);
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success() && !ended.stderr.contains("panicked") && !into.exists(), "{ended:?}");
    Ok(Outcome::Rejected)
}
