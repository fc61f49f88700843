//! `conclave.v1.LockSession`: a session and its locks on one stream (`docs/internals/session-protocol.md`).
//!
//! A *session* is a lease that the client keeps alive with heartbeats. An *acquisition* is one request for a lock, and
//! has one key on that lease. If the stream breaks, the client *resumes* the session on a stream with a higher number,
//! and sends the acquisitions that it still wants again.
//!
//! This file reads the stream. [`table`] starts a task for each [`acquisition`], and the tasks share a [`context`].
//! [`sweep`] deletes the keys that earlier streams left behind, whenever [`sweepers`] finds that there may be some.
//! [`leave_requests`] brings the requests of a handover to the stream.
//!
//! # Invariants
//!
//! A client may resume on member B while member A, cut off or paused, still serves the old stream. A cannot tell that
//! its stream was replaced, so nothing that it does later may harm the new stream (process test `lock_sessions`):
//!
//! - A key's name contains the number of the stream that created it. No stream touches the keys of a later stream.
//! - Once a client may have been told of a key, a stream deletes the key only if the client releases it, or resumes
//!   without it. The client cannot take either back, so a late deletion is harmless. Any other failure ends the stream
//!   and leaves the key. A waiter behind a foreign key is deleted too, by a transaction that proves it is still blocked.
//! - A key's name is used again only after its deletion has committed, and only if no write of the key had an unknown
//!   outcome. Such a write could still be applied later.

mod acquisition;
mod context;
pub(crate) mod leave_requests;
mod sweep;
pub(crate) mod sweepers;
mod table;
mod timer;

use std::rc::Rc;

use bytes::Bytes;
use conclave_state::error::{Code, Error};
use conclave_wire::conclave::v1::{
    AcquireLock, HoldResponse, LockEvent, LockSessionRequest, LockSessionResponse, MAX_OTHERS, StartSession,
    lock_event::State, lock_session_request::Request,
};

use self::table::{MAX_ACQUISITIONS, MAX_TABLE_BYTES, Notice, Table};
use crate::{
    Api,
    pipeline::{
        codec,
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
    services::session::HeldSession,
};

/// The heartbeat number in a status that does not respond to a heartbeat.
const NO_HEARTBEAT: u64 = 0;

/// The resumed requests may exceed the table's limits by this factor. Each also carries its last event, and the client
/// may repeat requests whose rejection it never received.
const RESUME_LIMIT_FACTOR: usize = 4;

const OUT_OF_ORDER: Status = Status::new(
    Code::InvalidArgument,
    "conclave: a lock session begins with one StartSession, followed by as many AcquireLock messages as it resumes",
);
const BAD_STREAM_NUMBER: Status =
    Status::new(Code::InvalidArgument, "conclave: open.stream must be between 1 and 4294967295");
const TOO_MANY_OTHERS: Status =
    Status::new(Code::InvalidArgument, "conclave: a heartbeat can name at most 256 other streams");

/// Serves one stream until it or its session ends.
///
/// A broken stream normally leaves the client only a grace period to resume. An error that passes through
/// `session.detach` gives the client the rest of the TTL instead, to log in again or find another member.
pub(crate) async fn run(
    api: &Rc<Api>,
    mut messages: Requests,
    metadata: Box<Metadata>,
    out: &Outgoing,
) -> Result<(), Status> {
    // The steps are boxed, so that a resting stream keeps no memory for them.
    let Some((mut session, mut locks)) = Box::pin(begin(api, &mut messages, metadata, out)).await? else {
        return Ok(());
    };

    while !session.has_ended() {
        session.set_standby(locks.only_waits());
        let response = tokio::select! {
            biased;
            // Completes only if the session ends or fails.
            ended = session.run() => Some(codec::encode(&with_status(ended?))),
            notice = locks.next_notice() => match notice.map_err(|error| session.detach(error))? {
                Notice::Event(event) => {
                    if event.state() == State::Lost {
                        session.record_lost_lock();
                    }
                    Some(codec::encode(&with_event(event)))
                }
                Notice::Leave(request) => {
                    Some(codec::encode(&LockSessionResponse { leave: Some(request), ..Default::default() }))
                }
            },
            message = messages.next() => {
                let Some(message) = message? else { return Ok(()) };
                let response = Box::pin(handle(api, message, &mut session, &mut locks)).await?;
                response.map(|response| codec::encode(&response))
            }
        };
        if let Some(response) = response {
            Box::pin(out.send(response)).await;
        }
    }
    // No other stream can resume these locks, so their hold times go to the metrics now.
    if let Locks::Used(table) = locks {
        table.end_with_session();
    }
    Ok(())
}

/// Opens or resumes the session, and sends the first response. Returns `None` if the session has ended.
async fn begin(
    api: &Rc<Api>,
    messages: &mut Requests,
    metadata: Box<Metadata>,
    out: &Outgoing,
) -> Result<Option<(Box<HeldSession>, Locks)>, Status> {
    let first_message = messages.next().await?.ok_or(OUT_OF_ORDER)?;
    let Request::Start(start) = decode(first_message)? else { return Err(OUT_OF_ORDER) };
    let open = start.open.filter(|open| (1..=u64::from(u32::MAX)).contains(&open.stream)).ok_or(BAD_STREAM_NUMBER)?;
    let mut session = Box::new(HeldSession::open(api, *metadata, open, start.process.as_ref()).await?);
    if session.has_ended() {
        out.send(codec::encode(&with_status(session.status(NO_HEARTBEAT)))).await;
        return Ok(None);
    }

    // A client that resumes its session first repeats the acquisitions that it still wants.
    let resumed = read_resumed(messages, start.resumed).await?;
    if !resumed.is_empty() {
        // Their keys are looked up in the local store, which must be current.
        api.handle.linearizable().await.map_err(|error| session.detach(error))?;
    }
    let key_prefix = start.key_prefix.clone();
    let (locks, events) = if session.stream == 1 && resumed.is_empty() {
        (Locks::Unused(Box::new(start)), Vec::new())
    } else {
        let mut table = Box::new(Table::new(api, &session, &start));
        let events = table.resume(resumed)?;
        (Locks::Used(table), events)
    };

    let first = LockSessionResponse {
        events,
        status: Some(session.status(NO_HEARTBEAT)),
        max_request_bytes: api.max_message_bytes() as u64,
        key_prefix,
        ..Default::default()
    };
    out.send(codec::encode(&first)).await;
    Ok(Some((session, locks)))
}

/// A stream's table. Many sessions never ask for a lock, so a first stream creates it only on demand.
enum Locks {
    Unused(Box<StartSession>),
    Used(Box<Table>),
}

impl Locks {
    fn table(&mut self, api: &Rc<Api>, session: &HeldSession) -> Result<&mut Table, Status> {
        if let Self::Unused(start) = self {
            let mut table = Box::new(Table::new(api, session, start));
            table.resume(Vec::new())?;
            *self = Self::Used(table);
        }
        let Self::Used(table) = self else { unreachable!("the table was just created") };
        Ok(table)
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Unused(_) => true,
            Self::Used(table) => table.is_empty(),
        }
    }

    fn only_waits(&self) -> bool {
        matches!(self, Self::Used(table) if table.only_waits())
    }

    async fn next_notice(&mut self) -> Result<Notice, Error> {
        match self {
            Self::Unused(_) => std::future::pending().await,
            Self::Used(table) => table.next_notice().await,
        }
    }
}

/// Handles one request, and returns its response if that is known at once.
async fn handle(
    api: &Rc<Api>,
    message: Bytes,
    session: &mut HeldSession,
    locks: &mut Locks,
) -> Result<Option<LockSessionResponse>, Status> {
    let LockSessionRequest { request, others } = codec::decode_streamed(message)?;
    Ok(match request.ok_or(OUT_OF_ORDER)? {
        Request::Beat(_) if others.len() > MAX_OTHERS => return Err(TOO_MANY_OTHERS),
        Request::Beat(beat) => {
            let status = session.heartbeat(beat.number);
            if status.safe_ms == 0 && !locks.is_empty() {
                // No renewal has completed for a whole TTL. Another member may do better.
                return Err(session.detach(Error::Timeout));
            }
            Some(LockSessionResponse { others_safe_ms: session.share_heartbeat(&others), ..with_status(status) })
        }
        Request::Acquire(mut acquire) => {
            let table = locks.table(api, session)?;
            if let Some(release) = acquire.release.take() {
                // An immediate confirmation can be dropped, because the client repeats the release.
                table.release(release)?;
            }
            table.acquire(acquire)?.map(with_event)
        }
        Request::Release(release) => locks.table(api, session)?.release(release)?.map(with_event),
        Request::Close(close) => Some(with_status(Box::pin(session.close(close.reason)).await?)),
        Request::Start(_) => return Err(OUT_OF_ORDER),
    })
}

async fn read_resumed(messages: &mut Requests, count: u32) -> Result<Vec<AcquireLock>, Status> {
    let mut resumed = Vec::new();
    let mut bytes = 0;
    for _ in 0..count {
        let message = messages.next().await?.ok_or(OUT_OF_ORDER)?;
        bytes += message.len();
        if resumed.len() >= RESUME_LIMIT_FACTOR * MAX_ACQUISITIONS || bytes > RESUME_LIMIT_FACTOR * MAX_TABLE_BYTES {
            return Err(table::FULL);
        }
        let Request::Acquire(acquire) = decode(message)? else { return Err(OUT_OF_ORDER) };
        resumed.push(acquire);
    }
    Ok(resumed)
}

fn decode(message: Bytes) -> Result<Request, Status> {
    codec::decode_streamed::<LockSessionRequest>(message)?.request.ok_or(OUT_OF_ORDER)
}

fn with_status(status: HoldResponse) -> LockSessionResponse {
    LockSessionResponse { status: Some(status), ..Default::default() }
}

fn with_event(event: LockEvent) -> LockSessionResponse {
    LockSessionResponse { events: vec![event], ..Default::default() }
}
