//! Takes the place of the peer port's HTTP pages, through which a member reaches the lock clients of the others.

use std::{
    future::ready,
    pin::Pin,
    sync::{Arc, Mutex},
};

use conclave_api::{LockKeyId, LockQuery, MemberProbe, Probed};
use conclave_node::handle::Handle;
use conclave_state::members::Member;
use conclave_storage::{sync::lock, types::MemberId};
use conclave_timeline::Story;
use conclave_wire::conclave::admin::v1::{LockClient, TimelineRequest};
use tokio::sync::oneshot;

/// Dropping it is like a refused connection.
#[derive(Debug)]
pub(super) struct PeerQuery {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) query: LockQuery,
    pub(super) keys: Vec<LockKeyId>,
    pub(super) reply: oneshot::Sender<Vec<LockClient>>,
}

/// The queries of one member that the simulated network has yet to carry.
#[derive(Clone, Default)]
pub(super) struct PeerQueries(Arc<Mutex<Vec<PeerQuery>>>);

impl PeerQueries {
    pub(super) fn take(&self) -> Vec<PeerQuery> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// Simulated members share neither their status nor a timeline.
impl MemberProbe for PeerQueries {
    fn sample<'a>(&'a self, _: &'a Handle, _: &'a Member) -> Pin<Box<dyn Future<Output = Probed> + 'a>> {
        Box::pin(ready(Ok(None)))
    }

    fn lock_clients<'a>(
        &'a self,
        handle: &'a Handle,
        member: &'a Member,
        query: LockQuery,
        keys: &'a [LockKeyId],
    ) -> Pin<Box<dyn Future<Output = Vec<LockClient>> + 'a>> {
        let (reply, clients) = oneshot::channel();
        lock(&self.0).push(PeerQuery {
            from: handle.status().member,
            to: member.id,
            query,
            keys: keys.to_vec(),
            reply,
        });
        Box::pin(async { clients.await.unwrap_or_default() })
    }

    fn timeline<'a>(
        &'a self,
        _: &'a Handle,
        _: &'a Member,
        _: &'a TimelineRequest,
    ) -> Pin<Box<dyn Future<Output = Option<Story>> + 'a>> {
        Box::pin(ready(None))
    }
}
