//! `/members/status` on the peer port, and its client. A browser often reaches only one member, which collects the others' status.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use conclave_api::{MemberProbe, Probed};
use conclave_net::tls::Dialer;
use conclave_node::handle::Handle;
use conclave_state::members::Member;
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::admin::v1::MemberSample;
use http::{Response, StatusCode};
use prost::Message;

use super::{Shared, metrics, not_found, plain, reply};
use crate::peer::http_get;

pub(super) const PATH: &str = "/members/status";

/// Like the peer handshake, a request must name the cluster and the member.
fn query_for(cluster: ClusterId, member: MemberId) -> String {
    format!("cluster={:x}&member={:x}", cluster.0, member.0)
}

pub(super) fn serve(handle: &Handle, shared: &Shared, query: &str) -> Response<Bytes> {
    let status = handle.status();
    if !shared.shares_status {
        not_found()
    } else if query == query_for(status.cluster, status.member) {
        reply(StatusCode::OK, "application/x-protobuf", local_sample(handle, shared).encode_to_vec())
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
    }
}

/// Reads this member's status directly, and the others' from their peer ports.
pub struct StatusProbe {
    pub shared: Arc<Shared>,
    pub dialer: Arc<Dialer>,
}

impl MemberProbe for StatusProbe {
    fn sample<'a>(&'a self, handle: &'a Handle, member: &'a Member) -> Pin<Box<dyn Future<Output = Probed> + 'a>> {
        Box::pin(async move {
            let local = handle.status();
            if member.id == local.member {
                return Ok(Some(local_sample(handle, &self.shared)));
            }
            let path = format!("{PATH}?{}", query_for(local.cluster, member.id));
            let mut last = "the member has no address".to_owned();
            for url in &member.peer_urls {
                match http_get(&self.dialer, url, &path).await.and_then(|response| parse(&response)) {
                    Ok(sample) => return Ok(sample),
                    Err(error) => last = format!("peer URL {url}: {error}"),
                }
            }
            Err(last)
        })
    }
}

fn parse(response: &[u8]) -> Probed {
    let head_bytes = response.windows(4).position(|part| part == b"\r\n\r\n").ok_or("no HTTP response")?;
    let body = &response[head_bytes + 4..];
    match response.get(.."HTTP/1.1 200".len()) {
        Some(b"HTTP/1.1 200") => MemberSample::decode(body).map(Some).map_err(|error| error.to_string()),
        Some(b"HTTP/1.1 404") => Ok(None),
        Some(b"HTTP/1.1 421") => Err("a different member responded".to_owned()),
        _ => Err("unexpected HTTP status".to_owned()),
    }
}
