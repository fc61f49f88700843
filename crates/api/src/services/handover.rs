//! Admin.HandOver: takes one step in handing a lock to a waiter (`docs/internals/session-protocol.md`).
//!
//! The handler reads the queue, and asks all members for its clients. [`HandoverStep`] then chooses whom to ask to
//! leave. The handler proposes nothing, so a key goes only when its own client releases it.

use std::time::Duration;

use bytes::Bytes;
use conclave_state::{
    alarm,
    error::Code,
    mvcc::{self, Browse, KeyRange, ReadView},
    session::{self, Contender, HandoverStep},
    state::{self, Request},
};
use conclave_wire::{
    conclave::{
        admin::v1::{Candidate, HandOverRequest, HandOverResponse, hand_over_response::Outcome},
        v1::lock_event::State,
    },
    etcdserverpb::DeleteRangeRequest,
};
use tokio::time::{Instant, sleep};

use crate::{
    Api,
    inspect::lock_clients::{LockKeyId, LockQuery, ask_members},
    pipeline::{codec, metadata::Metadata, status::Status},
    policy::authz::Consistency,
    wait_queue::waiter_key::queue_prefix,
};

const MAX_QUEUE_KEYS: usize = 1_000;
/// With the default times of sessions, a silent successor is overdue before this. A long session may have no heartbeat
/// in that time, and then counts as alive.
const MAX_HEARTBEAT_WAIT: Duration = Duration::from_secs(3);
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(100);

const QUEUE_TOO_LONG: Status =
    Status::new(Code::FailedPrecondition, "conclave: a lock with more than 1000 keys cannot be handed over");

pub(crate) async fn hand_over(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: HandOverRequest = codec::decode(message)?;
    validate(&request).map_err(|text| Status::new(Code::InvalidArgument, text))?;

    // The caller must be allowed to read and delete all keys of the queue, with which it could stop any holder anyway.
    let prefix = queue_prefix(&request.name);
    let deletion = DeleteRangeRequest { key: prefix.clone(), range_end: state::prefix_end(&prefix), prev_kv: true };
    let store = api.permit_read(&metadata, Consistency::Linearizable, &Request::DeleteRange(&deletion)).await?;
    let header = Some(api.header(store.position.revision, api.handle.status().term));
    let is_full = alarm::all(&store.view).iter().any(|alarm| alarm.kind == alarm::Kind::NO_SPACE);
    let mut queue = api.readers.run(move || read_queue(&store, &prefix)).await??;

    add_clients(api, &request, &mut queue).await;
    let step = HandoverStep::choose(&request, &queue);
    let step = carry_out(api, if is_full { refuse_to_skip(step, &queue) } else { step }).await;
    Ok(codec::encode(&HandOverResponse {
        header,
        outcome: step.outcome.into(),
        holder: queue.first().map(describe),
        successor: step.successor.map(describe),
        others: step.others.into_iter().map(describe).collect(),
        reason: step.reason.to_owned(),
    }))
}

fn validate(request: &HandOverRequest) -> Result<(), &'static str> {
    if request.name.is_empty() {
        Err("conclave: the lock's name is empty")
    } else if request.holder_token < 0 || request.successor_token < 0 {
        Err("conclave: a token cannot be negative")
    } else if request.successor_token != 0 && !request.successor_host.is_empty() {
        Err("conclave: name the successor by its host or by its token, not by both")
    } else if request.holder_token != 0 && request.successor_token == 0 {
        Err("conclave: holder_token needs successor_token")
    } else {
        Ok(())
    }
}

/// Returns the keys below `prefix`, oldest first and without their clients.
fn read_queue(store: &ReadView, prefix: &Bytes) -> Result<Vec<Contender>, Status> {
    let mut queue = Vec::new();
    let range = KeyRange::Between { from: prefix.clone(), to: state::prefix_end(prefix) };
    mvcc::browse(&store.view, &[range], &mut |info| {
        let belongs_to_lock = session::lock_prefix(info.key, info.lease) == Some(&prefix[..]);
        queue.push(Contender { lease: info.lease, token: info.create, belongs_to_lock, client: None });
        if queue.len() > MAX_QUEUE_KEYS { Browse::Stop } else { Browse::Next }
    });
    if queue.len() > MAX_QUEUE_KEYS {
        return Err(QUEUE_TOO_LONG);
    }

    queue.sort_by_key(|contender| contender.token);
    Ok(queue)
}

/// Asks the members for the queue's clients. Before a handover begins, this also waits for a new heartbeat of the
/// successor, because one that has just frozen or lost its machine still looks connected.
async fn add_clients(api: &Api, request: &HandOverRequest, queue: &mut [Contender]) {
    let keys: Vec<_> = queue.iter().map(key_id).collect();
    let began = Instant::now();
    loop {
        let waited_ms = began.elapsed().as_millis() as u64;
        let mut clients = ask_members(api, LockQuery::Find, &keys).await;
        for contender in &mut *queue {
            contender.client = clients.remove(&key_id(contender));
        }

        if !HandoverStep::choose(request, queue).awaits_heartbeat(waited_ms) || began.elapsed() >= MAX_HEARTBEAT_WAIT {
            return;
        }
        sleep(HEARTBEAT_POLL_INTERVAL).await;
    }
}

/// A skipped waiter must write a new key, which a full store refuses. That standby would be missing until the alarm ends.
fn refuse_to_skip<'a>(step: HandoverStep<'a>, queue: &'a [Contender]) -> HandoverStep<'a> {
    match (step.outcome, queue.get(1)) {
        (Outcome::Ready | Outcome::AskedWaiters, Some(first_waiter)) if step.successor != Some(first_waiter) => {
            let reason = "it could not join the queue again during the NOSPACE alarm; hand over to the first waiter, \
                          or first free space and run `conclavectl alarm disarm`";
            HandoverStep { outcome: Outcome::CannotAsk, others: vec![first_waiter], reason, ..step }
        }
        _ => step,
    }
}

/// Sends the step's requests, if it has any. Returns a refusal instead of the step if no member took one of them.
async fn carry_out<'a>(api: &Api, step: HandoverStep<'a>) -> HandoverStep<'a> {
    let state = match step.outcome {
        Outcome::AskedWaiters => State::Waiting,
        Outcome::AskedHolder => State::Held,
        _ => return step,
    };
    let keys: Vec<_> = step.others.iter().copied().map(key_id).collect();
    let asked = ask_members(api, LockQuery::AskToLeave(state), &keys).await;

    let Some(missed) = step.others.iter().copied().find(|one| !asked.contains_key(&key_id(one))) else { return step };
    let reason = "it has just disconnected, or its member did not confirm the request";
    HandoverStep { outcome: Outcome::CannotAsk, others: vec![missed], reason, ..step }
}

fn key_id(contender: &Contender) -> LockKeyId {
    (contender.lease, contender.token)
}

fn describe(contender: &Contender) -> Candidate {
    let (host, pid) = contender.client.as_ref().map(|client| (client.host.clone(), client.pid)).unwrap_or_default();
    Candidate { token: contender.token.0, host, pid }
}
