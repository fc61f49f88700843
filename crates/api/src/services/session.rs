//! The session of a `LockSession` stream, whose heartbeats keep it and its keys alive.
//!
//! A session is a lease. If the client falls silent, the session ends after its TTL. If the stream breaks, the session
//! ends after the shorter *grace period*, unless the client resumes it on a new stream. Each response has `safe_ms`:
//! the time for which no other client can get the session's locks. A client can ask that the grace period counts from
//! its last heartbeat instead, also if it only falls silent (`state::session::Promises`).
//!
//! While renewals are late (`state::session::SessionLoad`), the member creates no session, and still resumes any.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_state::{
    error::{Code, Error},
    lease::Pace,
    session::{Hold, Terms},
    state,
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::v1::{ClientProcess, EndReason, HoldResponse, Open, SessionStream};
use futures::future::OptionFuture;
use tokio::time::Instant;

use super::{
    departures::Turn,
    last_heartbeat::LastHeartbeat,
    lease,
    session_renewal::renew_if_due,
    session_streams::{Phase, StreamState},
};
use crate::{
    Api,
    pipeline::{metadata::Metadata, note, status::Status},
    policy::{auth_changes::AuthStatus, identification::Credential},
};

/// Clients recognize the start of this text, and back off as they do for `--max-leases`.
const FULL: Status = Status::new(
    Code::ResourceExhausted,
    "conclave: too many leases: renewals are late, so this member accepts no new session; try again later",
);

const SILENT: Status =
    Status::new(Code::Unavailable, "conclave: no heartbeat arrived within the session's grace period");

/// The `beat` of a response that answers no heartbeat.
const NO_BEAT: u64 = 0;

/// A session that a stream holds. Dropping it counts as a broken stream, and starts the grace period.
pub(crate) struct HeldSession {
    api: Rc<Api>,
    pub(crate) id: LeaseId,
    /// The client numbers a session's streams from 1. Only the end of the newest one starts the grace period.
    pub(crate) stream: u64,
    state: Rc<StreamState>,
    /// The status at the last check of the caller's access.
    auth_status: AuthStatus,
    /// `None` if the client needs no login at a restarted member, because it has a certificate or a signed token.
    departure: Option<Turn>,
    /// This member ends the stream for lack of heartbeats.
    has_fallen_silent: bool,
}

impl HeldSession {
    /// Creates a session if `open.session` is 0. Otherwise attaches the stream to that session, which may have ended.
    pub(crate) async fn open(
        api: &Rc<Api>,
        metadata: Metadata,
        open: Open,
        process: Option<&ClientProcess>,
    ) -> Result<Self, Status> {
        let Open { session, stream, ttl_ms, grace_ms, delay_ms, ends_with_promise } = open;
        let terms = Terms::new(ttl_ms, grace_ms, delay_ms)
            .map_err(|error| Status::with(Code::InvalidArgument, error.to_string()))?;

        let started = Instant::now();
        let auth_status = api.auth_changes.status();
        let is_new = session == 0;
        let access = if is_new { state::Request::AnyUser } else { state::Request::WriteLease(LeaseId(session)) };
        let metadata = api.permit_and_remember(metadata, &access).await?;

        // A hold counts from when it was requested. Time 0 is `started`, which precedes the requests below.
        let requested_ms = 0;
        let (id, hold, phase) = if is_new {
            if api.handle.with_session_load(|load, now_ms| load.is_full(now_ms)) {
                api.handle.stats().sessions_refused.fetch_add(1, Relaxed);
                return Err(FULL);
            }
            let id = lease::grant_for_session(api, &metadata, process, terms.lease_ttl_ms()).await?;
            (id, Hold::granted(terms, requested_ms), Phase::Held)
        } else {
            let id = LeaseId(session);
            api.authorize_session(&metadata, id).await?;
            match api.handle.session_renew(id, stream, Pace::Urgent).await? {
                Some(ttl_ms) => (id, Hold::renewed(terms, requested_ms, ttl_ms), Phase::Held),
                None => (id, Hold::renewed(terms, requested_ms, 0), Phase::Ended),
            }
        };

        if !is_new && phase == Phase::Held {
            api.handle.report_resumed(id, || note::session_owner(&metadata, process));
        }

        let has_simple_token = matches!(metadata.credential.get(), Some(Credential::SimpleToken));
        let password_user = metadata.caller.as_ref().filter(|_| has_simple_token);
        let departure = password_user.map(|caller| api.signals.departures.join(&caller.user));

        let name = SessionStream { session: id.0, stream };
        let state = Rc::new(StreamState::new(name, metadata, started, hold, phase, ends_with_promise));
        api.session_streams.insert(api, &state);
        api.handle.with_session_load(|load, _| load.add_session());
        renew_if_due(api, &state);
        Ok(Self { api: Rc::clone(api), id, stream, state, auth_status, departure, has_fallen_silent: false })
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        &self.state.metadata
    }

    /// Returns the count of events that wait for the stream. Their producers add to it, and the stream subtracts.
    pub(crate) fn unread_events(&self) -> Rc<Cell<usize>> {
        Rc::clone(&self.state.unread_events)
    }

    pub(crate) fn last_heartbeat(&self) -> Arc<LastHeartbeat> {
        Arc::clone(&self.state.last_heartbeat)
    }

    pub(crate) fn lease_ttl(&self) -> Duration {
        self.state.lease_ttl()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.phase.get() == Phase::Ended
    }

    /// `beat` is the number of the heartbeat that this responds to, or [`NO_BEAT`].
    pub(crate) fn status(&self, beat: u64) -> HoldResponse {
        let ended = self.has_ended();
        let safe_ms = self.state.safe_ms();
        HoldResponse { header: Some(self.api.current_header()), session: self.id.0, beat, safe_ms, ended }
    }

    /// Responds to a heartbeat. Only heartbeats renew the session, because a suspended client may keep its stream open.
    pub(crate) fn heartbeat(&self, number: u64) -> HoldResponse {
        self.state.last_heartbeat.record();
        self.state.promises.borrow_mut().record_heartbeat(self.state.now_ms());
        renew_if_due(&self.api, &self.state);
        self.status(number)
    }

    /// Makes the session's next promise follow the report of a lost lock on this stream.
    pub(crate) fn record_lost_lock(&self) {
        self.state.promises.borrow_mut().record_lost_lock();
    }

    /// Records whether the stream waits for locks and holds none.
    pub(crate) fn set_standby(&self, is_standby: bool) {
        self.state.promises.borrow_mut().set_standby(is_standby, self.state.now_ms());
    }

    /// Counts a heartbeat for the other streams that it names, and returns the `safe_ms` of each.
    pub(crate) fn share_heartbeat(&self, others: &[SessionStream]) -> Vec<i64> {
        others.iter().map(|name| self.api.session_streams.share_heartbeat(&self.api, &self.state, *name)).collect()
    }

    pub(crate) async fn close(&mut self, reason: Option<EndReason>) -> Result<HoldResponse, Error> {
        let metadata = Metadata { ending: Some(note::ending_for(reason)), ..self.metadata().clone() };
        lease::revoke_by_id(&self.api, &metadata, self.id).await?;
        Ok(self.end())
    }

    /// Leaves the client the rest of the TTL, not only the grace period, to log in again or find another member.
    pub(crate) fn detach(&mut self, cause: Error) -> Status {
        self.state.phase.set(Phase::Detached);
        cause.into()
    }

    /// Waits until the session ends, and returns its last status. It is safe to cancel.
    pub(crate) async fn run(&mut self) -> Result<HoldResponse, Status> {
        loop {
            tokio::select! {
                           () = self.api.auth_changes.until_other_than(self.auth_status) => {
                               self.auth_status = self.api.auth_changes.status();
                               // The permissions on the session's keys are checked with each renewal.
                               if let Err(error) = self.api.check_access(self.metadata(), &state::Request::AnyUser) {
                                   return Err(self.detach(error));
                               }
                           }
                           () = self.state.attention.notified() => {
                               if self.state.is_revoked.get() {
                                   return Ok(self.end());
                               }
                               if let Some(error) = self.state.failure.take() {
                                   return Err(self.detach(error));
                               }
                               renew_if_due(&self.api, &self.state);
                           }
                           // The stream is not detached, so dropping it reports the break.
                           () = self.state.promise_runs_out() => {
            self.has_fallen_silent = true;
            return Err(SILENT);
            }
                           Some(()) = OptionFuture::from(self.departure.as_mut().map(Turn::begins)) => {
                               return Err(self.detach(Error::Stopped));
                           }
                       }
        }
    }

    fn end(&mut self) -> HoldResponse {
        self.state.phase.set(Phase::Ended);
        self.status(NO_BEAT)
    }
}

impl Drop for HeldSession {
    fn drop(&mut self) {
        // A renewal that followed the report of the break would restore the full TTL.
        if let Some(renewal) = self.state.renewal.take() {
            renewal.abort();
        }
        self.api.session_streams.remove(&self.state);
        self.api.handle.with_session_load(|load, _| load.remove_session());

        // If this member ends the stream, the client is still alive and will reconnect elsewhere.
        let handle = &self.api.handle;
        let is_sent_away =
            *self.api.signals.stopping.borrow() || handle.is_draining() || handle.readiness().get().sheds_sessions();
        if self.state.phase.get() != Phase::Held || is_sent_away {
            return;
        }

        let Self { id, stream, has_fallen_silent, .. } = *self;
        let remaining_ms = self.state.promises.borrow().remaining_after_break_ms(self.state.now_ms());
        let api = Rc::clone(&self.api);
        tokio::task::spawn_local(async move {
            if let Err(error) = api.handle.session_broke(id, stream, remaining_ms, has_fallen_silent).await {
                tracing::debug!(%error, session = id.0, "cannot report a broken session stream; the session lasts until its lease expires");
            }
        });
    }
}
