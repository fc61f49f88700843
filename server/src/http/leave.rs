//! Serves `/members/leave`, through which another member asks this one's lock clients to leave their queue.
//!
//! The page stops programs. So the caller must prove that it is a member even while authentication is off, when the
//! client port may still need a certificate.

use bytes::Bytes;
use conclave_api::LockQuery;
use conclave_node::handle::Handle;
use conclave_wire::conclave::v1::lock_event::State;
use http::{HeaderMap, Response, StatusCode};

use super::{Shared, member_status, plain};

pub(super) const PATH: &str = "/members/leave";

/// `query` names the member and the keys, as for `/members/lockclients`.
pub(super) fn path_for(query: &str, state: State) -> String {
    format!("{PATH}?{query}&state={}", state.as_str_name())
}

pub(super) async fn serve(handle: &Handle, shared: &Shared, headers: &HeaderMap, query: &str) -> Response<Bytes> {
    if !shared.peer_pages.is_from_member(headers).await {
        return plain(StatusCode::FORBIDDEN, "only members may use this page\n");
    }
    let (query, state) = query.split_once("&state=").unwrap_or((query, ""));
    let Some(state @ (State::Waiting | State::Held)) = State::from_str_name(state) else {
        return plain(StatusCode::BAD_REQUEST, "state must be WAITING or HELD\n");
    };
    member_status::answer(handle, shared, LockQuery::AskToLeave(state), query)
}
