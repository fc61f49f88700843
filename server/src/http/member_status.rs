//! Lets one member collect what the web console shows about the others.
//!
//! A browser often reaches only one member. That member's [`StatusProbe`] fetches two pages from the peer port of each
//! other member, and this module serves them there too:
//!
//! - `/members/status`: the member's status, version, clock and main metrics.
//! - `/members/lockclients`: the member's clients that hold or wait for given locks.
//!
//! A handover reaches those clients through a third page, which [`leave`] serves.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use conclave_api::{LockKeyId, LockQuery, MemberProbe, ProbeError, Probed};
use conclave_node::handle::Handle;
use conclave_state::members::Member;
use conclave_storage::types::{ClusterId, LeaseId, MemberId, Revision};
use conclave_timeline::Story;
use conclave_wire::conclave::admin::v1::{LockClient, LockClients, MemberSample, TimelineRequest};
use http::{HeaderMap, Response, StatusCode};
use prost::Message;

use super::{Shared, leave, metrics, not_found, plain, reply, timeline};

pub(super) const PATH: &str = "/members/status";
pub(super) const LOCK_CLIENTS_PATH: &str = "/members/lockclients";

/// Like the peer handshake, a request must name the cluster and the member.
pub(super) fn query_for(cluster: ClusterId, member: MemberId) -> String {
    format!("cluster={:x}&member={:x}", cluster.0, member.0)
}

pub(super) async fn serve(handle: &Handle, shared: &Shared, headers: &HeaderMap, query: &str) -> Response<Bytes> {
    // Refusals name services and their addresses. While authentication is off, any caller gets the rest of this page.
    let may_see_refusals = !shared.admission.refusals.is_empty() && shared.peer_pages.is_from_member(headers).await;
    respond(handle, shared, query, || {
        let mut sample = local_sample(handle, shared);
        sample.refused_registrations.take_if(|known| !may_see_refusals && !known.refused.is_empty());
        sample
    })
}

/// Describes this member's clients that use the given lock keys.
///
/// The caller must know each key's lease ID, and learning that takes permission to read the key.
pub(super) fn serve_lock_clients(handle: &Handle, shared: &Shared, query: &str) -> Response<Bytes> {
    answer(handle, shared, LockQuery::Find, query)
}

/// The URL's `query` names each key as `LEASE.TOKEN`: its lease ID and its fencing token, which is a revision.
pub(super) fn answer(handle: &Handle, shared: &Shared, lock_query: LockQuery, query: &str) -> Response<Bytes> {
    let (query, keys) = query.split_once("&keys=").unwrap_or((query, ""));
    let parse_key = |key: &str| {
        let (lease, token) = key.split_once('.')?;
        Some((LeaseId(lease.parse().ok()?), Revision(token.parse().ok()?)))
    };
    let Some(keys) = keys.split_terminator(',').map(parse_key).collect::<Option<Vec<_>>>() else {
        return plain(StatusCode::BAD_REQUEST, "keys must be a list of LEASE.REVISION\n");
    };
    respond(handle, shared, query, || LockClients { clients: shared.lock_clients.answer(lock_query, &keys) })
}

/// Responds with `body` if status sharing is enabled and `query` names this member.
fn respond<M: Message>(handle: &Handle, shared: &Shared, query: &str, body: impl FnOnce() -> M) -> Response<Bytes> {
    let status = handle.status();
    if !shared.shares_status {
        not_found()
    } else if query == query_for(status.cluster, status.member) {
        reply(StatusCode::OK, "application/x-protobuf", body().encode_to_vec())
    } else {
        plain(StatusCode::MISDIRECTED_REQUEST, "a different member responded\n")
    }
}

fn local_sample(handle: &Handle, shared: &Shared) -> MemberSample {
    MemberSample {
        status: Some(conclave_api::member_status(handle, shared.quota_bytes)),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        time_ms: chrono::Utc::now().timestamp_millis(),
        metrics: metrics::render_summary(handle, shared),
        due_index: handle.due_index().0,
        draining: handle.is_draining(),
        anonymous_access: shared.admission.anonymous_access(&handle.read_view()),
        refused_registrations: Some(shared.admission.refusals.report(shared.registry.catalog().ok())),
    }
}

/// Reads this member's status directly, and the others' from their peer ports.
pub struct StatusProbe {
    pub shared: Arc<Shared>,
}

impl MemberProbe for StatusProbe {
    fn sample<'a>(&'a self, handle: &'a Handle, member: &'a Member) -> Pin<Box<dyn Future<Output = Probed> + 'a>> {
        Box::pin(async move {
            let local = handle.status();
            if member.id == local.member {
                return Ok(Some(local_sample(handle, &self.shared)));
            }
            let path = format!("{PATH}?{}", query_for(local.cluster, member.id));
            self.request(http::Method::GET, member, &path).await.map_err(ProbeError::new)
        })
    }

    fn lock_clients<'a>(
        &'a self,
        handle: &'a Handle,
        member: &'a Member,
        lock_query: LockQuery,
        keys: &'a [LockKeyId],
    ) -> Pin<Box<dyn Future<Output = Vec<LockClient>> + 'a>> {
        Box::pin(async move {
            let keys: Vec<_> = keys.iter().map(|(lease, token)| format!("{}.{}", lease.0, token.0)).collect();
            let query = format!("{}&keys={}", query_for(handle.status().cluster, member.id), keys.join(","));
            let (method, path) = match lock_query {
                LockQuery::Find => (http::Method::GET, format!("{LOCK_CLIENTS_PATH}?{query}")),
                LockQuery::AskToLeave(state) => (http::Method::POST, leave::path_for(&query, state)),
            };
            match self.request::<LockClients>(method, member, &path).await {
                Ok(Some(response)) => response.clients,
                Ok(None) | Err(_) => Vec::new(),
            }
        })
    }

    fn timeline<'a>(
        &'a self,
        handle: &'a Handle,
        member: &'a Member,
        request: &'a TimelineRequest,
    ) -> Pin<Box<dyn Future<Output = Option<Story>> + 'a>> {
        let path = timeline::path_for(handle.status().cluster, member.id, request);
        Box::pin(async move { self.request(http::Method::GET, member, &path).await.ok()? })
    }
}

impl StatusProbe {
    /// Returns `None` if the member does not serve the page.
    async fn request<M: Message + Default>(
        &self,
        method: http::Method,
        member: &Member,
        path: &str,
    ) -> Result<Option<M>, String> {
        let mut last_error = "the member has no address".to_owned();
        for url in &member.peer_urls {
            let response = self.shared.peer_pages.request(&method, member.id, url, path).await;
            match response.and_then(|response| parse(&response)) {
                Ok(body) => return Ok(body),
                Err(error) => last_error = format!("peer URL {url}: {error}"),
            }
        }
        Err(last_error)
    }
}

fn parse<M: Message + Default>(response: &[u8]) -> Result<Option<M>, String> {
    let head_bytes = response.windows(4).position(|part| part == b"\r\n\r\n").ok_or("no HTTP response")?;
    let body = &response[head_bytes + 4..];
    match response.get(.."HTTP/1.1 200".len()) {
        Some(b"HTTP/1.1 200") => M::decode(body).map(Some).map_err(|error| error.to_string()),
        Some(b"HTTP/1.1 404") => Ok(None),
        Some(b"HTTP/1.1 421") => Err("a different member responded".to_owned()),
        _ => Err("unexpected HTTP status".to_owned()),
    }
}
