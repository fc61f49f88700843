//! A new member's join request and its response: one connection, one hello each way.

use std::time::Duration;

use bytes::BytesMut;
use conclave_net::tls::Dialer;
use conclave_node::{
    peers::handshake,
    startup::join::{JoinAnswer, JoinAsk, LetIn},
};
use conclave_proto::conclave::peer::v1 as pb;
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_storage::types::{ClusterId, MemberId};

use super::{
    dial::{self, DialError},
    start::GREET_TIMEOUT,
    wire::{self, MAGIC, Reader, WireError},
};

/// The responder's usual wait for a leader, plus a margin for the network.
const ANSWER_TIMEOUT: Duration = GREET_TIMEOUT.saturating_add(Duration::from_secs(2));

/// Sends a join request to the member at `url`.
///
/// # Errors
/// Returns the reason why no response was obtained.
pub async fn ask(tls: &Dialer, url: &str, ask: &JoinAsk) -> Result<(ClusterId, JoinAnswer), String> {
    let asking = async {
        let (read, mut write) = dial::connect(tls, url).await?;
        let mut reader = Reader::new(read);
        let (member, incarnation) = ask.claim.unwrap_or((MemberId(0), 0));
        let join = pb::JoinAsk { peer_urls: ask.peer_urls.clone(), member: member.0, incarnation };
        let hello = pb::Hello {
            protocol: PROTOCOL,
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
    let reply = tokio::time::timeout(ANSWER_TIMEOUT, asking)
        .await
        .map_err(|_| format!("{url} does not respond"))?
        .map_err(|error| format!("{url}: {error}"))?;
    let (greeting, refused) = handshake::read_reply(&reply, MemberId(0));
    if let Some(refusal) = refused {
        return Err(format!("{url} rejected the request: {}", refusal.text()));
    }
    let answer = reply.join.map_or(JoinAnswer::Unavailable, answer_in);
    Ok((greeting.cluster, answer))
}

/// Returns `None` if the request has an incomplete claim or no address.
pub(super) fn ask_in(ask: pb::JoinAsk) -> Option<JoinAsk> {
    let pb::JoinAsk { peer_urls, member, incarnation } = ask;
    let claim = match (member, incarnation) {
        (0, 0) => None,
        (0, _) | (_, 0) => return None,
        (member, incarnation) => Some((MemberId(member), incarnation)),
    };
    (!peer_urls.is_empty()).then_some(JoinAsk { peer_urls, claim })
}

pub(super) fn answer_out(answer: JoinAnswer) -> pb::JoinAnswer {
    use pb::join_answer::State;
    let addresses = |all: Vec<(MemberId, Vec<String>)>| {
        all.into_iter().map(|(member, peer_urls)| pb::Address { member: member.0, peer_urls }).collect()
    };
    let of = |state: State, member: MemberId| pb::JoinAnswer {
        state: state.into(),
        member: member.0,
        ..pb::JoinAnswer::default()
    };
    match answer {
        JoinAnswer::Unavailable => of(State::Unavailable, MemberId(0)),
        JoinAnswer::Taken(member) => of(State::Taken, member),
        JoinAnswer::Unknown(members) => {
            pb::JoinAnswer { members: addresses(members), ..of(State::Unknown, MemberId(0)) }
        }
        JoinAnswer::Expected { member, let_in } => {
            // After `Expected`, a member of the first release would start without the handshake.
            let state = if let_in.is_initial(member) { State::Initial } else { State::Expected };
            pb::JoinAnswer {
                founders: addresses(let_in.founders),
                members: addresses(let_in.members),
                ..of(state, member)
            }
        }
    }
}

/// Treats an unknown state from a later version as `Unavailable`.
pub(super) fn answer_in(answer: pb::JoinAnswer) -> JoinAnswer {
    use pb::join_answer::State;
    let state = State::try_from(answer.state).unwrap_or(State::Unavailable);
    let addresses = |all: Vec<pb::Address>| all.into_iter().map(|one| (MemberId(one.member), one.peer_urls)).collect();
    let member = MemberId(answer.member);
    match state {
        State::Unavailable => JoinAnswer::Unavailable,
        State::Taken => JoinAnswer::Taken(member),
        State::Unknown => JoinAnswer::Unknown(addresses(answer.members)),
        State::Expected | State::Initial => JoinAnswer::Expected {
            member,
            let_in: LetIn { founders: addresses(answer.founders), members: addresses(answer.members) },
        },
    }
}
