//! The member's interface for the ZooKeeper front end.
//!
//! The `zk_` methods propose changes to sessions and to the tree of *znodes*, ZooKeeper's keys. Znodes count against
//! the store's quota, and only a *full compaction* of the engine's files is sure to free the space of overwritten ones.
//! So near the quota, a write may start such a compaction before it raises the NOSPACE alarm.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use conclave_replica::raft::{call::Interest, driver::lag_limit_ms, message::LeaseOp};
use conclave_state::{
    error::Error,
    lease::Pace,
    state,
    znode::{self, Attached, Identity, Op, Order, Reply, SessionId, Tree, WriteOutcome},
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::raft::v1::{
    ZkAttach, ZkCommand, ZkOp, ZkReap, ZkWrite, command::Kind, zk_command::Action,
};

use super::{
    Handle,
    mailbox::{Outcome, Waiting},
};
use crate::ProposalResult;

pub use crate::runtime::znode_subscriber::Subscriber;

/// The result of a submitted write. After an error its outcome is unknown.
#[derive(Debug)]
pub struct PendingWrite(Waiting);

impl PendingWrite {
    /// Makes the write fail if it has to wait for a leader, because its client may be gone.
    pub fn forbid_delay(&self) {
        self.0.set_interest(Interest::OneAttempt);
    }
}

impl Future for PendingWrite {
    type Output = Result<WriteOutcome, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|outcome| match outcome {
            Outcome::Response(Ok(ProposalResult { reply: state::Reply::ZooKeeper(Reply::Write(outcome)), .. })) => {
                Ok(outcome)
            }
            Outcome::Response(Err(error)) => Err(error),
            _ => unreachable!("a write receives its outcome or an error"),
        })
    }
}

impl Handle {
    /// Sets the member's subscriber, to which the apply stage passes the new tree and its changes after every batch.
    ///
    /// # Panics
    /// If the member already has a subscriber.
    pub fn zk_subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        assert!(self.shared.znode_subscriber.set(subscriber).is_ok(), "a member has one ZooKeeper front end");
    }

    /// Returns the latest local view of the tree. It may be ahead of the subscriber's.
    #[must_use]
    pub fn zk_tree(&self) -> Arc<Tree> {
        Arc::new(Tree::new(self.read_view().view.clone()))
    }

    /// Opens a session, which lasts at least `timeout_ms` from the start of the call.
    ///
    /// # Errors
    /// `ZnodeImportUnfinished`, or as for [`Handle::propose`].
    pub async fn zk_open(&self, password: &[u8], timeout_ms: u32) -> Result<Attached, Error> {
        Ok(self.zk_attach(None, password, timeout_ms).await?.expect("a new session needs no password check"))
    }

    /// Renews a session and takes it from its earlier connection. Returns `None` if it has expired or the password is wrong.
    ///
    /// # Errors
    /// As for [`Handle::zk_open`].
    pub async fn zk_resume(
        &self,
        session: SessionId,
        password: &[u8],
        timeout_ms: u32,
    ) -> Result<Option<Attached>, Error> {
        self.zk_attach(Some(session), password, timeout_ms).await
    }

    async fn zk_attach(
        &self,
        session: Option<SessionId>,
        password: &[u8],
        timeout_ms: u32,
    ) -> Result<Option<Attached>, Error> {
        let attach = ZkAttach { session, password_hash: znode::password_hash(password), timeout_ms };
        match self.propose(self.zk_command(Action::Attach(attach)), Bytes::new()).await?.reply {
            state::Reply::ZooKeeper(Reply::Attached(attached)) => Ok(attached),
            _ => unreachable!("an attach command returns its session"),
        }
    }

    /// Returns `true` if the session lasts at least its timeout from the start of the call, or `false` if it has expired.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`].
    pub async fn zk_renew(&self, session: SessionId, pace: Pace) -> Result<bool, Error> {
        Ok(self.lease(LeaseId(session), LeaseOp::RenewZooKeeper, pace).await?.is_some())
    }

    /// Submits operations that succeed or fail together. Writes are proposed in the order of the calls.
    ///
    /// # Errors
    /// `RequestTooManyRequests`, `RequestTooLarge` or `Stopped`. Nothing was proposed.
    pub fn zk_write(
        &self,
        order: Order,
        identities: Vec<Identity>,
        ops: Vec<Op>,
        enforce_quotas: bool,
    ) -> Result<PendingWrite, Error> {
        let ops = ops.into_iter().map(|op| ZkOp { op: Some(op) }).collect();
        let write = ZkWrite { order: Some(order), identities, ops, enforce_quotas, no_space: false };
        let mut command = self.zk_command(Action::Write(write));
        let quota_bytes = state::Properties::of(&command).cost;
        let is_reclaiming = self.reclaim_if_nearly_full(quota_bytes);
        if is_reclaiming {
            return Err(Error::RequestTooManyRequests);
        }

        // A session's writes are numbered (`order`), and none may be left out. So a write above the quota still goes to
        // the log, with a mark that makes its operations fail if they add data.
        let charged = self.charge_quota(quota_bytes);
        if let Err(alarm) = charged
            && let Kind::Zookeeper(ZkCommand { action: Some(Action::Write(write)), .. }) = &mut command
        {
            write.no_space = true;
            if let Some(raising) = self.submit_alarm(alarm) {
                // Leave the alarm proposed, without waiting for its result.
                raising.detach();
            }
        }
        self.submit(None, None, command, Bytes::new()).map(PendingWrite)
    }

    /// If a write of `quota_bytes` would nearly exhaust the quota, starts a full compaction that may free enough space.
    /// Returns true if the write must be rejected until that compaction, or one already running, has finished.
    ///
    /// An overwritten znode counts against the quota until the engine compacts its files. Znodes have no history that a
    /// client could compact, so this garbage must not raise NOSPACE. Writes therefore pause just below the quota, until
    /// the compaction has shown how much of the store is live.
    fn reclaim_if_nearly_full(&self, quota_bytes: u64) -> bool {
        let shared = &self.shared;
        let is_nearly_full =
            quota_bytes > 0 && shared.quota.is_nearly_exhausted_by(quota_bytes, || self.engine.logical_bytes());
        if !is_nearly_full || shared.space.is_low() || shared.has_space_alarm() {
            return false;
        }
        shared.reclaim.ensure_full_compaction(|| shared.quota.may_gain_room_for(quota_bytes))
    }

    /// Returns whether a write of `quota_bytes` may exceed the quota for now. If so, a full compaction is under way to
    /// reclaim overwritten znodes. `charge_quota` asks this before it reports NOSPACE.
    ///
    /// The overdraft is needed because [`Self::reclaim_if_nearly_full`] pauses only this member's writes. Znode writes
    /// that other members accept can still push this member's store over the quota.
    pub(super) fn try_overdraw_quota(&self, quota_bytes: u64) -> bool {
        let shared = &self.shared;
        if shared.space.is_low() || shared.has_space_alarm() {
            return false;
        }

        // If the write is admitted, it is also counted against the limit on overdrafts.
        let is_admitted = shared.quota.admits_while_reclaiming(quota_bytes, || self.engine.logical_bytes());
        if !is_admitted {
            return false;
        }
        shared.reclaim.ensure_full_compaction(/* is_useful */ || true)
    }

    /// Submits the end of a session, in order with its writes.
    ///
    /// # Errors
    /// As for [`Handle::zk_write`].
    pub fn zk_close(&self, order: Order) -> Result<PendingWrite, Error> {
        self.submit(None, None, self.zk_command(Action::Close(order)), Bytes::new()).map(PendingWrite)
    }

    /// Deletes the containers and TTL nodes that are due by the leader's clock.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn zk_reap(&self) -> Result<(), Error> {
        // Followers ask too, because the leader may have no ZooKeeper listener. They send the time 0, which the leader
        // replaces with its own, and treat every TTL as possibly expired (`i64::MAX`).
        let leader_now_ms = self.shared.leading().then(|| self.shared.host.wall_clock_ms());
        let reap = ZkCommand { time_ms: leader_now_ms.unwrap_or(0), action: Some(Action::Reap(ZkReap {})) };

        let mut more = self.zk_tree().may_need_reaping(leader_now_ms.unwrap_or(i64::MAX));
        while more {
            let reply = self.propose(Kind::Zookeeper(reap.clone()), Bytes::new()).await?.reply;
            more = reply == state::Reply::ZooKeeper(Reply::Reaped { more: true });
        }
        Ok(())
    }

    /// Returns how many other voters, and how many members without a vote, have caught up with this leader. Scripts for
    /// rolling restarts wait for these numbers.
    #[must_use]
    pub fn zk_count_synced(&self) -> (usize, usize) {
        let survey = self.progress().unwrap_or_default();
        let lag_limit = Duration::from_millis(lag_limit_ms(self.limits.election_ms));
        let synced = survey.members.iter().filter(|member| {
            // A member that has just returned may lack many entries that are not due yet.
            let has_settled = |connected_for: Duration| connected_for >= lag_limit || member.matched >= survey.commit;
            survey.is_healthy(member) && self.connected_for(member.id).is_some_and(has_settled)
        });
        let voters = synced.clone().filter(|member| member.voter).count();
        (voters, synced.count() - voters)
    }

    fn zk_command(&self, action: Action) -> Kind {
        Kind::Zookeeper(ZkCommand { time_ms: self.shared.host.wall_clock_ms(), action: Some(action) })
    }
}
