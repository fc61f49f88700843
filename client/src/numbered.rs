//! Sequential keys, with a suffix assigned by the server.

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::{PutNumberedRequest, PutNumberedResponse},
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::CompareResult,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
};
use tonic::Code;

use crate::{Client, Error, Session, call::Repeat, txn};

impl Client {
    /// Creates a key from `prefix` and a unique 20-digit number. Later keys sort after earlier ones. With a session,
    /// the key is deleted when it ends.
    ///
    /// On etcd, this costs a read and a write, or more under contention.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub async fn put_numbered(
        &self,
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
        session: Option<&Session>,
    ) -> Result<Bytes, Error> {
        let lease = session.map_or(0, Session::id);
        let request = PutNumberedRequest { prefix: prefix.into(), value: value.into(), lease };
        let path = "/conclave.v1.KV/PutNumbered";
        match self.call::<_, PutNumberedResponse>(path, Repeat::IfDeduplicated, request.clone()).await {
            Ok(response) => Ok(response.key),
            Err(Error::Refused { code: Code::Unimplemented, .. }) => self.etcd_fallback(request).await,
            Err(error) => Err(error),
        }
    }

    /// Fallback for etcd. Also derives numbers from revisions, so both methods can be mixed.
    async fn etcd_fallback(&self, request: PutNumberedRequest) -> Result<Bytes, Error> {
        let PutNumberedRequest { prefix, value, lease } = request;
        let numbered = |number: i64| Bytes::from([&prefix[..], format!("{number:020}").as_bytes()].concat());
        // `:` follows the digits in ASCII.
        let end = Bytes::from([&prefix[..], b":"].concat());
        loop {
            // The new number must exceed both the store's revision and the highest number in use.
            let last = RangeRequest {
                key: numbered(0),
                range_end: end.clone(),
                limit: 1,
                keys_only: true,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Key.into(),
                ..Default::default()
            };
            let found = self.range(last).await?;
            let highest =
                found.kvs.first().and_then(|kv| std::str::from_utf8(&kv.key[prefix.len()..]).ok()?.parse().ok());
            let key = numbered(found.header.unwrap_or_default().revision.max(highest.unwrap_or(0)) + 1);

            // Retry if another client has created this key or a later one meanwhile.
            let is_highest = Compare { range_end: end.clone(), ..txn::created(&key, CompareResult::Equal, 0) };
            let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
            let put = RequestOp { request: Some(Request::RequestPut(put)) };
            if self
                .txn(TxnRequest { compare: vec![is_highest], success: vec![put], failure: Vec::new() })
                .await?
                .succeeded
            {
                return Ok(key);
            }
        }
    }
}
