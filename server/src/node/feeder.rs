//! The catch-up reader (feeder) thread, which reads old log entries for lagging followers in the background.
//!
//! [`super::core`] decides which batches to read and when. This thread reads them at the recovery rate.
//!
//! At most two batches per follower are queued, since Raft requests no more.

use std::{sync::Arc, time::Duration};

use super::{
    core::Fetch,
    log::{LogIo, LogReader, ReadError},
    queue::{Queue, Taken},
    raft_thread::Event,
    thread::stop_process,
    throttle::{Throttle, WorkClass},
};

pub(super) struct Feeder<Io: LogIo> {
    pub(super) reader: LogReader<Io>,
    pub(super) fetches: Arc<Queue<Fetch>>,
    pub(super) raft: Arc<Queue<Event>>,
    pub(super) throttle: Arc<Throttle>,
}

impl<Io: LogIo> Feeder<Io> {
    /// Runs until the queue is closed and empty.
    pub(super) fn run(self) {
        let mut waiting = Vec::new();
        while self.fetches.take(&mut waiting, None) == Taken::Some {
            for fetch in waiting.drain(..) {
                self.throttle.pause(self.step(fetch).unwrap_or_else(|failed| stop_process(failed)));
            }
        }
    }

    /// Reads the requested entries and passes them to Raft. Returns the delay before the next step.
    pub(super) fn step(&self, fetch: Fetch) -> Result<Duration, ReadError> {
        let entries = fetch.read(&self.reader)?;
        let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        self.raft.push(Event::Fetched { fetch, entries });
        Ok(self.throttle.charge(WorkClass::Recovery, bytes))
    }
}
