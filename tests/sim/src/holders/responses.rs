//! Handles the responses that reach a lock client, and reports to the checker what the client then believes.

use bytes::Bytes;
use conclave_state::session::{
    leases_written,
    requests::{created_at, ops},
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{
    conclave::{
        raft::v1::command::Kind,
        v1::{HoldResponse, LockEvent, LockSessionResponse, lock_event::State},
    },
    etcdserverpb as pb,
};
use rand::RngExt;

use super::{HEARTBEAT_US, RESOURCE, TOKEN, queue_range};
use crate::{
    api_runtime::StreamId,
    clients::Requester,
    observation::{Call, Observation},
    world::World,
};

const MAX_HOLD_MS: u64 = 1_000;
/// A shared promise lets a stream skip the heartbeats of this period.
const COVERED_MS: u64 = HEARTBEAT_US * 3 / 2 / 1_000;

impl World {
    pub(super) fn handle_session_response(&mut self, stream: StreamId, response: LockSessionResponse) {
        let Some(at) = self.holder_of(stream) else { return };
        response.events.into_iter().for_each(|event| self.handle_lock_event(at, event));
        if let Some(request) = response.leave {
            self.handle_leave_request(at, request);
        }
        match response.status {
            Some(status) if status.ended => self.handle_session_end(at, LeaseId(status.session)),
            Some(status) => self.handle_promises(at, &status, &response.others_safe_ms),
            None => {}
        }

        let now_ms = self.true_ms();
        let sessions = self.holders.iter().filter_map(|holder| holder.session.as_ref());
        let believers: Vec<_> = sessions.filter_map(|session| session.believed_token(now_ms)).collect();
        if !believers.is_empty() {
            self.observe(&Observation::Held(believers));
        }
    }

    pub(super) fn handle_stream_end(&mut self, stream: StreamId) {
        if let Some(at) = self.holder_of(stream) {
            self.session(at).link = None;
        }
    }

    fn handle_lock_event(&mut self, at: usize, event: LockEvent) {
        let LockEvent { id, token, message, .. } = &event;
        self.trace(format_args!("request {id} of holder {at} is {:?}: token {token} {message}", event.state()));

        let session = self.session(at);
        if matches!(event.state(), State::Waiting | State::Held) {
            let Some(lock) = session.lock.as_mut().filter(|lock| lock.id == event.id) else { return };
            lock.last = Some(event.clone());
            if event.state() == State::Held {
                self.handle_grant(at, event);
            }
            return;
        }

        session.link.as_mut().expect("the event arrived on it").has_rejected |= event.state() == State::Rejected;
        let ended = session.lock.take_if(|lock| lock.id == event.id).and_then(|lock| lock.last);
        if let Some(LockEvent { key, token, .. }) = ended.or_else(|| session.releases.remove(&event.id)) {
            self.observe(&Observation::LockEnded { key, token: Revision(token) });
        }
    }

    fn handle_grant(&mut self, at: usize, LockEvent { id, key, token, revision, .. }: LockEvent) {
        let (token, revision) = (Revision(token), Revision(revision));
        self.observe(&Observation::Acquired { key: key.clone(), token, revision });
        let queue = self.checker.committed().read(&queue_range(), revision);
        self.counts.locks_early += u64::from(queue.iter().any(|kv| kv.create_revision < token.0));
        self.counts.locks_held += 1;
        self.holders[at].must_acquire = false;

        let member = self.session(at).link.as_ref().expect("the grant arrived on it").member;
        let may_write = self.serving().contains(&member);
        let until_ms = self.true_ms() + self.rng.random_range(0..MAX_HOLD_MS);
        let lock = self.session(at).lock.as_mut().expect("it was granted");
        lock.held_until_ms = Some(until_ms);
        lock.has_open_write = may_write;

        if may_write {
            self.check_put_is_found(at, member, token);
            let op = self.number();
            self.observe(&Observation::Called(op, Call::Write { unique: None }));
            self.propose_as(Requester::Holder { at, lock: id }, member, op, write_fenced(&key, token));
        }
    }

    /// A member sweeps a session's keys only after it has found a put on it, also across snapshots and compactions.
    fn check_put_is_found(&mut self, at: usize, member: usize, revision: Revision) {
        let session = LeaseId(self.session(at).open.session);
        let view = self.machines[member].member.as_ref().expect("it serves").handle.read_view();
        // A member that has restarted since the grant may not have the put yet.
        if view.position.revision >= revision {
            let written = leases_written(&view, revision, usize::MAX);
            assert!(written.is_none_or(|leases| leases.contains(&session)), "the put at {revision} was missed");
        }
    }

    fn handle_session_end(&mut self, at: usize, session: LeaseId) {
        let now_ms = self.true_ms();
        let is_protected = self.session(at).is_protected(now_ms);
        self.counts.session_ends_reported += 1;
        self.trace(format_args!("holder {at} hears that session {:x} has ended", session.0));
        self.observe(&Observation::SessionEnded { session, is_protected });
        self.abandon(at);
    }

    fn handle_promises(&mut self, at: usize, status: &HoldResponse, others_safe_ms: &[i64]) {
        let session = self.session(at);
        session.open.session = status.session;
        let link = session.link.as_mut().expect("the response arrived on it");
        let named = link.named.remove(&status.beat).unwrap_or_default();
        if !std::mem::replace(&mut link.is_answered, true) {
            self.count_stream(at);
        }
        self.accept_promise(at, status.beat, status.safe_ms);

        let now_ms = self.true_ms();
        for ((stream, beat), safe_ms) in named.into_iter().zip(others_safe_ms) {
            // An unprotected session needs a response on its own stream, which follows the reports of lost locks.
            if let Some(other) = self.holder_of(stream)
                && *safe_ms > 0
                && self.session(other).is_protected(now_ms)
            {
                self.counts.shared_promises += 1;
                self.session(other).link.as_mut().expect("it has the stream").covered_until_ms = now_ms + COVERED_MS;
                self.accept_promise(other, beat, *safe_ms);
            }
        }
    }

    fn accept_promise(&mut self, at: usize, beat: u64, safe_ms: i64) {
        let now_ms = self.true_ms();
        let session = self.session(at);
        session.heartbeat.acknowledge(beat, u64::try_from(safe_ms).expect("no promise is negative"));
        if session.is_protected(now_ms) {
            let until_ms = session.heartbeat.safe_until_ms();
            let session = LeaseId(session.open.session);
            self.observe(&Observation::Promised { session, until_ms });
        }
    }

    /// Counts a stream that has had its first response.
    fn count_stream(&mut self, at: usize) {
        let open = self.session(at).open;
        self.trace(format_args!("holder {at} has session {:x} on its stream number {}", open.session, open.stream));
        if open.stream == 1 {
            self.counts.sessions += 1;
            return;
        }
        let has_paused_stream = self.old_streams(at).any(|stream| self.is_paused(stream.member));
        self.counts.sessions_moved += 1;
        self.counts.resumed_beside_paused += u64::from(has_paused_stream);
    }
}

/// Builds a fenced write, which has no effect for a stale holder.
fn write_fenced(key: &Bytes, token: Revision) -> Kind {
    let put = pb::PutRequest {
        key: Bytes::from_static(RESOURCE),
        value: Bytes::from(format!("{TOKEN}{}", token.0)),
        ..Default::default()
    };
    let (compare, success) = (vec![created_at(key, token)], ops([pb::request_op::Request::RequestPut(put)]));
    Kind::Txn(pb::TxnRequest { compare, success, failure: Vec::new() })
}
