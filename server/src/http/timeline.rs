//! Serves `/members/timeline`, from which another member fills the gaps in its own journal. A request without a name
//! asks only for the revision of a time.
//!
//! The page has names and addresses that only root may see, and needs no secret to ask for. So the caller must prove
//! that it is a member even while authentication is off, when the client port may still need a certificate.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::admin::v1::TimelineRequest;
use http::{HeaderMap, Response, StatusCode};
use prost::Message;

use super::{Shared, member_status::query_for, not_found, plain, reply};

pub(super) const PATH: &str = "/members/timeline";
/// With its gaps, a story must fit into what `PeerPages::http_get` reads.
const MAX_HOLDS_BYTES: usize = 224 << 10;

pub(super) fn path_for(cluster: ClusterId, member: MemberId, request: &TimelineRequest) -> String {
    format!("{PATH}?{}&request={}", query_for(cluster, member), BASE64.encode(request.encode_to_vec()))
}

pub(super) async fn serve(handle: &Handle, shared: &Shared, headers: &HeaderMap, query: &str) -> Response<Bytes> {
    if !shared.peer_pages.is_from_member(headers).await {
        return plain(StatusCode::FORBIDDEN, "only members may use this page\n");
    }
    let Some(journal) = shared.journal.clone() else { return not_found() };
    let (query, request) = query.split_once("&request=").unwrap_or((query, ""));
    let status = handle.status();
    if query != query_for(status.cluster, status.member) {
        return plain(StatusCode::MISDIRECTED_REQUEST, "a different member responded\n");
    }
    let Some(request) = BASE64.decode(request).ok().and_then(|bytes| TimelineRequest::decode(&bytes[..]).ok()) else {
        return plain(StatusCode::BAD_REQUEST, "request must be a TimelineRequest in base64\n");
    };

    let turn = journal.turn().await;
    let store = handle.read_view();
    let story = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let is_for_time = request.name.is_empty();
        let story =
            if is_for_time { journal.revision_at(&store, request.at_ms) } else { journal.story(&store, &request) };
        story.map(|story| story.encode_within(MAX_HOLDS_BYTES))
    });
    match story.await {
        Ok(Ok(story)) => reply(StatusCode::OK, "application/x-protobuf", story),
        _ => plain(StatusCode::SERVICE_UNAVAILABLE, "this member cannot tell that timeline\n"),
    }
}
