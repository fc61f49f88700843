//! A leader whose disk is slow lets another member lead (Huang et al., "Gray Failure", HotOS 2017).
//!
//! Its heartbeats wait for no disk, so nobody would take its place; but it applies only what it has synced, and all reads and its own
//! clients wait for that. The measure is no number of milliseconds, which would be wrong for some machine: it is a race. A write
//! is *late* if the others committed it without this member, in a fraction of the time. Where all disks are slow nobody is late, and
//! leadership stays.

use super::Driver;
use crate::{node::log::LogIo, types::LogIndex};

/// A write is late if it takes so many times as long as its commit, and longer than a heartbeat.
const LATE: u64 = 4;
/// In election timeouts: so long writes must be late without a break; and so long it is until the next attempt.
const BORNE: u64 = 2;
const AGAIN: u64 = 10;

/// Where a leader's log stands.
#[derive(Clone, Copy, Debug)]
struct Writes {
    /// Numbers of steps.
    submitted: u64,
    durable: u64,
    last: LogIndex,
    commit: LogIndex,
}

#[derive(Debug)]
struct Race {
    of: Writes,
    began_ms: u64,
    /// How long the others took.
    commit_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct SlowDisk {
    heartbeat_ms: u64,
    election_ms: u64,
    race: Option<Race>,
    /// Of the races that were lost in a row.
    lost_ms: u64,
    next_ms: u64,
}

impl SlowDisk {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms, race: None, lost_ms: 0, next_ms: 0 }
    }

    /// After each step; None: this member does not lead. True: another one should.
    fn look(&mut self, now_ms: u64, writes: Option<Writes>) -> bool {
        let Some(now) = writes else {
            (self.race, self.lost_ms) = (None, 0);
            return false;
        };
        let mut losing_ms = 0;
        if let Some(race) = &mut self.race {
            let took_ms = now_ms - race.began_ms;
            race.commit_ms = race.commit_ms.or((now.commit >= race.of.last).then_some(took_ms));
            let is_late = race.commit_ms.is_some_and(|commit_ms| took_ms > self.heartbeat_ms.max(LATE * commit_ms));
            losing_ms = if is_late { self.lost_ms + took_ms } else { 0 };
            if now.durable >= race.of.submitted {
                (self.race, self.lost_ms) = (None, losing_ms);
            }
        }
        if self.race.is_none() && now.durable < now.submitted {
            self.race = Some(Race { of: now, began_ms: now_ms, commit_ms: None });
        }
        let is_due = losing_ms >= BORNE * self.election_ms && now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + AGAIN * self.election_ms;
        }
        is_due
    }
}

impl<Io: LogIo> Driver<Io> {
    pub(super) fn is_too_slow(&mut self, now_ms: u64) -> bool {
        let (submitted, durable, commit) = (self.submitted, self.durable, self.standing.commit);
        let writes = self.standing.leading.then(|| Writes { submitted, durable, last: self.core.last_index(), commit });
        self.disk.look(now_ms, writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When leadership is offered within 15 seconds. Each write takes the next of `own` here, and `others` until its commit.
    fn offers(own: &[u64], others: u64) -> Vec<u64> {
        let (mut disk, mut offered) = (SlowDisk::new(100, 1_000), Vec::new());
        let (mut number, mut began) = (1, 0);
        for now in (0..15_000).step_by(10) {
            let own = own[number as usize % own.len()];
            let done = |ms| number - u64::from(now < began + ms);
            let at = Writes {
                submitted: number,
                durable: done(own),
                last: LogIndex(number),
                commit: LogIndex(done(others)),
            };
            offered.extend(disk.look(now, Some(at)).then_some(now));
            if now >= began + own.max(others) {
                (number, began) = (number + 1, now + 10);
            }
        }
        offered
    }

    #[test]
    fn who_is_slower_than_the_others_for_long_gives_way() {
        assert_eq!(offers(&[500], 10), [2_030, 12_030]);
        assert_eq!(offers(&[60_000], 10), [2_000, 12_000], "a disk that hangs");
        for (own, others) in [(&[500][..], 200), (&[90], 10), (&[1_500, 10], 10), (&[10], 500), (&[500], 60_000)] {
            assert!(offers(own, others).is_empty(), "{own:?} against {others}");
        }
    }
}
