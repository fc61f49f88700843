//! Prints warnings and progress lines on standard error, without blocking a command that holds a lock.
//!
//! A write to a full pipe blocks, as under a pager or a stalled log collector. A command runs on one thread, which also
//! sends its heartbeats, so a blocked warning would cost it the lock. Before it opens a session, a command therefore
//! calls [`write_in_background`], and a second thread does the writing from then on.

use std::{
    fmt::Display,
    io::{self, Write},
    sync::{
        OnceLock,
        mpsc::{self, SyncSender},
    },
    thread,
    time::Duration,
};

/// Further lines are dropped while this many wait to be written.
const MAX_QUEUED_LINES: usize = 1_024;
/// How long the exit waits for a blocked standard error. The command's signal handlers are still installed then, so
/// SIGTERM would not end the wait.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Set once the writing thread runs.
static QUEUE: OnceLock<SyncSender<Message>> = OnceLock::new();

enum Message {
    Line(String),
    /// The thread drops this sender once it has written all earlier lines.
    Flush(mpsc::Sender<()>),
}

/// Prints one line on standard error.
pub(crate) fn notice(text: impl Display) {
    let line = format!("{text}\n");
    match QUEUE.get() {
        Some(queue) => {
            let _ = queue.try_send(Message::Line(line));
        }
        None => write(&line),
    }
}

/// Starts the writing thread. Afterwards, [`notice`] never blocks.
pub(crate) fn write_in_background() -> io::Result<()> {
    let (queue, messages) = mpsc::sync_channel::<Message>(MAX_QUEUED_LINES);
    thread::Builder::new().name("stderr".to_owned()).spawn(move || {
        for message in messages {
            match message {
                Message::Line(line) => write(&line),
                Message::Flush(done) => drop(done),
            }
        }
    })?;
    // If a thread was started earlier, this drops `queue`, which ends the new thread.
    let _ = QUEUE.set(queue);
    Ok(())
}

/// Blocks until the queued lines are written, for at most [`FLUSH_TIMEOUT`]. `main` calls this before it exits.
pub(crate) fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let (done, written) = mpsc::channel();
    if queue.try_send(Message::Flush(done)).is_ok() {
        let _ = written.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Ignores errors, because standard error may be a terminal that has closed.
fn write(line: &str) {
    let _ = io::stderr().write_all(line.as_bytes());
}
