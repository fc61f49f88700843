//! Queues membership changes on the leader and proposes them one at a time, in order.
//!
//! Raft silently drops a change while another is pending, so changes wait here. Like any local or forwarded proposal, a
//! change is held in only one place at a time. If leadership is lost, the queued changes, which were never appended,
//! are parked with the other proposals for the next leader.
//!
//! At most [`MAX_WAITING`] changes are queued, each until its request times out.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use conclave_state::{error::Error, state};
use conclave_wire::conclave::raft::v1 as entry;
use prost::{
    Message as _,
    encoding::{WireType, decode_key, decode_varint, skip_field},
};

use super::call::Proposal;
use crate::raft::request::RequestToken;

/// Maximum queued changes. They come from operators and their tools, so more indicate a mistake.
const MAX_WAITING: usize = 64;

#[derive(Debug)]
struct Waiting {
    proposal: Proposal,
    since_ms: u64,
}

/// The queue of pending membership changes.
#[derive(Debug)]
pub struct Changes {
    timeout_ms: u64,
    waiting: VecDeque<Waiting>,
}

impl Changes {
    pub fn new(timeout_ms: u64) -> Self {
        Self { timeout_ms, waiting: VecDeque::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn add(&mut self, now_ms: u64, proposal: Proposal, rejected: &mut Vec<(RequestToken, Error)>) {
        if self.waiting.len() >= MAX_WAITING {
            rejected.push((proposal.token, Error::RequestTooManyRequests));
        } else {
            self.waiting.push_back(Waiting { proposal, since_ms: now_ms });
        }
    }

    /// Returns the next change without removing it. Rejects those that have timed out, or whose call has ended.
    pub fn next(&mut self, now_ms: u64, rejected: &mut Vec<(RequestToken, Error)>) -> Option<Proposal> {
        while let Some(Waiting { proposal, since_ms }) = self.waiting.front() {
            if now_ms < since_ms + self.timeout_ms && proposal.is_wanted() {
                return Some(proposal.clone());
            }
            rejected.push((proposal.token, Error::ContextDeadlineExceeded));
            self.waiting.pop_front();
        }
        None
    }

    /// Removes the next change after Raft accepted it.
    pub(crate) fn pop_accepted(&mut self) {
        self.waiting.pop_front();
    }

    /// Drains the queue after leadership is lost.
    pub(crate) fn drain(&mut self) -> Vec<Proposal> {
        self.waiting.iter_mut().for_each(|waiting| waiting.proposal.mark_delayed(waiting.since_ms));
        self.waiting.drain(..).map(|waiting| waiting.proposal).collect()
    }
}

/// Returns whether an encoded entry changes Raft's membership. This runs on every proposal, so it checks the command's
/// field number before decoding.
pub(crate) fn is_change(data: &[u8]) -> bool {
    command_number(data).is_some_and(|number| number >= FIRST_CHANGE_NUMBER)
        && entry::Entry::decode(data).is_ok_and(|entry| {
            entry.command.and_then(|command| command.kind).is_some_and(|kind| state::changes_membership(&kind))
        })
}

/// No command with a lower field number changes the membership. A lower bound suffices, since decoding decides.
const FIRST_CHANGE_NUMBER: u32 = 20;

/// Returns the protobuf field number of an encoded entry's command, which identifies its kind, without decoding it.
/// Protobuf allows a field to be repeated, in which case this is the highest number.
pub(crate) fn command_number(mut data: &[u8]) -> Option<u32> {
    // The field number of `Entry::command`.
    const COMMAND: u32 = 2;
    let mut highest = None;
    while data.has_remaining() {
        let (field, wire) = decode_key(&mut data).ok()?;
        if field != COMMAND || wire != WireType::LengthDelimited {
            skip_field(wire, field, &mut data, prost::encoding::DecodeContext::default()).ok()?;
            continue;
        }
        let len = usize::try_from(decode_varint(&mut data).ok()?).ok()?;
        let (mut command, rest) = data.split_at_checked(len)?;
        data = rest;
        while command.has_remaining() {
            let (kind, wire) = decode_key(&mut command).ok()?;
            highest = highest.max(Some(kind));
            skip_field(wire, kind, &mut command, prost::encoding::DecodeContext::default()).ok()?;
        }
    }
    highest
}

/// The entry that a waiting proposal holds.
pub(crate) fn decode(data: &Bytes) -> Option<entry::Entry> {
    entry::Entry::decode(data.clone()).ok()
}
