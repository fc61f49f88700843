//! A new member's join request and its response: one connection, one hello each way.
//!
//! A member asks twice. The first request looks up its ID by its peer URLs. The second carries a *claim*: that ID, and
//! the incarnation that identifies its new data directory. On the wire, 0 stands for an absent ID or incarnation.
//!
//! A guarded cluster (`node::peers::guard`) challenges the caller at its peer URL. If that fails, it accepts no claim, and its
//! response lists no members.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_net::tls::Dialer;
use conclave_node::{
    peers::{
        handshake::{self, Rejection},
        pass::{PassKey, Route},
    },
    startup::join::{JoinGrant, JoinRequest, JoinResponse},
};
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_state::state::LEVEL;
use conclave_storage::types::{ClusterId, LogIndex, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use tokio::{
    sync::{mpsc, watch},
    task::LocalSet,
};

use super::{
    MAX_UNAUTHENTICATED, accept,
    challenge::SocketChallenger,
    dial,
    listener::{self, PeerPort},
    start::{HELLO_OR_JOIN_TIMEOUT, PeerContext},
};

/// The responder's usual wait for a leader, plus a margin for the network.
const RESPONSE_TIMEOUT: Duration = HELLO_OR_JOIN_TIMEOUT.saturating_add(Duration::from_secs(2));

/// A member's reply to a join request.
struct Reply {
    cluster: ClusterId,
    response: JoinResponse,
    /// The cluster is guarded, and did not confirm the caller.
    is_unproven: bool,
}

/// Sends a join request without proof to the member at `url`. A guarded cluster treats it as a lookup, and lists no
/// members.
///
/// # Errors
/// Returns the reason why no response was obtained.
pub async fn request_join(tls: &Dialer, url: &str, request: &JoinRequest) -> Result<(ClusterId, JoinResponse), String> {
    let reply = send(tls, url, request, Bytes::new()).await?;
    Ok((reply.cluster, reply.response))
}

/// Sends a join request to the member at `url`, and meanwhile answers its challenge on `listeners`.
///
/// # Errors
/// Returns the reason why no response was obtained.
pub async fn request_join_with_proof(
    listeners: &[PeerPort],
    tls: &Dialer,
    url: &str,
    request: &JoinRequest,
) -> Result<(ClusterId, JoinResponse), String> {
    let mut copies = Vec::new();
    for (socket, acceptor) in listeners {
        copies
            .push((socket.try_clone().map_err(|error| format!("cannot listen for peers: {error}"))?, acceptor.clone()));
    }

    let key = PassKey::new(rand::random());
    let pass = key.issue(Route::JOIN);
    let tasks = LocalSet::new();
    // The listener is never told to stop. It ends when `tasks` is dropped.
    let (_stop, stopped) = watch::channel(false);
    let (to_challenges, arrived) = mpsc::channel(MAX_UNAUTHENTICATED);
    tasks.spawn_local(listener::run(copies, to_challenges, Arc::default(), stopped));
    tasks.spawn_local(accept::serve_challenges(key, arrived));
    let reply = tasks.run_until(send(tls, url, request, pass)).await?;

    if reply.is_unproven && matches!(reply.response, JoinResponse::Expected { .. }) {
        return Err(format!("{url} cannot reach this member at {}", request.peer_urls.join(",")));
    }
    Ok((reply.cluster, reply.response))
}

async fn send(tls: &Dialer, url: &str, request: &JoinRequest, pass: Bytes) -> Result<Reply, String> {
    let (member, incarnation) = request.claim.unwrap_or((MemberId(0), 0));
    let hello = pb::Hello {
        protocol: PROTOCOL,
        level: LEVEL,
        purpose: pb::Purpose::Join.into(),
        join: Some(pb::JoinAsk { peer_urls: request.peer_urls.clone(), member: member.0, incarnation }),
        pass,
        ..pb::Hello::default()
    };
    let reply = dial::ask(tls, url, &hello, RESPONSE_TIMEOUT).await?;

    // The hello named no sender, so the reply is not addressed to a member ID.
    let local_id = MemberId(0);
    let (peer, rejected) = handshake::read_reply(&reply, local_id);
    if let Some(rejection) = rejected.filter(|rejection| *rejection != Rejection::Unproven) {
        return Err(format!("{url} rejected the request: {}", rejection.text()));
    }
    handshake::check_program(peer.protocol, peer.level)
        .map_err(|rejection| format!("cannot join through {url}: {}", rejection.text()))?;

    let response = reply.join.map_or(JoinResponse::Unavailable, response_from_proto);
    Ok(Reply { cluster: peer.cluster, response, is_unproven: rejected.is_some() })
}

/// Builds the reply to a join request.
pub(super) async fn answer(context: &PeerContext, hello: pb::Hello) -> pb::HelloReply {
    let program = handshake::check_program(hello.protocol, hello.level);
    let request = hello.join.and_then(request_from_proto);
    let (decision, response) = match (program, request, context.join_handler.get()) {
        (Ok(()), Some(request), Some(handler)) => {
            context.guard.decide_join(&SocketChallenger(&context.tls), handler, request, &hello.pass).await
        }
        (Err(rejection), ..) => {
            context.log_rejection(MemberId(hello.member), rejection);
            (program, JoinResponse::Unavailable)
        }
        _ => (program, JoinResponse::Unavailable),
    };

    // The caller has no use for the end of this member's log.
    let reply = handshake::reply(context.gate.identity(), LogIndex(0), decision, None);
    pb::HelloReply { join: Some(response_to_proto(response)), ..reply }
}

/// Decodes a received request. Returns `None` if it has an incomplete claim or no address.
fn request_from_proto(request: pb::JoinAsk) -> Option<JoinRequest> {
    let pb::JoinAsk { peer_urls, member, incarnation } = request;
    let claim = match (member, incarnation) {
        (0, 0) => None,
        (0, _) | (_, 0) => return None,
        (member, incarnation) => Some((MemberId(member), incarnation)),
    };
    (!peer_urls.is_empty()).then_some(JoinRequest { peer_urls, claim })
}

/// Encodes a response for sending.
fn response_to_proto(response: JoinResponse) -> pb::JoinAnswer {
    use pb::join_answer::State;
    let addresses = |all: Vec<(MemberId, Vec<String>)>| {
        all.into_iter().map(|(member, peer_urls)| pb::Address { member: member.0, peer_urls }).collect()
    };
    let answer = |state: State, member: MemberId| pb::JoinAnswer {
        state: state.into(),
        member: member.0,
        ..pb::JoinAnswer::default()
    };

    match response {
        JoinResponse::Unavailable => answer(State::Unavailable, MemberId(0)),
        JoinResponse::AlreadyClaimed(member) => answer(State::Taken, member),
        JoinResponse::Unknown(members) => {
            pb::JoinAnswer { members: addresses(members), ..answer(State::Unknown, MemberId(0)) }
        }
        JoinResponse::Expected { member, join_grant } => pb::JoinAnswer {
            founders: addresses(join_grant.initial_members),
            members: addresses(join_grant.members),
            ..answer(State::Expected, member)
        },
    }
}

/// Decodes a received response. Treats an unknown state from a later version as `Unavailable`.
fn response_from_proto(response: pb::JoinAnswer) -> JoinResponse {
    use pb::join_answer::State;
    let state = State::try_from(response.state).unwrap_or(State::Unavailable);
    let addresses =
        |all: Vec<pb::Address>| all.into_iter().map(|address| (MemberId(address.member), address.peer_urls)).collect();
    let member = MemberId(response.member);
    match state {
        State::Unavailable => JoinResponse::Unavailable,
        State::Taken => JoinResponse::AlreadyClaimed(member),
        State::Unknown => JoinResponse::Unknown(addresses(response.members)),
        State::Expected => JoinResponse::Expected {
            member,
            join_grant: JoinGrant {
                initial_members: addresses(response.founders),
                members: addresses(response.members),
            },
        },
    }
}
