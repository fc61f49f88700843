//! What a lock client knows about its session, as `docs/internals/session-protocol.md` describes it.

use std::collections::BTreeMap;

use conclave_client::{Heartbeat, State};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::conclave::v1::{LockEvent, Open};

use crate::api_runtime::StreamId;

pub(super) struct Session {
    /// `session` is 0 until the first response, and `stream` is the number of the newest stream.
    pub(super) open: Open,
    /// The holder's earlier streams belong to other sessions.
    pub(super) first_stream: StreamId,
    /// The only stream whose responses the client handles.
    pub(super) link: Option<Link>,
    pub(super) heartbeat: Heartbeat,
    pub(super) lock: Option<Lock>,
    /// The last event of each acquisition whose release is not confirmed yet.
    pub(super) releases: BTreeMap<u64, LockEvent>,
    /// The token of the latest hold that was asked to end, and until when its work runs.
    pub(super) stopping_work: Option<(Revision, u64)>,
    pub(super) is_closing: bool,
}

/// The client's end of a stream.
pub(super) struct Link {
    pub(super) stream: StreamId,
    pub(super) member: usize,
    pub(super) opened_ms: u64,
    /// The client gives the stream up after this much silence.
    pub(super) timeout_ms: u64,
    pub(super) is_answered: bool,
    /// The member has rejected a request, which another member may accept.
    pub(super) has_rejected: bool,
    /// Until then, other sessions' heartbeats replace those of this stream.
    pub(super) covered_until_ms: u64,
    /// For each unanswered heartbeat: the streams that it names, and its number among their own heartbeats.
    pub(super) named: BTreeMap<u64, Vec<(StreamId, u64)>>,
}

/// A request for the lock.
pub(super) struct Lock {
    pub(super) id: u64,
    pub(super) last: Option<LockEvent>,
    /// When the client will release the lock, if it holds it.
    pub(super) held_until_ms: Option<u64>,
    /// A write under the lock has had no response.
    pub(super) has_open_write: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waits for a stream's first response, or for the end of the session.
    Waiting,
    Running,
    /// The stream has been silent for too long, or its member rejects requests.
    Failing,
    /// Needs a new stream.
    Detached,
    /// Cannot be resumed.
    Lost,
}

impl Session {
    pub(super) fn new(open: Open, first_stream: StreamId) -> Self {
        Self {
            open,
            first_stream,
            link: None,
            heartbeat: Heartbeat::default(),
            lock: None,
            releases: BTreeMap::new(),
            stopping_work: None,
            is_closing: false,
        }
    }

    pub(super) fn id(&self) -> Option<LeaseId> {
        (self.open.session != 0).then_some(LeaseId(self.open.session))
    }

    pub(super) fn phase(&self, now_ms: u64) -> Phase {
        let silent_ms = self.heartbeat.silent_ms(now_ms);
        match &self.link {
            _ if self.id().is_some() && silent_ms > self.open.ttl_ms.unsigned_abs() => Phase::Lost,
            None if self.id().is_none() || self.is_closing => Phase::Lost,
            None => Phase::Detached,
            Some(link) if silent_ms.min(now_ms - link.opened_ms) > link.timeout_ms => Phase::Failing,
            Some(link) if link.has_rejected => Phase::Failing,
            Some(link) if !link.is_answered || self.is_closing => Phase::Waiting,
            Some(_) => Phase::Running,
        }
    }

    pub(super) fn is_protected(&self, now_ms: u64) -> bool {
        self.heartbeat.state(now_ms) == State::Alive
    }

    pub(super) fn stream(&self) -> Option<StreamId> {
        self.link.as_ref().map(|link| link.stream)
    }

    /// Returns the token of the key that the client knows and wants.
    pub(super) fn token(&self) -> Option<Revision> {
        Some(Revision(self.lock.as_ref()?.last.as_ref()?.token))
    }

    /// Returns the token if the client believes that it holds the lock, or still works as if it did.
    pub(super) fn believed_token(&self, now_ms: u64) -> Option<Revision> {
        let is_held = self.lock.as_ref().is_some_and(|lock| lock.held_until_ms.is_some());
        let working = self.stopping_work.filter(|(_, ends_ms)| now_ms < *ends_ms).map(|(token, _)| token);
        self.token().filter(|_| is_held).or(working).filter(|_| self.is_protected(now_ms))
    }
}
