//! Describes what a call wants to acquire: a lock of Conclave's own API, an etcd lock, or the lead in an election.
//!
//! Each waits by writing a key into a queue. A client may send the same acquisition several times, as separate
//! *attempts*.

use bytes::Bytes;
use conclave_state::{
    error::Error,
    session::{Rule, WaitMode, suffix},
};
use conclave_wire::conclave::v1::ReleaseRequest;

use super::{errors::etcd_status, waiter_key};
use crate::pipeline::status::Status;

/// A request to enter a wait queue.
pub(crate) struct AcquireOptions {
    pub(crate) name: Bytes,
    /// If 0, the server grants a lease.
    pub(crate) lease: i64,
    /// The value of the waiter's key.
    pub(crate) value: Bytes,
    pub(crate) kind: AcquireKind,
    /// Waiter keys to release in the same request.
    pub(crate) releases: Vec<ReleaseRequest>,
    /// The client releases the key if it abandons the acquisition. All attempts of one acquisition agree on this.
    pub(crate) client_cleans_up: bool,
}

impl AcquireOptions {
    /// Returns the waiter's key on `lease`.
    pub(crate) fn key(&self, lease: i64) -> Bytes {
        [&self.name[..], b"/", waiter_key::hexadecimal(lease).as_bytes(), self.kind.suffix().as_bytes()].concat().into()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcquireKind {
    /// A lock of Conclave's own API. A session can have several keys in one queue, which `number` tells apart. `rule`
    /// says which older keys block the waiter, and so makes the lock a mutex, a semaphore or a shared lock.
    NumberedLock { number: u64, rule: Rule, wait_mode: WaitMode },
    /// An etcd lock, which is acquired only if the key still exists.
    EtcdLock,
    /// An existing key gets the new value. As in etcd, a candidate whose lease has ended is still answered.
    Election,
}

impl AcquireKind {
    pub(crate) fn rule(self) -> Rule {
        if let Self::NumberedLock { rule, .. } = self { rule } else { Rule::Holders(1) }
    }

    /// Returns the part of the waiter key after the lease ID.
    fn suffix(self) -> String {
        if let Self::NumberedLock { number, rule, .. } = self { suffix(number, rule) } else { String::new() }
    }

    /// Converts an error in the style of the calling service, etcd's or Conclave's.
    pub(super) fn status(self, error: Error) -> Status {
        if matches!(self, Self::NumberedLock { .. }) { error.into() } else { etcd_status(error) }
    }

    pub(crate) fn wait_mode(self) -> WaitMode {
        if let Self::NumberedLock { wait_mode, .. } = self { wait_mode } else { WaitMode::Endless }
    }
}
