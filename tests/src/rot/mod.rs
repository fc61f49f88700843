//! Runs the real binary on corrupted files: each file kind with each kind of `damage`, one at a time.
//!
//! Four outcomes are acceptable ([`Fate`]). A wrong response, a panic or a hang is a failure. A rejected start must do
//! no harm: restoring the file must restore all data.
//!
//! The process test `calm` covers corruption of a running member, and `archive_torture` covers snapshots in transit.

mod damage;
mod healing;
mod subject;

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
    client::in_time,
    process::{conclavectl, run_to_end},
};
use damage::Damage;
pub use damage::tamper;
use healing::Ward;
pub use subject::{SHORT_LOG, fill_log};
use subject::{Subject, ask, copy};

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

/// The outcome of a corruption.
#[derive(Clone, Copy, Debug)]
pub enum Fate {
    /// The member did not start, and named a cause; or the backup was not restored.
    Refused,
    /// The member responded correctly until it read the damage, then exited with a named cause.
    Stopped,
    /// All responses were correct: the bytes were redundant or unused.
    Harmless,
    /// A cluster member detected and repaired the damage.
    Healed,
}

/// Counts of each [`Fate`] by file kind.
#[derive(Debug, Default)]
pub struct Report {
    pub fates: BTreeMap<&'static str, [usize; 4]>,
    /// Unacceptable outcomes.
    pub violations: Vec<anyhow::Error>,
}

impl Report {
    /// Returns the number of corruptions tested.
    #[must_use]
    pub fn count(&self) -> usize {
        self.fates.values().flatten().sum::<usize>() + self.violations.len()
    }

    /// Tests `damages` corruptions of a single member. It is killed first for odd seeds, and stopped cleanly otherwise.
    ///
    /// # Errors
    /// Fails if the member cannot be created.
    pub async fn round(&mut self, seed: u64, damages: usize) -> Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let subject = Subject::make(seed % 2 == 1, &mut rng).await?;
        let data = subject.sound.with_extension("damaged");
        for kind in turns().take(damages) {
            copy(&subject.sound, &data)?;
            let (file, what) = damage_one(&data, &subject.earlier, kind, &mut rng)?;
            let fate = if kind == "backup" { restore(&data, &file) } else { judge(&subject, &data, &file).await };
            self.note(seed, kind, fate.context(what));
        }
        Ok(())
    }

    /// Tests corruptions of one of three members, which should repair itself.
    ///
    /// # Errors
    /// Fails if the cluster cannot be created.
    pub async fn round_among_others(&mut self, seed: u64, damages: usize) -> Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut ward = Ward::make(&mut rng).await?;
        for kind in turns().filter(|kind| *kind != "backup").take(damages) {
            self.note(seed, kind, ward.suffer(kind, &mut rng).await);
            if !self.violations.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Counts corruptions that left the HardState intact but still needed manual repair.
    #[must_use]
    pub fn unhealed(&self) -> usize {
        self.fates
            .iter()
            .filter(|(kind, _)| **kind != "hard-state")
            .map(|(_, fates)| fates[Fate::Refused as usize])
            .sum()
    }

    fn note(&mut self, seed: u64, kind: &'static str, fate: Result<Fate>) {
        match fate.with_context(|| format!("seed {seed}")) {
            Ok(fate) => self.fates.entry(kind).or_default()[fate as usize] += 1,
            Err(violation) => self.violations.push(violation),
        }
    }
}

fn turns() -> impl Iterator<Item = &'static str> {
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
        for (kind, [refused, stopped, harmless, healed]) in &self.fates {
            writeln!(f, "| `{kind}` | {refused} | {stopped} | {harmless} | {healed} |")?;
        }
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation:#}"))?;
        write!(f, "{} corruptions, {} violations", self.count(), self.violations.len())
    }
}

/// Lists files recursively, relative to `data`.
fn files(data: &Path, folder: &Path) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(data.join(folder))? {
        let path = folder.join(entry?.file_name());
        all.extend(if data.join(&path).is_dir() { files(data, &path)? } else { vec![path] });
    }
    all.sort();
    Ok(all)
}

async fn judge(subject: &Subject, data: &Path, file: &Path) -> Result<Fate> {
    let fate = serve(subject, data).await?;
    if !matches!(fate, Fate::Harmless) {
        fs::copy(subject.sound.join(file), data.join(file))?;
        let again = serve(subject, data).await.context("with the file put back")?;
        ensure!(matches!(again, Fate::Harmless), "{fate:?}, and with the file put back {again:?}");
    }
    Ok(fate)
}

async fn serve(subject: &Subject, data: &Path) -> Result<Fate> {
    let named = |words: String, fate| {
        ensure!(words.contains(NAMED) && !words.contains("panicked"), "exit without a reported cause: {words}");
        Ok(fate)
    };
    let mut server = match subject.start(data) {
        Ok(server) => server,
        Err(error) => return named(format!("{error:#}"), Fate::Refused),
    };
    let mut answers = Vec::new();
    let asked = in_time("answer", ask(&server.url(), &mut answers)).await?;
    let wrong = answers.iter().zip(&subject.answers).position(|(now, before)| now != before);
    ensure!(wrong.is_none(), "response {wrong:?} is wrong\n{}", server.log());
    match asked {
        Ok(()) => Ok(Fate::Harmless),
        Err(error) => named(server.last_words().context(error)?, Fate::Stopped),
    }
}

fn restore(data: &Path, file: &Path) -> Result<Fate> {
    let (mut command, into) = (Command::new(conclavectl()?), data.join("restored"));
    command.args(["snapshot", "restore"]).arg(data.join(file)).arg("--data-dir").arg(&into);
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success() && !ended.stderr.contains("panicked") && !into.exists(), "{ended:?}");
    Ok(Fate::Refused)
}
