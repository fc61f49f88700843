//! Carries the guard's challenges (`node::peers::pass`), each on a connection of its own.

use std::time::Duration;

use conclave_net::tls::Dialer;
use conclave_node::peers::pass::Challenger;
use conclave_wire::conclave::peer::v1 as pb;
use futures::{StreamExt, stream::FuturesUnordered};

use super::dial;

/// Less than the time for which the caller waits for the reply to its hello.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct SocketChallenger<'a>(pub(super) &'a Dialer);

impl Challenger for SocketChallenger<'_> {
    async fn is_confirmed(&self, urls: &[String], challenge: &pb::Hello) -> bool {
        let mut replies = FuturesUnordered::new();
        for url in urls {
            replies.push(dial::ask(self.0, url, challenge, CHALLENGE_TIMEOUT));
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
}
