//! Passes lines to a thread that writes them to one output, so that the caller never waits for that output.

use std::{
    collections::VecDeque,
    io, mem,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Instant,
};

use conclave_storage::sync::lock;

/// Holds about 20,000 lines of the usual length.
const MAX_BYTES: usize = 4 << 20;

/// The lines that all queues have dropped.
pub(super) static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    has_lines: Condvar,
    has_written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// How many lines were dropped just before the first of `lines`.
    gap: u64,
    /// Counts every line that was ever pushed.
    pushed: u64,
    /// How many of the first lines were written or dropped.
    finished: u64,
}

impl Queue {
    /// Starts the thread, which runs until the process ends. It writes `describe_gap(count)` in place of dropped lines.
    pub(super) fn start(
        write: impl Fn(&[u8]) + Send + 'static,
        describe_gap: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new().name("log-output".to_owned()).spawn(move || {
            loop {
                let (gap, line) = shared.next();
                if gap > 0 {
                    write(describe_gap(gap).as_bytes());
                }
                write(&line);
                lock(&shared.state).finished += gap + 1;
                shared.has_written.notify_all();
            }
        })?;
        Ok(queue)
    }

    /// Queues a line. A full queue drops its oldest lines, because the newest ones explain an exit.
    pub(super) fn push(&self, line: Vec<u8>) {
        let mut state = lock(&self.state);
        state.bytes += line.len();
        while state.bytes > MAX_BYTES
            && let Some(oldest) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            state.gap += 1;
            DROPPED_LINES.fetch_add(1, Relaxed);
        }
        state.lines.push_back(line);
        state.pushed += 1;
        drop(state);

        self.has_lines.notify_one();
    }

    /// Waits until the lines that are queued now have been written, or until `deadline`.
    pub(super) fn flush(&self, deadline: Instant) {
        let state = lock(&self.state);
        let pushed = state.pushed;
        let timeout = deadline.saturating_duration_since(Instant::now());
        drop(self.has_written.wait_timeout_while(state, timeout, |state| state.finished < pushed));
    }

    /// Waits for a line. Returns it after the number of lines that were dropped before it.
    fn next(&self) -> (u64, Vec<u8>) {
        let mut state = lock(&self.state);
        loop {
            if let Some(line) = state.lines.pop_front() {
                state.bytes -= line.len();
                return (mem::take(&mut state.gap), line);
            }
            state = self.has_lines.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn a_blocked_output_loses_the_oldest_lines_and_learns_how_many() -> io::Result<()> {
        const LINE_BYTES: usize = MAX_BYTES / 4;
        let (output, written) = mpsc::channel();
        let (unblock, blocked) = mpsc::channel::<()>();
        let write = move |line: &[u8]| {
            output.send(line[0]).expect("the test is reading");
            let _ = blocked.recv();
        };
        let queue = Queue::start(write, |count| count.to_string())?;
        queue.push(b"first".to_vec());
        assert_eq!(written.recv(), Ok(b'f'));

        for letter in b"tuvwxyz" {
            queue.push(vec![*letter; LINE_BYTES]);
        }
        queue.flush(Instant::now() + Duration::from_millis(1));
        assert_eq!(written.try_iter().count(), 0);

        drop(unblock);
        queue.flush(Instant::now() + Duration::from_secs(60));
        assert_eq!(written.try_iter().collect::<Vec<_>>(), b"3wxyz");
        Ok(())
    }
}
