//! Passes, with which a member shows that it is the process behind its peer URL.
//!
//! A member sends a *pass* with each hello and HTTP request. The receiver sends it back in a *challenge*, on a new
//! connection to the address in its member list. Only the process that issued the pass confirms it.
//!
//! A pass is an HMAC of its [`Route`], under a key that never leaves the process. It is thus valid at one receiver only.
//! A member that receives a pass, or relays a challenge, gains nothing that it could show to a third.

use bytes::Bytes;
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use ring::hmac;

/// Carries challenges to other processes: over sockets in the server, and over its own network in the simulator.
pub trait Challenger {
    /// Sends `challenge` to each of `urls`. Returns whether one of the replies confirms it.
    fn is_confirmed(&self, urls: &[String], challenge: &pb::Hello) -> impl Future<Output = bool>;
}

/// The member that issues a pass, and the one that it is for.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub cluster: ClusterId,
    pub from: MemberId,
    pub to: MemberId,
}

impl Route {
    /// A member that asks to join knows no IDs yet.
    pub const JOIN: Self = Self { cluster: ClusterId(0), from: MemberId(0), to: MemberId(0) };

    fn to_bytes(self) -> Vec<u8> {
        [self.cluster.0, self.from.0, self.to.0].map(u64::to_le_bytes).concat()
    }
}

/// Issues passes, and answers challenges about them.
#[derive(Clone)]
pub struct PassKey(hmac::Key);

impl PassKey {
    /// `secret` must be random.
    #[must_use]
    pub fn new(secret: [u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &secret))
    }

    #[must_use]
    pub fn issue(&self, route: Route) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&self.0, &route.to_bytes()).as_ref())
    }

    #[must_use]
    pub fn answer(&self, challenge: &pb::Hello) -> pb::HelloReply {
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
pub(super) async fn challenge(challenger: &impl Challenger, urls: &[String], route: Route, pass: &Bytes) -> bool {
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
    challenger.is_confirmed(urls, &hello).await
}
