//! Writes a session's replies and watch events in zxid order, and counts them.

use bytes::Bytes;
use conclave_state::{
    lease::MAX_RENEWAL_WAIT_MS,
    znode::{Code, EventKind, Zxid, perms},
};

use super::output::Output;
use crate::{
    Close, Permit, Worker,
    auth::Credentials,
    codec::{Opcode, PING_XID, Writer},
    metrics::Activity,
    watches::Registration,
};

/// The zxid of replies that do not depend on the tree.
pub(super) const NO_ZXID: Zxid = 0;

/// A request's header and cost.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) xid: i32,
    pub(super) opcode: Opcode,
    pub(super) bytes: usize,
    pub(super) received_ms: u64,
    /// Set when the request starts, once the user's rate limit has admitted it.
    pub(super) permit: Option<Permit>,
}

impl Call {
    pub(super) fn new(xid: i32, opcode: Opcode, bytes: usize, received_ms: u64) -> Self {
        Self { xid, opcode, bytes, received_ms, permit: None }
    }
}

pub(super) struct Responder<'a> {
    pub(super) worker: &'a Worker,
    /// The connection's entry in the watch registry, which queues its events.
    pub(super) registration: &'a Registration,
    pub(super) credentials: &'a Credentials,
    pub(super) activity: &'a mut Activity,
    pub(super) output: &'a mut Output,
    pub(super) now_ms: u64,
}

impl Responder<'_> {
    /// Sends the queued events up to `zxid` for the nodes that the client may read.
    pub(super) fn send_events(&mut self, zxid: Zxid) -> Result<(), Close> {
        while let Some(event) = self.registration.client.next_event(zxid)? {
            // Authentication may have been enabled after the watch was set.
            if !self.credentials.is_verified() && self.worker.requires_credentials() {
                return Err(Close::AuthRequired);
            }
            let may_read = self.credentials.permit(&event.acl, perms::READ);
            if may_read {
                self.send_event(event.zxid, event.kind, &event.path);
            }
        }
        Ok(())
    }

    pub(super) fn send_event(&mut self, zxid: Zxid, kind: EventKind, path: &str) {
        self.output.writer().event(zxid, kind, path);
        self.activity.traffic.events += 1;
        self.worker.counters.events.add(1);
    }

    /// Sends the events up to `zxid`, and then a reply. Only a successful reply has a body. Returns the reply's code.
    ///
    /// The outer error closes the connection. The inner result is only what the client was told.
    pub(super) fn reply<T>(
        &mut self,
        call: Call,
        zxid: Zxid,
        result: Result<T, Code>,
        body: impl for<'w, 'b> FnOnce(&'w mut Writer<'b>, T) -> &'w mut Writer<'b>,
    ) -> Result<Result<(), Code>, Close> {
        // A client must see the watch event of a change before a reply that shows it.
        self.send_events(zxid)?;

        let xid = if call.opcode == Opcode::Ping { PING_XID } else { call.xid };
        let code = result.as_ref().map(|_| ()).map_err(|code| *code);
        self.output.writer().frame(|out| match result {
            Ok(value) => body(out.reply_header(xid, zxid, code), value),
            Err(_) => out.reply_header(xid, zxid, code),
        });
        self.count(call, zxid);
        Ok(code)
    }

    /// Like [`Self::reply`], without a body.
    pub(super) fn reply_empty(
        &mut self,
        call: Call,
        zxid: Zxid,
        result: Result<(), Code>,
    ) -> Result<Result<(), Code>, Close> {
        self.reply(call, zxid, result, |out, ()| out)
    }

    /// Like [`Self::reply`], for a body that is already encoded.
    pub(super) fn reply_large(&mut self, call: Call, zxid: Zxid, body: Bytes) -> Result<(), Close> {
        self.send_events(zxid)?;
        self.output.writer().frame_start(body.len(), |out| out.reply_header(call.xid, zxid, Ok(())));
        self.output.append_body(body);
        self.count(call, zxid);
        Ok(())
    }

    /// The Java client reads a token even from a failed SASL reply.
    pub(super) fn reply_sasl(&mut self, call: Call, token: Result<String, Code>) -> Result<(), Code> {
        let code = token.as_ref().map(|_| ()).map_err(|code| *code);
        let token = token.as_ref().ok().map(String::as_bytes);
        self.output.writer().frame(|out| out.reply_header(call.xid, NO_ZXID, code).buffer(token));
        self.count(call, NO_ZXID);
        code
    }

    fn count(&mut self, call: Call, zxid: Zxid) {
        // A ping may wait for a batch of renewals, which must not make an idle member look slow.
        let allowed_ms = if call.opcode == Opcode::Ping { MAX_RENEWAL_WAIT_MS } else { 0 };
        let latency_ms = (self.now_ms - call.received_ms).saturating_sub(allowed_ms);
        let activity = &mut *self.activity;
        activity.traffic.add_reply(latency_ms);
        activity.last_opcode = Some(call.opcode);
        activity.last_xid = activity.last_xid.max(call.xid);
        activity.last_zxid = activity.last_zxid.max(zxid);
        activity.last_reply_ms = self.now_ms;
        activity.last_latency_ms = latency_ms;
        self.worker.counters.requests[call.opcode as usize].add(1);
    }
}
