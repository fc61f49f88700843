//! Runs programs: any one as a [`Process`], and etcd or Conclave as a [`Server`] with its own ports and data directory.
//!
//! Both servers get the same flags, which also tests Conclave's compatibility. Readiness is detected from the log.
//! Dropping a [`Server`] kills it and removes its temporary directory.

mod child;
mod programs;
mod tracer;

use std::{
    collections::VecDeque,
    fs,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::{Arc, Mutex, OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

pub use crate::ports::{consecutive_ports, free_ports};
pub use child::{Process, wait_for_text};
pub use programs::{Kubernetes, cargo, conclavectl, installed, kubernetes, peers, root, script, stores};
pub(crate) use tracer::end_tracer;
pub use tracer::{SlowDisk, Tracer};

/// The readiness log message of both servers.
const READY: &str = "ready to serve client requests";
/// etcd logs this once it handles signals, which can be after [`READY`]. An earlier SIGTERM kills it, so that it neither
/// hands over its leadership nor flushes its database.
const ETCD_HANDLES_SIGNALS: &str = "notifying init daemon";
/// etcd needs about a second; the rest is for a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for exit after SIGTERM, above both servers' drain timeouts.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Multiplies both timeouts for a server under another command, which may trace each system call.
const WRAPPED_SLOWDOWN: u32 = 4;
/// Short, so that a power cut follows the pause before a running sync has ended.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Log lines shown in a failure message.
const LOG_TAIL: usize = 60;
/// Log lines kept for searching.
const LOG_LINES: usize = 10_000;

/// Returns a process's peak resident memory (VmHWM).
///
/// # Errors
/// Fails if there is no such process.
pub fn peak_memory_mb(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with("VmHWM")).context("missing field in /proc")?;
    let kb: u64 = line.split_whitespace().nth(1).context("a number")?.parse()?;
    Ok(kb / 1024)
}

/// CPU time of another process with all threads that it ever had, in seconds.
///
/// # Errors
/// If there is no such process.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    /// Ticks per second in Linux's user-space interface.
    const USER_HZ: f64 = 100.0;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name may contain any character. Eleven fields follow it, then user and system time.
    let (_, fields) = stat.rsplit_once(')').context("a name in brackets")?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok(ticks / USER_HZ)
}

/// A build of Conclave that runs wherever etcd would, so that a benchmark compares two builds.
pub static ETCD_STAND_IN: OnceLock<PathBuf> = OnceLock::new();

/// The server implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd,
    Conclave,
}

impl Kind {
    /// Returns the name used in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Conclave => "conclave",
        }
    }

    /// The executable, built first if need be.
    ///
    /// # Errors
    /// If it cannot be built.
    pub fn program(self) -> Result<PathBuf> {
        match self {
            Self::Etcd => ETCD_STAND_IN.get().cloned().map_or_else(|| Ok(peers()?.join("etcd")), Ok),
            Self::Conclave => programs::conclave(),
        }
    }
}

/// How a server is started.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Flags in addition to those for directory and ports.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// A persistent data directory. If `None`, a temporary one is used.
    pub data_dir: Option<PathBuf>,
    /// Client and peer addresses; free ports by default. A member must keep its peer URL until its first start
    /// completes, because its ID derives from it.
    pub addresses: Option<(SocketAddr, SocketAddr)>,
    /// Name and initial cluster. If `None`, the server is the only member.
    pub cluster: Option<Role>,
    /// Overrides the default executable.
    pub program: Option<PathBuf>,
    /// A command prefix that runs the server.
    pub under: Vec<String>,
    /// A file to append the log to.
    pub log: Option<PathBuf>,
}

/// A server's identity in a cluster.
#[derive(Clone, Debug)]
pub struct Role {
    pub name: String,
    /// The value of `--initial-cluster`.
    pub initial: String,
    /// The advertised peer address.
    pub advertise: SocketAddr,
    /// URL scheme: `http` or `https`.
    pub scheme: &'static str,
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    pub kind: Kind,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data_dir: PathBuf,
    process: Process,
    tail: Arc<Mutex<VecDeque<String>>>,
    ready: mpsc::Receiver<()>,
    slowdown: u32,
    _dir: Option<tempfile::TempDir>,
}

impl Server {
    /// Starts a server and waits until it is ready.
    ///
    /// # Errors
    /// If it ends before that; the end of its log is in the error.
    pub fn start(kind: Kind, options: &Options) -> Result<Self> {
        // Another process may take a port before the server binds it, so retry with new ports. Three failures in a row
        // indicate a real problem.
        let mut last = None;
        for _ in 0..3 {
            match Self::start_once(kind, options) {
                Ok(server) => return Ok(server),
                Err(e) if format!("{e:#}").to_lowercase().contains("address already in use") => last = Some(e),
                Err(e) => return Err(e),
            }
        }
        Err(last.expect("each failed attempt stored its error"))
    }

    fn start_once(kind: Kind, options: &Options) -> Result<Self> {
        let mut server = Self::spawn(kind, options)?;
        server.wait_until_ready()?;
        Ok(server)
    }

    /// Waits for the readiness log messages of a spawned server.
    ///
    /// # Errors
    /// Fails on timeout, or if the server exits first.
    pub fn wait_until_ready(&mut self) -> Result<()> {
        let timeout = START_TIMEOUT * self.slowdown;
        match self.ready.recv_timeout(timeout) {
            Ok(()) => Ok(()),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                bail!("{} is not ready after {timeout:?}\n{}", self.kind.name(), self.log())
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                let status = self.process.wait_within(timeout)?;
                bail!("{} ended ({status}) before it was ready\n{}", self.kind.name(), self.log())
            }
        }
    }

    /// Starts a server without waiting, as it may need others to become ready.
    ///
    /// # Errors
    /// Fails if it cannot be spawned.
    pub fn spawn(kind: Kind, options: &Options) -> Result<Self> {
        let (client, peer) = options.addresses.map_or_else(free_ports, Ok)?;
        let (data_dir, temp_dir) = match &options.data_dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let temp_dir = tempfile::Builder::new().prefix("conclave-test-").tempdir()?;
                (temp_dir.path().join("data"), Some(temp_dir))
            }
        };
        let program = options.program.clone().map_or_else(|| kind.program(), Ok)?;
        let mut command = match options.under.split_first() {
            None => Command::new(program),
            Some((under, args)) => {
                let mut command = Command::new(under);
                command.args(args).arg(program);
                command
            }
        };
        command.args(match &options.cluster {
            None => basic_flags(&data_dir, client, peer),
            Some(role) => role.flags(&data_dir, client, peer),
        });
        // A server outside any cluster has no former peers to wait for.
        if kind == Kind::Conclave && options.cluster.is_none() && options.program.is_none() {
            command.arg("--bootstrap-delay=0s");
        }
        command.args(&options.flags);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command.envs(options.env.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let stderr = process.stderr.take().expect("stderr was piped");
        let tail = Arc::new(Mutex::new(VecDeque::new()));
        let file = options.log.as_ref().map(|path| fs::OpenOptions::new().create(true).append(true).open(path));
        let ready = watch_log(stderr, readiness_messages(kind, options), Arc::clone(&tail), file.transpose()?);
        let slowdown = if options.under.is_empty() { 1 } else { WRAPPED_SLOWDOWN };
        Ok(Self { kind, client, peer, data_dir, process, tail, ready, slowdown, _dir: temp_dir })
    }

    /// Where gRPC and HTTP are served.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.client)
    }

    /// Process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The last lines it logged.
    #[must_use]
    pub fn log(&self) -> String {
        let tail = self.tail.lock().expect("the log reader does not panic while it holds the lock");
        tail.iter().skip(tail.len().saturating_sub(LOG_TAIL)).map(String::as_str).collect::<Vec<_>>().join("\n")
    }

    /// Waits until the log contains `text`. This searches far more lines than [`Self::log`] returns.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_log(&self, text: &str) -> Result<()> {
        let found = || self.tail.lock().expect("the lock is not poisoned").iter().any(|line| line.contains(text));
        let description = format!("log line with {text:?}");
        crate::cluster::eventually(&description, async || found().then_some(()).with_context(|| self.log())).await
    }

    /// Waits until the server reports its cluster and storage versions. etcd sets them after it is ready.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_versions(&self) -> Result<()> {
        crate::drop_in::retry_until_ok(|| {
            let (_, page) = crate::http1::get(self.client, "/version")?;
            let versions: serde_json::Value = serde_json::from_str(&page)?;
            ensure!(versions["etcdcluster"] == "3.7.0" && versions["storage"] == "3.7.0", "{page}");
            Ok(())
        })
    }

    /// Waits until the log of an exited process has been read. The reader closes the channel at EOF.
    fn drain_log(&self) {
        while self.ready.recv_timeout(STOP_TIMEOUT).is_ok() {}
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Fails if it cannot be reaped.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()
    }

    /// Returns the exit status if the process has exited. Its log is then complete.
    ///
    /// # Errors
    /// Fails if the status cannot be read.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.process.try_wait()?.inspect(|_| self.drain_log()))
    }

    /// Waits for the process to exit and returns its log tail.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn final_log(&mut self) -> Result<String> {
        self.process.wait_within(STOP_TIMEOUT).with_context(|| self.log())?;
        self.drain_log();
        Ok(self.log())
    }

    /// Pauses or resumes the process. A pause has taken effect when this returns.
    ///
    /// # Errors
    /// Fails if it has exited, or on timeout.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.signal_pause(paused)?;

        // All threads keep running until one of them is scheduled to handle SIGSTOP.
        let deadline = Instant::now() + STOP_TIMEOUT;
        while paused && !self.has_stopped()? {
            ensure!(Instant::now() < deadline, "{} does not pause", self.kind.name());
            thread::park_timeout(PAUSE_POLL_INTERVAL);
        }
        Ok(())
    }

    fn has_stopped(&self) -> Result<bool> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        Ok(["(stopped)", "(tracing stop)", "(zombie)"].iter().any(|state| status.contains(state)))
    }

    /// Sends the signal of [`Self::pause`] without waiting, so that several servers can stop at the same time.
    ///
    /// # Errors
    /// Fails if it has exited.
    pub fn signal_pause(&self, paused: bool) -> Result<()> {
        self.process.signal(if paused { Signal::STOP } else { Signal::CONT })
    }

    /// Sends SIGTERM and waits for the exit and the end of the log.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        self.process.stop(STOP_TIMEOUT * self.slowdown).inspect(|_| self.drain_log())
    }
}

/// The result of a completed command.
#[derive(Debug)]
pub struct CommandOutput {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command to completion.
///
/// # Errors
/// Kills it and fails after the stop timeout.
pub fn run_to_end(command: Command) -> Result<CommandOutput> {
    run_within(command, STOP_TIMEOUT)
}

/// Like [`run_to_end`], without blocking the runtime.
pub async fn run_async(command: Command) -> Result<CommandOutput> {
    tokio::task::spawn_blocking(|| run_to_end(command)).await?
}

/// Runs a command that must succeed, and returns its standard output.
pub fn stdout_of(command: Command) -> Result<String> {
    let line = format!("{command:?}");
    let ended = run_to_end(command)?;
    // The output is not escaped, because some tests follow the advice in an error.
    ensure!(ended.status.success(), "{line}: {}\n{}{}", ended.status, ended.stderr, ended.stdout);
    Ok(ended.stdout)
}

/// Like [`stdout_of`], without blocking the runtime.
pub async fn succeed(command: Command) -> Result<String> {
    tokio::task::spawn_blocking(|| stdout_of(command)).await?
}

/// Like [`run_to_end`], with the given timeout.
pub fn run_within(mut command: Command, timeout: Duration) -> Result<CommandOutput> {
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Process::spawn(&mut command)?;
    let stdout = read_all(process.stdout.take().expect("piped"));
    let stderr = read_all(process.stderr.take().expect("piped"));
    let status = process.wait_within(timeout);
    let text = |reader: thread::JoinHandle<String>| reader.join().expect("a reader does not panic");
    let (stdout, stderr) = (text(stdout), text(stderr));
    let status = status.with_context(|| format!("{command:?}\n{stdout}{stderr}"))?;
    Ok(CommandOutput { status, stdout, stderr })
}

fn read_all(mut from: impl std::io::Read + Send + 'static) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// The flags that every server here is given: one member of a new cluster on loopback.
#[must_use]
pub fn basic_flags(data_dir: &Path, client: SocketAddr, peer: SocketAddr) -> Vec<String> {
    let alone =
        Role { name: "default".to_owned(), initial: format!("default=http://{peer}"), advertise: peer, scheme: "http" };
    alone.flags(data_dir, client, peer)
}

impl Role {
    /// Returns the server flags for this role.
    #[must_use]
    pub fn flags(&self, data_dir: &Path, client: SocketAddr, peer: SocketAddr) -> Vec<String> {
        let scheme = self.scheme;
        let mut flags = vec![
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls={scheme}://{client}"),
            format!("--advertise-client-urls={scheme}://{client}"),
            format!("--listen-peer-urls={scheme}://{peer}"),
            format!("--initial-advertise-peer-urls={scheme}://{}", self.advertise),
            format!("--initial-cluster={}", self.initial),
        ];
        // etcd warns about its default name. A single server keeps that name.
        if self.name != "default" {
            flags.push(format!("--name={}", self.name));
        }
        flags
    }
}

/// Returns what a server must have logged, in any order, before a test may use or stop it.
fn readiness_messages(kind: Kind, options: &Options) -> Vec<&'static str> {
    // Another program may lack the second message, as Conclave does.
    let is_current_etcd = kind == Kind::Etcd && options.program.is_none() && ETCD_STAND_IN.get().is_none();
    if is_current_etcd { vec![READY, ETCD_HANDLES_SIGNALS] } else { vec![READY] }
}

/// Drains the log so that the server never blocks on it, and signals once every `awaited` message has appeared.
fn watch_log(
    stderr: impl std::io::Read + Send + 'static,
    mut awaited: Vec<&'static str>,
    tail: Arc<Mutex<VecDeque<String>>>,
    mut file: Option<fs::File>,
) -> mpsc::Receiver<()> {
    let (ready, receiver) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(stderr).split(b'\n') {
            let Ok(line) = line else { break };
            let line = String::from_utf8_lossy(&line).into_owned();
            if let Some(file) = &mut file {
                // Keep draining even if the file cannot be written.
                let _ = writeln!(file, "{line}");
            }
            let mut tail = tail.lock().expect("readers of the tail do not panic while they hold it");
            if let Some(position) = awaited.iter().position(|message| line.contains(message)) {
                awaited.remove(position);
                if awaited.is_empty() {
                    let _ = ready.send(());
                }
            }
            if tail.len() == LOG_LINES {
                tail.pop_front();
            }
            tail.push_back(line);
        }
    });
    receiver
}

/// Runs a `conclavectl` line in `dir`. It must succeed. Returns its standard output.
pub fn ctl(dir: &Path, line: &str) -> Result<String> {
    let mut command = Command::new(conclavectl()?);
    command.args(line.split_whitespace()).current_dir(dir);
    stdout_of(command)
}

/// Reports a skipped test, bypassing output capture, and adds it to the list that `.ci/run` checks.
pub fn skip(reason: &str) {
    let line = format!("skipped: {reason}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(list) = std::env::var_os("CONCLAVE_SKIPS") {
        let written = fs::OpenOptions::new().create(true).append(true).open(&list);
        written.and_then(|mut file| file.write_all(line.as_bytes())).expect("the list of skips can be written");
    }
}

/// Reads one series from `/metrics`.
///
/// # Errors
/// Fails if it is missing.
pub fn metric(address: SocketAddr, name: &str) -> Result<f64> {
    let (_, page) = crate::http1::get(address, "/metrics")?;
    let line = page.lines().find(|line| line.split(' ').next() == Some(name)).with_context(|| format!("no {name}"))?;
    Ok(line.rsplit(' ').next().context("a number")?.parse()?)
}

/// Waits until a series of `/metrics` has the value `expected`.
pub async fn wait_for_metric(address: SocketAddr, name: &str, expected: f64) -> Result<()> {
    crate::cluster::eventually(&format!("{name} of {expected}"), async || {
        let found = metric(address, name)?;
        ensure!(found == expected, "it is {found}");
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_is_not_ready_until_it_also_handles_signals() {
        let is_ready = |lines: &[&str]| {
            let log = std::io::Cursor::new(lines.join("\n"));
            watch_log(log, readiness_messages(Kind::Etcd, &Options::default()), Arc::default(), None).recv().is_ok()
        };

        assert!(!is_ready(&[READY, READY]));
        assert!(!is_ready(&[ETCD_HANDLES_SIGNALS]));
        assert!(is_ready(&[READY, ETCD_HANDLES_SIGNALS]));
        assert!(is_ready(&[ETCD_HANDLES_SIGNALS, READY]));
    }
}
