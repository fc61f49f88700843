//! Reads a range of keys in pages, so that `tree`, `diff` and `revert` never need the whole range in one response.
//!
//! All pages are read at the same revision, so concurrent writes do not affect the result.

use std::vec;

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, kv_client::KvClient},
    mvccpb::KeyValue,
};

use super::rpc;
use crate::{
    client::{Client, Repeat},
    failure::Failure,
};

/// The most keys in any page. A keys-only read always asks for this many.
pub(super) const MAX_PAGE_KEYS: usize = 1_000;
/// The keys in the first page of a read with values. It is small because a single value can exceed a megabyte.
const FIRST_PAGE_KEYS: usize = 16;
/// Target size of a page with values.
pub(super) const PAGE_BYTES: usize = 1 << 20;

pub(super) struct Pages {
    client: Client,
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
        Self { client, request, page: Vec::new().into_iter(), is_last: false }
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

            let response = rpc!(self.client, Repeat::Yes, KvClient.range, self.request.clone())?;
            if self.request.revision == 0 {
                self.request.revision = response.header.unwrap_or_default().revision;
            }
            if let Some(last) = response.kvs.last() {
                // Appending a zero byte gives the smallest key after `last`.
                self.request.key = last.key.iter().copied().chain([0]).collect();
            }
            if !self.request.keys_only {
                let bytes = response.kvs.iter().map(|kv| kv.value.len()).sum();
                self.request.limit = next_limit(response.kvs.len(), bytes) as i64;
            }
            self.is_last = !response.more;
            self.page = response.kvs.into_iter();
        }
    }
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
