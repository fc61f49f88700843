//! The signals that ask a command to stop.

use std::{fs, future::poll_fn, task::Poll};

use rustix::process::Signal;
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
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        // Bit N - 1 of the mask is set if signal N is ignored.
        let ignored_mask =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let is_ignored = |signal: Signal| ignored_mask.unwrap_or(0) & (1 << (signal.as_raw() - 1)) != 0;
        let others = OTHERS.into_iter().filter(|signal| !is_ignored(*signal));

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
