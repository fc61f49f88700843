//! The owner of every program that a test leaves running.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus},
    sync::{Mutex, MutexGuard, PoisonError, mpsc},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid};

use crate::cluster::eventually;

/// A running program. Dropping it kills and reaps the program, so a failed test leaves nothing behind.
///
/// Declare it before a temporary directory that the program uses, because fields are dropped in order.
#[derive(Debug)]
pub struct Process {
    /// The pipes that the command asked for. Nothing drains them unless the test does, as with [`Self::lines`].
    pub stdin: Option<ChildStdin>,
    pub stdout: Option<ChildStdout>,
    pub stderr: Option<ChildStderr>,
    /// Locked, so that a check in `eventually` can ask for the exit status.
    child: Mutex<Child>,
    pid: Pid,
    owns_group: bool,
    log: Option<PathBuf>,
}

impl Process {
    /// Starts the command with the streams that it has been given.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let mut child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        Ok(Self {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            stderr: child.stderr.take(),
            pid: Pid::from_child(&child),
            child: Mutex::new(child),
            owns_group: false,
            log: None,
        })
    }

    /// Starts the command in a new process group. Dropping it kills the whole group.
    pub fn spawn_group(command: &mut Command) -> Result<Self> {
        let mut process = Self::spawn(command.process_group(0))?;
        process.owns_group = true;
        Ok(process)
    }

    /// Empties the file `log`, and starts the command with both of its outputs appended to it.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Result<Self> {
        File::create(log)?;
        let file = File::options().append(true).open(log)?;

        let mut process = Self::spawn(command.stdout(file.try_clone()?).stderr(file))?;
        process.log = Some(log.to_owned());
        Ok(process)
    }

    #[must_use]
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// The process ID as a number.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Sends a signal to the program, but not to the rest of its group.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.pid, signal)?)
    }

    /// Sends SIGKILL unless the program has been reaped, and waits for its exit.
    pub fn kill(&mut self) -> Result<()> {
        let mut child = self.child();
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, and then acts like [`Self::wait_within`].
    pub fn stop(&mut self, timeout: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_within(timeout)
    }

    /// Returns the exit status if the program has exited.
    pub fn try_wait(&self) -> Result<Option<ExitStatus>> {
        Ok(self.child().try_wait()?)
    }

    /// Blocks until the program exits.
    ///
    /// # Errors
    /// Kills the program and fails on timeout.
    pub fn wait_within(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let pid = self.pid;
        let (done, ended) = mpsc::channel();
        let waiter = thread::spawn(move || {
            // WNOWAIT leaves the status for the owner of the child to collect.
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
            let _ = done.send(());
        });

        let in_time = ended.recv_timeout(timeout).is_ok();
        if !in_time {
            self.child().kill()?;
        }
        let _ = waiter.join();

        let status = self.child().wait()?;
        ensure!(in_time, "process {} did not end within {timeout:?}", self.id());
        Ok(status)
    }

    /// Waits for the exit without blocking the runtime.
    pub async fn exit_status(&self) -> Result<ExitStatus> {
        eventually("exit", async || self.try_wait()?.with_context(|| self.output().unwrap_or_default())).await
    }

    /// Drains the piped standard output into a channel, which closes when the output ends.
    pub fn lines(&mut self) -> Result<mpsc::Receiver<String>> {
        let stdout = BufReader::new(self.stdout.take().context("the output is not piped")?);
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(lines)
    }

    /// Returns the output so far of a program from [`Self::spawn_logged`].
    pub fn output(&self) -> Result<String> {
        read_lossy(self.log()?)
    }

    /// Waits until [`Self::output`] has `text` at least this many times, and returns it.
    pub async fn wait_for(&self, text: &str, times: usize) -> Result<String> {
        wait_for_text(self.log()?, text, times).await
    }

    fn log(&self) -> Result<&Path> {
        self.log.as_deref().context("the program was started without a log")
    }

    fn child(&self) -> MutexGuard<'_, Child> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The program may have exited already.
        if self.owns_group {
            let _ = kill_process_group(self.pid, Signal::KILL);
        }
        let _ = self.kill();
    }
}

/// Waits until a file has `text` at least this many times, and returns its content.
pub async fn wait_for_text(path: &Path, text: &str, times: usize) -> Result<String> {
    eventually(&format!("{text:?} in {}", path.display()), async || {
        let content = read_lossy(path)?;
        ensure!(content.matches(text).count() >= times, "expected it {times} times in:\n{content}");
        Ok(content)
    })
    .await
}

fn read_lossy(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;
    use crate::client::TIMEOUT;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::piped());
        command
    }

    #[test]
    fn dropping_a_group_kills_the_programs_children() -> Result<()> {
        let mut process = Process::spawn_group(&mut shell("sleep 600 & echo started; wait"))?;
        let lines = process.lines()?;
        assert_eq!(lines.recv_timeout(TIMEOUT)?, "started");

        drop(process);

        // The pipe closes only when both processes have ended.
        assert_eq!(lines.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
        Ok(())
    }

    #[test]
    fn a_program_that_outlasts_the_wait_is_killed_and_reported() -> Result<()> {
        let mut process = Process::spawn(&mut shell("exec sleep 600"))?;

        assert!(process.wait_within(Duration::from_millis(1)).is_err());
        assert!(process.try_wait()?.is_some());
        Ok(())
    }
}
