//! Controls one client process.
//!
//! A driver takes the arguments `ENDPOINTS USER PASSWORD NAMESPACE TTL_SECONDS`, opens a session and prints `ok`. It then
//! answers each line of its input with one line.
//!
//! | Request | Effect | Answer |
//! |---|---|---|
//! | `acquire NAME` | Starts to acquire the lock | `ok` |
//! | `state` | | `waiting`, `held TOKEN` while protected, or `lost` and perhaps a reason |
//! | `release` | Cancels the wait or starts the release | `ok` |
//! | `write KEY` | Makes a fenced write | `ok` or `fenced` |
//! | `contend NAME FILE` | Workers share one lock object, first with short deadlines and last with none. Each holder appends `enter TOKEN` and `leave TOKEN` to the file | `ok` |
//! | `fork` | A child process uses and closes all that it inherited | `ok` if each use failed |

use std::{
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Process, conclavectl},
};
use rustix::process::{Signal, kill_process_group};
use tokio::sync::{Mutex, mpsc};

use crate::client_packages::Packages;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Language {
    Rust,
    Go,
    Threads,
    Asyncio,
    Shell,
}

impl Language {
    pub(super) const ALL: [Self; 5] = [Self::Rust, Self::Go, Self::Threads, Self::Asyncio, Self::Shell];

    fn command(self) -> Result<Command> {
        let packages = Packages::current()?;
        let mut python = packages.python("tests/driver.py");
        python.arg(format!("{self:?}")).env("CONCLAVECTL", conclavectl()?);
        Ok(match self {
            Self::Rust => Command::new(env!("CARGO_BIN_EXE_lock_driver")),
            Self::Go => packages.program("go-driver"),
            Self::Threads | Self::Asyncio | Self::Shell => python,
        })
    }
}

#[derive(Clone, Default)]
pub(super) struct Settings {
    pub(super) endpoints: String,
    /// Also the password.
    pub(super) user: &'static str,
    pub(super) namespace: &'static str,
    pub(super) ttl: Duration,
}

pub(super) struct Driver {
    pub(super) language: Language,
    /// A lock that no other driver uses.
    pub(super) lock: String,
    process: Process,
    answers: Mutex<mpsc::Receiver<String>>,
}

impl Driver {
    pub(super) async fn start(language: Language, settings: &Settings) -> Result<Self> {
        let mut command = language.command()?;
        command.args([settings.endpoints.as_str(), settings.user, settings.user, settings.namespace]);
        command.arg(settings.ttl.as_secs().to_string());
        let mut process = Process::spawn_group(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;

        let output = BufReader::new(process.stdout.take().context("the output is piped")?);
        let (sender, answers) = mpsc::channel(1);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
        });
        let lock = format!("locks/{language:?}-{}", process.id());
        let driver = Self { language, lock, process, answers: Mutex::new(answers) };
        ensure!(driver.answer().await? == "ok");
        Ok(driver)
    }

    async fn answer(&self) -> Result<String> {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.answers.lock().await.recv()).await;
        answer.ok().flatten().with_context(|| format!("the {:?} driver does not answer", self.language))
    }

    pub(super) async fn ask(&self, request: &str) -> Result<String> {
        writeln!(self.process.stdin.as_ref().context("the input is piped")?, "{request}")?;
        self.answer().await
    }

    pub(super) async fn expect(&self, request: &str, expected: &str) -> Result<()> {
        let answer = self.ask(request).await?;
        ensure!(answer.starts_with(expected), "{request}: expected {expected:?}, got {answer:?}");
        Ok(())
    }

    pub(super) async fn until(&self, state: &str) -> Result<()> {
        eventually(state, async || self.expect("state", state).await).await
    }

    pub(super) async fn acquire(&self) -> Result<()> {
        self.expect(&format!("acquire {}", self.lock), "ok").await
    }

    pub(super) async fn hold(&self) -> Result<()> {
        self.acquire().await?;
        self.until("held").await
    }

    pub(super) async fn release(&self) -> Result<()> {
        self.expect("release", "ok").await
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process_group(self.process.pid(), signal)?)
    }
}
