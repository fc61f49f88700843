//! `conclave.v1.Session`: a stream of heartbeats keeps a client's session and its keys alive.

use std::{
    future::Future,
    pin::pin,
    rc::Rc,
    time::{Duration, Instant},
};

use conclave_state::{
    error::{Code, Error},
    session::{Hold, Terms},
    state,
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::v1::{HoldRequest, HoldResponse, Open, hold_request::Request};
use futures::future::{Fuse, FusedFuture, FutureExt};

use super::lease;
use crate::{
    Api,
    pipeline::{
        codec,
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

/// How often a stream checks whether its lease was revoked. The check is one local read.
const REVOCATION_CHECK: Duration = Duration::from_millis(500);

/// A stream that holds a session. Dropping it before the session is closed counts as a broken stream.
struct Held {
    api: Rc<Api>,
    session: LeaseId,
    stream: u64,
    started: Instant,
    /// Times are in milliseconds since `started`.
    hold: Hold,
    is_finished: bool,
}

impl Drop for Held {
    fn drop(&mut self) {
        // If this member is stopping, the client is still alive and will reconnect elsewhere.
        if self.is_finished || *self.api.signals.stopping.borrow() || self.api.handle.is_draining() {
            return;
        }
        let (api, session, stream) = (Rc::clone(&self.api), self.session, self.stream);
        let remaining_ms = self.hold.terms().remaining_after_break_ms();
        tokio::task::spawn_local(async move {
            if let Err(error) = api.handle.session_broke(session, stream, remaining_ms).await {
                tracing::debug!(%error, session = session.0, "cannot report a broken session stream; the session lasts until its lease expires");
            }
        });
    }
}

/// When the renewal was requested, and the lease's TTL, or `None` if it has ended.
type Renewed = (u64, Result<Option<i64>, Error>);

impl Held {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("a stream's age in milliseconds fits in u64")
    }

    fn renewal(&self) -> Fuse<impl Future<Output = Renewed> + use<>> {
        let (api, session, stream, requested_ms) = (Rc::clone(&self.api), self.session, self.stream, self.now_ms());
        async move { (requested_ms, api.handle.session_renew(session, stream).await) }.fuse()
    }

    fn respond(&self, beat: u64) -> HoldResponse {
        let safe_ms =
            i64::try_from(self.hold.safe_ms(self.now_ms())).expect("the safe time is less than the grace period");
        let header = Some(self.api.current_header());
        HoldResponse { header, session: self.session.0, beat, safe_ms, ended: false }
    }

    fn has_lease(&self) -> bool {
        conclave_state::lease::get(&self.api.handle.read_view().view, self.session).is_some()
    }

    fn ended(&mut self) -> HoldResponse {
        self.is_finished = true;
        HoldResponse { ended: true, safe_ms: 0, ..self.respond(0) }
    }
}

pub(crate) async fn hold(
    api: &Rc<Api>,
    mut messages: Requests,
    metadata: &Metadata,
    out: &Outgoing,
) -> Result<(), Status> {
    let first = messages.next().await?.ok_or(Error::SessionStream)?;
    let HoldRequest { request: Some(Request::Open(open)) } = codec::decode_streamed(first)? else {
        return Err(Error::SessionStream.into());
    };
    let mut held = begin(api, metadata, &open).await?;
    if held.is_finished {
        out.send(codec::encode(&held.ended())).await;
        return Ok(());
    }
    out.send(codec::encode(&held.respond(0))).await;
    let mut renewal = pin!(held.renewal());
    let mut checks = tokio::time::interval(REVOCATION_CHECK);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // A member that lags may not have applied the grant yet.
    let mut lease_seen = held.has_lease();
    loop {
        tokio::select! {
            biased;
            message = messages.next() => {
                let Some(message) = message? else { return Ok(()) };
                match codec::decode_streamed::<HoldRequest>(message)?.request {
                    Some(Request::Beat(heartbeat)) => {
                        out.send(codec::encode(&held.respond(heartbeat.number))).await;
                        // Renew only on a heartbeat, because a suspended client may keep its stream open.
                        if renewal.is_terminated() && held.now_ms() >= held.hold.renew_ms() {
                            renewal.set(held.renewal());
                        }
                    }
                    Some(Request::Close(_)) => {
                        lease::end(api, metadata, held.session).await?;
                        out.send(codec::encode(&held.ended())).await;
                        return Ok(());
                    }
                    Some(Request::Open(_)) | None => return Err(Error::SessionStream.into()),
                }
            }
            _ = checks.tick() => {
                if held.has_lease() {
                    lease_seen = true;
                } else if lease_seen {
                    out.send(codec::encode(&held.ended())).await;
                    return Ok(());
                }
            }
            (requested_ms, renewed) = &mut renewal => {
                match renewed {
                    Ok(Some(ttl_ms)) => held.hold = Hold::renewed(held.hold.terms(), requested_ms, ttl_ms),
                    Ok(None) => {
                        out.send(codec::encode(&held.ended())).await;
                        return Ok(());
                    }
                    // A cluster that has no leader now may have one at the next heartbeat.
                    Err(error) if error.code() == Code::Unavailable && error != Error::Stopped => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }
}

/// Creates a session, or attaches this stream to an existing one, which may have ended.
async fn begin(api: &Rc<Api>, metadata: &Metadata, open: &Open) -> Result<Held, Status> {
    let Open { session, stream, ttl_ms, grace_ms, delay_ms } = *open;
    let terms = Terms::new(ttl_ms, grace_ms, delay_ms)
        .map_err(|error| Status::with(Code::InvalidArgument, error.to_string()))?;
    if stream == 0 {
        return Err(Error::SessionStream.into());
    }
    let started = Instant::now();
    let held = |session, hold, is_finished| Held { api: Rc::clone(api), session, stream, started, hold, is_finished };
    if session == 0 {
        let session = lease::begin(api, metadata, terms.lease_ttl_ms()).await?;
        return Ok(held(session, Hold::granted(terms, 0), false));
    }
    let session = LeaseId(session);
    api.permit(metadata, &state::Request::WriteLease(session)).await?;
    let ttl_ms = api.handle.session_renew(session, stream).await?;
    Ok(held(session, Hold::renewed(terms, 0, ttl_ms.unwrap_or(0)), ttl_ms.is_none()))
}
