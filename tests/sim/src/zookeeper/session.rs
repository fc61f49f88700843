//! Checks everything that one session sees against the model.

use conclave_state::znode::{Code, SessionId, Zxid};
use conclave_zookeeper::codec::{Opcode, Writer};

use super::{
    model::TreeModel,
    request::{Request, Tag},
    watches::{Event, WatchKind, Watches},
};
use crate::invariants::{CheckResult, must};

/// A request that waits for its reply.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) xid: i32,
    pub(super) request: Request,
    /// The last committed zxid when it was sent.
    pub(super) committed: Zxid,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Reply<'b> {
    pub(super) xid: i32,
    pub(super) zxid: Zxid,
    pub(super) code: i32,
    pub(super) body: &'b [u8],
}

#[derive(Default)]
pub(super) struct Session {
    /// 0 until the first handshake completes.
    pub(super) id: SessionId,
    pub(super) password: Vec<u8>,
    /// The zxid of the last reply.
    pub(super) last_zxid: Zxid,
    pub(super) watches: Watches,
    /// Until this time, the client relies on the session.
    pub(super) trusted_until_ms: u64,
    pub(super) is_closing: bool,
    last_event_zxid: Zxid,
    /// The zxid up to which the committed writes have been checked, and the session's last one.
    committed: (Zxid, Tag),
}

impl Session {
    /// Checks the order of the session's newly committed writes, whether they were answered or not.
    pub(super) fn check_committed(&mut self, model: &TreeModel) -> CheckResult {
        let (checked, mut last) = self.committed;
        let writes = (checked + 1..=model.zxid()).filter_map(|zxid| model.at(zxid).write.as_ref());
        for tag in writes.filter(|(session, _)| *session == self.id).filter_map(|(_, ops)| Tag::of(ops)) {
            let is_next = tag == Tag { number: last.number + 1, ..last };
            let is_first = tag.connection > last.connection && tag.number == 1;
            must(is_next || is_first, || format!("Z1: the write {tag:?} took effect after {last:?}"))?;
            last = tag;
        }
        self.committed = (model.zxid(), last);
        Ok(())
    }

    pub(super) fn check_alive(&self, model: &TreeModel, now_ms: u64) -> CheckResult {
        must(self.is_closing || now_ms >= self.trusted_until_ms || model.sessions().any(|id| id == self.id), || {
            format!(
                "Z5: session {} has expired, but its client relies on it until {} ms",
                self.id, self.trusted_until_ms
            )
        })
    }

    pub(super) fn check_event(&mut self, model: &TreeModel, event: Event<'_>) -> CheckResult {
        let (zxid, last) = (event.0, self.last_event_zxid);
        must(zxid < 0 || zxid >= last, || format!("Z4: the event {event:?} follows one at zxid {last}"))?;
        self.last_event_zxid = last.max(zxid);
        self.watches.check_event(model, event)
    }

    pub(super) fn check_reply(&mut self, model: &TreeModel, sent: &Sent, reply: Reply<'_>) -> CheckResult {
        let (zxid, seen) = (reply.zxid, self.last_zxid.max(self.last_event_zxid));
        must(reply.xid == sent.xid, || format!("Z1: {reply:?} overtook the reply to {sent:?}"))?;
        must((seen..=model.zxid()).contains(&zxid), || format!("Z2: {reply:?} to {sent:?} follows zxid {seen}"))?;
        match sent.request {
            Request::Close => return Ok(()),
            Request::SetWatches(..) => self.watches.restored(model, zxid),
            _ => {}
        }
        self.watches.check_reply(model, zxid)?;
        let previous = std::mem::replace(&mut self.last_zxid, zxid);
        match &sent.request {
            Request::Write(ops) => {
                must(zxid > previous, || format!("Z1: an earlier request already saw {sent:?}"))?;
                let is_own = model.at(zxid).write == Some((self.id, ops.clone()));
                must(is_own && zxid > sent.committed, || format!("Z3: {sent:?} did not take effect at zxid {zxid}"))
            }
            Request::Read { opcode, path, watch } => self.check_read(model, *opcode, path, *watch, reply),
            Request::Sync => must(zxid >= sent.committed, || format!("Z3: {sent:?} reached only zxid {zxid}")),
            Request::WatchAll => {
                self.watches.recursive = Some((zxid, 0));
                Ok(())
            }
            Request::SetWatches(..) | Request::Ping | Request::Close => Ok(()),
        }
    }

    fn check_read(
        &mut self,
        model: &TreeModel,
        opcode: Opcode,
        path: &'static str,
        watch: bool,
        reply: Reply<'_>,
    ) -> CheckResult {
        let (tree, mut body) = (model.at(reply.zxid), Vec::new());
        let (node, mut out) = (tree.nodes.get(path), Writer(&mut body));
        if let Some(node) = node {
            let out = match opcode {
                Opcode::GetData => out.buffer(Some(&node.data)),
                Opcode::GetChildren2 => out.list(&tree.children(path), |out, name| out.string(name)),
                _ => &mut out,
            };
            out.stat(&node.stat);
        }
        match (watch, opcode, node) {
            (true, Opcode::GetChildren2, Some(_)) => self.watches.add(path, WatchKind::Children, reply.zxid),
            (true, _, Some(_)) => self.watches.add(path, WatchKind::Data, reply.zxid),
            (true, Opcode::Exists, None) => self.watches.add(path, WatchKind::Existence, reply.zxid),
            _ => {}
        }
        let code = node.map_or(Code::NoNode as i32, |_| 0);
        must(reply.code == code && reply.body == body, || {
            format!("Z3: {opcode:?} of {path} got {reply:?}, not {node:?}")
        })
    }
}
