//! Tells clients how stale a reply is, and when to move to another member.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use conclave_registry::{CUT_OFF_AFTER, STALENESS_RESOLUTION};
use http::{HeaderValue, Response};

use crate::{
    Consul,
    params::Params,
    reply::{self, Error, Reply},
};

const NO_LEADER: &str = "No cluster leader";

impl Consul {
    pub(crate) fn has_leader(&self) -> bool {
        self.access.handle().status().leader.is_some()
    }

    /// Whether this member's own copy satisfies the request.
    pub(crate) fn may_be_stale(&self, params: &Params) -> bool {
        params.stale && params.max_stale.is_none_or(|limit| self.access.registry().staleness() <= limit)
    }

    /// Fails a request that needs the leader, if this member has been cut off for as long as Consul waits for one.
    pub(crate) fn check_not_cut_off(&self, params: &Params) -> Result<(), Error> {
        let is_hopeless = !self.may_be_stale(params)
            && self.access.handle().readiness().get().is_cut_off
            && self.access.registry().staleness() > CUT_OFF_AFTER;
        if is_hopeless { Err(Error::internal(NO_LEADER)) } else { Ok(()) }
    }

    /// Runs a renewal, but fails as soon as this member sheds its sessions. Clients repeat a failed renewal.
    pub(crate) async fn unless_shed(&self, renewal: impl Future<Output = Reply>) -> Reply {
        let shed = self.access.handle().readiness().wait_for(|readiness| readiness.sheds_sessions());
        tokio::select! {
            biased;
            () = shed => Err(Error::internal(NO_LEADER)),
            reply = renewal => reply,
        }
    }

    /// Completes when a blocked query must fail, so that its client moves to another member.
    ///
    /// A member turns all clients away while it repairs its data, or exceeds `--read-replica-max-staleness`. That ends
    /// even a query that accepts data of any age.
    pub(crate) async fn unable_to_answer(&self, params: &Params) -> Error {
        tokio::select! {
            biased;
            status = self.access.until_streams_must_end() => Error::from(status),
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
        Error::internal(NO_LEADER)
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
