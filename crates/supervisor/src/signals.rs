//! The signals that stop a command, or that it passes on to its program.

use std::{fs, future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
use tokio::signal::unix::{self, SignalKind};

use crate::{Error, processes::has_terminal};

/// The signals that `Stop` receives besides SIGINT and SIGTERM, unless they are ignored at start, as SIGHUP is under
/// `nohup`. A fatal signal that is not listed still ends the process at once.
const OTHERS: [Signal; 10] = [
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::XCPU,
    Signal::IO,
    Signal::POWER,
];

/// Receives terminating signals. Once a `Stop` has been created, those signals no longer end the process. If there are
/// several, each receives every signal.
pub struct Stop {
    streams: Vec<(Signal, unix::Signal)>,
    has_program: bool,
    had_terminal: bool,
    passes_quit: bool,
}

impl Stop {
    /// For a command that every signal stops.
    pub fn new() -> Result<Self, Error> {
        Self::for_command(/* has_program */ false)
    }

    /// A command with a program is stopped only by the signals that stop a program. A reload or a log rotation is often
    /// sent to every machine, and must not end the commands that stand by.
    pub fn for_command(has_program: bool) -> Result<Self, Error> {
        let mut stop = Self { streams: Vec::new(), has_program, had_terminal: has_terminal(), passes_quit: false };
        stop.receive(&[Signal::INT, Signal::TERM])?;
        stop.receive(&without_ignored(&OTHERS))?;
        if has_program {
            stop.receive(&[Signal::WINCH])?;
        }
        Ok(stop)
    }

    /// Returns another receiver of the signals that arrive from now on.
    pub fn subscribe(&self) -> Result<Self, Error> {
        Ok(Self::for_command(self.has_program)?.passing_quit(self.passes_quit))
    }

    /// Sets whether SIGQUIT is an ordinary signal for the program. A JVM answers it with a thread dump, and continues.
    pub fn passing_quit(self, passes_quit: bool) -> Self {
        Self { passes_quit, ..self }
    }

    /// Whether `signal` asks a program to stop. Servers use the other signals to reload, or to reopen their logs.
    pub(super) fn asks_to_stop(&self, signal: Signal) -> bool {
        [Signal::TERM, Signal::INT].contains(&signal) || (signal == Signal::QUIT && !self.passes_quit)
    }

    /// Also receives the signals that were ignored at start. A server under `nohup` may still handle SIGHUP.
    ///
    /// Call this after the last program has been started, because a later one would not inherit that they are ignored.
    pub fn receive_ignored(&mut self) -> Result<(), Error> {
        self.receive(&OTHERS)
    }

    fn receive(&mut self, signals: &[Signal]) -> Result<(), Error> {
        for &signal in signals {
            if self.streams.iter().all(|(received, _)| *received != signal) {
                let stream = unix::signal(SignalKind::from_raw(signal.as_raw())).map_err(Error::Signals)?;
                self.streams.push((signal, stream));
            }
        }
        Ok(())
    }

    pub async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received =
                self.streams.iter_mut().find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a signal that stops the command, and discards the others.
    pub async fn next_request(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            let has_terminal_closed = signal == Signal::HUP && self.had_terminal && !has_terminal();
            if !self.has_program || self.asks_to_stop(signal) || has_terminal_closed {
                return signal;
            }
        }
    }

    pub async fn requested(&mut self) {
        self.next_request().await;
    }
}

/// Tells a signal of the terminal, such as Ctrl-C, from one that a process sent. [`Stop`] still receives both.
pub(super) struct Terminal(Vec<(Signal, SignalsInfo<WithRawSiginfo>)>);

impl Terminal {
    pub(super) fn new() -> io::Result<Self> {
        let mut listeners = Vec::new();
        for signal in without_ignored(&[Signal::INT, Signal::QUIT, Signal::WINCH]) {
            listeners.push((signal, SignalsInfo::<WithRawSiginfo>::new([signal.as_raw()])?));
        }
        Ok(Self(listeners))
    }

    /// Whether the terminal sent `signal`, which has just been received.
    pub(super) fn has_sent(&mut self, signal: Signal) -> bool {
        // Linux's code for a signal that comes from the kernel, which includes the terminal driver.
        const SI_KERNEL: i32 = 0x80;
        let Some((_, listener)) = self.0.iter_mut().find(|(listened, _)| *listened == signal) else { return false };
        listener.pending().last().is_some_and(|info| info.si_code == SI_KERNEL)
    }
}

/// Returns those of `signals` that this process does not ignore.
fn without_ignored(signals: &[Signal]) -> Vec<Signal> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    // Bit N - 1 of the mask is set if signal N is ignored.
    let ignored_mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_ignored = |signal: Signal| ignored_mask.unwrap_or(0) & (1 << (signal.as_raw() - 1)) != 0;
    signals.iter().copied().filter(|signal| !is_ignored(*signal)).collect()
}
