//! This member's proposals that were appended or forwarded and have not committed yet.
//!
//! A proposal can enter the log only in the term in which it was submitted (see `forward`). If it is still here when
//! an entry of a later term commits, it is therefore *lost*, and `proposals` decides whether to submit it again.
//! In two cases the outcome is unknown, so the proposal is never submitted again:
//!
//! - A snapshot replaced the entries among which the proposal may have been. The proposal fails at once.
//! - The proposal is a membership change, which a deposed leader passes on to its successor. The change fails unless
//!   the successor commits it within a *grace period*.
//!
//! This module needs no size limit. Every proposal belongs to a request in the node's *mailbox*, the bounded table of
//! requests that wait for their results. A request's *token* identifies it there.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_state::error::Error;
use conclave_storage::types::{MemberId, Term};
use conclave_wire::conclave::raft::v1::RequestId;
use prost::Message as _;

use super::{call::Proposal, conf_changes, core::unwrap_change, request::RequestToken};
use crate::log::{EntryKind, LogEntry};

/// How often [`Outstanding::expire`] looks through all proposals for passed deadlines.
const SWEEP_INTERVAL_MS: u64 = 250;
/// The grace period of a membership change is the request timeout divided by this.
const GRACE_DIVISOR: u64 = 4;

/// The part of an entry that identifies its request. Decoding it skips the command.
#[derive(prost::Message)]
struct EntryId {
    #[prost(message, optional, tag = "1")]
    header: Option<HeaderId>,
}

#[derive(prost::Message)]
struct HeaderId {
    #[prost(message, optional, tag = "2")]
    request_id: Option<RequestId>,
}

#[derive(Debug)]
struct Submitted {
    proposal: Proposal,
    term: Term,
    /// The end of the request timeout, or of a shorter wait: a membership change's grace period, or `awaits_return`.
    deadline_ms: u64,
    /// It is lost, and fails unless its leader returns it before the deadline.
    awaits_return: bool,
}

#[derive(Debug)]
pub(crate) struct Outstanding {
    member: MemberId,
    /// The random number in this process's request IDs, which distinguishes them from those before a restart.
    boot_id: u64,
    timeout_ms: u64,
    submitted: BTreeMap<RequestToken, Submitted>,
    /// The term of the last committed entry.
    committed_term: Term,
    next_sweep_ms: u64,
}

impl Outstanding {
    pub(crate) fn new(member: MemberId, boot_id: u64, timeout_ms: u64) -> Self {
        Self { member, boot_id, timeout_ms, submitted: BTreeMap::new(), committed_term: Term(0), next_sweep_ms: 0 }
    }

    /// The request token of an encoded entry, if this process proposed it.
    fn token_of(&self, data: &[u8]) -> Option<RequestToken> {
        let id = EntryId::decode(data).ok()?.header?.request_id?;
        (id.member == self.member.0 && id.boot == self.boot_id).then_some(RequestToken(id.sequence))
    }

    /// Tracks a proposal that was submitted in `term`. Proposals without a token are not tracked: they are
    /// *housekeeping*, which the member proposes for itself and which has its own retries.
    pub(crate) fn add(&mut self, now_ms: u64, term: Term, mut proposal: Proposal) {
        if proposal.token != RequestToken::NONE {
            // Before retrying a rejected or lost proposal, `proposals` checks whether this member was cut off during
            // the delay. That delay begins now, unless the proposal is already marked.
            proposal.mark_delayed(now_ms);
            let deadline_ms = now_ms + self.timeout_ms;
            self.submitted.insert(proposal.token, Submitted { proposal, term, deadline_ms, awaits_return: false });
        }
    }

    /// Removes and returns the proposal with this `data`, which the leader of `term` rejected or never received.
    /// Returns `None` if the proposal is no longer tracked, or has since been submitted in another term.
    pub(crate) fn withdraw(&mut self, data: Bytes, term: Term) -> Option<Proposal> {
        let token = self.token_of(&data)?;
        if token == RequestToken::NONE {
            // Housekeeping is not tracked, so it is rebuilt from the returned data.
            return Some(Proposal::new(token, data));
        }
        if self.submitted.get(&token)?.term != term {
            return None;
        }
        self.submitted.remove(&token).map(|submitted| submitted.proposal)
    }

    /// Must be called with every committed entry, in order. Removes and returns the proposals that are now lost.
    /// If `await_return_until_ms` is still ahead, they stay until then instead, so that their leader can return them.
    pub(crate) fn committed(&mut self, now_ms: u64, entries: &[LogEntry], await_return_until_ms: u64) -> Vec<Proposal> {
        self.forget_committed(entries);
        let term = entries.last().map_or(self.committed_term, |last| last.term);
        self.take_lost_before(now_ms, term, await_return_until_ms)
    }

    fn forget_committed(&mut self, entries: &[LogEntry]) {
        for entry in entries {
            if self.submitted.is_empty() {
                break;
            }
            let token = match entry.kind {
                EntryKind::Normal => self.token_of(&entry.data),
                // A membership change carries the proposal's data inside Raft's own message.
                _ => unwrap_change(&entry.data).ok().flatten().and_then(|data| self.token_of(&data)),
            };
            if let Some(token) = token {
                self.submitted.remove(&token);
            }
        }
    }

    /// Records that an entry of `term` has committed, and takes the proposals of earlier terms, which are thus lost.
    /// Membership changes stay, and begin their grace period.
    fn take_lost_before(&mut self, now_ms: u64, term: Term, await_return_until_ms: u64) -> Vec<Proposal> {
        let mut lost = Vec::new();
        if term > self.committed_term {
            self.committed_term = term;
            let grace_ends_ms = now_ms + self.timeout_ms / GRACE_DIVISOR;
            self.submitted.retain(|_, submitted| {
                if submitted.term >= term || submitted.awaits_return {
                    return true;
                }
                if conf_changes::is_change(&submitted.proposal.data) {
                    submitted.deadline_ms = submitted.deadline_ms.min(grace_ends_ms);
                    return true;
                }
                if now_ms < await_return_until_ms && await_return_until_ms <= submitted.deadline_ms {
                    submitted.deadline_ms = await_return_until_ms;
                    submitted.awaits_return = true;
                    return true;
                }
                // After the deadline, the request has timed out and needs no retry.
                if now_ms < submitted.deadline_ms {
                    lost.push(submitted.proposal.clone());
                }
                false
            });
        }
        lost
    }

    /// Call when Raft has accepted a snapshot whose last entry has this term. Fails the proposals of that and earlier
    /// terms, because the snapshot does not show whether they committed.
    pub(crate) fn fail_covered_by_snapshot(&mut self, term: Term, failed: &mut Vec<(RequestToken, Error)>) {
        let covered = self.submitted.extract_if(.., |_, submitted| submitted.term <= term);
        failed.extend(covered.map(|(token, _)| (token, Error::TimeoutDueToConnectionLost)));
    }

    /// Fails proposals of earlier terms whose wait is over, and forgets requests that the mailbox has timed out.
    pub(crate) fn expire(&mut self, now_ms: u64, failed: &mut Vec<(RequestToken, Error)>) {
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
            let expired = self.submitted.extract_if(.., |_, submitted| now_ms >= submitted.deadline_ms);
            for (token, submitted) in expired.filter(|(_, submitted)| submitted.term < self.committed_term) {
                // The others that `take_lost_before` has kept are membership changes, whose outcome is unknown.
                let error = if submitted.awaits_return { Error::LeaderChanged } else { Error::TimeoutDueToLeaderFail };
                failed.push((token, error));
            }
        }
    }
}
