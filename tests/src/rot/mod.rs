//! The real binary on files that were damaged: every kind of file, in every way of `damage`, one at a time.
//!
//! There are four good ends ([`Fate`]), and a wrong answer is none of them, nor is a panic or a member that hangs. A
//! refusal must also do no harm: with the file put back, everything is there.
//!
//! *Not here*: damage to a member that runs (process test `calm`); archives on their way (`archive_torture`).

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

/// Kinds of files, by a part of their names, and how often each has its turn. `LOG` and `LOCK` are never read.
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
/// What a member's last words have that knows why it ends (`conclave_server::failure`).
const NAMED: &str = "{\"cause\":";

/// What became of a damage.
#[derive(Clone, Copy, Debug)]
pub enum Fate {
    /// The member did not start, and named a cause; or the backup was not restored.
    Refused,
    /// It ended when it read the place, named a cause, and had answered right until then.
    Stopped,
    /// Every answer was right: there was a second copy, or nothing needs these bytes.
    Harmless,
    /// Among others: it found the damage, and is whole again.
    Healed,
}

/// For each kind of file, how often each [`Fate`] was met.
#[derive(Debug, Default)]
pub struct Report {
    pub fates: BTreeMap<&'static str, [usize; 4]>,
    /// What was none of them.
    pub violations: Vec<anyhow::Error>,
}

impl Report {
    /// Damages that were tried.
    #[must_use]
    pub fn count(&self) -> usize {
        self.fates.values().flatten().sum::<usize>() + self.violations.len()
    }

    /// One member from this seed, and so many damages of it. Those of odd seeds were killed, the others stopped.
    ///
    /// # Errors
    /// If the member cannot be made.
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

    /// The same with one of three members, which is to heal.
    ///
    /// # Errors
    /// If the cluster cannot be made.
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

    /// Damages that left the votes whole and a member in need of a person all the same.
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

/// Which file of the data folder it was, and what was done to it.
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
        write!(f, "{} damages, {} violations", self.count(), self.violations.len())
    }
}

/// Relative to the data folder.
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
        ensure!(words.contains(NAMED) && !words.contains("panicked"), "an end without a cause: {words}");
        Ok(fate)
    };
    let mut server = match subject.start(data) {
        Ok(server) => server,
        Err(error) => return named(format!("{error:#}"), Fate::Refused),
    };
    let mut answers = Vec::new();
    let asked = in_time("answer", ask(&server.url(), &mut answers)).await?;
    let wrong = answers.iter().zip(&subject.answers).position(|(now, before)| now != before);
    ensure!(wrong.is_none(), "answer {wrong:?} is WRONG\n{}", server.log());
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
