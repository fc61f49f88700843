//! Builds the response for a *group*, a set of watchers with identical requests, within the member's memory budget.
//!
//! The response is encoded once, and queued in the outbox (the send queue) of each watcher's stream. Its size decides
//! how its memory is *charged*, that is, reserved from the budget:
//!
//! - A small response is not charged here. Each outbox that queues it counts it.
//! - A large response is charged once, and the charge is released when the last stream has sent it.
//! - A large response that does not fit the budget is not encoded. It records only where its events are in the store,
//!   and each stream reads them from there as it sends them.

use std::sync::Arc;

use bytes::Bytes;

use super::{StoredEvents, encode, groups::WatchOptions, hub::Hub};
use crate::{
    memory::{self, Pool},
    mvcc::Change,
};

/// A response of at least this size is charged once, however many watchers share it. Smaller ones are charged to each outbox.
const SHARED_BYTES: usize = 16 << 10;

/// The events that all watchers of a group receive together.
#[derive(Debug, Default)]
pub(super) struct Response {
    /// One body for each fragment. With `stored`, only the header.
    pub(super) bodies: Vec<Bytes>,
    pub(super) stored: Option<Arc<StoredEvents>>,
    /// The bodies carry their own charge.
    pub(super) is_charged: bool,
    pub(super) events: usize,
}

impl Hub {
    /// Encodes the events, or refers to them in the store if they do not fit the budget.
    pub(super) fn response(&self, events: &[&Change], options: &WatchOptions) -> Response {
        if events.is_empty() {
            return Response::default();
        }

        let bytes: usize = events.iter().map(|change| encode::field_len(change, options.shape)).sum();
        let memory = &self.options.memory;
        let charge = if bytes < SHARED_BYTES {
            None
        } else if let Ok(charge) = memory.charge(Pool::Watches, bytes) {
            Some(charge)
        } else {
            let mut stored = StoredEvents::new(options.clone(), self.options.max_fragment_bytes, memory);
            events.iter().for_each(|change| stored.push(change));
            return self.stored_response(Arc::new(stored));
        };

        let mut bodies = self.encoder.events(self.revision, events, options.shape);
        let is_charged = charge.is_some();
        // The last fragment is sent last, so it holds the charge for all.
        if let (Some(charge), Some(last)) = (charge, bodies.last_mut()) {
            *last = memory::attach(std::mem::take(last), charge);
        }
        Response { bodies, stored: None, is_charged, events: events.len() }
    }

    pub(super) fn stored_response(&self, stored: Arc<StoredEvents>) -> Response {
        // A progress response consists of just the header.
        let header = self.encoder.progress(self.revision);
        Response { bodies: vec![header], events: stored.count(), stored: Some(stored), is_charged: false }
    }
}
