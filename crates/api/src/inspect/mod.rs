//! The Inspect service: read-only summaries of the cluster, for the web console.
//!
//! # Invariants
//!
//! - No method needs a quorum. Data that only the leader or another member has is left out if it does not arrive in time.
//! - A call examines a bounded number of keys, on a reader thread. A list returns a cursor for the rest.
//! - Lists, counts and cursors contain only keys that the caller may read ([`Scope`]).

pub(crate) mod activity;
pub(crate) mod backups;
mod blocked_locks;
mod consul_locks;
pub(crate) mod deletions;
mod key_checks;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod lock_clients;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod overview;
pub(crate) mod timeline;
pub(crate) mod znode_locks;

use std::sync::Arc;

use bytes::Bytes;
use conclave_state::{
    auth::PermittedRanges,
    error::Error,
    mvcc::{KeyRange, ReadView},
    state::{self, Request},
};
use conclave_timeline::Journal;
use conclave_wire::{conclave::raft::v1::Caller, etcdserverpb::ResponseHeader};

use self::{
    backups::Backups,
    lock_clients::LockDirectory,
    members::{MemberProbe, Samples},
};
use crate::{Api, pipeline::metadata::Metadata};

/// A page ends once its keys and values reach this size.
const PAGE_BYTES: usize = 64 << 10;

/// The state of the Inspect service, shared by all runtimes. By default, it reports no details of any member.
#[derive(Default)]
pub struct Inspector {
    samples: Samples,
    pub(crate) backups: Backups,
    pub(crate) lock_clients: Arc<LockDirectory>,
    /// `None` with `--timeline-bytes=0`.
    journal: Option<Arc<Journal>>,
}

impl Inspector {
    #[must_use]
    pub fn new(probe: Box<dyn MemberProbe>, lock_clients: Arc<LockDirectory>, journal: Option<Arc<Journal>>) -> Self {
        Self { samples: Samples::new(probe), lock_clients, journal, ..Self::default() }
    }
}

/// A view of the store, and the part of it that the caller may read.
struct Scope {
    store: Arc<ReadView>,
    caller: Option<Caller>,
    readable: PermittedRanges,
    header: Option<ResponseHeader>,
}

impl Scope {
    async fn of(api: &Api, metadata: &Metadata) -> Result<Self, Error> {
        api.permit(metadata, &Request::AnyUser).await?;
        Self::in_current_view(api, metadata)
    }

    /// `permit` must have rate-limited and audited the call, but may have used another view. This authorizes again, so
    /// that the permissions and the listed keys come from the same view.
    fn in_current_view(api: &Api, metadata: &Metadata) -> Result<Self, Error> {
        let store = api.handle.read_view();
        let caller = api.authorize_in_view(&store, metadata, &Request::AnyUser)?;
        let readable = state::readable_ranges(&store.view, caller.as_ref())?;
        let header = Some(api.header(store.position.revision, api.handle.status().term));
        Ok(Self { store, caller, readable, header })
    }

    /// Returns the readable ranges of keys that have `prefix` and are at or above `from`.
    fn ranges(&self, prefix: &[u8], from: &[u8]) -> Vec<KeyRange> {
        let end = state::prefix_end(prefix);
        let range = |(from, to): (&[u8], Option<&[u8]>)| match (Bytes::copy_from_slice(from), to) {
            (from, Some(to)) => KeyRange::Between { from, to: Bytes::copy_from_slice(to) },
            (from, None) => KeyRange::From(from),
        };
        // An end of `\0` means that there is no upper bound.
        let upper_bound = if end[..] == [0] { None } else { Some(&end[..]) };
        self.readable.within(prefix.max(from), upper_bound).map(range).collect()
    }
}

/// The work that one call may still do.
struct Allowance {
    keys: usize,
    bytes: usize,
}

impl Allowance {
    fn of_keys(keys: usize) -> Self {
        Self { keys, bytes: 16 << 20 }
    }

    fn spend(&mut self, keys: usize, bytes: usize) {
        self.keys = self.keys.saturating_sub(keys);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    fn is_spent(&self) -> bool {
        self.keys == 0 || self.bytes == 0
    }
}
