//! Registry discovery: each member registers under a token in another cluster, and waits until the expected number have
//! done so. Keys and values are compatible with etcd's discovery.
//!
//! The *registry* here is that other cluster. It is unrelated to Conclave's service registry.

use std::{collections::BTreeMap, time::Duration};

use conclave_net::{initial_cluster::named_members, url::Endpoint};
use conclave_state::members::member_id;
use conclave_wire::etcdserverpb as pb;

use super::call::{Service, call};
use crate::config::{Config, Registry};

/// The poll interval, and the initial retry delay, which doubles with each failure.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_DOUBLINGS: u32 = 8;

/// The key and value of each registered member, in order of registration. A value has the form `name=URL,name=URL`.
struct Registered(Vec<(String, String)>);

/// Registers this member, waits until the cluster is complete, and returns the members' peer URLs by name.
pub(super) async fn members(config: &Config, registry: &Registry) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    let prefix = format!("/_etcd/registry/{}", registry.token);
    let urls: Vec<String> = config.advertise_peer.iter().map(Endpoint::to_string).collect();
    let own_key = format!("{prefix}/members/{:x}", member_id(&urls, &registry.token).0);
    let own_entries: Vec<String> = urls.iter().map(|url| format!("{}={url}", config.name)).collect();

    let service = Service::new(registry)?;
    let auth_token = authenticate(registry, &service).await?;
    let client = RegistryClient { service, auth_token };
    let size = client.size(&format!("{prefix}/_config/size")).await?;

    let members_prefix = format!("{prefix}/members");
    client.registered(&members_prefix).await.check_capacity_for(&own_key, size)?;
    let put = pb::PutRequest {
        key: own_key.clone().into(),
        value: own_entries.join(",").into(),
        ..pb::PutRequest::default()
    };
    let _: pb::PutResponse = client.retry("/etcdserverpb.KV/Put", &put).await;
    tracing::info!(key = own_key, "register member itself successfully");

    let mut logged_count = 0;
    loop {
        let registered = client.registered(&members_prefix).await;
        // Check again: other members may have registered between the first check and the put.
        registered.check_capacity_for(&own_key, size)?;
        if registered.0.len() >= size {
            let all: Vec<_> = registered.0.into_iter().take(size).map(|(_, value)| value).collect();
            tracing::info!(cluster = all.join(","), "discovery joined cluster successfully");
            return Ok(named_members(&all.join(","))?);
        }
        if logged_count != registered.0.len() {
            logged_count = registered.0.len();
            tracing::info!(cluster_size = size, found_peers = logged_count, "waiting for peers from discovery service");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn authenticate(registry: &Registry, service: &Service<'_>) -> Result<String, String> {
    if registry.user.is_empty() {
        return Ok(String::new());
    }
    let name = registry.user.clone();
    let password = registry.password.clone();
    let request = pb::AuthenticateRequest { name, password };
    let reply: pb::AuthenticateResponse = call(service, "", "/etcdserverpb.Auth/Authenticate", &request).await?;
    Ok(reply.token)
}

impl Registered {
    /// Fails if `size` other members registered first.
    fn check_capacity_for(&self, own_key: &str, size: usize) -> Result<(), String> {
        let ahead = self.0.iter().take_while(|(key, _)| key != own_key).count();
        if ahead >= size { Err("discovery: cluster is full".to_owned()) } else { Ok(()) }
    }
}

struct RegistryClient<'a> {
    service: Service<'a>,
    auth_token: String,
}

impl RegistryClient<'_> {
    /// Retries indefinitely, as etcd does, because members and the registry may start together.
    async fn retry<Reply: prost::Message + Default + 'static>(
        &self,
        path: &str,
        request: &(impl prost::Message + Clone + 'static),
    ) -> Reply {
        let mut failures = 0;
        loop {
            match call(&self.service, &self.auth_token, path, request).await {
                Ok(reply) => return reply,
                Err(reason) => {
                    tracing::warn!(reason, "retry connecting to discovery service");
                    tokio::time::sleep(POLL_INTERVAL * 2_u32.pow(failures)).await;
                    failures = (failures + 1).min(MAX_DOUBLINGS);
                }
            }
        }
    }

    async fn range(&self, key: &str, range_end: Vec<u8>) -> Vec<conclave_wire::mvccpb::KeyValue> {
        let request =
            pb::RangeRequest { key: key.to_owned().into(), range_end: range_end.into(), ..pb::RangeRequest::default() };
        self.retry::<pb::RangeResponse>("/etcdserverpb.KV/Range", &request).await.kvs
    }

    async fn size(&self, key: &str) -> Result<usize, String> {
        let found = self.range(key, Vec::new()).await;
        let size = found.first().ok_or("discovery: size key not found")?;
        let text = std::str::from_utf8(&size.value).ok();
        let size = text.and_then(|text| text.parse().ok()).filter(|size| *size > 0);
        size.ok_or_else(|| "discovery: size key is bad".to_owned())
    }

    /// Reads the registered members. Keys whose value is not a valid `name=URL` list are ignored.
    async fn registered(&self, prefix: &str) -> Registered {
        // Read all keys under the prefix: `0` is the character after `/`.
        let mut found = self.range(&format!("{prefix}/"), format!("{prefix}0").into_bytes()).await;
        found.sort_by_key(|kv| kv.create_revision);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let all = found.iter().map(|kv| (text(&kv.key), text(&kv.value)));
        Registered(all.filter(|(_, value)| named_members(value).is_ok()).collect())
    }
}
