//! The events that the Raft driver receives, and their handling in the first phase of a step.
//!
//! A snapshot from the leader goes through these phases:
//!
//! 1. It is *staged* once its complete file is on this member's disk.
//! 2. Raft *accepts* it, and holds it until the end of this step. The log then *restarts*: it begins anew after the
//!    snapshot's index.
//! 3. It is *pending* until that restart is synced.
//! 4. Apply installs it. From the restart until that is done, the install is *in progress*.

use bytes::Bytes;
use conclave_state::{snapshot::SnapshotMeta, state::Reconfigured};
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};

use super::{Driver, Effects, Proposal, propose::StepProposals};
use crate::{
    lease::pending_queries::AddressedResponse,
    log::{LogEntry, Persisted},
    raft::{
        catch_up::SnapshotDecision,
        core::Fetch,
        message::{LeaseQuery, Message, MessageKind},
        request::RequestToken,
    },
};

/// An event that can advance Raft.
#[derive(Debug)]
pub enum Input {
    /// [`super::TICK_MS`] has elapsed.
    Tick,
    Message(Message),
    Propose(Vec<Proposal>),
    /// Proposals valid only in the current term, such as expiries. Dropped unless this member leads.
    ProposeAsLeader(Vec<Bytes>),
    /// Requests waiting for a linearizable read.
    Read(Vec<RequestToken>),
    /// Local handlers' requests to renew a lease or to report its remaining time.
    LeaseQueries(Vec<LeaseQuery>),
    /// This leader's responses to lease queries.
    LeaseResponses(Vec<AddressedResponse>),
    /// The log has synced the output of a step.
    Persisted(Persisted),
    /// The state machine has applied the entries up to this index.
    Applied(LogIndex),
    /// The apply result of a configuration change. Arrives for each change in order, and Raft's applied index stays
    /// below the change until then.
    Reconfigured {
        index: LogIndex,
        effect: Reconfigured,
    },
    /// Transfers leadership to the member, if this one leads.
    TransferLeader(MemberId),
    /// Transfers leadership to the best voter, if this member leads.
    StepDown,
    /// Recent messages to the member may be lost.
    Unreachable(MemberId),
    /// Nothing is listening at the member's address, so its process has probably exited.
    ConnectionRefused(MemberId),
    /// A peer's connection delivers data again after a stall, so its next messages may be old.
    ConnectionResumed,
    /// These proposals were not sent, because there is no connection or its queue is full.
    Unsent(Message),
    /// A peer reported its last log index in the handshake. If a leader expected more, it sends the rest again.
    PeerOffers {
        member: MemberId,
        last: LogIndex,
    },
    /// The result of an [`Effects::fetch`]. May hold fewer entries than requested, or none.
    Fetched {
        fetch: Fetch,
        entries: Vec<LogEntry>,
    },
    /// The snapshot for this message has been staged locally.
    SnapshotStaged(Message),
    /// A snapshot was opened for a follower.
    SnapshotOffered {
        to: MemberId,
        snapshot: SnapshotMeta,
    },
    /// A snapshot transfer succeeded or failed, and the snapshot is closed.
    SnapshotSent {
        to: MemberId,
        ok: bool,
    },
}

impl<Io: LogIo> Driver<Io> {
    /// Handles one input. Client proposals are only collected in `collected`, to be proposed together later in the step.
    pub(super) fn handle_input(
        &mut self,
        now_ms: u64,
        input: Input,
        collected: &mut StepProposals,
        effects: &mut Effects,
    ) {
        match input {
            Input::Tick => self.tick(now_ms),
            Input::Message(message) => self.handle_message(now_ms, message, collected, effects),
            Input::Propose(batch) if collected.local.is_empty() => collected.local = batch,
            Input::Propose(batch) => collected.local.extend(batch),
            Input::ProposeAsLeader(commands) => {
                if self.core.raft_status().leading && !commands.is_empty() {
                    // A rejection is harmless, because the proposer retries.
                    let _ = self.core.propose(commands.into_iter());
                }
            }
            Input::Read(tokens) => self.reads.add(now_ms, tokens),
            Input::LeaseQueries(queries) => self.lease_queries.add(now_ms, queries),
            Input::LeaseResponses(responses) => self.route_lease_responses(now_ms, responses, effects),
            Input::Persisted(persisted) => self.handle_persisted(&persisted),
            Input::Applied(index) => {
                assert!(index >= self.applied, "the applied index never decreases");
                self.applied = index;
                self.report_applied();
            }
            Input::Reconfigured { index, effect } => self.handle_reconfigured(now_ms, index, effect, effects),
            Input::TransferLeader(to) => self.transfer_leadership_to(now_ms, to),
            Input::StepDown => {
                self.transfer_leadership(now_ms);
            }
            Input::Unreachable(member) => {
                self.links.disconnected(member);
                self.core.unreachable(member);
            }
            // `isolation` decides from these two whether a partition may have outdated the waiting proposals.
            Input::ConnectionRefused(member) => {
                self.links.connection_refused(member, now_ms);
                self.proposals.isolation.connection_refused(member);
            }
            Input::ConnectionResumed => self.proposals.isolation.connection_resumed(now_ms),
            Input::Unsent(message) => {
                let term = self.core.raft_status().term;
                self.proposals.handle_returned(now_ms, message, term, &mut effects.rejected);
            }
            Input::PeerOffers { member, last } => self.core.peer_offers(member, last),
            Input::Fetched { fetch, entries } => self.core.fetched(fetch, entries),
            Input::SnapshotOffered { to, snapshot } => self.core.offer_snapshot(to, Some(snapshot)),
            Input::SnapshotSent { to, ok } => {
                // Withdraw the offer, because the snapshot is closed.
                self.core.offer_snapshot(to, None);
                self.core.snapshot_sent(to, ok);
            }
            Input::SnapshotStaged(message) => effects.snapshot = self.offer_staged_snapshot(message),
        }
    }

    fn tick(&mut self, now_ms: u64) {
        self.connected_since_ms = self.connected_since(now_ms);
        self.update_health(now_ms);
        self.supervise_transfer(now_ms);

        // Until the log restarts after a snapshot, which takes one sync, Raft must not campaign: it would read
        // discarded entries. raft-rs also panics if a sole voter campaigns with unsynced entries.
        let sole_voter_is_syncing = !self.raft_status.leading && self.raft_status.sole && self.steps.is_syncing();
        if !self.snapshot_install.is_pending() && !sole_voter_is_syncing {
            self.handle_leader_exit(now_ms);
            self.core.tick();
        }
    }

    /// Skips the election timeout if the leader's process has exited.
    fn handle_leader_exit(&mut self, now_ms: u64) {
        let status = self.core.raft_status();
        let Some(leader) = status.leader else { return };
        if status.leading {
            return;
        }
        let has_exited = self.links.take_down_event(leader, now_ms);
        if has_exited {
            self.core.forget_leader();
        }
    }

    fn handle_persisted(&mut self, persisted: &Persisted) {
        // raft-rs calls a step's output a `Ready`, and numbers them.
        let durable_step = persisted.ready();
        self.steps.record_durable(durable_step);
        self.health.record_sync();
        // Later steps that wrote nothing get no report from the log, so they count as persisted with this one.
        self.core.persisted(self.steps.last_needing_no_sync());

        if let Some(index) = self.snapshot_install.persisted(durable_step) {
            // Report the snapshot's index as applied, so that Raft never reads discarded entries. If this member
            // becomes leader, its new entries wait for the install.
            self.reported_applied = index;
            self.core.applied(index);
        }
    }

    /// Offers a staged snapshot to Raft, which ignores it if it has already committed or stored that index.
    fn offer_staged_snapshot(&mut self, message: Message) -> Option<SnapshotDecision> {
        let snapshot = message.snapshot.clone()?;
        let can_install = !self.snapshot_install.is_in_progress(self.applied) && !self.core.has_accepted_snapshot();
        if can_install && message.kind == MessageKind::Snapshot && self.core.admit(&message).is_ok() {
            self.core.step(message);
        }

        let is_accepted = can_install && self.core.has_accepted_snapshot();
        Some(if is_accepted { SnapshotDecision::Accepted(snapshot) } else { SnapshotDecision::Ignored(snapshot) })
    }
}
