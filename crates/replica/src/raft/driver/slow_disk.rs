//! Transfers leadership away from a leader with a slow disk (Huang et al., "Gray Failure", HotOS 2017).
//!
//! Heartbeats do not wait for the disk, so such a leader is never deposed. But it applies only synced entries, which
//! delays all reads and its own clients.
//!
//! No fixed threshold suits every machine, so the test is relative. A write is *late* if the followers committed it
//! without the leader in a fraction of the time. If all disks are slow, no write is late and leadership stays.

use conclave_storage::{fs::LogIo, types::LogIndex};

use super::Driver;

/// A write is late if its local sync takes longer than both this multiple of its commit time and a heartbeat interval.
const LATE_FACTOR: u64 = 4;
/// Election timeouts for which writes must be continuously late.
const TOLERATED_ELECTIONS: u64 = 2;
/// Election timeouts between transfer attempts.
const RETRY_ELECTIONS: u64 = 10;

/// The leader's log progress.
#[derive(Clone, Copy, Debug)]
struct LogProgress {
    /// The number of the last Raft step that was sent to the log.
    submitted: u64,
    /// The number of the last step that the log has synced.
    durable: u64,
    last: LogIndex,
    commit: LogIndex,
}

/// A write whose local sync is timed against its commit by the followers.
#[derive(Debug)]
struct TimedWrite {
    at_start: LogProgress,
    started_ms: u64,
    /// How long the followers took to commit.
    commit_took_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct SlowDisk {
    heartbeat_ms: u64,
    election_ms: u64,
    timed_write: Option<TimedWrite>,
    /// Total duration of the consecutive late writes before `timed_write`. A write that is not late resets it.
    finished_late_ms: u64,
    next_attempt_ms: u64,
}

impl SlowDisk {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms, timed_write: None, finished_late_ms: 0, next_attempt_ms: 0 }
    }

    /// Returns whether leadership should be transferred. Call after each step, with `None` if this member is not the
    /// leader.
    fn should_transfer(&mut self, now_ms: u64, writes: Option<LogProgress>) -> bool {
        let Some(progress) = writes else {
            self.timed_write = None;
            self.finished_late_ms = 0;
            return false;
        };

        // A write that is still in progress counts too, or a disk that hangs would never be noticed.
        let mut late_ms = 0;
        if let Some(timed_write) = &mut self.timed_write {
            let elapsed_ms = now_ms - timed_write.started_ms;
            if timed_write.commit_took_ms.is_none() && progress.commit >= timed_write.at_start.last {
                timed_write.commit_took_ms = Some(elapsed_ms);
            }

            let is_late = timed_write
                .commit_took_ms
                .is_some_and(|commit_took_ms| elapsed_ms > self.heartbeat_ms.max(LATE_FACTOR * commit_took_ms));
            late_ms = if is_late { self.finished_late_ms + elapsed_ms } else { 0 };

            let is_synced = progress.durable >= timed_write.at_start.submitted;
            if is_synced {
                self.timed_write = None;
                self.finished_late_ms = late_ms;
            }
        }

        // One write is timed at a time.
        if self.timed_write.is_none() && progress.durable < progress.submitted {
            self.timed_write = Some(TimedWrite { at_start: progress, started_ms: now_ms, commit_took_ms: None });
        }

        let is_due = late_ms >= TOLERATED_ELECTIONS * self.election_ms && now_ms >= self.next_attempt_ms;
        if is_due {
            self.next_attempt_ms = now_ms + RETRY_ELECTIONS * self.election_ms;
        }
        is_due
    }
}

impl<Io: LogIo> Driver<Io> {
    /// Times this leader's writes, and returns whether it should transfer leadership now. Call after each step.
    pub(super) fn detect_slow_disk(&mut self, now_ms: u64) -> bool {
        let writes = self.raft_status.leading.then(|| LogProgress {
            submitted: self.steps.submitted,
            durable: self.steps.durable,
            last: self.core.last_index(),
            commit: self.raft_status.commit,
        });
        self.slow_disk.should_transfer(now_ms, writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of transfer attempts within 15 seconds. Local write times cycle through `own`, and each commit
    /// takes `others`.
    fn transfer_times(own: &[u64], others: u64) -> Vec<u64> {
        let mut disk = SlowDisk::new(100, 1_000);
        let mut times = Vec::new();
        let mut number = 1;
        let mut started_ms = 0;
        for now in (0..15_000).step_by(10) {
            let own = own[number as usize % own.len()];
            let done = |ms| number - u64::from(now < started_ms + ms);
            let at = LogProgress {
                submitted: number,
                durable: done(own),
                last: LogIndex(number),
                commit: LogIndex(done(others)),
            };
            times.extend(disk.should_transfer(now, Some(at)).then_some(now));
            if now >= started_ms + own.max(others) {
                number += 1;
                started_ms = now + 10;
            }
        }
        times
    }

    #[test]
    fn a_persistently_slow_leader_resigns() {
        assert_eq!(transfer_times(&[500], 10), [2_030, 12_030]);
        assert_eq!(transfer_times(&[60_000], 10), [2_000, 12_000], "a disk that hangs");
        for (own, others) in [(&[500][..], 200), (&[90], 10), (&[1_500, 10], 10), (&[10], 500), (&[500], 60_000)] {
            assert!(transfer_times(own, others).is_empty(), "{own:?} against {others}");
        }
    }
}
