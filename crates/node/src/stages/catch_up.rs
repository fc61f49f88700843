//! The catch-up reader thread, which reads old log entries for lagging followers in the background.
//!
//! [`conclave_replica::raft::core`] decides which batches to read and when. This thread reads them at the recovery rate.
//!
//! At most two batches per follower are queued, since Raft requests no more.

use std::{sync::Arc, time::Duration};

use conclave_replica::{
    log::{LogReader, ReadError},
    raft::core::Fetch,
    throttle::{Throttle, WorkClass},
};
use conclave_storage::fs::LogIo;

use crate::runtime::{
    event::Event,
    queue::{Queue, TakeResult},
    thread::stop_process,
};

pub(crate) struct CatchUpReader<Io: LogIo> {
    pub(crate) reader: LogReader<Io>,
    pub(crate) fetches: Arc<Queue<Fetch>>,
    pub(crate) raft: Arc<Queue<Event>>,
    pub(crate) throttle: Arc<Throttle>,
}

impl<Io: LogIo> CatchUpReader<Io> {
    /// Runs until the queue is closed and empty.
    pub(crate) fn run(self) {
        let mut waiting = Vec::new();
        while self.fetches.take(&mut waiting, None) == TakeResult::Some {
            for fetch in waiting.drain(..) {
                self.throttle.pause(self.step(fetch).unwrap_or_else(|failed| stop_process(failed)));
            }
        }
    }

    /// Reads the requested entries and passes them to Raft. Returns the delay before the next step.
    pub(crate) fn step(&self, fetch: Fetch) -> Result<Duration, ReadError> {
        let entries = fetch.read(&self.reader)?;
        let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        self.raft.push(Event::Fetched { fetch, entries });
        Ok(self.throttle.charge(WorkClass::Recovery, bytes))
    }
}
