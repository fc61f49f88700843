//! Tells the Raft stage how many ticks to give to Raft, and when its thread must wake next.
//!
//! Ticks fall due every [`TICK_MS`]. The thread can miss them in two ways:
//!
//! - In a *rest*, a quiet member sleeps through them on purpose. Raft gets all of them afterwards.
//! - In a *pause*, the process is suspended or starved. Raft gets only a few of them ([`MAX_TICKS`]).

use std::time::{Duration, Instant};

use conclave_replica::raft::driver::TICK_MS;

/// Maximum ticks replayed after a pause, such as a suspended or starved process. They are also capped at a quarter of
/// an election timeout, so that messages still in sockets are seen before the pause triggers an election.
const MAX_TICKS: u64 = 5;

#[derive(Debug)]
pub(super) struct TickClock {
    /// When the first tick that has not been taken is due.
    next_tick: Instant,
    /// When the thread wakes next without an event.
    wakes_at: Instant,
    /// The planned end of the rest. It stays set during the step that follows the rest, until [`Self::end_rest`].
    rests_until: Option<Instant>,
    max_ticks: u64,
}

impl TickClock {
    pub(super) fn new(now: Instant, election_ms: u64) -> Self {
        Self {
            next_tick: now + Duration::from_millis(TICK_MS),
            wakes_at: now,
            rests_until: None,
            max_ticks: (election_ms / TICK_MS / 4).clamp(1, MAX_TICKS),
        }
    }

    /// Returns the number of ticks that are due. Those beyond `max_ticks` are skipped.
    pub(super) fn take_due(&mut self, now: Instant) -> u64 {
        let tick = Duration::from_millis(TICK_MS);
        let mut ticks = 0;
        while self.next_tick <= now && ticks < self.max_ticks {
            self.next_tick += tick;
            ticks += 1;
        }
        if self.next_tick <= now {
            self.next_tick = now + tick;
        }
        ticks
    }

    pub(super) fn wakes_at(&self) -> Instant {
        self.wakes_at
    }

    /// Plans to wake at the next tick, or at `next_step` if that is earlier.
    pub(super) fn plan_wake_up(&mut self, next_step: Option<Instant>) {
        self.wakes_at = next_step.map_or(self.next_tick, |next_step| next_step.min(self.next_tick));
    }

    /// Postpones the planned wake-up to the last tick at or before `limit`, and returns by how much. For example, a
    /// limit three and a half ticks after the next tick postpones it by three ticks.
    pub(super) fn begin_rest(&mut self, limit: Instant) -> Duration {
        let has_step_before_tick = self.wakes_at != self.next_tick;
        if has_step_before_tick {
            return Duration::ZERO;
        }

        let spare_ms = limit.saturating_duration_since(self.next_tick).as_millis() as u64;
        let rest = Duration::from_millis(spare_ms - spare_ms % TICK_MS);
        self.wakes_at += rest;
        self.rests_until = Some(self.wakes_at);
        rest
    }

    pub(super) fn is_resting(&self) -> bool {
        self.rests_until.is_some()
    }

    /// Returns the number of ticks that the rest has passed over. Those from its planned end on are left to
    /// [`Self::take_due`].
    pub(super) fn take_slept(&mut self, now: Instant) -> u64 {
        let Some(rests_until) = self.rests_until else { return 0 };
        let mut ticks = 0;
        while self.next_tick < rests_until.min(now) {
            self.next_tick += Duration::from_millis(TICK_MS);
            ticks += 1;
        }
        ticks
    }

    pub(super) fn end_rest(&mut self) {
        self.rests_until = None;
    }
}
