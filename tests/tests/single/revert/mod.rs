//! `conclavectl revert`, and `diff`, which prints its previews.

mod diff;
mod limits;
mod origins;
mod resuming;
mod safety;
mod scale;
mod sources;
mod undo;
mod waves;

use std::{collections::BTreeMap, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_client::{Bytes, Client, KeyValue, Keys, Put, TxnRequest};
use conclave_tests::{
    cluster::Cluster,
    process::{CommandOutput, Kind, conclavectl, run_async},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use tempfile::TempDir;

/// A cluster, and a working directory for `conclavectl`.
struct Site {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

impl Site {
    async fn start(flags: &[&str]) -> Result<Self> {
        Self::of(Cluster::bootstrap(Kind::Conclave, 1, flags).await?).await
    }

    async fn of(cluster: Cluster) -> Result<Self> {
        let client = conclave_client::Options::new(cluster.urls()).connect().await?;
        let site = Self { cluster, client, dir: tempfile::tempdir()? };
        std::fs::create_dir(site.temp_dir())?;
        std::fs::create_dir(site.dir.path().join("backups"))?;
        std::fs::write(site.dir.path().join("key"), "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n")?;
        Ok(site)
    }

    /// The command's `TMPDIR`.
    fn temp_dir(&self) -> PathBuf {
        self.dir.path().join("tmp")
    }

    fn temporary_files(&self) -> Result<Vec<PathBuf>> {
        std::fs::read_dir(self.temp_dir())?.map(|entry| Ok(entry?.path())).collect()
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(conclavectl()?);
        command.arg(format!("--endpoints={}", self.cluster.urls().join(","))).args(line.split(' '));
        command.current_dir(self.dir.path()).env("TMPDIR", self.temp_dir());
        Ok(command)
    }

    async fn run(&self, line: &str) -> Result<CommandOutput> {
        let output = run_async(self.command(line)?).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(output)
    }

    /// Checks that a command fails with a message that contains `expected`, and returns its standard output.
    async fn refuse(&self, line: &str, expected: &str) -> Result<String> {
        let output = run_async(self.command(line)?).await?;
        ensure!(!output.status.success() && output.stderr.contains(expected), "{line}: {output:?}");
        Ok(output.stdout)
    }

    /// Applies a revert, and returns its summary.
    async fn revert(&self, flags: &str) -> Result<Value> {
        last_json(&self.run(&format!("revert --yes -w json {flags}")).await?.stdout)
    }

    /// Runs a summary's command for undoing in a shell.
    async fn undo(&self, summary: &Value) -> Result<()> {
        self.shell(summary["undo"].as_str().context("no command")?).await.map(drop)
    }

    /// Runs a printed command as it is, and returns its standard output.
    async fn shell(&self, line: &str) -> Result<String> {
        let mut shell = Command::new("bash");
        shell.arg("-c").arg(format!("conclavectl() {{ \"$0\" \"$@\"; }}; {line}")).arg(conclavectl()?);
        shell.current_dir(self.dir.path());
        let output = run_async(shell).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(output.stdout)
    }

    async fn revision(&self) -> Result<i64> {
        Ok(self.client.list(&Keys::one("none")).await?.revision)
    }

    async fn keys(&self, prefix: &str) -> Result<Vec<KeyValue>> {
        Ok(self.client.list(&Keys::prefix(prefix.to_owned())).await?.kvs)
    }

    async fn values(&self, prefix: &str) -> Result<BTreeMap<Bytes, Bytes>> {
        Ok(self.keys(prefix).await?.into_iter().map(|kv| (kv.key, kv.value)).collect())
    }

    async fn value(&self, key: &str) -> Result<Option<Bytes>> {
        Ok(self.client.get(key.to_owned()).await?.map(|kv| kv.value))
    }

    /// Writes `count` numbered keys, and returns the revision.
    async fn fill(&self, prefix: &str, count: usize, value_bytes: usize) -> Result<i64> {
        let numbers: Vec<_> = (0..count).collect();
        for chunk in numbers.chunks((2_000 / value_bytes).clamp(1, 100)) {
            let put = |number| {
                Put::new(format!("{prefix}{number:06}"), format!("{number:06}").repeat(value_bytes / 6)).into()
            };
            self.client.txn(TxnRequest { success: chunk.iter().map(put).collect(), ..Default::default() }).await?;
        }
        self.revision().await
    }

    /// Gives existing keys another value.
    async fn overwrite(&self, prefix: &str, numbers: impl Iterator<Item = usize>, value: &str) -> Result<i64> {
        let puts: Vec<_> =
            numbers.map(|number| Put::new(format!("{prefix}{number:06}"), value.to_owned()).into()).collect();
        for chunk in puts.chunks(100) {
            self.client.txn(TxnRequest { success: chunk.to_vec(), ..Default::default() }).await?;
        }
        self.revision().await
    }

    /// Returns how many calls of a gRPC method the first member has answered.
    fn calls(&self, method: &str) -> Result<u64> {
        let (_, page) = self.cluster.http_get(0, "/metrics")?;
        let label = format!("\"{method}\"");
        let series = page.lines().filter(|line| line.starts_with("grpc_server_handled_total") && line.contains(&label));
        series.map(|line| Ok(line.rsplit(' ').next().context("no number")?.parse::<u64>()?)).sum()
    }

    async fn delete(&self, prefix: &str) -> Result<()> {
        self.client.delete(&Keys::prefix(prefix.to_owned())).await?;
        Ok(())
    }

    async fn write_randomly(&self, rng: &mut ChaCha8Rng) -> Result<()> {
        for _ in 0..rng.random_range(1..40) {
            let key = format!("{}{}", ["a", "a/", "a/b/", "a0", "b/"][rng.random_range(0..5)], rng.random_range(0..12));
            match rng.random_range(0..10) {
                0 => self.delete(&key[..key.len() - 1]).await?,
                1 | 2 => drop(self.client.delete(&Keys::one(key)).await?),
                _ => drop(self.client.put(key, "v".repeat([0, 1, 2, 5_000][rng.random_range(0..4)])).await?),
            }
        }
        Ok(())
    }
}

fn last_json(stdout: &str) -> Result<Value> {
    Ok(serde_json::from_str(stdout.lines().last().context("no output")?)?)
}

#[tokio::test]
async fn random_histories_return_to_the_earlier_state() -> Result<()> {
    let site = Site::start(&["--max-txn-ops=5"]).await?;
    for seed in 0..16 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let prefix = ["a/", "a", "a/b/", ""][rng.random_range(0..4)];
        site.write_randomly(&mut rng).await?;
        let revision = site.revision().await?;
        let mut expected = site.values(prefix).await?;
        site.write_randomly(&mut rng).await?;
        let before = site.keys("").await?;
        let values_before = site.values(prefix).await?;

        let only_deleted = rng.random_bool(0.3);
        if only_deleted {
            expected.extend(values_before.clone());
        }
        let scope = if prefix.is_empty() { "--all".to_owned() } else { format!("--prefix={prefix}") };
        let summary = site.revert(&format!("{scope} --rev={revision} --only-deleted={only_deleted}")).await?;
        assert_eq!(site.values(prefix).await?, expected, "seed {seed}");

        let after = site.keys("").await?;
        let is_outside = |kv: &&KeyValue| !kv.key.starts_with(prefix.as_bytes());
        assert!(before.iter().filter(is_outside).eq(after.iter().filter(is_outside)), "seed {seed}");
        let mut already_right = before.iter().filter(|kv| expected.get(&kv.key) == Some(&kv.value));
        assert!(already_right.all(|kv| after.contains(kv)), "seed {seed}: an equal value was written again");

        if expected != values_before {
            site.undo(&summary).await?;
            assert_eq!(site.values(prefix).await?, values_before, "seed {seed}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_preview_prints_the_diff_and_writes_nothing() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("/app/", 3, 6).await?;
    site.delete("/app/000000").await?;
    site.client.put("/app/000001", "wrong").await?;
    let now = site.client.put("/app/new", "wrong").await?;

    for format in ["-w simple", "-w json", "--keys-only"] {
        let diff = site.run(&format!("diff {now} {earlier} --prefix=/app/ {format}")).await?;
        let preview = site.run(&format!("revert /app/ --prefix --rev={earlier} {format}")).await?;
        assert_eq!(preview.stdout, diff.stdout);
        ensure!(preview.stderr.contains("1 restored, 1 changed, 1 deleted"), "{preview:?}");
    }
    assert_eq!(site.revision().await?, now);

    let mut watcher = site.client.watch(Keys::prefix("/app/"), now + 1);
    site.revert(&format!("--prefix=/app/ --rev={earlier}")).await?;
    assert_eq!(watcher.next().await?.events.len(), 3);
    Ok(())
}

#[tokio::test]
async fn the_printed_command_undoes_any_key_but_no_later_write() -> Result<()> {
    let site = Site::start(&[]).await?;
    for key in ["-dash", "it's a $key `here`\n\u{e9}", "*"] {
        let earlier = site.client.put(key, "right").await?;
        site.client.put(key, "wrong").await?;
        site.client.put(format!("{key}2"), "other").await?;

        let mut command = site.command(&format!("revert --rev={earlier} --yes -w json --"))?;
        command.arg(key);
        let summary = last_json(&run_async(command).await?.stdout)?;
        assert_eq!(site.value(key).await?, Some("right".into()));
        assert_eq!(site.value(&format!("{key}2")).await?, Some("other".into()));

        site.undo(&summary).await?;
        assert_eq!(site.value(key).await?, Some("wrong".into()));
        site.client.put(key, "later").await?;
        ensure!(site.undo(&summary).await.is_err_and(|error| error.to_string().contains("nothing can be undone")));
        assert_eq!(site.value(key).await?, Some("later".into()));
    }
    Ok(())
}

#[tokio::test]
async fn the_directions_lead_to_the_earlier_value() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("other/", 1, 6).await?;
    let earlier = site.client.put("k", "right").await?;
    site.client.put("k", "wrong").await?;

    for line in ["revert k", "revert k --rev=99"] {
        site.refuse(line, "`conclavectl history ").await?;
    }
    let history = site.run("history k").await?.stdout;
    ensure!(
        history.split(|letter: char| !letter.is_ascii_digit()).any(|word| word == earlier.to_string()),
        "{history}"
    );
    site.refuse("undo", "`conclavectl revert`").await?;
    site.revert(&format!("k --rev={earlier}")).await?;
    assert_eq!(site.value("k").await?, Some("right".into()));

    site.refuse("restore", "`conclavectl backup restore` and `conclavectl snapshot restore`").await?;
    site.run("backup create --to=backups").await?;
    site.run("backup restore --from=backups --data-dir=from-backup").await?;
    site.run("snapshot save saved.db").await?;
    site.run("snapshot restore saved.db --data-dir=from-snapshot").await?;
    ensure!(["from-backup", "from-snapshot"].iter().all(|name| site.dir.path().join(name).is_dir()));
    Ok(())
}

#[tokio::test]
async fn guesses_and_mistakes_get_directions() -> Result<()> {
    let site = Site::start(&[]).await?;
    for (line, expected) in [
        ("undo", "`conclavectl revert`"),
        ("restore /app/ --prefix", "`conclavectl revert`"),
        ("revert --rev=1 --prefix", "either one key or --prefix"),
        ("revert --rev=1 --prefix=", "--all"),
        ("revert k", "needs --undo"),
        ("revert k --rev=0", "revisions begin with 1"),
        ("revert k --rev=99", "is after revision 1"),
        ("revert k --rev=1 --began-at=99", "future revision"),
        ("revert k --to-index=5", "need a backup location"),
        ("revert k --snapshot=missing.db", "missing.db"),
    ] {
        site.refuse(line, expected).await?;
    }
    for command in ["del", "diff", "history"] {
        assert!(site.run(&format!("help {command}")).await?.stdout.contains("revert"), "{command}");
    }
    Ok(())
}
