//! In random histories with kills, restarts and compactions, the command sees only states that the prefix has had.

use std::{collections::BTreeMap, env, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Delete, Put};
use conclave_tests::{cluster::eventually, delay::delay, process::Kind};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;

use super::{Files, Job, Machine, read_files};

/// Copies the files at its start and at its end. It outlives a killed follower for as long as it may.
const COMMAND: &str =
    "trap '' TERM; copy=$(mktemp -d copy.XXXXXX); cp -r out $copy/start; sleep 0.05; cp -r out $copy/end
    mv $copy seen/$(date +%s%N)-$CONCLAVE_FOLLOW_REVISION";
/// Some of these need another as their directory.
const NESTED_NAMES: [&str; 6] = ["a", "a/b", "a/b/c", "a/d", "e/f", "e/g/h"];
const PLAIN_NAMES: usize = 60;

struct History {
    machine: Machine,
    random: ChaCha8Rng,
    keys: Files,
    /// The expected files from each revision on.
    states: BTreeMap<i64, Files>,
}

impl History {
    fn start_follower(&self) -> Result<Job> {
        self.machine.follow("--allow-empty -- sh command")
    }

    /// Writes and deletes a few keys or most, in one transaction.
    async fn write(&mut self) -> Result<i64> {
        let share = if self.random.random_bool(0.3) { 0.9 } else { 0.05 };
        let nested = NESTED_NAMES.map(|name| (name.to_owned(), 0.3));
        let mut transaction = self.machine.client.transaction().then(Put::new("/other", ""));
        for (name, chance) in (0..PLAIN_NAMES).map(|n| (n.to_string(), share)).chain(nested) {
            if !self.random.random_bool(chance) {
                continue;
            }
            let key = format!("/app/{name}");
            if self.random.random_bool(0.4) {
                transaction = transaction.then(Delete::key(key));
                self.keys.remove(name.as_bytes());
            } else {
                let value = self.random.random::<u16>().to_string();
                transaction = transaction.then(Put::new(key, value.clone()));
                self.keys.insert(name.into_bytes(), value);
            }
        }
        let revision = transaction.commit().await?.revision;

        let mut files = self.keys.clone();
        files.retain(|name, _| !self.keys.keys().any(|file| name.starts_with(&[&file[..], b"/"].concat())));
        self.states.insert(revision, files);
        Ok(revision)
    }

    /// Returns the files that the command has seen in each run, with the revision that it was told.
    fn runs(&self) -> Result<Vec<(i64, [Files; 2])>> {
        let names = fs::read_dir(self.machine.path("seen"))?.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = names.collect::<Result<Vec<_>, _>>()?;
        paths.sort();
        let read = |path: &PathBuf| {
            let revision = path.to_string_lossy().rsplit('-').next().context("a revision")?.parse()?;
            Ok((revision, [read_files(&path.join("start"))?, read_files(&path.join("end"))?]))
        };
        paths.iter().map(read).collect()
    }

    async fn wait_until_current(&self) -> Result<()> {
        eventually("run with the current state", async || {
            let (_, [seen, _]) = self.runs()?.pop().context("no run")?;
            ensure!(Some(&seen) == self.states.values().last(), "the last run saw {seen:?}");
            Ok(())
        })
        .await
    }
}

async fn check(kind: Kind, steps: usize) -> Result<()> {
    let seed = env::var("CONCLAVE_SEED").map_or(Ok(1), |seed| seed.parse())?;
    println!("CONCLAVE_SEED={seed}");
    let mut machine = Machine::new().await?;
    machine.restart(kind, "data").await?;
    fs::write(machine.path("command"), COMMAND)?;
    fs::create_dir(machine.path("seen"))?;
    let random = ChaCha8Rng::seed_from_u64(seed);
    let mut history = History { machine, random, keys: Files::new(), states: BTreeMap::new() };
    history.write().await?;
    let mut follower = history.start_follower()?;
    history.wait_until_current().await?;

    for step in 1..=steps {
        let revision = history.write().await?;
        let pause = Duration::from_millis(1 << history.random.random_range(0..8));
        delay(pause, "varies how far the follower has come").await;
        match history.random.random_range(0..20) {
            0..6 => {
                ensure!(follower.process.try_wait()?.is_none(), "the follower gave up: {}", follower.output());
                follower.signal(Signal::KILL)?;
                follower.code().await?;
                follower = history.start_follower()?;
            }
            6..8 => history.machine.client.admin().compact(revision).await?,
            _ => {}
        }

        // The member restarts, and the follower misses a write whose history is then compacted.
        if step % 15 == 0 {
            follower.signal(Signal::STOP)?;
            history.machine.restart(kind, "data").await?;
            history.write().await?;
            let revision = history.write().await?;
            history.machine.client.admin().compact(revision).await?;
            follower.signal(Signal::CONT)?;
        }
    }
    history.wait_until_current().await.with_context(|| follower.output())?;

    let runs = history.runs()?;
    println!("{} runs", runs.len());
    ensure!(runs.is_sorted_by_key(|(revision, _)| *revision), "the revisions went back");
    for (revision, seen) in runs {
        let (_, expected) = history.states.range(..=revision).next_back().context("an unknown revision")?;
        ensure!(seen.iter().all(|seen| seen == expected), "at {revision}, saw {seen:?} instead of {expected:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_command_sees_only_whole_revisions_and_at_last_the_current_one() -> Result<()> {
    check(Kind::Conclave, 60).await
}

#[tokio::test]
#[ignore = "long: repeats the history with another server"]
async fn the_same_holds_with_etcd() -> Result<()> {
    check(Kind::Etcd, 20).await
}

#[tokio::test]
#[ignore = "long: a history of 600 steps"]
async fn the_same_holds_in_a_long_history() -> Result<()> {
    check(Kind::Conclave, 600).await
}
