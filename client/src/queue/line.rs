//! The *line* of workers that wait for a job. It keeps one job from waking all of them.
//!
//! Each waiter has a key under `worker/idle/`, and the keys sort by arrival. The first waiter watches the queue, and
//! leaves in the write that claims a job. The others watch their neighbours. The last one also checks that the first
//! one makes progress. If not, it claims the job and deletes the whole line, which the live waiters then form again.
//!
//! *Invariant*: the line only saves requests. A claim is safe without a place, so a worker may ignore the line.

use std::sync::Arc;

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{RequestOp, TxnRequest},
    mvccpb::KeyValue,
};

use crate::{
    Error, Keys,
    store::{BackgroundTask, KeyPrefix},
    txn,
};

/// Sorts after every `worker/LEASE`, so that one range covers the jobs and the workers but not the line.
pub(super) const LINE: &str = "worker/idle/";
/// A waiter leaves the line if its task has not run for this long.
const BLOCKED_MS: u64 = 4_000;

/// Returns the key that shows that a session with claims is alive.
pub(super) fn worker_key(prefix: &KeyPrefix, lease: i64) -> Bytes {
    prefix.key(format_args!("worker/{lease:x}"))
}

/// Where a worker stands. Each range covers the worker's own key, so that it notices the loss of its place.
pub(super) enum Position {
    Outside,
    /// The range also covers the jobs and the workers.
    First(Keys),
    /// These two ranges also cover the neighbours.
    Middle(Keys),
    Last(Keys),
}

enum State {
    /// The write of the key has had no response, and may still be applied.
    Entering,
    Entered,
    Outside,
}

/// A worker's key in the line. Dropping it deletes the key.
pub(super) struct Place {
    prefix: KeyPrefix,
    lease: i64,
    key: Bytes,
    state: State,
}

impl Place {
    /// Joins the line, given the revision of the worker's last read. Returns `None` if it must read again.
    pub(super) async fn enter(prefix: &KeyPrefix, lease: i64, revision: i64) -> Result<Option<Self>, Error> {
        let key = prefix.key(format_args!("{LINE}{revision:016x}{:016x}", prefix.store.random()));
        let mut place = Self { prefix: prefix.clone(), lease, key: key.clone(), state: State::Entering };

        let is_not_abandoned = txn::none_written_after(Keys::one(worker_key(prefix, lease)), revision);
        let written = prefix.without_reserve().write(vec![is_not_abandoned], vec![txn::put_on(lease, key, "")]).await;
        match written {
            Ok(Some(_)) => place.state = State::Entered,
            Ok(None) | Err(Error::Refused { .. }) => place.state = State::Outside,
            Err(_) => {}
        }
        Ok(written?.map(|_| place))
    }

    pub(super) fn keys(&self) -> Keys {
        Keys::one(self.key.clone())
    }

    /// Records that the key has been deleted.
    pub(super) fn forget(&mut self) {
        self.state = State::Outside;
    }

    pub(super) fn position(&self, line: &[KeyValue]) -> Position {
        let inclusive = |first: &Bytes, last: &Bytes| Keys::between(first.clone(), [&last[..], &[0]].concat());
        let neighbours = |before: &KeyValue, after: &KeyValue| inclusive(&before.key, &after.key);
        match line.iter().position(|kv| kv.key == self.key) {
            None => Position::Outside,
            Some(0) => Position::First(inclusive(&self.prefix.key("later/"), &self.key)),
            Some(index) if index + 1 == line.len() => Position::Last(neighbours(&line[index - 1], &line[index])),
            Some(index) => Position::Middle(neighbours(&line[index - 1], &line[index + 1])),
        }
    }

    /// Deletes the key if the returned future stops being polled. It never completes, and otherwise sends no request.
    ///
    /// The session of a blocked application stays alive, so two such workers could hold both ends of the line for good.
    pub(super) fn leave_when_blocked(&self) -> impl Future<Output = ()> + use<> {
        let store = Arc::clone(&self.prefix.store);
        let request = unconditional(vec![txn::delete(self.keys())]);
        async move {
            loop {
                let background_store = Arc::clone(&store);
                let request = request.clone();
                let _cancelled_by_next_round = BackgroundTask::start(&*store, async move {
                    background_store.pause(BLOCKED_MS).await;
                    background_store.give_back(request);
                });
                store.pause(BLOCKED_MS / 2).await;
            }
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut writes = vec![txn::delete(self.keys())];
        match self.state {
            State::Outside => return,
            State::Entered => {}
            // This makes the write of the key fail if it arrives after the deletion.
            State::Entering => writes.push(txn::put_on(self.lease, worker_key(&self.prefix, self.lease), "")),
        }
        self.prefix.store.give_back(unconditional(writes));
    }
}

fn unconditional(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}
