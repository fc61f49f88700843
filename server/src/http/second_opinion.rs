//! `/members/probe` on the peer port: lets the leader ask another member to repeat a health check.
//!
//! The leader runs the health checks of the instances in the service registry. A check may fail only because of the
//! leader's own network, so the registry can ask other members for a second opinion. On the leader, [`PeerProber`]
//! sends a [`Question`], which names a stored check. On the other member, [`serve`] runs that check once and returns
//! the result, an [`Opinion`].
//!
//! A query starts with the IDs of the cluster and of the intended member, in case the address now belongs to another.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_registry::{Opinion, PeerClient, Question, Registry};
use conclave_state::members::Member;
use conclave_storage::types::ClusterId;
use http::{Response, StatusCode};

use super::{member_status::query_for, plain, reply};
use crate::peer::PeerPages;

pub(super) const PATH: &str = "/members/probe";

pub(super) async fn serve(handle: &Handle, registry: &Registry, query: &str) -> Response<Bytes> {
    let status = handle.status();
    let Some(query) = query.strip_prefix(&format!("{}&", query_for(status.cluster, status.member))) else {
        return plain(StatusCode::MISDIRECTED_REQUEST, "a different member responded\n");
    };
    let Some(question) = parse_question(query) else {
        return plain(StatusCode::BAD_REQUEST, "key, check and revision are required\n");
    };
    let opinion = registry.answer(handle, &question).await;
    reply(StatusCode::OK, "application/json", serde_json::json!(opinion).to_string())
}

fn parse_question(query: &str) -> Option<Question> {
    let value =
        |wanted: &str| Some(form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == wanted)?.1.into_owned());
    Some(Question { key: value("key")?, check: value("check")?, revision: value("revision")?.parse().ok()? })
}

/// Asks other members on their peer ports.
pub struct PeerProber(pub Arc<PeerPages>);

impl PeerClient for PeerProber {
    fn ask(&self, cluster: ClusterId, member: Member, question: Question) -> Pin<Box<dyn Future<Output = Opinion>>> {
        let query = form_urlencoded::Serializer::new(query_for(cluster, member.id))
            .append_pair("key", &question.key)
            .append_pair("check", &question.check)
            .append_pair("revision", &question.revision.to_string())
            .finish();
        let pages = Arc::clone(&self.0);
        Box::pin(async move {
            for url in &member.peer_urls {
                let response = pages.http_get(member.id, url, &format!("{PATH}?{query}")).await;
                if let Some(opinion) = response.ok().as_deref().and_then(parse_opinion) {
                    return opinion;
                }
            }
            Opinion::Unknown
        })
    }
}

fn parse_opinion(response: &[u8]) -> Option<Opinion> {
    let (_, body) = str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    serde_json::from_str(body).ok()
}
