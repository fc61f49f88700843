//! The real binary on files that were damaged: every kind of file, in every way of `damage`, one at a time.
//!
//! There are three good ends ([`Fate`]), and a wrong answer is none of them, nor is a panic or a member that hangs. A
//! refusal must also do no harm: with the file put back, everything is there.
//!
//! *Not here*: a member that has others to recover from (process test `recovering`, the simulator); archives on their way
//! (`archive_torture`).

mod damage;
mod subject;

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use rand::{SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use crate::{
    client::in_time,
    process::{conclavectl, run_to_end},
};
use damage::Damage;
pub use subject::{SHORT_LOG, fill_log};
use subject::{Subject, ask, copy};

/// Kinds of files, by a part of their names, and how often each has its turn. `LOG` and `LOCK` are never read.
const KINDS: [(&str, usize); 10] = [
    (".seg", 5),
    (".sst", 5),
    ("MANIFEST", 3),
    ("hard-state", 1),
    ("identity", 1),
    ("known-peers", 1),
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
}

/// For each kind of file, how often each [`Fate`] was met.
#[derive(Debug, Default)]
pub struct Report {
    pub fates: BTreeMap<&'static str, [usize; 3]>,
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
        let (all, data) = (files(&subject.sound)?, subject.sound.with_extension("damaged"));
        let turns = KINDS.iter().flat_map(|(kind, times)| std::iter::repeat_n(*kind, *times));
        for kind in turns.cycle().take(damages) {
            copy(&subject.sound, &data)?;
            let such: Vec<_> = all.iter().filter(|file| file.to_string_lossy().contains(kind)).collect();
            let (file, damage, at) = loop {
                let (file, damage) =
                    (*such.choose(&mut rng).with_context(|| format!("no {kind}"))?, Damage::draw(&mut rng));
                let earlier = fs::read(subject.earlier.join(file)).unwrap_or_default();
                if let Some(at) = damage.inflict(&data.join(file), &earlier, &mut rng)? {
                    break (file, damage, at);
                }
            };
            let fate = if kind == "backup" { restore(&data, file) } else { judge(&subject, &data, file).await };
            match fate.with_context(|| format!("seed {seed}: {damage:?} at byte {at} of {}", file.display())) {
                Ok(fate) => self.fates.entry(kind).or_default()[fate as usize] += 1,
                Err(violation) => self.violations.push(violation),
            }
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| file | refused at the start | stopped when read | every answer right |\n|---|--:|--:|--:|")?;
        for (kind, [refused, stopped, harmless]) in &self.fates {
            writeln!(f, "| `{kind}` | {refused} | {stopped} | {harmless} |")?;
        }
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation:#}"))?;
        write!(f, "{} damages, {} violations", self.count(), self.violations.len())
    }
}

/// Relative to the data folder.
fn files(data: &Path) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for folder in ["", "log", "kv"].map(Path::new) {
        for entry in fs::read_dir(data.join(folder))? {
            all.push(folder.join(entry?.file_name()));
        }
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
