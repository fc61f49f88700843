//! The signals that ask a command to stop.

use std::{fs, future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
use tokio::signal::unix::{self, SignalKind};

use crate::failure::{Failure, code};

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
pub(crate) struct Stop(Vec<(Signal, unix::Signal)>);

impl Stop {
    pub(crate) fn new() -> Result<Self, Failure> {
        let others = without_ignored(&OTHERS);

        let listen =
            |signal: Signal| unix::signal(SignalKind::from_raw(signal.as_raw())).map(|stream| (signal, stream));
        let streams = [Signal::INT, Signal::TERM].into_iter().chain(others).map(listen).collect::<Result<_, _>>();
        streams.map(Self).map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    pub(crate) async fn requested(&mut self) {
        self.next().await;
    }
}

/// Tells a SIGINT or SIGQUIT that was typed at the terminal from one that a process sent. [`Stop`] still receives both.
pub(crate) struct Keyboard(Vec<(Signal, SignalsInfo<WithRawSiginfo>)>);

impl Keyboard {
    pub(crate) fn new() -> io::Result<Self> {
        let mut listeners = Vec::new();
        for signal in without_ignored(&[Signal::INT, Signal::QUIT]) {
            listeners.push((signal, SignalsInfo::<WithRawSiginfo>::new([signal.as_raw()])?));
        }
        Ok(Self(listeners))
    }

    /// Whether the terminal sent `signal`, which has just been received.
    pub(crate) fn has_sent(&mut self, signal: Signal) -> bool {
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
