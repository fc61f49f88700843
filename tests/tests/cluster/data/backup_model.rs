//! Random sequences of writes, backups, increments, prunes, interruptions and restores, checked against a model.
//!
//! The model holds the keys at every revision and the highest revision that was reported as stored. A restore must give
//! exactly the keys of a revision that is at least as high, and the last state of each lost cluster must stay restorable.

use std::{collections::BTreeMap, fs, process::Stdio};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chrono::Utc;
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::{Cluster, eventually},
    process::{Kind, Process, stdout_of},
    stores::{Cloud, Store},
};
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::{all_keys, interrupt::kill_before_write, put, serve};

type Keys = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Create,
    Increment,
    Prune,
    StopSchedule,
    Interrupt,
    RestorePoint,
    LoseDisk,
}

/// The model of one bootstrap of the cluster.
struct History {
    states: BTreeMap<i64, Keys>,
    stored: i64,
    /// Identifies its backups in a listing.
    lineage: Value,
}

impl History {
    fn new() -> Self {
        Self { states: [(1, Keys::new())].into(), stored: 0, lineage: Value::Null }
    }

    fn head(&self) -> i64 {
        self.states.len() as i64
    }
}

struct World {
    schedule: Option<Process>,
    rng: ChaCha8Rng,
    store: Store,
    cluster: Cluster,
    current: History,
    lost: Vec<History>,
}

impl World {
    fn command(&self, line: &str) -> Result<std::process::Command> {
        let words: Vec<_> = line.split_whitespace().collect();
        let flag = if matches!(words[0], "create" | "run") { "--to" } else { "--from" };
        let mut command = self.store.command(&words)?;
        command.args([flag, &self.store.url("bucket", "prod"), "--endpoints", &self.cluster.urls()[0]]);
        command.arg("--command-timeout=30s");
        Ok(command)
    }

    fn run(&self, line: &str) -> Result<String> {
        stdout_of(self.command(line)?)
    }

    /// For each listed backup of a history: its manifest, and the last revision that the listing promises from it.
    fn listed(&self, history: &History) -> Result<Vec<(Value, i64)>> {
        let list: Value = serde_json::from_str(&self.run("list -w json")?)?;
        ensure!(list["damaged"] == serde_json::json!([]), "{list}");
        let (backups, spans) = list["backups"].as_array().zip(list["spans"].as_array()).context("a listing")?;
        let with_end = |backup: &Value| {
            let span = spans.iter().find(|span| span["from"] == backup["name"]);
            Ok((
                backup.clone(),
                span.map_or(&backup["revision"], |span| &span["to_revision"]).as_i64().context("a revision")?,
            ))
        };
        backups.iter().filter(|backup| backup["lineage"] == history.lineage).map(with_end).collect()
    }

    async fn write(&mut self) -> Result<()> {
        let mut client = Client::connect(&self.cluster.urls()[0]).await?;
        for _ in 0..self.rng.random_range(1..6) {
            let mut keys = self.current.states[&self.current.head()].clone();
            let (key, value) = (format!("k{}", self.rng.random_range(0..8)), self.rng.random::<u64>().to_string());
            if self.rng.random_bool(0.3) && keys.remove(key.as_bytes()).is_some() {
                client.kv.delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() }).await?;
            } else {
                put(&client, &key, &value, 0).await?;
                keys.insert(key.into(), value.into());
            }
            self.current.states.insert(self.current.head() + 1, keys);
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        let manifest = tempfile::NamedTempFile::new()?;
        let flag = ["", "--verify", "--consistency=s"][self.rng.random_range(0..3)];
        self.run(&format!("create {flag} --manifest={}", manifest.path().display()))?;
        self.current.lineage = serde_json::from_reader::<_, Value>(manifest)?["lineage"].take();
        ensure!(self.current.lineage.is_array(), "the member reports its lineage");
        self.current.stored = self.current.head();
        Ok(())
    }

    async fn increment(&mut self) -> Result<()> {
        if self.schedule.is_none() {
            self.schedule = Some(Process::spawn(self.command("run --increments-every=1s")?.stdout(Stdio::null()))?);
        }
        eventually("increment", async || {
            let listed = self.listed(&self.current)?;
            ensure!(listed.iter().any(|(backup, end)| backup["chain"].is_string() && *end == self.current.head()));
            Ok(())
        })
        .await?;
        self.current.stored = self.current.head();
        Ok(())
    }

    /// Restores, compares the result with the model, and returns its revision.
    async fn restore(&self, history: &History, arguments: &str) -> Result<i64> {
        let dir = tempfile::tempdir()?;
        let data = dir.path().join("data");
        self.run(&format!("restore {arguments} --bump-revision=0 --data-dir={}", data.display()))?;
        let (_server, client) = serve(Kind::Conclave, &data).await?;
        let (revision, kvs) = all_keys(&client, 0).await?;
        let keys: Keys = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        ensure!(history.states.get(&revision) == Some(&keys), "restore {arguments}: wrong keys at revision {revision}");
        Ok(revision)
    }

    async fn check_latest(&self) -> Result<()> {
        let lost = self.lost.iter().map(|history| history.stored).max().unwrap_or(0);
        let revision = match self.restore(&self.current, "").await {
            Err(rejected) if lost >= self.current.stored && rejected.to_string().contains("a separate history") => {
                self.restore(&self.current, "--allow-incomplete").await?
            }
            Ok(revision) if revision < lost => anyhow::bail!("revision {lost} was left out without a flag"),
            outcome => outcome?,
        };
        ensure!(revision >= self.current.stored, "restored {revision}, but {} was stored", self.current.stored);
        Ok(())
    }

    async fn step(&mut self, step: Step) -> Result<()> {
        self.write().await?;
        match step {
            Step::Create => self.create()?,
            Step::Increment => self.increment().await?,
            Step::Prune => {
                let (keep, verify) = (self.rng.random_range(1..3), self.rng.random::<bool>());
                self.run(&format!("prune --keep-last={keep} --verify={verify}"))?;
                let without_chain =
                    self.listed(&self.current)?.iter().filter(|(backup, _)| backup["chain"].is_null()).count();
                ensure!(without_chain <= keep, "{without_chain} manual backups remain");
            }
            Step::StopSchedule => {
                if let Some(mut schedule) = self.schedule.take() {
                    ensure!(schedule.stop(TIMEOUT)?.success());
                    self.current.stored = self.current.head();
                }
            }
            Step::Interrupt => {
                self.schedule = None;
                if self.store.cloud == Cloud::S3 {
                    for (line, writes) in [("create", 2), ("prune --keep-last=1", 4)] {
                        kill_before_write(self.command(line)?, self.store.address(), self.rng.random_range(0..writes))
                            .await?;
                    }
                }
            }
            Step::RestorePoint => {
                let (backup, end) =
                    self.listed(&self.current)?.into_iter().max_by_key(|(_, end)| *end).context("no backup")?;
                let first = backup["revision"].as_i64().context("a revision")?;
                let wanted = first + i64::from(self.rng.random::<u16>()) % (end - first + 1);
                let arguments = format!("--to-revision={wanted} --allow-incomplete={}", !self.lost.is_empty());
                ensure!(self.restore(&self.current, &arguments).await? == wanted);
            }
            Step::LoseDisk => self.lose_disk().await?,
        }
        self.check_latest().await
    }

    async fn lose_disk(&mut self) -> Result<()> {
        self.increment().await?;
        self.schedule = None;
        self.cluster.kill(0)?;
        let lost_at = Utc::now().timestamp();
        fs::remove_dir_all(&self.cluster.members[0].data_dir)?;
        self.cluster.start_members(&[0])?;
        self.lost.push(std::mem::replace(&mut self.current, History::new()));
        // Manifests record whole seconds.
        eventually("next second", async || (Utc::now().timestamp() > lost_at).then_some(()).context("not yet")).await?;
        self.create()
    }
}

async fn check(cloud: Cloud, seed: u64, rounds: usize) -> Result<()> {
    use Step::{Create, Increment, Interrupt, LoseDisk, Prune, RestorePoint, StopSchedule};
    let store = Store::start(cloud)?.context("the store is unavailable")?;
    fs::create_dir_all(store.objects().join("bucket/prod"))?;
    let (rng, cluster) = (ChaCha8Rng::seed_from_u64(seed), Cluster::unproxied(Kind::Conclave, 1, Vec::new())?);
    let mut world = World { schedule: None, rng, store, cluster, current: History::new(), lost: Vec::new() };
    world.create()?;
    let mut steps =
        [Create, Create, Increment, Increment, Increment, Prune, Prune, StopSchedule, Interrupt, RestorePoint]
            .repeat(rounds);
    steps.push(LoseDisk);
    steps.shuffle(&mut world.rng);
    steps.push(Prune);
    for (number, step) in steps.iter().enumerate() {
        world.step(*step).await.with_context(|| format!("seed {seed}, after {:?}", &steps[..=number]))?;
    }
    world.run("verify --all")?;
    for history in &world.lost {
        let (backup, _) =
            world.listed(history)?.into_iter().max_by_key(|(_, end)| *end).context("a lost cluster's backup")?;
        let arguments =
            format!("{} --to-revision={}", backup["name"].as_str().context("missing name")?, history.stored);
        ensure!(world.restore(history, &arguments).await? == history.stored, "seed {seed}");
    }
    Ok(())
}

#[tokio::test]
async fn backups_in_a_directory_match_the_model() -> Result<()> {
    check(Cloud::Directory, 1, 1).await
}

#[tokio::test]
#[ignore = "long: builds an S3 server once"]
async fn backups_in_s3_match_the_model() -> Result<()> {
    let first: u64 = std::env::var("CONCLAVE_SEED").map_or(Ok(2), |seed| seed.parse())?;
    for offset in 0..2 {
        check(Cloud::S3, first.wrapping_add(offset), 3).await?;
    }
    Ok(())
}
