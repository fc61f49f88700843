//! A client that behaves like ZooKeeper's own: it pipelines, pings, and restores its watches on another member.

use std::{collections::VecDeque, error::Error};

use conclave_zookeeper::codec::{EVENT_XID, PING_XID, Reader, Writer};
use rand::{Rng, RngExt};

use super::{
    link::Link,
    model::TreeModel,
    request::{Request, Tag},
    session::{Reply, Sent, Session},
};
use crate::{counts::Counts, invariants::must};

/// Short, so that sessions expire during faults.
pub(super) const SESSION_TIMEOUT_MS: u16 = 2_400;
const PING_INTERVAL_MS: u64 = SESSION_TIMEOUT_MS as u64 / 3;
const READ_TIMEOUT_MS: u64 = 2 * PING_INTERVAL_MS;
const MAX_IN_FLIGHT: usize = 12;

#[derive(Default)]
pub(super) struct Client {
    pub(super) link: Option<Link>,
    pub(super) session: Session,
    /// Uses one recursive watch instead of one-shot watches.
    watches_all: bool,
    /// It makes no connection before this time.
    pub(super) offline_until_ms: u64,
    /// A write was answered since this was last cleared.
    pub(super) has_written: bool,
    is_established: bool,
    unanswered: VecDeque<Sent>,
    xid: i32,
    tag: Tag,
    heard_ms: u64,
    next_requests_ms: u64,
}

impl Client {
    pub(super) fn new(watches_all: bool) -> Self {
        Self { watches_all, ..Self::default() }
    }

    pub(super) fn connect(&mut self, mut link: Link, now_ms: u64) {
        let (Session { id, password, last_zxid, .. }, mut frame) = (&self.session, Vec::new());
        Writer(&mut frame)
            .frame(|out| out.i32(0).i64(*last_zxid).i32(SESSION_TIMEOUT_MS.into()).i64(*id).buffer(Some(password)));
        link.send(&frame);
        (self.link, self.is_established, self.heard_ms) = (Some(link), false, now_ms);
        self.tag = Tag { connection: self.tag.connection + 1, number: 0 };
        self.unanswered.clear();
        self.session.watches.recursive = None;
    }

    pub(super) fn has_timed_out(&self, now_ms: u64) -> bool {
        now_ms >= self.heard_ms + READ_TIMEOUT_MS
    }

    /// Sends the requests that are due.
    pub(super) fn act(&mut self, rng: &mut impl Rng, model: &TreeModel, now_ms: u64) {
        if !self.is_established || self.unanswered.len() >= MAX_IN_FLIGHT {
            return;
        }
        if now_ms >= self.next_requests_ms {
            // An idle client only pings, like the holder of a lock.
            let longest_ms = if rng.random_ratio(1, 30) { 8_000 } else { 300 };
            self.next_requests_ms = now_ms + rng.random_range(0..longest_ms);
            for _ in 0..rng.random_range(1..=5) {
                let request = self.random_request(rng);
                self.send(request, model);
            }
        } else if self.unanswered.is_empty() && now_ms >= self.heard_ms + PING_INTERVAL_MS {
            self.send(Request::Ping, model);
        }
    }

    fn random_request(&mut self, rng: &mut impl Rng) -> Request {
        match rng.random_range(0..300) {
            0 => Request::Close,
            1..20 => Request::Sync,
            20..160 => Request::random_read(rng, !self.watches_all),
            _ => {
                self.tag.number += 1;
                Request::random_write(rng, self.tag)
            }
        }
    }

    fn send(&mut self, request: Request, model: &TreeModel) {
        let Some(link) = &mut self.link else { return };
        self.xid += 1;
        let xid = if matches!(request, Request::Ping) { PING_XID } else { self.xid };
        self.session.is_closing |= matches!(request, Request::Close);
        link.send(&request.encode(xid));
        self.unanswered.push_back(Sent { xid, request, committed: model.zxid() });
    }

    /// Checks the server's output.
    pub(super) fn receive(
        &mut self,
        output: &[u8],
        model: &TreeModel,
        now_ms: u64,
        counts: &mut Counts,
    ) -> Result<(), Box<dyn Error>> {
        let mut frames = Reader::new(output);
        while !frames.rest().is_empty() {
            let mut fields = Reader::new(frames.buffer()?.unwrap_or_default());
            if self.is_established {
                let reply = Reply { xid: fields.i32()?, zxid: fields.i64()?, code: fields.i32()?, body: fields.rest() };
                if reply.xid == EVENT_XID {
                    let (event_type, _state, path) = (fields.i32()?, fields.i32()?, fields.string()?);
                    self.session.check_event(model, (reply.zxid, event_type, &path))?;
                    counts.zk_events += 1;
                    counts.zk_events_missed += u64::from(reply.zxid < 0);
                    continue;
                }
                let sent = self.unanswered.pop_front().ok_or("Z1: a reply has no request")?;
                self.session.check_reply(model, &sent, reply)?;
                self.has_written |= matches!(sent.request, Request::Write(_));
                counts.zk_replies += 1;
            } else {
                self.finish_handshake(&mut fields, model, counts)?;
            }
            if self.is_established {
                (self.heard_ms, self.session.trusted_until_ms) = (now_ms, now_ms + READ_TIMEOUT_MS);
            }
        }
        Ok(())
    }

    fn finish_handshake(
        &mut self,
        fields: &mut Reader<'_>,
        model: &TreeModel,
        counts: &mut Counts,
    ) -> Result<(), Box<dyn Error>> {
        let (_version, _timeout_ms, id, requested) = (fields.i32()?, fields.i32()?, fields.i64()?, self.session.id);
        if id == 0 {
            self.session = Session::default();
            let has_ended = model.sessions().all(|id| id != requested);
            return Ok(must(has_ended, || format!("Z5: the live session {requested} was reported as expired"))?);
        }
        must([0, id].contains(&requested), || format!("Z5: session {requested} resumed as {id}"))?;
        counts.zk_sessions_resumed += u64::from(requested == id);
        (self.session.id, self.session.password) = (id, fields.buffer()?.unwrap_or_default().to_vec());
        self.is_established = true;
        let restore = Request::SetWatches(self.session.last_zxid, self.session.watches.paths());
        self.send(if self.watches_all { Request::WatchAll } else { restore }, model);
        Ok(())
    }
}
