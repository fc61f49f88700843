//! Reads a range of keys in pages, so that `tree`, `diff` and `revert` never need the whole range in one response.
//!
//! All pages are read at the same revision, so concurrent writes do not affect the result. The member builds the next
//! page while the command works on the current one. [`Lookups`] reads scattered keys in pages of the same size.

use std::{sync::Arc, time::Duration, vec};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, kv_client::KvClient, response_op::Response},
    mvccpb::KeyValue,
};
use tokio::task::{JoinSet, coop};
use tonic::Code;

use crate::{
    cli::Globals,
    client::{Client, Fault, Repeat, rpc},
    failure::{Failure, code},
    server_error::{Kind, ServerError},
};

/// The most keys in any page. A keys-only read begins with this many.
pub(crate) const MAX_PAGE_KEYS: usize = 1_000;
/// The keys in the first page of a read with values. It is small because a single value can exceed a megabyte.
const FIRST_PAGE_KEYS: usize = 16;
/// Target size of a page.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// A larger page of several keys is dropped at its first bytes, and requested again with fewer keys.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// The member builds each dropped page in vain, so the number of keys shrinks fast.
const SHRINK_FACTOR: usize = 8;
/// The default of `--max-txn-ops`.
pub(crate) const USUAL_OPERATIONS: usize = 128;
/// A member counts all keys of a range for its first page, which takes seconds for a million.
const LONG_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Raises the default timeout. Call it after the first response, so that an unreachable cluster still fails soon.
pub(crate) fn allow_long_reads(globals: &Globals, client: &mut Client) {
    if !globals.sources.contains_key("command-timeout") {
        Arc::make_mut(&mut client.config).command_timeout = LONG_READ_TIMEOUT;
    }
}

pub(crate) struct Pages {
    /// Holds the request for the next page, which `ahead` has a copy of.
    reader: PageReader,
    /// The next page, if it has been requested.
    ahead: JoinSet<(PageReader, Result<pb::RangeResponse, Fault>)>,
    /// The keys of the current page that have not been returned yet.
    page: vec::IntoIter<KeyValue>,
    has_values: bool,
    /// Applies to the pages that have yet to be requested.
    keys_only: bool,
    is_last: bool,
}

impl Pages {
    /// A `revision` of 0 uses the revision of the first page.
    pub(crate) fn new(client: Client, (key, range_end): (Bytes, Bytes), revision: i64, keys_only: bool) -> Self {
        let limit = first_limit(keys_only);
        let request = pb::RangeRequest { key, range_end, revision, keys_only, limit, ..Default::default() };
        let reader = PageReader { client: BoundedClient::new(client), request };
        Self {
            reader,
            ahead: JoinSet::new(),
            page: Vec::new().into_iter(),
            has_values: false,
            keys_only,
            is_last: false,
        }
    }

    /// Returns the revision being read, or 0 if not yet known.
    pub(crate) fn revision(&self) -> i64 {
        self.reader.request.revision
    }

    /// Whether the key that was last returned has its value and lease.
    pub(crate) fn has_values(&self) -> bool {
        self.has_values
    }

    /// Takes effect after the page that is already requested.
    pub(crate) fn set_keys_only(&mut self, keys_only: bool) {
        self.keys_only = keys_only;
    }

    /// Returns the next key in ascending order, or `None` at the end. `--command-timeout` applies to each page.
    pub(crate) async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        // The connection shares this thread, and must get on with the next page.
        coop::consume_budget().await;
        loop {
            if let Some(kv) = self.page.next() {
                return Ok(Some(kv));
            }
            if self.is_last {
                return Ok(None);
            }

            // Unboxed, this large future would be copied for every key.
            Box::pin(self.turn_page()).await?;
        }
    }

    async fn turn_page(&mut self) -> Result<(), Fault> {
        let response = self.receive().await?;
        self.has_values = !self.reader.request.keys_only;
        self.is_last = !response.more;
        self.reader.continue_after(&response, self.keys_only);
        self.page = response.kvs.into_iter();
        if !self.is_last {
            let mut reader = self.reader.clone();
            self.ahead.spawn_local(async move {
                let outcome = reader.read().await;
                (reader, outcome)
            });
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<pb::RangeResponse, Fault> {
        if let Some(Ok((reader, outcome))) = self.ahead.join_next().await {
            self.reader = reader;
            // A failure may be outdated, or be a timeout that passed while a pager blocked the output.
            if outcome.is_ok() {
                return outcome;
            }
        }
        self.reader.read().await
    }
}

#[derive(Clone)]
struct PageReader {
    client: BoundedClient,
    request: pb::RangeRequest,
}

impl PageReader {
    async fn read(&mut self) -> Result<pb::RangeResponse, Fault> {
        loop {
            let keys = self.request.limit as usize;
            match rpc!(*self.client.for_keys(keys), Repeat::Yes, KvClient.range, self.request.clone()) {
                Err(fault) if keys > 1 && is_oversized(&fault) => self.request.limit = shrunk(keys) as i64,
                outcome => return outcome,
            }
        }
    }

    fn continue_after(&mut self, page: &pb::RangeResponse, keys_only: bool) {
        let request = &mut self.request;
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
        if let Some(last) = page.kvs.last() {
            // Appending a zero byte gives the smallest key after `last`.
            request.key = last.key.iter().copied().chain([0]).collect();
        }
        request.limit = if keys_only == request.keys_only {
            next_limit(page.kvs.len(), bytes_of(&page.kvs)) as i64
        } else {
            first_limit(keys_only)
        };
        request.keys_only = keys_only;
    }
}

/// Reads single keys, many in each transaction.
pub(crate) struct Lookups {
    client: BoundedClient,
    /// The keys in the next transaction.
    limit: usize,
    /// Falls if the members allow fewer operations.
    max_limit: usize,
}

impl Lookups {
    pub(crate) fn new(client: Client) -> Self {
        Self { client: BoundedClient::new(client), limit: FIRST_PAGE_KEYS, max_limit: USUAL_OPERATIONS }
    }

    /// Reads at least the first of the `wanted` keys. Each must exist at the revision beside it.
    pub(crate) async fn read_first(
        &mut self,
        wanted: impl Iterator<Item = (Bytes, i64)>,
    ) -> Result<Vec<KeyValue>, Failure> {
        let request = |(key, revision)| pb::RangeRequest { key, revision, ..Default::default() };
        let mut requests: Vec<_> = wanted.take(self.limit).map(request).collect();
        let kvs = loop {
            let keys = requests.len();
            match self.read(&requests).await {
                Err(fault) if keys > 1 && fault.is(Kind::TooManyOps) => self.max_limit = keys / 2,
                // A member also limits the memory for a transaction's response.
                Err(fault) if keys > 1 && (is_oversized(&fault) || fault.has_code(Code::ResourceExhausted)) => {
                    self.limit = shrunk(keys);
                }
                outcome => break outcome?,
            }
            requests.truncate(self.limit.min(self.max_limit));
        };
        if kvs.len() != requests.len() {
            return Err(Failure::new(code::ERROR, "a key that the member listed is missing at the same revision"));
        }

        let bytes_at_limit = bytes_of(&kvs) * self.limit / kvs.len().max(1);
        self.limit = next_limit(self.limit, bytes_at_limit).min(self.max_limit);
        Ok(kvs)
    }

    async fn read(&mut self, requests: &[pb::RangeRequest]) -> Result<Vec<KeyValue>, Fault> {
        let client = self.client.for_keys(requests.len());
        // Unlike a transaction, this can return a value of any size.
        if let [request] = requests {
            return Ok(rpc!(*client, Repeat::Yes, KvClient.range, request.clone())?.kvs);
        }

        let operation = |request| pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request)) };
        let txn = pb::TxnRequest { success: requests.iter().cloned().map(operation).collect(), ..Default::default() };
        let responses = rpc!(*client, Repeat::Yes, KvClient.txn, txn)?.responses.into_iter();
        let found = responses.filter_map(|operation| match operation.response {
            Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        });
        Ok(found.collect())
    }
}

/// A request can limit only the number of keys, so the limit for responses bounds the bytes.
#[derive(Clone)]
struct BoundedClient {
    client: Client,
    /// The value of `--max-recv-bytes`.
    max_recv: usize,
}

impl BoundedClient {
    fn new(client: Client) -> Self {
        Self { max_recv: client.config.max_recv, client }
    }

    /// Returns the client for a request of so many `keys`.
    fn for_keys(&mut self, keys: usize) -> &mut Client {
        Arc::make_mut(&mut self.client.config).max_recv =
            if keys > 1 { self.max_recv.min(MAX_PAGE_BYTES) } else { self.max_recv };
        &mut self.client
    }
}

fn first_limit(keys_only: bool) -> i64 {
    (if keys_only { MAX_PAGE_KEYS } else { FIRST_PAGE_KEYS }) as i64
}

fn shrunk(keys: usize) -> usize {
    (keys / SHRINK_FACTOR).max(1)
}

fn bytes_of(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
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
