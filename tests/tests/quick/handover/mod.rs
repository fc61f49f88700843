//! `conclavectl handover`, with `conclavectl lock` and Rust's leader loops as the candidates.

mod command;
mod late_requests;
mod loops;
mod programs;

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, KeyValue};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Process, Server, conclavectl, run_async, wait_for_text},
};
use tempfile::TempDir;

/// Logs its steps under the name `$0`. After TERM, it keeps working for as long as the file `busy` exists.
const PROGRAM: &str = r#"trap 'echo "$0 term" >>steps; is_stopping=1' TERM
    echo "$0 start" >>steps
    until [ "$is_stopping" ] && [ ! -e busy ]; do sleep 0.05; done
    echo "$0 end" >>steps; exit 3"#;

/// Runs commands in one directory. All candidates use the lock `l`.
struct Machine {
    endpoints: String,
    /// The value of `--user`, or empty.
    user: &'static str,
    /// The command that lists the lock's queue, which a proxy with a namespace cannot do.
    list_line: String,
    /// Sees the same keys as the commands.
    client: Client,
    dir: TempDir,
}

struct Candidate {
    process: Process,
    token: i64,
}

async fn start() -> Result<(Server, Machine)> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let machine = Machine::connect(vec![server.url()]).await?;
    Ok((server, machine))
}

/// Returns the host that all candidates report.
fn host() -> Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned())
}

impl Machine {
    async fn connect(urls: Vec<String>) -> Result<Self> {
        let client = conclave_client::Options::new(&urls).connect().await?;
        Ok(Self {
            endpoints: urls.join(","),
            user: "",
            list_line: "locks l".to_owned(),
            client,
            dir: tempfile::tempdir()?,
        })
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// `line` has the arguments of `conclavectl`, as for a shell.
    fn command(&self, line: &str) -> Result<Command> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec \"$CTL\" --command-timeout=30s {line}")]).current_dir(&self.dir);
        shell.env("CTL", conclavectl()?).env("CONCLAVECTL_ENDPOINTS", &self.endpoints).env("PROGRAM", PROGRAM);
        shell.env("CONCLAVECTL_USER", self.user);
        Ok(shell)
    }

    /// Returns a command's exit code, and its output or else its errors.
    async fn run(&self, line: &str) -> Result<(i32, String)> {
        let ended = run_async(self.command(line)?).await?;
        let text = if ended.status.success() { ended.stdout } else { ended.stderr };
        Ok((ended.status.code().context("killed")?, text.trim_end().to_owned()))
    }

    async fn expect(&self, line: &str, code: i32, text: &str) -> Result<()> {
        let ended = self.run(line).await?;
        ensure!(ended.0 == code && ended.1.contains(text), "{line}: expected {code} and {text:?}, but got {ended:?}");
        Ok(())
    }

    /// Starts `lock` with [`PROGRAM`], and waits until it is in the queue. `words` come between the two.
    async fn candidate(&self, name: &str, words: &str) -> Result<Candidate> {
        let newest = self.tokens().await?.last().copied().unwrap_or_default();
        let line = format!(r#"lock l --ttl=60 --kill-after=10m {words} -- sh -c "$PROGRAM" {name}"#);
        let process = Process::spawn_logged(&mut self.command(&line)?, &self.path(name))?;
        let token = self.wait_for_candidate_after(newest).await?;
        if newest == 0 {
            self.wait_for_step(&format!("{name} start")).await?;
        }
        Ok(Candidate { process, token })
    }

    /// Waits until a member lists the client of a key with a higher token, and returns that token.
    async fn wait_for_candidate_after(&self, token: i64) -> Result<i64> {
        let newest = eventually("a new candidate", async || {
            self.tokens().await?.pop().filter(|newest| *newest > token).context("it has no key")
        })
        .await?;
        eventually("its client", async || {
            let (_, listed) = self.run(&format!("{} -w json", self.list_line)).await?;
            ensure!(listed.contains(&newest.to_string()) && !listed.contains(r#""client":null"#), "{listed}");
            Ok(newest)
        })
        .await
    }

    async fn tokens(&self) -> Result<Vec<i64>> {
        Ok(self.client.participants("l", 0).await?.iter().map(|key| key.create_revision).collect())
    }

    async fn holder(&self) -> Result<KeyValue> {
        self.client.leader("l").await?.context("nobody holds the lock")
    }

    /// Returns all steps so far.
    async fn wait_for_step(&self, step: &str) -> Result<String> {
        Ok(wait_for_text(&self.path("steps"), step, 1).await?.lines().collect::<Vec<_>>().join(", "))
    }

    async fn wait_for_timeline(&self, text: &str) -> Result<()> {
        eventually("the timeline", async || self.expect("timeline l", 0, text).await).await
    }
}
