//! Rate-limits audit lines and passes them through a bounded queue to a writer thread.
//!
//! A line is dropped if it exceeds the rate, does not fit the queue or cannot be written. `AuditCounters::missing`
//! counts such lines, and the writer reports the counts in the audit log itself, in a line with a `missing` field.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use conclave_node::metrics::{AuditCounters, DropReason};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::{VERSION, now};

/// Selects the calls that are logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditOptions {
    /// Also log read-only calls.
    pub reads: bool,
    /// Maximum lines per second for each kind. `None` means unlimited.
    pub rate: Option<u64>,
}

/// Queue capacity in lines: a few seconds at the usual rate, to ride out a disk stall.
const QUEUE_LINES: usize = 8192;

/// Queue capacity in bytes, because lines can be long.
const QUEUE_BYTES: usize = 8 << 20;

/// Minimum interval between reports of dropped lines.
const DROP_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A shutdown waits for the queued lines until the output has accepted none for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The kind of a line. Each kind has its own rate limit, so a flood of one cannot hide another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineKind {
    Change,
    Read,
    Rejection,
}

impl LineKind {
    pub(super) fn of(is_rejected: bool, is_read: bool) -> Self {
        match (is_rejected, is_read) {
            (true, _) => Self::Rejection,
            (false, true) => Self::Read,
            (false, false) => Self::Change,
        }
    }
}

/// A member's audit log. Dropping it flushes the queue.
pub struct Audit {
    log_reads: bool,
    /// Maximum lines per second for each kind.
    rate: Option<u64>,
    started: Instant,
    /// Lines counted against `rate`, whether or not they were within it. Indexed by [`LineKind`].
    offered: [SecondCounter; 3],
    /// `None` only during drop.
    queue: Option<Sender<String>>,
    queued_bytes: Arc<AtomicUsize>,
    counts: Arc<AuditCounters>,
    /// Closes when the writer thread ends. Nothing is sent.
    writer_ended: Receiver<()>,
}

/// An approximate counter for the current second. Threads can race when the second changes.
#[derive(Debug, Default)]
struct SecondCounter {
    second: AtomicU64,
    count: AtomicU64,
}

impl Audit {
    /// Starts the writer thread, which calls `write` once per line.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(
        config: &AuditOptions,
        counts: Arc<AuditCounters>,
        write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (queue, lines) = bounded(QUEUE_LINES);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let writer = Writer { write, counts: Arc::clone(&counts), reported: Default::default(), failing: false };
        let (running, writer_ended) = bounded::<()>(0);
        thread::Builder::new().name("audit-log".to_owned()).spawn({
            let queued_bytes = Arc::clone(&queued_bytes);
            move || {
                writer.run(&lines, &queued_bytes);
                drop(running);
            }
        })?;
        Ok(Self {
            log_reads: config.reads,
            rate: config.rate,
            started: Instant::now(),
            offered: Default::default(),
            queue: Some(queue),
            queued_bytes,
            counts,
            writer_ended,
        })
    }

    /// Returns whether a line of this kind may be logged, and counts it towards the kind's rate limit.
    pub(super) fn accepts(&self, kind: LineKind) -> bool {
        if kind == LineKind::Read && !self.log_reads {
            return false;
        }
        let Some(rate) = self.rate else { return true };
        let lines_this_second = self.offered[kind as usize].increment(self.started.elapsed().as_secs());
        let is_within_rate = lines_this_second <= rate;
        if !is_within_rate {
            self.counts.missing(DropReason::Rate);
        }
        is_within_rate
    }

    /// Queues a line without blocking, or drops it if the queue is full.
    pub(super) fn send(&self, line: String) {
        let bytes = line.len();
        let fits = self.queued_bytes.fetch_add(bytes, Relaxed) + bytes <= QUEUE_BYTES;
        let is_queued = match &self.queue {
            Some(queue) if fits => queue.try_send(line).is_ok(),
            _ => false,
        };
        if !is_queued {
            self.queued_bytes.fetch_sub(bytes, Relaxed);
            self.counts.missing(DropReason::Queue);
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        // Closing the channel makes the writer exit once it has written the queued lines.
        self.queue = None;
        loop {
            let written = self.counts.read_written();
            if self.writer_ended.recv_timeout(STALL_TIMEOUT) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            if self.counts.read_written() == written {
                let lost_bytes = self.queued_bytes.load(Relaxed);
                tracing::error!(lost_bytes, "stopping without the last audit lines, because their output is blocked");
                return;
            }
        }
    }
}

impl SecondCounter {
    /// Increments and returns the count for the second `now`.
    fn increment(&self, now: u64) -> u64 {
        if self.second.swap(now, Relaxed) != now {
            self.count.store(0, Relaxed);
        }
        self.count.fetch_add(1, Relaxed) + 1
    }
}

struct Writer<W> {
    write: W,
    counts: Arc<AuditCounters>,
    /// The drop counts reported so far, in the order of [`DropReason::ALL`].
    reported: [u64; DropReason::ALL.len()],
    /// The last write failed.
    failing: bool,
}

impl<W: FnMut(&[u8]) -> io::Result<()>> Writer<W> {
    fn run(mut self, lines: &Receiver<String>, queued_bytes: &AtomicUsize) {
        let mut last_report = Instant::now();
        loop {
            match lines.recv_timeout(DROP_REPORT_INTERVAL) {
                Ok(line) => {
                    queued_bytes.fetch_sub(line.len(), Relaxed);
                    if !self.write(&line) {
                        self.counts.missing(DropReason::Write);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.report_dropped(),
            }
            if last_report.elapsed() >= DROP_REPORT_INTERVAL {
                self.report_dropped();
                last_report = Instant::now();
            }
        }
    }

    /// Logs how many lines were dropped since the last report, as in `{"v":1,"ts":"…","missing":{"queue":9}}`.
    fn report_dropped(&mut self) {
        let missing = self.counts.read_missing();
        if missing == self.reported {
            return;
        }

        let mut increases = Vec::new();
        for (index, (_, reason)) in DropReason::ALL.iter().enumerate() {
            let increase = missing[index] - self.reported[index];
            if increase > 0 {
                increases.push(format!("\"{reason}\":{increase}"));
            }
        }
        let line = format!("{{\"v\":{VERSION},\"ts\":\"{}\",\"missing\":{{{}}}}}\n", now(), increases.join(","));
        if self.write(&line) {
            self.reported = missing;
        }
    }

    /// Returns whether the line was written.
    fn write(&mut self, line: &str) -> bool {
        let written = (self.write)(line.as_bytes());
        // Log only the first of consecutive failures.
        if let Err(error) = &written
            && !self.failing
        {
            tracing::error!(%error, "cannot write the audit log; dropped lines are counted");
        }
        self.failing = written.is_err();
        if written.is_ok() {
            self.counts.written();
        }
        written.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn config(rate: Option<u64>) -> AuditOptions {
        AuditOptions { reads: false, rate }
    }

    /// A stalled output blocks no caller, and dropped lines are reported when it resumes.
    #[test]
    fn stalled_output_blocks_no_caller() {
        let (written, counts) = (Arc::new(Mutex::new(String::new())), Arc::new(AuditCounters::default()));
        // The writer blocks on this lock.
        let stuck = written.lock().expect("no other reference exists yet");
        let output = Arc::clone(&written);
        let write = move |line: &[u8]| {
            output.lock().expect("no panic").push_str(&String::from_utf8_lossy(line));
            Ok(())
        };
        let audit = Audit::start(&config(None), Arc::clone(&counts), write).expect("started");
        // The writer may already have taken one line.
        for _ in 0..QUEUE_LINES + 10 {
            audit.send("x\n".to_owned());
        }
        let missing = counts.read_missing()[DropReason::Queue as usize];
        assert!((9..=10).contains(&missing), "{missing}");
        audit.send("y".repeat(QUEUE_BYTES));
        assert_eq!(counts.read_missing(), [0, missing + 1, 0]);
        drop(stuck);
        drop(audit);
        let written = written.lock().expect("no panic");
        assert_eq!(written.matches("x\n").count() as u64 + missing, QUEUE_LINES as u64 + 10);
        assert!(written.contains(&format!("\"missing\":{{\"queue\":{}}}}}\n", missing + 1)), "no error is reported");
    }

    /// Each kind has its own rate limit, and reads are disabled in this configuration.
    #[test]
    fn each_kind_has_its_own_rate_limit() {
        let counts = Arc::new(AuditCounters::default());
        let audit = Audit::start(&config(Some(3)), Arc::clone(&counts), |_| Ok(())).expect("started");
        // If the second changes during the loop, twice as many are accepted.
        let taken = |kind| (0..100).filter(|_| audit.accepts(kind)).count();
        assert!(matches!(taken(LineKind::Rejection), 3 | 6));
        assert!(matches!(taken(LineKind::Change), 3 | 6));
        assert_eq!(taken(LineKind::Read), 0);
        let missing = counts.read_missing()[DropReason::Rate as usize];
        // Of 200 rejections and changes, 6 to 12 were accepted. Disabled reads do not count as missing.
        assert!((188..=194).contains(&missing), "{missing}");
    }

    #[test]
    fn failed_writes_are_counted_and_reported() {
        let (written, counts) = (Arc::new(Mutex::new(String::new())), Arc::new(AuditCounters::default()));
        let output = Arc::clone(&written);
        let write = move |line: &[u8]| match line {
            b"lost\n" => Err(io::ErrorKind::StorageFull.into()),
            line => {
                output.lock().expect("no panic").push_str(&String::from_utf8_lossy(line));
                Ok(())
            }
        };
        let audit = Audit::start(&config(None), Arc::clone(&counts), write).expect("started");
        ["one\n", "lost\n", "two\n"].into_iter().for_each(|line| audit.send(line.to_owned()));
        drop(audit);
        let written = written.lock().expect("no panic");
        for line in ["one\n", "two\n", "{\"v\":1,\"ts\":\"", "\"missing\":{\"write\":1}}\n"] {
            assert!(written.contains(line), "{line} is not in {written}");
        }
        assert_eq!((counts.read_written(), counts.read_missing()), (3, [0, 0, 1]));
    }
}
