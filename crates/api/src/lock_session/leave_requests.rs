//! Carries a handover's requests from any thread to the stream of the client that is asked to leave.

use std::{collections::BTreeMap, sync::Mutex};

use conclave_storage::sync::lock;
use conclave_wire::conclave::v1::{LeaveRequest, lock_event::State};
use tokio::sync::Notify;

/// The requests that one stream has yet to send.
#[derive(Debug, Default)]
pub(crate) struct LeaveRequests {
    /// By acquisition, so that repeated requests do not pile up for a client that reads nothing.
    unsent: Mutex<BTreeMap<u64, State>>,
    added: Notify,
}

impl LeaveRequests {
    /// Asks the acquisition `id` to leave if it is in `state`. The client checks that, since a grant may be on its way.
    pub(crate) fn add(&self, id: u64, state: State) {
        lock(&self.unsent).insert(id, state);
        self.added.notify_one();
    }

    /// Waits for the next request. It is safe to cancel.
    pub(super) async fn next(&self) -> LeaveRequest {
        loop {
            let first = lock(&self.unsent).pop_first();
            if let Some((id, state)) = first {
                return LeaveRequest { id, state: state.into() };
            }
            self.added.notified().await;
        }
    }
}
