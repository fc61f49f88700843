//! Starts servers under the name `etcd` with unmodified third-party command lines.

use std::{
    io::{BufRead, BufReader, Read},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::process::{Kind, Process};

/// Start-up timeout, allowing for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server binary linked as `etcd` in a temporary directory.
#[derive(Debug)]
pub struct Program {
    pub kind: Kind,
    pub path: PathBuf,
    pub dir: tempfile::TempDir,
}

impl Program {
    /// A link named `etcd` to the program.
    ///
    /// # Errors
    /// If it cannot be built.
    pub fn new(kind: Kind) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("conclave-test-").tempdir()?;
        let path = dir.path().join("etcd");
        symlink(kind.program()?, &path)?;
        Ok(Self { kind, path, dir })
    }

    /// Returns a path in the temporary directory.
    #[must_use]
    pub fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command without inherited `ETCD_*` and `CONCLAVE_*` variables.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_") || name.starts_with("CONCLAVE_"))
        {
            command.env_remove(name);
        }
        command.current_dir(self.dir.path());
        command
    }

    /// Starts it with these arguments and this environment.
    ///
    /// # Errors
    /// If it cannot be started at all.
    pub fn start<'a>(&self, args: &[String], env: impl IntoIterator<Item = (&'a str, String)>) -> Result<Started> {
        let mut command = self.command();
        command.args(args).envs(env);
        Started::new(command)
    }
}

/// A [`Process`] whose two outputs are drained and kept as lines.
#[derive(Debug)]
pub struct Started {
    process: Process,
    lines: mpsc::Receiver<(Stream, String)>,
    /// Output lines read so far.
    pub seen: Vec<(Stream, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Out,
    Err,
}

impl Started {
    /// Starts it and waits for nothing.
    ///
    /// # Errors
    /// If it cannot be started at all.
    pub fn new(mut command: Command) -> Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let (sender, lines) = mpsc::channel();
        read_lines(Stream::Out, process.stdout.take().expect("piped"), sender.clone());
        read_lines(Stream::Err, process.stderr.take().expect("piped"), sender);
        Ok(Self { process, lines, seen: Vec::new() })
    }

    /// Waits for a line that contains `text`, and returns it.
    ///
    /// # Errors
    /// Fails with the output so far if none arrives.
    pub fn until(&mut self, text: &str) -> Result<String> {
        let end = Instant::now() + TIMEOUT;
        loop {
            match self.lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok((stream, line)) => {
                    self.seen.push((stream, line.clone()));
                    if line.contains(text) {
                        return Ok(line);
                    }
                }
                Err(reason) => bail!("no {text:?} ({reason}) in:\n{}", self.log()),
            }
        }
    }

    /// Process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the output read so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.seen.iter().map(|(_, line)| line.as_str()).collect::<Vec<_>>().join("\n")
    }

    /// Sends SIGTERM, waits for exit and reads the remaining output.
    ///
    /// # Errors
    /// Fails if the process does not exit.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        let status = self.process.stop(Duration::from_secs(30))?;
        self.seen.extend(self.lines.iter());
        Ok(status)
    }
}

fn read_lines(stream: Stream, from: impl Read + Send + 'static, to: mpsc::Sender<(Stream, String)>) {
    thread::spawn(move || {
        for line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
            if to.send((stream, String::from_utf8_lossy(&line).into_owned())).is_err() {
                break;
            }
        }
    });
}

/// Retries `check` until it succeeds.
///
/// # Errors
/// Returns the last error on timeout.
pub fn retry_until_ok<T>(check: impl FnMut() -> Result<T>) -> Result<T> {
    retry_within(TIMEOUT, check)
}

/// Like [`retry_until_ok`], with the given timeout.
pub fn retry_within<T>(timeout: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + timeout;
    loop {
        let started = Instant::now();
        match check() {
            Err(_) if Instant::now() < end => thread::park_timeout(crate::cluster::pause_after(started.elapsed())),
            outcome => return outcome,
        }
    }
}

/// The text of a file, once it holds `text`.
///
/// # Errors
/// If it never does.
pub fn file_with(path: &Path, text: &str) -> Result<String> {
    retry_until_ok(|| {
        let found = std::fs::read_to_string(path)?;
        if !found.contains(text) {
            bail!("no {text:?} in {}:\n{found}", path.display());
        }
        Ok(found)
    })
}
