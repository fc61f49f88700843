//! A progress indicator, shown only on a terminal.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use super::humanize;

/// Minimum interval between updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Progress {
    last_printed: Option<Instant>,
    terminal: bool,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { last_printed: None, terminal: std::io::stderr().is_terminal() }
    }

    /// Shows the progress of a transfer. `done` and `remaining` are in bytes.
    pub(crate) fn show(&mut self, done: u64, remaining: u64) {
        self.report(|| format!("{} of {}", humanize(done), humanize(done + remaining)));
    }

    /// Replaces the progress line, at most once per `UPDATE_INTERVAL`. `\x1b[K` erases the rest of the previous text.
    pub(crate) fn report(&mut self, text: impl FnOnce() -> String) {
        if self.terminal && self.last_printed.is_none_or(|displayed| displayed.elapsed() >= UPDATE_INTERVAL) {
            eprint!("\r{}\x1b[K", text());
            self.last_printed = Some(Instant::now());
        }
    }

    /// Erases the progress line.
    pub(crate) fn end(&self) {
        if self.last_printed.is_some() {
            eprint!("\r\x1b[K");
        }
    }
}
