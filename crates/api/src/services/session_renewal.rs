//! Renews the lease of a session's stream when a heartbeat finds that due.
//!
//! A renewal has its own task, so that a success wakes neither the stream nor its connection.

use std::rc::Rc;

use conclave_state::{error::Error, session::Hold};
use conclave_storage::types::LeaseId;
use tokio::time::timeout;

use super::session_streams::{Phase, StreamState};
use crate::Api;

/// A renewal may wait for this many election timeouts, or for a third of the TTL if that is longer. The client then
/// needs the remaining time to resume at another member.
const RENEWAL_ELECTIONS: u32 = 2;

/// Renewals are late if they take the election timeout divided by this. The member then sends each of them again.
const LATE_DIVISOR: u64 = 2;

pub(super) fn renew_if_due(api: &Rc<Api>, state: &Rc<StreamState>) {
    let is_due = state.phase.get() == Phase::Held && state.now_ms() >= state.hold.get().renew_ms();
    if is_due && state.renewal.borrow().is_none() {
        let task = tokio::task::spawn_local(renew(Rc::clone(api), Rc::clone(state)));
        state.renewal.replace(Some(task.abort_handle()));
    }
}

async fn renew(api: Rc<Api>, state: Rc<StreamState>) {
    let requested_ms = state.now_ms();
    let hold = state.hold.get();
    let id = LeaseId(state.name.session);
    let max_wait = (state.lease_ttl() / 3).max(api.limits.election_timeout * RENEWAL_ELECTIONS);
    let renewal = async {
        api.authorize_session(&state.metadata, id).await?;
        api.handle.session_renew(id, state.name.stream, hold.pace(requested_ms)).await
    };
    let renewed = timeout(max_wait, renewal).await.unwrap_or(Err(Error::Timeout));
    state.renewal.take();

    if let Some(delay_ms) = hold.delay_ms(requested_ms, state.now_ms()) {
        let limit_ms = api.limits.election_timeout.as_millis() as u64 / LATE_DIVISOR;
        api.handle.with_session_load(|load, now_ms| load.record(now_ms, delay_ms, limit_ms));
    }

    match renewed {
        Ok(Some(ttl_ms)) => state.hold.set(Hold::renewed(hold.terms(), requested_ms, ttl_ms)),
        Ok(None) => state.record_revocation(),
        // A cluster that is busy now may recover by the next heartbeat.
        Err(Error::RequestTooManyRequests) => {}
        Err(error) => {
            state.failure.set(Some(error));
            state.attention.notify_one();
        }
    }
}
