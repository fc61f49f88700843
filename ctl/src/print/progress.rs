//! A progress indicator, shown only on a terminal.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use super::humanize;

/// Minimum interval between updates.
const EACH: Duration = Duration::from_millis(200);

pub(crate) struct Progress {
    shown: Option<Instant>,
    terminal: bool,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { shown: None, terminal: std::io::stderr().is_terminal() }
    }

    /// In bytes.
    pub(crate) fn show(&mut self, done: u64, left: u64) {
        self.say(|| format!("{} of {}", humanize(done), humanize(done + left)));
    }

    pub(crate) fn say(&mut self, text: impl FnOnce() -> String) {
        if self.terminal && self.shown.is_none_or(|shown| shown.elapsed() >= EACH) {
            eprint!("\r{}\x1b[K", text());
            self.shown = Some(Instant::now());
        }
    }

    pub(crate) fn end(&self) {
        if self.shown.is_some() {
            eprint!("\r\x1b[K");
        }
    }
}
