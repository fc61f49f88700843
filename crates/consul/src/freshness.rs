//! Tells clients how stale a reply is, and when to move to another member.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use conclave_registry::{CUT_OFF_AFTER, STALENESS_RESOLUTION};
use http::{HeaderValue, Response};

use crate::{
    Consul,
    params::Params,
    reply::{self, Error},
};

impl Consul {
    pub(crate) fn has_leader(&self) -> bool {
        self.access.handle().status().leader.is_some()
    }

    /// Whether this member's own copy satisfies the request.
    pub(crate) fn may_be_stale(&self, params: &Params) -> bool {
        params.stale && params.max_stale.is_none_or(|limit| self.access.registry().staleness() <= limit)
    }

    /// Completes when a blocked query must fail, so that its client moves to another member.
    ///
    /// A member turns all clients away while it repairs its data, or exceeds `--read-replica-max-staleness`. That ends
    /// even a query that accepts data of any age.
    pub(crate) async fn unable_to_answer(&self, params: &Params) -> Error {
        tokio::select! {
            biased;
            status = self.access.turns_clients_away() => Error::from(status),
            error = self.leader_lost(params) => error,
        }
    }

    /// Completes when this member would no longer hear of a change.
    ///
    /// That is when it has been out of contact with the leader for `CUT_OFF_AFTER`, or for `?max_stale` if that is
    /// longer. For a query that accepts data of any age, this never completes.
    async fn leader_lost(&self, params: &Params) -> Error {
        if params.stale && params.max_stale.is_none() {
            return pending().await;
        }
        self.access.registry().stale_for(params.max_stale.unwrap_or_default().max(CUT_OFF_AFTER)).await;
        Error::internal("No cluster leader")
    }

    /// Builds a response with the headers that clients require of a query.
    pub(crate) fn indexed(&self, body: Bytes, index: i64) -> Response<Bytes> {
        let staleness = self.access.registry().staleness();
        let age = if staleness < STALENESS_RESOLUTION { Duration::ZERO } else { staleness };

        let mut response = reply::json(body);
        let headers = response.headers_mut();
        headers.insert("x-consul-index", index.max(1).into());
        headers
            .insert("x-consul-knownleader", HeaderValue::from_static(if self.has_leader() { "true" } else { "false" }));
        headers.insert("x-consul-lastcontact", i32::try_from(age.as_millis()).unwrap_or(i32::MAX).into());
        response
    }
}
