//! Passes, with which a member shows that it is the process behind its peer URL.
//!
//! A member sends a *pass* with each hello and HTTP request. The receiver sends it back in a *challenge*, on a new
//! connection to the address in its member list. Only the process that issued the pass confirms it.
//!
//! A pass is an HMAC of its [`Route`], under a key that never leaves the process. It is thus valid at one receiver only.
//! A member that receives a pass, or relays a challenge, gains nothing that it could show to a third.

use std::time::Duration;

use bytes::Bytes;
use conclave_net::tls::Dialer;
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use futures::{StreamExt, stream::FuturesUnordered};
use ring::hmac;

use super::dial;

/// Less than the time for which the caller waits for the reply to its hello.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The member that issues a pass, and the one that it is for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) cluster: ClusterId,
    pub(super) from: MemberId,
    pub(super) to: MemberId,
}

impl Route {
    /// A member that asks to join knows no IDs yet.
    pub(super) const JOIN: Self = Self { cluster: ClusterId(0), from: MemberId(0), to: MemberId(0) };

    fn to_bytes(self) -> Vec<u8> {
        [self.cluster.0, self.from.0, self.to.0].map(u64::to_le_bytes).concat()
    }
}

/// Issues passes, and answers challenges about them.
#[derive(Clone)]
pub(super) struct PassKey(hmac::Key);

impl PassKey {
    pub(super) fn random() -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()))
    }

    pub(super) fn issue(&self, route: Route) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&self.0, &route.to_bytes()).as_ref())
    }

    pub(super) fn answer(&self, challenge: &pb::Hello) -> pb::HelloReply {
        // A challenge travels in the opposite direction to its pass.
        let route = Route {
            cluster: ClusterId(challenge.cluster),
            from: MemberId(challenge.to),
            to: MemberId(challenge.member),
        };
        let confirmed = hmac::verify(&self.0, &route.to_bytes(), &challenge.pass).is_ok();
        pb::HelloReply { protocol: PROTOCOL, confirmed, ..pb::HelloReply::default() }
    }
}

/// Returns whether the process at one of `urls` confirms that it issued `pass` for `route`.
pub(super) async fn challenge(tls: &Dialer, urls: &[String], route: Route, pass: &Bytes) -> bool {
    if pass.len() != ring::digest::SHA256_OUTPUT_LEN {
        return false;
    }
    let hello = pb::Hello {
        protocol: PROTOCOL,
        purpose: pb::Purpose::Challenge.into(),
        cluster: route.cluster.0,
        member: route.to.0,
        to: route.from.0,
        pass: pass.clone(),
        ..pb::Hello::default()
    };

    let mut replies = FuturesUnordered::new();
    for url in urls {
        replies.push(dial::ask(tls, url, &hello, CHALLENGE_TIMEOUT));
    }
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(reply) if reply.confirmed => return true,
            Ok(_) => {}
            Err(error) => tracing::debug!(target: "conclave", error, "a challenge was not answered"),
        }
    }
    false
}
