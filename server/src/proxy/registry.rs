//! Proxy discovery. Each proxy registers a leased key in the format of etcd's `naming` package.

use std::{rc::Rc, time::Duration};

use bytes::Bytes;
use conclave_api::Status;
use conclave_state::error::Error;
use conclave_wire::etcdserverpb as pb;
use http::HeaderMap;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{Proxy, caller::CallerKey};

/// Timeout for upstream requests (etcd's request timeout).
const TIMEOUT: Duration = Duration::from_secs(7);
/// Delay before retrying registration.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// `naming/endpoints/internal.Update`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct Entry {
    /// 0 means add.
    op: u8,
    addr: String,
    /// Nested JSON with the host name.
    metadata: Option<String>,
}

#[derive(Serialize, Deserialize, Default)]
struct EndpointMetadata {
    name: String,
}

/// This proxy's registration.
pub(super) struct Registry {
    prefix: String,
    key: Bytes,
    ttl: i64,
}

/// Returns the host name, or an empty string if it is unavailable.
fn host() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim_end().to_owned()
}

impl Registry {
    pub(super) fn new(prefix: String, ttl: i64, address: &str) -> Self {
        let key = format!("{prefix}/{address}").into();
        Self { prefix, key, ttl }
    }
}

impl Proxy {
    /// Returns the member list for clients, which consists of the proxies.
    pub(super) async fn members(&self) -> Result<Bytes, Status> {
        let mut members = match &self.registry {
            Some(registry) => self.registered(registry).await?,
            None => Vec::new(),
        };
        // Without registrations, this proxy lists only itself.
        if members.is_empty() {
            let client_ur_ls = vec![self.options.advertised.clone()];
            members.push(pb::Member { name: host(), client_ur_ls, ..Default::default() });
        }
        Ok(pb::MemberListResponse { members, ..Default::default() }.encode_to_vec().into())
    }

    async fn registered(&self, registry: &Registry) -> Result<Vec<pb::Member>, Status> {
        let mut key = Bytes::from(format!("{}/", registry.prefix));
        // `0` is the character after `/`, so the range covers all keys under the prefix.
        let mut range_end = Bytes::from(format!("{}0", registry.prefix));
        self.namespace.prefix_range(&mut key, &mut range_end);
        let request = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
        let reply: pb::RangeResponse = self.request_anonymously("/etcdserverpb.KV/Range", &request).await?;

        let member = |value: &Bytes| {
            let entry: Entry = serde_json::from_slice(value).ok()?;
            let metadata: EndpointMetadata = serde_json::from_str(entry.metadata.as_deref()?).ok()?;
            Some(pb::Member { name: metadata.name, client_ur_ls: vec![entry.addr], ..Default::default() })
        };
        Ok(reply.kvs.iter().filter_map(|kv| member(&kv.value)).collect())
    }

    /// Sends a request without credentials, as etcd's proxy does.
    async fn request_anonymously<M: Message + Default>(&self, path: &str, request: &impl Message) -> Result<M, Status> {
        let message = request.encode_to_vec().into();
        let no_headers = HeaderMap::new();
        let requesting = self.send_request(path, &no_headers, message, self.upstream.own_account());
        conclave_api::decode(timeout(TIMEOUT, requesting).await.unwrap_or_else(|_| Err(Error::Timeout.into()))?)
    }

    /// Keeps this proxy registered while it runs.
    pub async fn register(self: Rc<Self>) {
        let Some(registry) = &self.registry else { return };
        loop {
            if let Err(status) = self.keep_registered(registry).await {
                tracing::warn!(target: "conclave", error = %status.text, "cannot register this proxy; retrying");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Registers the proxy and renews its lease. Returns `Ok` once the lease has expired, or the stream for renewals is
    /// broken or full. The caller then registers again.
    async fn keep_registered(&self, registry: &Registry) -> Result<(), Status> {
        let grant = pb::LeaseGrantRequest { ttl: registry.ttl, id: 0 };
        let pb::LeaseGrantResponse { id, ttl, .. } =
            self.request_anonymously("/etcdserverpb.Lease/LeaseGrant", &grant).await?;

        let metadata = serde_json::to_string(&EndpointMetadata { name: host() }).expect("a string serializes to JSON");
        let entry = Entry { op: 0, addr: self.options.advertised.clone(), metadata: Some(metadata) };
        let mut put = pb::PutRequest { key: registry.key.clone(), lease: id, ..Default::default() };
        put.value = serde_json::to_vec(&entry).expect("strings serialize to JSON").into();
        self.namespace.prefix_put(&mut put);
        let _: pb::PutResponse = self.request_anonymously("/etcdserverpb.KV/Put", &put).await?;
        tracing::info!(target: "conclave", addr = self.options.advertised, lease_ttl = ttl, "registered session with lease");

        let renewals = self.renewals.stream_for(&CallerKey::default());
        let renew_interval = Duration::from_secs(ttl.max(1).unsigned_abs()) / 3;
        loop {
            sleep(renew_interval).await;
            let Some(response) = renewals.renew(id) else { return Ok(()) };
            let renewed = response.await.ok().and_then(|response| pb::LeaseKeepAliveResponse::decode(response).ok());
            // A member reports an expired lease with a TTL of 0.
            if renewed.is_none_or(|renewed| renewed.ttl <= 0) {
                return Ok(());
            }
        }
    }
}
