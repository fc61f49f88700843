//! Requests in flight. Each is a call of the server's [`Handle`], polled in virtual time.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use conclave_node::{handle::Handle, startup::join::JoinResponse};
use conclave_state::{error::Error, lease::Pace, members, mvcc::ReadView, state::Applied};
use conclave_storage::types::{LogIndex, Revision};
use conclave_wire::conclave::raft::v1::Entry;
use rand::RngExt;

use super::{
    clients::{ClientRequest, Pending, Requester},
    observation::{ClientResponse, Observation},
    oracle::all_keys,
    schedule::Task,
    world::World,
};

/// A little longer than the server's request timeout, so that both can expire first.
const CLIENT_TIMEOUT_US: u64 = 7_300_000;
/// One in this many calls of regular clients has the short timeout, which ends before an election does.
const IMPATIENT_ONE_IN: u64 = 5;
const SHORT_TIMEOUT_US: u64 = 300_000;

enum Response {
    Write(conclave_node::ProposalResult),
    View(Arc<ReadView>),
    /// The TTL in milliseconds, if the lease exists.
    Lease(Option<i64>),
    Join(JoinResponse),
}

pub(super) struct Request {
    pub(super) pending: Pending,
    handler: Pin<Box<dyn Future<Output = Result<Response, Error>>>>,
    /// The entry of a write and its result, once the member that received the write has applied it.
    applied: Option<(LogIndex, Revision, Option<Error>)>,
}

async fn handle(handle: Handle, request: ClientRequest, pace: Pace) -> Result<Response, Error> {
    Ok(match request {
        ClientRequest::Write(write) => {
            Response::Write(handle.propose_for(write.caller, write.command, write.idempotency).await?)
        }
        ClientRequest::Read { .. } | ClientRequest::Members { .. } => Response::View(handle.linearizable().await?),
        ClientRequest::EarlyRead { .. } => {
            handle.readiness().wait_for(|readiness| readiness.obstacle().is_none()).await;
            Response::View(handle.read_view())
        }
        // Stream 0 stands for a lease that is not a session.
        ClientRequest::Lease { lease, .. } => Response::Lease(handle.session_renew(lease, 0, pace).await?),
        ClientRequest::Join(call) => Response::Join(call.answer(&handle).await),
    })
}

impl World {
    pub(super) fn submit(&mut self, pending: Pending) {
        if let Requester::Client(client) = pending.by {
            self.clients[client].busy = true;
        }
        let id = self.number();
        // Waiting must be safe for any renewal. Saved seeds have no situation, and keep their meaning.
        let may_wait = self.options.situation.is_some() && !matches!(pending.by, Requester::Nobody);
        let pace = if may_wait && id.is_multiple_of(2) { Pace::Shared } else { Pace::Urgent };
        let member = self.machines[pending.member].member.as_ref().expect("it serves");
        let handler = Box::pin(handle(member.handle.clone(), pending.query.clone(), pace));
        if let ClientRequest::Lease { lease, .. } = pending.query {
            self.observe(&Observation::RenewalBegan(id, lease));
        }
        let is_impatient =
            matches!(pending.by, Requester::Client(_)) && !self.healing && id.is_multiple_of(IMPATIENT_ONE_IN);
        self.requests.insert(id, Request { pending, handler, applied: None });
        self.schedule.after(if is_impatient { SHORT_TIMEOUT_US } else { CLIENT_TIMEOUT_US }, Task::TimeOut(id));
        self.schedule.after(0, Task::Poll(id));
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = &Pending> {
        self.requests.values().map(|request| &request.pending)
    }

    /// Schedules a handler that was woken.
    pub(super) fn schedule_poll(&mut self, id: u64) {
        let default = self.options.step_delay_us;
        let late = self.options.stalls && self.rng.random_ratio(1, 50);
        let delay = self.rng.random_range(0..=if late { default * 100 } else { default });
        self.schedule.after(delay, Task::Poll(id));
    }

    pub(super) fn poll(&mut self, id: u64) {
        let Some(index) = self.requests.get(&id).map(|request| request.pending.member) else { return };
        if self.is_paused(index) {
            return self.postpone(index, Task::Poll(id));
        }
        self.sync_clock(index);
        let (machine, mut request) = (&self.machines[index], self.requests.remove(&id).expect("found above"));
        let waker = machine.member.as_ref().expect("a crash ends its requests").waker(id);
        machine.probe.lock().request = id;
        let polled = request.handler.as_mut().poll(&mut Context::from_waker(&waker));
        machine.probe.lock().request = 0;
        match polled {
            Poll::Ready(result) => {
                if matches!(result, Ok(Response::Lease(Some(_)))) {
                    self.observe(&Observation::RenewalAcknowledged(id));
                }
                self.observe(&Observation::CallEnded(id));
                self.respond(request, result);
            }
            Poll::Pending => drop(self.requests.insert(id, request)),
        }
        self.wake(index);
    }

    /// Links an applied entry to the write that caused it, if that write waits at this member.
    pub(super) fn link_entry(&mut self, index: usize, entry: Entry, applied: &Applied) {
        let id = entry.header.map_or(0, |header| header.wall_clock_ms.cast_unsigned());
        let kind = entry.command.and_then(|command| command.kind);
        if let Some(request) = self.requests.get_mut(&id).filter(|request| request.pending.member == index)
            && matches!(&request.pending.query, ClientRequest::Write(write) if kind.as_ref() == Some(&write.command))
        {
            request.applied.get_or_insert((applied.index, applied.revision, applied.reply.as_ref().err().copied()));
        }
    }

    fn respond(&mut self, Request { pending, applied, .. }: Request, result: Result<Response, Error>) {
        let Pending { by, member, query } = pending;
        match (query, result, applied) {
            (ClientRequest::Write(write), Ok(Response::Write(response)), _) => {
                let Some((index, ..)) = applied else {
                    panic!("seed {}: m{} acknowledges op {} without having applied it", self.seed, member + 1, write.op)
                };
                let machine = &self.machines[member];
                self.observe(&Observation::Served(
                    machine.id,
                    machine.member.as_ref().expect("it responds").state().applied().0,
                ));
                self.counts.writes_beside_full_disk += u64::from(self.has_full_disk());
                self.response(
                    by,
                    write.op,
                    ClientResponse::Write { index, reply: Ok(response.reply), revision: response.revision },
                );
            }
            (ClientRequest::Write(write), Err(error), Some((index, revision, failed))) if failed == Some(error) => {
                self.response(by, write.op, ClientResponse::Write { index, reply: Err(error), revision });
            }
            (query, Err(error), _) => self.rejected(Pending { by, member, query }, error),
            (ClientRequest::Read { op, range }, Ok(Response::View(view)), _) => {
                self.counts.reads += 1;
                self.trace(format_args!("{by} reads at m{}", member + 1));
                self.show(by, member, op, &view, range);
            }
            (ClientRequest::EarlyRead { op }, Ok(Response::View(view)), _) => {
                self.counts.startup_reads += 1;
                self.show(by, member, op, &view, all_keys());
            }
            (ClientRequest::Members { op }, Ok(Response::View(view)), _) => {
                let (applied, members) = (view.applied, members::all(&view.view).into_list());
                self.counts.members_listed += 1;
                self.observe(&Observation::Responded(op, ClientResponse::Members { applied, members }));
                self.advance(by, true);
            }
            (ClientRequest::Lease { lease, called }, Ok(Response::Lease(ttl_ms)), _) => {
                self.renewed(by, lease, ttl_ms, called);
            }
            (ClientRequest::Join(call), Ok(Response::Join(response)), _) => {
                let Requester::NewMember { index: slot, boot } = by else {
                    unreachable!("only new members ask to join")
                };
                self.handle_join_response(slot, boot, call.request.claim.is_some(), response);
            }
            _ => unreachable!("each kind of request has one kind of response"),
        }
    }

    pub(super) fn time_out(&mut self, id: u64) {
        if let Some(Request { pending, .. }) = self.requests.remove(&id) {
            self.trace(format_args!("{} times out at m{}", pending.by, pending.member + 1));
            self.observe(&Observation::CallEnded(id));
            self.unknown(pending);
        }
    }
}
