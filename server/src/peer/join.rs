//! A new member's join request and its response: one connection, one hello each way.
//!
//! A member asks twice. The first request looks up its ID by its peer URLs. The second carries a *claim*: that ID, and
//! the incarnation that identifies its new data directory. On the wire, 0 stands for an absent ID or incarnation.

use std::time::Duration;

use bytes::BytesMut;
use conclave_net::tls::Dialer;
use conclave_node::{
    peers::handshake,
    startup::join::{JoinGrant, JoinRequest, JoinResponse},
};
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_state::state::LEVEL;
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::peer::v1 as pb;

use super::{
    dial::{self, DialError},
    start::HELLO_OR_JOIN_TIMEOUT,
    wire::{self, MAGIC, Reader, WireError},
};

/// The responder's usual wait for a leader, plus a margin for the network.
const RESPONSE_TIMEOUT: Duration = HELLO_OR_JOIN_TIMEOUT.saturating_add(Duration::from_secs(2));

/// Sends a join request to the member at `url`.
///
/// # Errors
/// Returns the reason why no response was obtained.
pub async fn request_join(tls: &Dialer, url: &str, request: &JoinRequest) -> Result<(ClusterId, JoinResponse), String> {
    let (read, mut write) = dial::connect_stream(tls, url).await.map_err(|error| format!("{url}: {error}"))?;
    let exchange = async {
        let mut reader = Reader::new(read);
        let (member, incarnation) = request.claim.unwrap_or((MemberId(0), 0));
        let join = pb::JoinAsk { peer_urls: request.peer_urls.clone(), member: member.0, incarnation };
        let hello = pb::Hello {
            protocol: PROTOCOL,
            level: LEVEL,
            purpose: pb::Purpose::Join.into(),
            join: Some(join),
            ..pb::Hello::default()
        };

        let mut out = BytesMut::from(&MAGIC[..]);
        wire::put(&mut out, &hello);
        write.send(&out).await.map_err(WireError::from)?;
        reader.magic().await?;
        let reply: pb::HelloReply = reader.hello().await?;
        Ok::<_, DialError>(reply)
    };

    let reply = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .map_err(|_| format!("{url} does not respond"))?
        .map_err(|error| format!("{url}: {error}"))?;

    // The hello named no sender, so the reply is not addressed to a member ID.
    let local_id = MemberId(0);
    let (peer, rejected) = handshake::read_reply(&reply, local_id);
    if let Some(rejection) = rejected {
        return Err(format!("{url} rejected the request: {}", rejection.text()));
    }
    handshake::check_program(peer.protocol, peer.level)
        .map_err(|rejection| format!("cannot join through {url}: {}", rejection.text()))?;

    let response = reply.join.map_or(JoinResponse::Unavailable, response_from_proto);
    Ok((peer.cluster, response))
}

/// Decodes a received request. Returns `None` if it has an incomplete claim or no address.
pub(super) fn request_from_proto(request: pb::JoinAsk) -> Option<JoinRequest> {
    let pb::JoinAsk { peer_urls, member, incarnation } = request;
    let claim = match (member, incarnation) {
        (0, 0) => None,
        (0, _) | (_, 0) => return None,
        (member, incarnation) => Some((MemberId(member), incarnation)),
    };
    (!peer_urls.is_empty()).then_some(JoinRequest { peer_urls, claim })
}

/// Encodes a response for sending.
pub(super) fn response_to_proto(response: JoinResponse) -> pb::JoinAnswer {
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
pub(super) fn response_from_proto(response: pb::JoinAnswer) -> JoinResponse {
    use pb::join_answer::State;
    let state = State::try_from(response.state).unwrap_or(State::Unavailable);
    let addresses =
        |all: Vec<pb::Address>| all.into_iter().map(|address| (MemberId(address.member), address.peer_urls)).collect();
    let member = MemberId(response.member);
    match state {
        State::Unavailable => JoinResponse::Unavailable,
        State::Taken => JoinResponse::AlreadyClaimed(member),
        State::Unknown => JoinResponse::Unknown(addresses(response.members)),
        State::Expected | State::Initial => JoinResponse::Expected {
            member,
            join_grant: JoinGrant {
                initial_members: addresses(response.founders),
                members: addresses(response.members),
            },
        },
    }
}
