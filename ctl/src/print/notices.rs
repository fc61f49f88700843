//! Prints warnings and progress lines on standard error, without blocking a command that holds a lock.
//!
//! A write to a full pipe blocks, as under a pager or a stalled log collector. A command runs on one thread, which also
//! supervises its program, so a blocked warning would get that killed. Once it has a session, a command therefore
//! calls [`write_in_background`], and a second thread does the writing from then on.

use std::{
    fmt::Display,
    io::{self, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

/// Further notices are dropped while this many wait to be written.
const MAX_QUEUED_LINES: usize = 1_024;
/// How long the exit waits for a blocked standard error. The command's signal handlers are still installed then, so
/// SIGTERM would not end the wait.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Set once the writing thread runs.
static WRITER: OnceLock<BackgroundWriter> = OnceLock::new();
static STDOUT_WRITER: OnceLock<BackgroundWriter> = OnceLock::new();

enum Message {
    Line(String),
    /// The last text. The thread drops the sender once it has written it.
    Last(String, mpsc::Sender<()>),
}

struct BackgroundWriter {
    /// `queued_lines` bounds this channel, so that the last message always fits.
    queue: mpsc::Sender<Message>,
    queued_lines: Arc<AtomicUsize>,
}

impl BackgroundWriter {
    fn start(write: impl Fn(&str) + Send + 'static) -> io::Result<Self> {
        let (queue, messages) = mpsc::channel();
        let writer = Self { queue, queued_lines: Arc::default() };

        let queued_lines = Arc::clone(&writer.queued_lines);
        thread::Builder::new().name("output".to_owned()).spawn(move || {
            for message in messages {
                match message {
                    Message::Line(line) => {
                        write(&line);
                        queued_lines.fetch_sub(1, Relaxed);
                    }
                    Message::Last(text, _done) => write(&text),
                }
            }
        })?;
        Ok(writer)
    }

    fn queue_line(&self, line: String) {
        if self.queued_lines.load(Relaxed) < MAX_QUEUED_LINES {
            self.queued_lines.fetch_add(1, Relaxed);
            let _ = self.queue.send(Message::Line(line));
        }
    }

    fn finish(&self, last_text: String, timeout: Duration) {
        let (done, written) = mpsc::channel();
        let _ = self.queue.send(Message::Last(last_text, done));
        let _ = written.recv_timeout(timeout);
    }
}

/// Prints one line on standard error.
pub(crate) fn notice(text: impl Display) {
    let line = format!("{text}\n");
    match WRITER.get() {
        Some(writer) => writer.queue_line(line),
        None => write(&line),
    }
}

/// Prints one line of a long-running command's log on standard output.
pub(crate) fn announce(text: impl Display) {
    let line = format!("{text}\n");
    match STDOUT_WRITER.get() {
        Some(writer) => writer.queue_line(line),
        None => write_stdout(&line),
    }
}

/// Starts the writing threads. Afterwards, [`notice`] and [`announce`] never block.
pub(crate) fn write_in_background() -> io::Result<()> {
    // If a thread was started earlier, this drops the new writer, which ends its thread.
    let _ = WRITER.set(BackgroundWriter::start(write)?);
    let _ = STDOUT_WRITER.set(BackgroundWriter::start(write_stdout)?);
    Ok(())
}

/// Prints the command's error, if any, after the queued lines. Waits for each writing thread for at most
/// [`FLUSH_TIMEOUT`]. `main` calls this before it exits.
pub(crate) fn finish(error: Option<impl Display>) {
    if let Some(writer) = STDOUT_WRITER.get() {
        writer.finish(String::new(), FLUSH_TIMEOUT);
    }

    let error = error.map(|error| error.to_string()).unwrap_or_default();
    let text: String = error.lines().flat_map(|line| [line, "\n"]).collect();
    match WRITER.get() {
        Some(writer) => writer.finish(text, FLUSH_TIMEOUT),
        None => write(&text),
    }
}

/// Ignores errors, because standard error may be a terminal that has closed.
fn write(line: &str) {
    let _ = super::progress::hidden(|| io::stderr().write_all(line.as_bytes()));
}

/// A closed output is no reason to stop.
fn write_stdout(line: &str) {
    // Locking standard output could wait for another thread's blocked write.
    if !line.is_empty() {
        let _ = io::stdout().write_all(line.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_notices_but_keeps_the_error() {
        // Like a full pipe, this output blocks until it is read.
        let (output, reader) = mpsc::sync_channel(0);
        let write = move |text: &str| output.send(text.to_owned()).expect("the reader is open");
        let writer = BackgroundWriter::start(write).expect("the thread starts");

        (0..2 * MAX_QUEUED_LINES).for_each(|_| writer.queue_line("warning".to_owned()));
        writer.finish("error".to_owned(), Duration::ZERO);
        drop(writer);

        let written: Vec<_> = reader.into_iter().collect();
        assert_eq!(written[MAX_QUEUED_LINES - 1..], ["warning", "error"]);
    }
}
