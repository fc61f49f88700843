//! `LeaseKeepAlive`. A client renews all its leases on one stream, so no renewal may hold up the others.
//!
//! The stream reads on while renewals are in flight. Responses keep the order of the requests, as in etcd, except that
//! a renewal which is overdue lets later ones pass. Each response names its lease.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use conclave_node::handle::leases::StartedQuery;
use conclave_state::{error::Error, lease::Pace, state::Request};
use conclave_storage::types::LeaseId;
use conclave_wire::etcdserverpb as pb;
use tokio::time::{Instant, timeout_at};

use crate::{
    Api, RenewalHistory,
    pipeline::{
        codec,
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

/// The number of renewals that a stream may always have in flight. Each occupies a slot in the *mailbox*, the table in
/// which requests wait for the node's responses. A stream may exceed this number only while the mailbox has slots to
/// spare.
const GUARANTEED_IN_FLIGHT: usize = 256;
/// A renewal is *overdue* after half an election timeout. All overdue renewals are polled before each response, so
/// their number is limited.
const MAX_OVERDUE: usize = 64;

type Response = Result<pb::LeaseKeepAliveResponse, Error>;

/// Responds to renewals until the client closes the stream. Those before an invalid request are still answered.
pub(crate) async fn serve(
    api: &Api,
    mut messages: Requests,
    mut metadata: Box<Metadata>,
    out: &Outgoing,
) -> Result<(), Status> {
    let Some(first) = messages.next().await? else { return Ok(()) };
    let first = lease_of(first)?;
    // The caller is remembered, because the stream may outlive its token.
    metadata.caller = api.permit(&metadata, &Request::WriteLease(first)).await?;
    if api.check_access(&metadata, &Request::AnyUser).is_err() {
        // As in etcd, an outdated JWT may renew a lease without keys. Each renewal then counts as a new request.
        metadata.caller = None;
        return Box::pin(renew_all(api, messages, &metadata, out, first)).await;
    }

    let renewals = Box::pin(renew_all(api, messages, &metadata, out, first));
    api.while_permitted(&metadata, &Request::AnyUser, renewals).await
}

fn lease_of(message: Bytes) -> Result<LeaseId, Status> {
    codec::decode_streamed(message).map(|pb::LeaseKeepAliveRequest { id }| LeaseId(id))
}

async fn authorize(api: &Api, metadata: &Metadata, message: Bytes) -> Result<LeaseId, Status> {
    let lease = lease_of(message)?;
    api.extend_token(metadata);
    api.permit(metadata, &Request::WriteLease(lease)).await?;
    Ok(lease)
}

/// Renews `first`, which is already authorized, and then the lease of each further request.
async fn renew_all(
    api: &Api,
    mut messages: Requests,
    metadata: &Metadata,
    out: &Outgoing,
    first: LeaseId,
) -> Result<(), Status> {
    let connection = metadata.connection_state.clone().unwrap_or_default();
    let mut in_flight = InFlight::default();
    in_flight.ordered.push_back(Renewal::start(api, connection.renewals(), first, /* is_first */ true));
    // Set when reading stops. It is returned once the renewals in flight are answered.
    let mut final_status = None;
    let mut shed = pin!(api.until_sessions_must_move());
    loop {
        let count = in_flight.ordered.len() + in_flight.overdue.len();
        let may_read = final_status.is_none() && (count < GUARANTEED_IN_FLIGHT || in_flight.may_use_spare_slot());
        tokio::select! {
            biased;
            message = messages.next(), if may_read => match message {
                Ok(Some(message)) => match authorize(api, metadata, message).await {
                    Ok(lease) => {
                        let renewal = Renewal::start(api, connection.renewals(), lease, /* is_first */ false);
                        in_flight.ordered.push_back(renewal);
                    }
                    Err(status) => final_status = Some(Err(status)),
                },
                Ok(None) => final_status = Some(Ok(())),
                Err(status) => final_status = Some(Err(status)),
            },
            response = in_flight.next(api.limits.election_timeout / 2), if count > 0 => {
                let response = response?;
                api.calls.renewals.add((response.ttl > 0).into());
                out.send(codec::encode(&response)).await;
            }
            // An idle stream stays, because the member may have recovered by the next renewal.
            status = &mut shed, if count > 0 && metadata.require_leader => return Err(status),
            else => return final_status.unwrap_or(Ok(())),
        }
    }
}

struct Renewal<'a> {
    id: i64,
    /// Taken before the renewal starts, so that a successful renewal never reports a revision at which the lease was
    /// already revoked.
    header: pb::ResponseHeader,
    started: Instant,
    query: StartedQuery<'a>,
    history: &'a RenewalHistory,
}

impl<'a> Renewal<'a> {
    fn start(api: &'a Api, history: &'a RenewalHistory, LeaseId(id): LeaseId, is_first: bool) -> Self {
        let started = Instant::now();
        let routine_pace = history.begin(LeaseId(id), started.into_std());
        // A caller that opens a stream for each renewal, as `KeepAliveOnce` does, waits for the response.
        let pace = if is_first { Pace::Urgent } else { routine_pace };
        Self { id, header: api.current_header(), started, query: api.handle.start_renewal(LeaseId(id), pace), history }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Response> {
        let lease = ready!(Pin::new(&mut self.query).poll(cx))?;
        let ttl_ms = lease.map(|lease| lease.granted_ms);
        self.history.finish(LeaseId(self.id), self.started.into_std(), Instant::now().into_std(), ttl_ms);

        // A TTL of 0 means that the lease does not exist.
        let ttl = ttl_ms.unwrap_or(0) / 1000;
        Poll::Ready(Ok(pb::LeaseKeepAliveResponse { header: Some(self.header), id: self.id, ttl }))
    }
}

#[derive(Default)]
struct InFlight<'a> {
    ordered: VecDeque<Renewal<'a>>,
    /// Renewals that later ones may pass, such as that of a lease whose revocation is not applied yet.
    overdue: Vec<Renewal<'a>>,
}

impl InFlight<'_> {
    fn may_use_spare_slot(&self) -> bool {
        self.ordered.back().is_some_and(|newest| newest.query.leaves_spare_slots())
    }

    /// Returns the next response. It is safe to cancel.
    async fn next(&mut self, overdue_after: Duration) -> Response {
        // The oldest renewal needs a deadline only while others wait behind it.
        while self.ordered.len() > 1 && self.overdue.len() < MAX_OVERDUE {
            let deadline = self.ordered[0].started + overdue_after;
            match timeout_at(deadline, poll_fn(|cx| self.poll(cx))).await {
                Ok(response) => return response,
                Err(_) => self.overdue.extend(self.ordered.pop_front()),
            }
        }
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Response> {
        for position in 0..self.overdue.len() {
            if let Poll::Ready(response) = self.overdue[position].poll(cx) {
                self.overdue.remove(position);
                return Poll::Ready(response);
            }
        }

        let Some(oldest) = self.ordered.front_mut() else { return Poll::Pending };
        let response = ready!(oldest.poll(cx));
        self.ordered.pop_front();
        if self.ordered.is_empty() {
            self.ordered.shrink_to(GUARANTEED_IN_FLIGHT);
        }
        Poll::Ready(response)
    }
}
