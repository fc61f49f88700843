//! Renews a session at the leader while its client sends requests, and decides when a reply is safe to send.
//!
//! A client assumes that it holds its locks until it has heard nothing for two thirds of the session timeout. Suppose
//! that the timeout is 30 s, and the last successful renewal started at time 0. The session cannot expire before 30 s.
//! A reply at 10 s lets the client trust its locks until 30 s, which is safe. A reply at 15 s would let it trust them
//! until 35 s, when another client may already hold them.
//!
//! So a reply is sent only within one third of the timeout after the start of a successful renewal. A member that
//! cannot reach the leader falls silent, and its clients notice before their sessions can expire.

use std::{
    rc::Rc,
    task::{Context, Poll},
};

use conclave_state::{error::Error, lease::Pace, znode::Attached};

use super::{Operation, RETRY_MS};
use crate::{Close, Worker};

/// A renewal can start up to one interval after the client's last request, which delays the session's expiry as much.
/// ZooKeeper has a similar delay: it rounds expiry times up to its `tickTime`, which is usually this long.
const MAX_RENEWAL_INTERVAL_MS: u64 = 2_000;

/// What the client is waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    Nothing,
    /// Only the reply to a ping, which holds up no caller.
    Ping,
    /// Any other reply, or an event behind a ping.
    Reply,
}

pub(super) struct Liveness {
    session: Attached,
    /// When the last successful renewal started.
    confirmed_ms: u64,
    /// The earliest start of the next renewal.
    next_renewal_ms: u64,
    /// Another renewal is needed: the client has been active since the last renewal started, that renewal failed, or
    /// a reply is held back.
    is_owed: bool,
    /// When the renewal in flight started, and its result: whether the session still exists.
    renewal: Option<(u64, Operation<Result<bool, Error>>)>,
    /// The pace of that renewal.
    pace: Pace,
}

impl Liveness {
    /// The handshake counts as a renewal.
    pub(super) fn new(session: Attached, handshake_started_ms: u64) -> Self {
        let mut liveness =
            Self { session, confirmed_ms: 0, next_renewal_ms: 0, is_owed: false, renewal: None, pace: Pace::Urgent };
        liveness.confirm(handshake_started_ms);
        liveness
    }

    fn timeout_ms(&self) -> u64 {
        self.session.timeout_ms.into()
    }

    fn confirm(&mut self, started_ms: u64) {
        self.confirmed_ms = started_ms;
        self.next_renewal_ms = started_ms + self.interval_ms();
    }

    /// Returns the time between renewals, at most half of the time between an idle client's pings, which come every
    /// third of the timeout.
    pub(super) fn interval_ms(&self) -> u64 {
        (self.timeout_ms() / 6).min(MAX_RENEWAL_INTERVAL_MS)
    }

    pub(super) fn record_activity(&mut self) {
        self.is_owed = true;
    }

    pub(super) fn may_reply(&self, now_ms: u64) -> bool {
        now_ms <= self.confirmed_ms + self.timeout_ms() / 3
    }

    /// Returns whether the client's latest activity has yet to start a renewal.
    pub(super) fn is_renewal_owed(&self) -> bool {
        self.is_owed
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        (self.is_owed && self.renewal.is_none()).then_some(self.next_renewal_ms)
    }

    /// Starts and completes renewals.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Rc<Worker>,
        now_ms: u64,
        awaited: Awaited,
    ) -> Result<(), Close> {
        loop {
            let holds_up_caller = awaited == Awaited::Reply && !self.may_reply(now_ms);
            if let Some((started_ms, renewal)) = &mut self.renewal {
                let started_ms = *started_ms;
                let Poll::Ready(result) = renewal.as_mut().poll(cx) else {
                    if !holds_up_caller || self.pace == Pace::Urgent {
                        return Ok(());
                    }
                    self.start_renewal(worker, now_ms, Pace::Urgent);
                    continue;
                };
                self.renewal = None;
                match result {
                    Ok(true) => self.confirm(started_ms),
                    Ok(false) => return Err(Close::SessionEnded),
                    Err(error) if now_ms >= self.confirmed_ms + self.timeout_ms() => return Err(error.into()),
                    Err(_) => {
                        self.is_owed = true;
                        self.next_renewal_ms = now_ms + RETRY_MS;
                    }
                }
            }

            // A reply that is held back needs a renewal, even if the client sends nothing more.
            if awaited != Awaited::Nothing && !self.may_reply(now_ms) {
                self.is_owed = true;
            }
            if !self.is_owed || now_ms < self.next_renewal_ms {
                return Ok(());
            }

            let routine_pace = Pace::after(now_ms.saturating_sub(self.confirmed_ms), self.timeout_ms());
            self.start_renewal(worker, now_ms, if holds_up_caller { Pace::Urgent } else { routine_pace });
        }
    }

    fn start_renewal(&mut self, worker: &Rc<Worker>, now_ms: u64, pace: Pace) {
        let worker = Rc::clone(worker);
        let session = self.session.session;
        self.renewal = Some((now_ms, Box::pin(async move { worker.handle.zk_renew(session, pace).await })));
        self.pace = pace;
        self.is_owed = false;
    }
}
