//! Key-value operations: convenience methods and raw etcd requests.

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse,
    },
    mvccpb::KeyValue,
};

use crate::{Client, Error, Session, call::Repeat, store::until_lost};

/// Keys per page of a listing.
const PAGE: i64 = 1_000;

/// Copies a borrowed key or value, for any method that takes `impl Into<Bytes>`.
///
/// ```no_run
/// # use conclave_client::{Client, Error, copied};
/// # async fn run(client: &Client, key: &str) -> Result<(), Error> {
/// client.get(copied(key)).await?;
/// # Ok(()) }
/// ```
#[must_use]
pub fn copied(borrowed: &(impl AsRef<[u8]> + ?Sized)) -> Bytes {
    Bytes::copy_from_slice(borrowed.as_ref())
}

/// A key or key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub(crate) key: Bytes,
    /// As in requests: empty for one key, a zero byte for all that follow.
    pub(crate) end: Bytes,
}

impl Keys {
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// Selects all keys with `prefix`. An empty prefix selects every key.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        /// As a start, the lowest valid key. As an end, no upper bound.
        const UNBOUNDED: &[u8] = &[0];
        let key: Bytes = prefix.into();
        // The first key after the prefix: increment the last byte that can be incremented, and drop the rest.
        let end = match key.iter().rposition(|byte| *byte < u8::MAX) {
            Some(last) => key[..last].iter().copied().chain([key[last] + 1]).collect(),
            None => Bytes::from_static(UNBOUNDED),
        };
        Self { key: if key.is_empty() { Bytes::from_static(UNBOUNDED) } else { key }, end }
    }

    /// Selects keys from `first` (inclusive) to `last` (exclusive).
    pub fn between(first: impl Into<Bytes>, last: impl Into<Bytes>) -> Self {
        Self { key: first.into(), end: last.into() }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => self.key == key,
            end => self.key <= key && (end == [0] || key < end),
        }
    }
}

/// A consistent view of keys and values at one revision.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    pub kvs: Vec<KeyValue>,
    pub revision: i64,
}

impl Client {
    /// Reads a key. The read is linearizable. Pass a borrowed key through [`copied`].
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let response = self.range(RangeRequest { key: key.into(), ..Default::default() }).await?;
        Ok(response.kvs.into_iter().next())
    }

    /// Reads a range in key order, with one request per 1,000 keys.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision is compacted during the listing, or any request error.
    pub async fn list(&self, keys: &Keys) -> Result<Listing, Error> {
        self.list_within(keys, usize::MAX).await
    }

    /// Like `list`, but fails if the result exceeds `max_bytes`.
    pub(crate) async fn list_within(&self, keys: &Keys, max_bytes: usize) -> Result<Listing, Error> {
        self.list_with_cluster_id(keys, max_bytes).await.map(|(listing, _)| listing)
    }

    /// Like [`Self::list_within`], but also returns the ID of the cluster that has answered.
    pub(crate) async fn list_with_cluster_id(&self, keys: &Keys, max_bytes: usize) -> Result<(Listing, u64), Error> {
        let mut listing = Listing::default();
        let mut bytes = 0;
        let mut request =
            RangeRequest { key: keys.key.clone(), range_end: keys.end.clone(), limit: PAGE, ..Default::default() };
        loop {
            let page = self.range(request.clone()).await?;
            bytes += page.kvs.iter().map(size).sum::<usize>();
            if bytes > max_bytes {
                return Err(Error::TooLarge { max_bytes });
            }
            let header = page.header.unwrap_or_default();
            if listing.revision == 0 {
                // Later pages are read at the revision of the first.
                listing.revision = header.revision;
                request.revision = listing.revision;
            }
            listing.kvs.extend(page.kvs);

            let Some(last) = listing.kvs.last().filter(|_| page.more) else { return Ok((listing, header.cluster_id)) };
            // Appending a zero byte gives the next possible key.
            request.key = last.key.iter().copied().chain([0]).collect();
        }
    }

    /// Writes a key and returns the revision.
    ///
    /// # Errors
    /// [`Error::Unknown`] if a response is lost and the server does not deduplicate requests, or any request error.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Error> {
        self.put_request(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await
    }

    /// Writes a key that is deleted when the session ends.
    ///
    /// # Errors
    /// [`Error::SessionLost`]; otherwise the same as [`Client::put`].
    pub async fn put_in(
        &self,
        session: &Session,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<i64, Error> {
        let request = PutRequest { key: key.into(), value: value.into(), lease: session.id(), ..Default::default() };
        self.put_request(request).await
    }

    async fn put_request(&self, request: PutRequest) -> Result<i64, Error> {
        let response: PutResponse = self.call("/etcdserverpb.KV/Put", Repeat::IfDeduplicated, request).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Deletes keys and returns how many were deleted.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub async fn delete(&self, keys: &Keys) -> Result<i64, Error> {
        let request = DeleteRangeRequest { key: keys.key.clone(), range_end: keys.end.clone(), ..Default::default() };
        let response: DeleteRangeResponse =
            self.call("/etcdserverpb.KV/DeleteRange", Repeat::IfDeduplicated, request).await?;
        Ok(response.deleted)
    }

    /// Completes when the key that was created at `create_revision` no longer exists. Keeps watching through outages.
    pub async fn deleted(&self, key: impl Into<Bytes>, create_revision: i64) {
        until_lost(self, key.into(), |kv| kv.create_revision == create_revision).await;
    }

    /// Sends a raw range request.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the requested revision was compacted, or any request error.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", Repeat::Yes, request).await
    }

    /// Executes a conditional transaction atomically.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.call("/etcdserverpb.KV/Txn", Repeat::IfDeduplicated, request).await
    }
}

pub(crate) fn size(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

#[cfg(test)]
mod tests {
    use super::Keys;

    #[test]
    fn prefixes_convert_to_ranges() {
        for (prefix, key, end) in [
            (&b"a/"[..], &b"a/"[..], &b"a0"[..]),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            assert_eq!(Keys::prefix(prefix), Keys::between(key, end));
        }
    }
}
