//! Transfers leadership away from a leader with a slow disk (Huang et al., "Gray Failure", HotOS 2017).
//!
//! Heartbeats do not wait for the disk, so such a leader is never deposed. But it applies only synced entries, which
//! delays all reads and its own clients.
//!
//! No fixed threshold suits every machine, so the test is relative. A write is *late* if the followers committed it
//! without the leader in a fraction of the time. If all disks are slow, no write is late and leadership stays.

use conclave_storage::{fs::LogIo, types::LogIndex};

use super::Driver;

/// A write is late if it exceeds both this multiple of its commit time and a heartbeat interval.
const LATE: u64 = 4;
/// Election timeouts for which writes must be continuously late. `RETRY_ELECTIONS` is the number between transfer attempts.
const TOLERATED_ELECTIONS: u64 = 2;
const RETRY_ELECTIONS: u64 = 10;

/// The leader's log progress.
#[derive(Clone, Copy, Debug)]
struct Writes {
    /// A step number, like `durable`.
    submitted: u64,
    durable: u64,
    last: LogIndex,
    commit: LogIndex,
}

#[derive(Debug)]
struct Race {
    of: Writes,
    started_ms: u64,
    /// How long the followers took to commit.
    commit_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct SlowDisk {
    heartbeat_ms: u64,
    election_ms: u64,
    race: Option<Race>,
    /// Total duration of consecutive late writes.
    lost_ms: u64,
    next_ms: u64,
}

impl SlowDisk {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms, race: None, lost_ms: 0, next_ms: 0 }
    }

    /// Returns whether leadership should be transferred. Call after each step, with `None` if this member is not the
    /// leader.
    fn should_transfer(&mut self, now_ms: u64, writes: Option<Writes>) -> bool {
        let Some(now) = writes else {
            (self.race, self.lost_ms) = (None, 0);
            return false;
        };
        let mut losing_ms = 0;
        if let Some(race) = &mut self.race {
            let elapsed_ms = now_ms - race.started_ms;
            race.commit_ms = race.commit_ms.or((now.commit >= race.of.last).then_some(elapsed_ms));
            let is_late = race.commit_ms.is_some_and(|commit_ms| elapsed_ms > self.heartbeat_ms.max(LATE * commit_ms));
            losing_ms = if is_late { self.lost_ms + elapsed_ms } else { 0 };
            if now.durable >= race.of.submitted {
                (self.race, self.lost_ms) = (None, losing_ms);
            }
        }
        if self.race.is_none() && now.durable < now.submitted {
            self.race = Some(Race { of: now, started_ms: now_ms, commit_ms: None });
        }
        let is_due = losing_ms >= TOLERATED_ELECTIONS * self.election_ms && now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + RETRY_ELECTIONS * self.election_ms;
        }
        is_due
    }
}

impl<Io: LogIo> Driver<Io> {
    pub(super) fn is_too_slow(&mut self, now_ms: u64) -> bool {
        let (submitted, durable, commit) = (self.submitted, self.durable, self.raft_status.commit);
        let writes =
            self.raft_status.leading.then(|| Writes { submitted, durable, last: self.core.last_index(), commit });
        self.disk.should_transfer(now_ms, writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of transfer attempts within 15 seconds. Local write times cycle through `own`, and each commit
    /// takes `others`.
    fn offers(own: &[u64], others: u64) -> Vec<u64> {
        let (mut disk, mut offered) = (SlowDisk::new(100, 1_000), Vec::new());
        let (mut number, mut start_revision) = (1, 0);
        for now in (0..15_000).step_by(10) {
            let own = own[number as usize % own.len()];
            let done = |ms| number - u64::from(now < start_revision + ms);
            let at = Writes {
                submitted: number,
                durable: done(own),
                last: LogIndex(number),
                commit: LogIndex(done(others)),
            };
            offered.extend(disk.should_transfer(now, Some(at)).then_some(now));
            if now >= start_revision + own.max(others) {
                (number, start_revision) = (number + 1, now + 10);
            }
        }
        offered
    }

    #[test]
    fn a_persistently_slow_leader_resigns() {
        assert_eq!(offers(&[500], 10), [2_030, 12_030]);
        assert_eq!(offers(&[60_000], 10), [2_000, 12_000], "a disk that hangs");
        for (own, others) in [(&[500][..], 200), (&[90], 10), (&[1_500, 10], 10), (&[10], 500), (&[500], 60_000)] {
            assert!(offers(own, others).is_empty(), "{own:?} against {others}");
        }
    }
}
