//! The progress of a long command, as one line on standard error that rewrites itself.
//!
//! The line appears only on a terminal, and only once the work has lasted for [`DELAY`]. A thread draws it, so that its
//! clock runs on while the command waits for a member or a disk. `emit` and `notice` erase it before they print.

use std::{
    io::{self, IsTerminal, Write},
    sync::{Mutex, MutexGuard, Once, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::fs::{FileType, fstat};

use super::humanize;

/// Shorter work shows nothing.
const DELAY: Duration = Duration::from_millis(500);
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const ERASE: &str = "\r\x1b[K";
/// A line that has wrapped cannot be erased, so the terminal must cut off a long one.
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

/// The last report of any [`Progress`], until that ends.
static LINE: Mutex<Option<Line>> = Mutex::new(None);

struct Line {
    text: String,
    started: Instant,
    is_drawn: bool,
}

impl Line {
    fn draw(&mut self) {
        let elapsed = self.started.elapsed();
        if elapsed >= DELAY {
            write(&format!("{ERASE}{WRAP_OFF}{} ({} s){WRAP_ON}", self.text, elapsed.as_secs()));
            self.is_drawn = true;
        }
    }

    fn erase(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            write(ERASE);
        }
    }
}

/// One piece of long work. Dropping it erases its line.
pub(crate) struct Progress {
    started: Instant,
    last_report: Option<Instant>,
    is_shown: bool,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let is_on_terminal = io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
        Self { started: Instant::now(), last_report: None, is_shown: is_on_terminal && !is_output_piped() }
    }

    /// Shows `text` until the first report. That is enough for work that cannot tell how far it is.
    pub(crate) fn begin(text: &str) -> Self {
        let mut progress = Self::new();
        progress.report(|| text.to_owned());
        progress
    }

    /// Shows the progress of a transfer. `done` and `remaining` are in bytes.
    pub(crate) fn show(&mut self, done: u64, remaining: u64) {
        self.report(|| format!("{} of {}", humanize(done), humanize(done + remaining)));
    }

    /// Replaces the line's text. This is cheap enough to call for every key, because `text` rarely runs.
    pub(crate) fn report(&mut self, text: impl FnOnce() -> String) {
        if !self.is_shown || self.last_report.is_some_and(|last| last.elapsed() < UPDATE_INTERVAL) {
            return;
        }
        self.last_report = Some(Instant::now());

        let text = text();
        let mut line = line();
        let is_drawn = line.as_ref().is_some_and(|line| line.is_drawn);
        *line = Some(Line { text, started: self.started, is_drawn });
        start_drawing();
    }

    /// Erases the line, until the next report.
    pub(crate) fn end(&self) {
        if self.last_report.is_some() {
            line().take().iter_mut().for_each(Line::erase);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs `print` with the line erased.
pub(super) fn hidden<T>(print: impl FnOnce() -> T) -> T {
    // Without a line, release the lock: a blocked stream must not hold up the other one.
    let mut held = Some(line()).filter(|line| line.is_some());
    held.iter_mut().filter_map(|line| line.as_mut()).for_each(Line::erase);
    print()
}

/// The next program of a pipeline may print to the same terminal, and cannot erase the line first.
fn is_output_piped() -> bool {
    // Some shells make their pipes from sockets.
    fstat(io::stdout())
        .is_ok_and(|stat| matches!(FileType::from_raw_mode(stat.st_mode), FileType::Fifo | FileType::Socket))
}

fn line() -> MutexGuard<'static, Option<Line>> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start_drawing() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        // Without the thread, the command only lacks its progress.
        let _ = thread::Builder::new().name("progress".to_owned()).spawn(|| {
            loop {
                thread::sleep(UPDATE_INTERVAL);
                line().iter_mut().for_each(Line::draw);
            }
        });
    });
}

/// Ignores errors, because the terminal may have closed.
fn write(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}
