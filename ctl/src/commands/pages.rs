//! Reads a range of keys in pages, so that `tree`, `diff` and `revert` never need the whole range in one response.
//!
//! All pages are read at the same revision, so concurrent writes do not affect the result.

use std::{sync::Arc, time::Duration, vec};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, kv_client::KvClient},
    mvccpb::KeyValue,
};
use tonic::Code;

use super::rpc;
use crate::{
    cli::Globals,
    client::{Client, Fault, Repeat},
    failure::Failure,
    server_error::{Kind, ServerError},
};

/// The most keys in any page. A keys-only read begins with this many.
pub(super) const MAX_PAGE_KEYS: usize = 1_000;
/// The keys in the first page of a read with values. It is small because a single value can exceed a megabyte.
const FIRST_PAGE_KEYS: usize = 16;
/// Target size of a page.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// A larger page of several keys is dropped at its first bytes, and requested again with fewer keys.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// The member builds each dropped page in vain, so the number of keys shrinks fast.
const SHRINK_FACTOR: i64 = 8;
/// A member counts all keys of a range for its first page, which takes seconds for a million.
const LONG_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Raises the default timeout. Call it after the first response, so that an unreachable cluster still fails soon.
pub(super) fn allow_long_reads(globals: &Globals, client: &mut Client) {
    if !globals.sources.contains_key("command-timeout") {
        Arc::make_mut(&mut client.config).command_timeout = LONG_READ_TIMEOUT;
    }
}

pub(super) struct Pages {
    client: Client,
    /// The value of `--max-recv-bytes`.
    max_recv: usize,
    /// The request for the next page.
    request: pb::RangeRequest,
    /// The keys of the current page that have not been returned yet.
    page: vec::IntoIter<KeyValue>,
    is_last: bool,
}

impl Pages {
    /// A `revision` of 0 uses the revision of the first page.
    pub(super) fn new(client: Client, (key, range_end): (Bytes, Bytes), revision: i64, keys_only: bool) -> Self {
        let limit = if keys_only { MAX_PAGE_KEYS } else { FIRST_PAGE_KEYS };
        let request =
            pb::RangeRequest { key, range_end, revision, keys_only, limit: limit as i64, ..Default::default() };
        Self { max_recv: client.config.max_recv, client, request, page: Vec::new().into_iter(), is_last: false }
    }

    /// Returns the revision being read, or 0 if not yet known.
    pub(super) fn revision(&self) -> i64 {
        self.request.revision
    }

    /// Returns the next key in ascending order, or `None` at the end. `--command-timeout` applies to each page.
    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        loop {
            if let Some(kv) = self.page.next() {
                return Ok(Some(kv));
            }
            if self.is_last {
                return Ok(None);
            }

            let response = self.read_page().await?;
            if self.request.revision == 0 {
                self.request.revision = response.header.unwrap_or_default().revision;
            }
            if let Some(last) = response.kvs.last() {
                // Appending a zero byte gives the smallest key after `last`.
                self.request.key = last.key.iter().copied().chain([0]).collect();
            }
            let bytes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            self.request.limit = next_limit(response.kvs.len(), bytes) as i64;
            self.is_last = !response.more;
            self.page = response.kvs.into_iter();
        }
    }

    /// A request can limit only the number of keys, so the limit for responses bounds the bytes.
    async fn read_page(&mut self) -> Result<pb::RangeResponse, Fault> {
        loop {
            let can_shrink = self.request.limit > 1;
            Arc::make_mut(&mut self.client.config).max_recv =
                if can_shrink { self.max_recv.min(MAX_PAGE_BYTES) } else { self.max_recv };
            match rpc!(self.client, Repeat::Yes, KvClient.range, self.request.clone()) {
                Err(fault) if can_shrink && is_oversized(&fault) => {
                    self.request.limit = (self.request.limit / SHRINK_FACTOR).max(1)
                }
                outcome => return outcome,
            }
        }
    }
}

/// tonic reports a response above its limit with the code that members use for a missing revision.
fn is_oversized(fault: &Fault) -> bool {
    fault.is_too_large() || (fault.has_code(Code::OutOfRange) && !fault.is_any(&[Kind::Compacted, Kind::FutureRev]))
}

/// Sizes the next page from the last one. It at most doubles, because later values may be larger.
fn next_limit(keys: usize, bytes: usize) -> usize {
    let fitting = PAGE_BYTES * keys / bytes.max(1);
    fitting.clamp(1, (keys * 2).clamp(1, MAX_PAGE_KEYS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_follow_the_size_of_values() {
        assert_eq!(next_limit(16, 160), 32, "small ones: more of them");
        assert_eq!(next_limit(800, 8_000), MAX_PAGE_KEYS);
        assert_eq!(next_limit(16, 16 << 20), 1, "a megabyte each");
        assert_eq!(next_limit(0, 0), 1);
    }
}
