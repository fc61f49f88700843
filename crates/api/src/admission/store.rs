//! Reads and watches keys for a front end that checks permissions itself, such as Consul's key-value API.
//!
//! [`Admitted::read_store`] first tries a read on the front end's own thread, which also serves other clients. The read
//! reports its work and memory to a [`ReadMeter`]. If it exceeds either limit, it is abandoned and runs again on the
//! reader pool, without a limit on work. A [`KeyFeed`] reports later changes, so that a front end can wake its blocking
//! queries.

use std::{
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    memory::{Budget, Charge, Exhausted, Pool, attach},
    mvcc::{KeyRange, ReadView},
    session::requests::ops,
    state::{Request, prefix_end},
};
use conclave_storage::types::Revision;
use conclave_wire::etcdserverpb::{PutRequest, TxnRequest, request_op};
use serde::Serialize;

use super::{Admitted, JsonReply};
use crate::{
    Api, Status,
    policy::budget::UNKNOWN_REPLY_BYTES,
    services::inline_reads::with_bounded_scans,
    wait_queue::watcher::{EventFilter, InternalWatcher},
};

/// The work that a read may do on the front end's thread, in bytes.
const INLINE_BYTES: usize = 256 << 10;
/// Visiting a key counts as much work as reading this many bytes.
const KEY_BYTES: usize = 1 << 10;
/// A read's charge is rounded down to a multiple of this, so a small read never takes the budget's lock.
const CHARGE_STEP_BYTES: usize = 16 << 10;
/// The pause before a lost watcher is replaced.
const REWATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Bounds the work and memory of one read. Once a method returns false, the read should end: its result will be discarded.
pub struct ReadMeter {
    memory: Budget,
    /// `None` once the read has done too much.
    remaining_work: Option<usize>,
    held_bytes: usize,
    charge: Charge,
    exhausted: Option<Exhausted>,
}

impl ReadMeter {
    fn new(memory: &Budget, work: usize) -> Self {
        let charge = memory.empty(Pool::Replies);
        Self { memory: memory.clone(), remaining_work: Some(work), held_bytes: 0, charge, exhausted: None }
    }

    fn may_continue(&self) -> bool {
        self.remaining_work.is_some() && self.exhausted.is_none()
    }

    pub fn count_bytes(&mut self, bytes: usize) -> bool {
        self.remaining_work = self.remaining_work.and_then(|work| work.checked_sub(bytes));
        self.may_continue()
    }

    pub fn count_key(&mut self) -> bool {
        self.count_bytes(KEY_BYTES)
    }

    /// Counts bytes that the read keeps in memory.
    pub fn hold(&mut self, bytes: usize) -> bool {
        if self.count_bytes(bytes) {
            self.held_bytes += bytes;
            self.exhausted = self.charge.grow_to(self.held_bytes / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES).err();
        }
        self.may_continue()
    }

    /// Encodes a reply, which is charged until it is dropped.
    ///
    /// # Errors
    /// Fails if it does not fit the budget.
    pub fn json(&self, value: &impl Serialize) -> Result<Bytes, Exhausted> {
        if !self.may_continue() {
            // The result will be discarded.
            return Ok(Bytes::new());
        }
        JsonReply::build(&self.memory, |out| out.encode(value)).map(|(bytes, charge)| attach(bytes, charge))
    }

    /// Charges a reply until it is dropped.
    ///
    /// # Errors
    /// Fails if it does not fit the budget.
    pub fn reply(&self, bytes: Bytes) -> Result<Bytes, Exhausted> {
        let charge = self.memory.charge(Pool::Replies, bytes.len())?;
        Ok(attach(bytes, charge))
    }
}

impl Admitted {
    /// Runs `read` on this thread, and again on a reader thread if it exceeds the limit on work or memory. The returned
    /// charge covers the bytes that `read` reported to [`ReadMeter::hold`].
    ///
    /// # Errors
    /// `ResourceExhausted` if the read does not fit the budget in time.
    pub async fn read_store<T: Send + 'static>(
        &self,
        view: &Arc<ReadView>,
        read: impl Fn(&ReadView, &mut ReadMeter) -> Result<T, Exhausted> + Send + Sync + 'static,
    ) -> Result<(T, Charge), Status> {
        {
            let mut meter = ReadMeter::new(&self.api.memory, INLINE_BYTES);
            // `None` means that a scan gave up in a long run of deleted keys.
            if let Some(Ok(result)) = with_bounded_scans(view, |view| read(view, &mut meter))
                && meter.may_continue()
            {
                return Ok((result, meter.charge));
            }
        }

        let view = Arc::clone(view);
        Box::pin(self.api.build_on_reader_pool(UNKNOWN_REPLY_BYTES, move |memory| {
            let mut meter = ReadMeter::new(memory, usize::MAX);
            let result = read(&view, &mut meter)?;
            match meter.exhausted {
                Some(exhausted) => Err(exhausted.into()),
                None => Ok((result, meter.charge)),
            }
        }))
        .await
    }

    /// Charges one write of each key to the rate quotas of its prefixes.
    ///
    /// # Errors
    /// `PrefixBusy` if a quota is used up.
    pub fn charge_write_rates(&self, keys: impl IntoIterator<Item = Bytes>) -> Result<(), Error> {
        // The rate limiter takes an etcd request, so describe the writes as a transaction. It is never proposed.
        let puts =
            keys.into_iter().map(|key| request_op::Request::RequestPut(PutRequest { key, ..Default::default() }));
        let txn = TxnRequest { success: ops(puts), ..Default::default() };
        self.api.rates.take(|| self.api.handle.read_view(), &Request::Txn(&txn), Instant::now())
    }

    /// Returns the feed of all later changes below a prefix. It may outlive the request.
    #[must_use]
    pub fn key_feed(&self, prefix: &'static [u8]) -> KeyFeed {
        KeyFeed {
            api: Rc::clone(&self.api),
            range: KeyRange::parse(&Bytes::from_static(prefix), &prefix_end(prefix)),
            after: self.api.handle.read_view().position.revision,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum KeyChange<'a> {
    Key {
        key: &'a [u8],
        revision: i64,
    },
    /// Any key may have changed.
    Unknown,
}

pub struct KeyFeed {
    api: Rc<Api>,
    range: KeyRange,
    after: Revision,
}

impl KeyFeed {
    /// Reports each change once this member's view has it. Never completes.
    pub async fn follow(mut self, mut report: impl FnMut(KeyChange<'_>)) {
        loop {
            if let Ok(mut watcher) = InternalWatcher::open(&self.api, self.range.clone(), self.after, EventFilter::Keys)
            {
                while let Ok(Some((_, event))) = watcher.next().await {
                    let kv = event.kv.unwrap_or_default();
                    report(KeyChange::Key { key: &kv.key, revision: kv.mod_revision });
                    tokio::task::coop::consume_budget().await;
                }
            }

            // The history is compacted, a revision is very large, or the member has too many watchers.
            tokio::time::sleep(REWATCH_INTERVAL).await;
            let current = self.api.handle.read_view().position.revision;
            if self.after != current {
                self.after = current;
                report(KeyChange::Unknown);
            }
        }
    }
}
