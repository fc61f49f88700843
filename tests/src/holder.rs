//! A lock holder in a separate process, so that it can be killed or paused.

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{ChildStdin, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result};
use conclave_client::{Error, Options, Session, SessionOptions};
use rustix::process::Signal;

use crate::process::Process;

/// A holder process and its fencing token.
#[derive(Debug)]
pub struct Holder {
    pub token: i64,
    process: Process,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Holder {
    /// Starts a holder and waits until it has the lock. `program` must call [`hold`].
    ///
    /// # Errors
    /// Fails if the lock is not acquired.
    pub fn start(program: &Path, url: &str, lock: &str) -> Result<Self> {
        Self::spawn(Command::new(program).args(["hold", url, lock]))
    }

    /// Starts any program whose first line of output ends with its fencing token.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let stdin = process.stdin.take().expect("piped");
        let stdout = BufReader::new(process.stdout.take().expect("piped"));
        let mut holder = Self { token: 0, process, stdin, stdout };
        let message = holder.line()?;
        let last_word = message.rsplit(' ').next().unwrap_or_default();
        holder.token = last_word.parse().with_context(|| format!("unexpected holder output {message:?}"))?;
        Ok(holder)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }

    /// Makes the holder attempt a guarded write. Returns `written` or `refused`.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn write(&mut self, key: &str) -> Result<String> {
        writeln!(self.stdin, "{key}")?;
        self.line()
    }

    /// Pauses or resumes the process.
    ///
    /// # Errors
    /// Fails if it has exited.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.process.signal(if paused { Signal::STOP } else { Signal::CONT })
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// If it is gone.
    pub fn kill(mut self) -> Result<()> {
        self.process.kill()
    }
}

/// Acquires the lock, prints its token, then attempts a guarded write of each key on stdin.
///
/// # Errors
/// Fails if the lock is not acquired.
pub fn hold(url: &str, lock: &str) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = Options::new([url]).connect().await?;
        let session = Session::begin(&client, SessionOptions::FAST_TAKEOVER).await?;
        let guard = session.mutex(lock).lock().await?;
        println!("{}", guard.token());
        loop {
            let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?;
            let Some(key) = line.transpose()? else { return Ok(()) };
            match guard.put(key, guard.token().to_string()).await {
                Ok(_) => println!("written"),
                Err(Error::SessionLost) => println!("refused"),
                Err(error) => return Err(error.into()),
            }
        }
    })
}
