//! The recovery protocol of a member that lost synced data.
//!
//! Its HardState is intact, so it knows its votes, but not which entries it acknowledged. Until it has them all again
//! it does not run Raft: it does not vote, campaign, acknowledge or serve clients.
//!
//! It sends a request to its peers. The leader then starts a *round*: as for a ReadIndex, it has a quorum confirm that
//! it still leads. It responds with its last index at the time of the request: the *target*. The member installs a
//! leader's snapshot at or above the target, or keeps its own state if that is intact and recent enough. It then starts
//! an empty log after that state, with its old HardState, and starts Raft as after any snapshot.
//!
//! # Safety argument
//!
//! Let leader L of term T respond with target N. The member's term is at most T, since it ignores responses from
//! earlier terms, so it acknowledged nothing after T. Consider an entry `e` of term `t` at index `i` that it
//! acknowledged before the loss, and that is or will be committed by a majority counting that acknowledgement. Raft
//! remains safe if the new state includes `e`.
//!
//! - `t = T`: L created `e` before it was acknowledged, hence before the request. So `i <= N`, and a leader never
//!   replaces its own entries. The state is at a committed index at or above N, and the log before it is L's.
//! - `t < T`, and `e` commits in `t`: some member of the acknowledging majority voted for L. It acknowledged first,
//!   since voting moved it to term T. So `e` was in L's log at its election (Raft paper, 5.4.3), and again `i <= N`. If
//!   that voter is this member, it voted with the log it had then.
//! - `t < T`, and `e` never commits in `t`: only a later leader's entry can commit it. It is then in the logs of that
//!   and all later leaders, regardless of the old acknowledgement. Losing it is as harmless as a leader overwriting it.
//!
//! A deposed leader could respond with a stale target after the member acknowledged entries of a later term. The term
//! comparison alone excludes that. The round also shows that no leader was elected after T while this member could
//! still acknowledge, so N is current as well as safe. It also keeps the member from waiting for a leader without
//! followers.
//!
//! L resets the member's progress when the member's handshake reports no log, so L commits nothing more based on the
//! lost copy. A delayed acknowledgement can raise the progress again, but the argument above covers that.
//!
//! Recovering members count towards no quorum. If no majority remains, there is no leader and no recovery, but nothing
//! is lost, and their status reports this.
//!
//! Each boot uses a new random request ID, the *nonce*, and ignores older responses, because an earlier boot may have
//! recovered, acknowledged more, and lost that too.
//!
//! Requests go to the members in the local table, which may be entirely outdated, and to any peer that acts as leader
//! of an acceptable term. The argument does not depend on which member leads.
//!
//! # Usage
//!
//! 1. Call [`Recovering::due`] periodically and [`Recovering::handle_message`] for each message, and send the messages they
//!    return.
//! 2. Call [`Recovering::wants`] before accepting a snapshot.
//! 3. Call [`Recovering::begin`] with the staged snapshot to learn where the new log starts.
//! 4. Call [`crate::log::renew`], open the log, and install the snapshot if [`super::reconcile::install_due`] requires it.
//!
//! The leader's side is in the driver (`driver::recovery`).

use std::collections::BTreeMap;

use conclave_state::{snapshot::SnapshotMeta, state::State};
use conclave_storage::types::{LogIndex, MemberId, Term};

use super::reconcile::Mismatch;
use crate::{
    log::HardState,
    raft::message::{Extension, Message, MessageKind, Recover, RecoverState},
};

/// Interval between requests. Equals the ReadIndex retry interval, since a response needs a round.
const REQUEST_INTERVAL_MS: u64 = 500;
/// How long a response counts as current: a few request intervals.
const FRESH_MS: u64 = 3_000;

/// Newly seen leaders are contacted only while there are fewer peers than this. No practical cluster is that large.
const MAX_CONTACTED_PEERS: usize = 64;

/// The member's surviving state.
#[derive(Clone, Debug)]
pub struct SurvivingState {
    pub member: MemberId,
    pub others: Vec<MemberId>,
    pub hard_state: HardState,
    /// The last applied entry, or `None` if the state is incomplete.
    pub applied: Option<(LogIndex, Term)>,
}

impl SurvivingState {
    /// Collects what survives when the log is unusable. `state_is_lost` says that the store is unusable too.
    /// `hard_state` must be intact.
    ///
    /// # Errors
    /// Fails if the HardState is older than the state, and so lacks this member's latest votes.
    pub fn of(
        member: MemberId,
        others: Vec<MemberId>,
        hard_state: HardState,
        state: &State,
        state_is_lost: bool,
    ) -> Result<Self, Mismatch> {
        // An unfinished entry is one that a crash left partly applied.
        let is_complete = !state_is_lost && state.unfinished().is_none();
        let (applied, applied_term) = state.applied();
        if applied_term > hard_state.term {
            return Err(Mismatch::Votes { in_log: hard_state.term, index: applied, in_state: applied_term });
        }
        let applied = (is_complete && !state.conf_state().is_empty()).then_some((applied, applied_term));
        Ok(Self { member, others, hard_state, applied })
    }
}

/// The target given by a confirmed leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Target {
    leader: MemberId,
    term: Term,
    index: LogIndex,
}

/// How the new log starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begin {
    /// The entry after which the log starts.
    pub base: (LogIndex, Term),
    /// The lowest term that the member's HardState may have from now on.
    pub term: Term,
    /// Whether to use the staged snapshot. Otherwise this member's own state is recent enough.
    pub staged: bool,
}

/// The progress of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// No peer responds.
    NoPeers,
    /// Peers respond, but none is the leader. `of` counts all peers, and `recovering` lists those that also recover.
    NoLeader { recovering: Vec<MemberId>, responded: usize, of: usize },
    /// The leader has yet to confirm its leadership.
    Confirming(MemberId),
    /// The leader gave the target, and its snapshot is awaited.
    Awaiting { leader: MemberId, index: LogIndex },
}

/// The state machine of a recovering member.
#[derive(Debug)]
pub struct Recovering {
    surviving: SurvivingState,
    nonce: u64,
    target: Option<Target>,
    next_request_ms: u64,
    /// The last state that each peer reported, and when it arrived.
    responses: BTreeMap<MemberId, (RecoverState, u64)>,
}

impl Recovering {
    /// Starts a recovery. `nonce` is a random request ID.
    #[must_use]
    pub fn new(surviving: SurvivingState, nonce: u64) -> Self {
        Self { surviving, nonce, target: None, next_request_ms: 0, responses: BTreeMap::new() }
    }

    /// Returns the requests that are due.
    pub fn due(&mut self, now_ms: u64) -> Vec<Message> {
        if now_ms < self.next_request_ms {
            return Vec::new();
        }
        self.next_request_ms = now_ms + REQUEST_INTERVAL_MS;
        let request_to = |to: &MemberId| {
            let index = self.surviving.applied.map_or(LogIndex(0), |(index, _)| index);
            let recover = Recover { nonce: self.nonce, state: RecoverState::Requesting };
            let message = Message::new(MessageKind::RecoverRequest, self.surviving.member, *to, self.term());
            Message { index, ..message }.with(Extension::Recover(recover))
        };
        self.surviving.others.iter().map(request_to).collect()
    }

    /// Handles a peer's message and returns any response. Raft messages serve only to discover the leader.
    #[must_use]
    pub fn handle_message(&mut self, now_ms: u64, message: &Message) -> Option<Message> {
        let Some(recover) = message.recover() else {
            self.add_unknown_leader(message);
            return None;
        };
        let is_from_peer = message.to == self.surviving.member && self.surviving.others.contains(&message.from);
        match message.kind {
            MessageKind::RecoverRequest if is_from_peer => {
                let recover = Recover { state: RecoverState::Recovers, ..recover };
                let response =
                    Message::new(MessageKind::RecoverResponse, self.surviving.member, message.from, self.term());
                Some(response.with(Extension::Recover(recover)))
            }
            MessageKind::RecoverResponse if is_from_peer && recover.nonce == self.nonce => {
                self.responses.insert(message.from, (recover.state, now_ms));
                let leader = message.from;
                let term = message.term;
                let index = message.index;
                // Every response is compared by term first, so a later leader can lower the target's index. That is
                // safe, because the safety argument holds for each accepted response by itself.
                let is_newer = self.target.is_none_or(|target| (target.term, target.index) < (term, index));
                // A leader of an earlier term does not know of later acknowledgements (see the safety argument).
                if recover.state == RecoverState::Target && term >= self.surviving.hard_state.term && is_newer {
                    self.target = Some(Target { leader, term, index });
                }
                None
            }
            _ => None,
        }
    }

    /// Adds a sender that acts as leader but joined after this member's table was written.
    fn add_unknown_leader(&mut self, message: &Message) {
        let SurvivingState { member, others, hard_state, .. } = &mut self.surviving;
        let is_leader = matches!(message.kind, MessageKind::Heartbeat | MessageKind::Append | MessageKind::Snapshot);
        let is_new = message.from != *member && !others.contains(&message.from) && others.len() < MAX_CONTACTED_PEERS;
        if is_leader && is_new && message.to == *member && message.term >= hard_state.term {
            others.push(message.from);
            self.next_request_ms = 0;
        }
    }

    /// Returns whether this snapshot would complete the recovery.
    #[must_use]
    pub fn wants(&self, snapshot: &SnapshotMeta) -> bool {
        self.target.is_some_and(|target| snapshot.index >= target.index)
    }

    /// Returns where the new log starts, once the member has reached the target. `staged` is the complete, durable
    /// snapshot, if any.
    #[must_use]
    pub fn begin(&self, staged: Option<&SnapshotMeta>) -> Option<Begin> {
        let target = self.target?;
        let min_term = self.surviving.hard_state.term.max(target.term);
        if let Some((index, term)) = self.surviving.applied
            && index >= target.index
        {
            return Some(Begin { base: (index, term), term: min_term.max(term), staged: false });
        }

        let snapshot = staged.filter(|snapshot| self.wants(snapshot))?;
        Some(Begin { base: (snapshot.index, snapshot.term), term: min_term.max(snapshot.term), staged: true })
    }

    /// Returns the current progress, for status reports.
    #[must_use]
    pub fn progress(&self, now_ms: u64) -> Progress {
        if let Some(Target { leader, index, .. }) = self.target {
            return Progress::Awaiting { leader, index };
        }

        let mut responded = 0;
        let mut recovering = Vec::new();
        for (&peer, &(state, received_ms)) in &self.responses {
            if now_ms >= received_ms + FRESH_MS {
                continue;
            }
            responded += 1;
            match state {
                RecoverState::Confirms => return Progress::Confirming(peer),
                RecoverState::Recovers => recovering.push(peer),
                _ => {}
            }
        }
        match responded {
            0 => Progress::NoPeers,
            _ => Progress::NoLeader { recovering, responded, of: self.surviving.others.len() },
        }
    }

    /// Returns the term for outgoing messages, which must not be 0, or peers would reject them.
    fn term(&self) -> Term {
        self.surviving.hard_state.term.max(Term(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conclave_storage::types::{ClusterId, Revision};

    const LOCAL: MemberId = MemberId(1);

    fn surviving_state(term: u64, applied: Option<(u64, u64)>) -> SurvivingState {
        let hard_state = HardState { term: Term(term), vote: Some(MemberId(3)), commit: LogIndex(0) };
        let applied = applied.map(|(index, term)| (LogIndex(index), Term(term)));
        SurvivingState { member: LOCAL, others: vec![MemberId(2), MemberId(3)], hard_state, applied }
    }

    fn response(from: u64, nonce: u64, state: RecoverState, term: u64, index: u64) -> Message {
        let message = Message::new(MessageKind::RecoverResponse, MemberId(from), LOCAL, Term(term));
        Message { index: LogIndex(index), ..message }.with(Extension::Recover(Recover { nonce, state }))
    }

    fn snapshot(index: u64, term: u64) -> SnapshotMeta {
        let (index, term) = (LogIndex(index), Term(term));
        SnapshotMeta { cluster: ClusterId(1), index, term, revision: Revision(1), conf_state: Default::default() }
    }

    #[test]
    fn recovery_requests_are_repeated_to_all_peers() {
        let mut recovering = Recovering::new(surviving_state(0, Some((8, 1))), 77);
        let request = recovering.due(0);
        let sent: Vec<_> =
            request.iter().map(|one| (one.to.0, one.term.0, one.index.0, one.recover().expect("it asks"))).collect();
        let recover = Recover { nonce: 77, state: RecoverState::Requesting };
        assert_eq!(sent, [(2, 1, 8, recover), (3, 1, 8, recover)]);
        assert!(recovering.due(REQUEST_INTERVAL_MS - 1).is_empty());
        assert_eq!(recovering.due(REQUEST_INTERVAL_MS).len(), 2);
    }

    #[test]
    fn responses_from_an_old_boot_or_term_are_ignored() {
        let mut recovering = Recovering::new(surviving_state(5, None), 77);
        for wrong in [
            response(2, 76, RecoverState::Target, 5, 100),
            response(2, 77, RecoverState::Target, 4, 100),
            response(9, 77, RecoverState::Target, 5, 100),
            response(2, 77, RecoverState::Confirms, 5, 100),
        ] {
            assert_eq!(recovering.handle_message(0, &wrong), None);
            assert!(!recovering.wants(&snapshot(1_000, 5)), "{wrong:?}");
            assert_eq!(recovering.begin(Some(&snapshot(1_000, 5))), None, "{wrong:?}");
        }
        assert_eq!(recovering.progress(0), Progress::Confirming(MemberId(2)));
        assert_eq!(recovering.handle_message(1, &response(2, 77, RecoverState::Target, 5, 100)), None);
        assert_eq!(recovering.progress(1), Progress::Awaiting { leader: MemberId(2), index: LogIndex(100) });
        assert!(!recovering.wants(&snapshot(99, 5)));
        assert_eq!(recovering.begin(Some(&snapshot(99, 5))), None);
        let begin = recovering.begin(Some(&snapshot(100, 4)));
        assert_eq!(begin, Some(Begin { base: (LogIndex(100), Term(4)), term: Term(5), staged: true }));
    }

    #[test]
    fn a_newly_seen_leader_is_also_queried() {
        let mut recovering = Recovering::new(surviving_state(5, None), 77);
        assert_eq!(recovering.due(0).len(), 2);
        let message = |kind, from, term| Message::new(kind, MemberId(from), LOCAL, Term(term));
        for not_from_leader in [message(MessageKind::Heartbeat, 9, 4), message(MessageKind::AppendResponse, 9, 5)] {
            assert_eq!(recovering.handle_message(1, &not_from_leader), None);
            assert!(recovering.due(1).is_empty(), "{not_from_leader:?}");
        }
        assert_eq!(recovering.handle_message(1, &message(MessageKind::Heartbeat, 9, 5)), None);
        assert!(recovering.due(1).iter().any(|request| request.to == MemberId(9)), "at once");
        assert_eq!(recovering.handle_message(2, &response(9, 77, RecoverState::Target, 5, 100)), None);
        assert_eq!(recovering.progress(2), Progress::Awaiting { leader: MemberId(9), index: LogIndex(100) });
        (10..1_000)
            .for_each(|from| assert_eq!(recovering.handle_message(3, &message(MessageKind::Heartbeat, from, 5)), None));
        assert_eq!(recovering.due(1_000).len(), MAX_CONTACTED_PEERS);
    }

    #[test]
    fn local_state_suffices_when_it_reaches_the_target() {
        let mut recovering = Recovering::new(surviving_state(5, Some((100, 4))), 77);
        let _ = recovering.handle_message(0, &response(3, 77, RecoverState::Target, 7, 100));
        let begin = Begin { base: (LogIndex(100), Term(4)), term: Term(7), staged: false };
        assert_eq!(recovering.begin(None), Some(begin));
        // Another leader, elected meanwhile, has a longer log.
        let _ = recovering.handle_message(0, &response(2, 77, RecoverState::Target, 8, 101));
        assert_eq!(recovering.begin(None), None);
        // A delayed response from the earlier leader does not lower the target.
        let _ = recovering.handle_message(0, &response(3, 77, RecoverState::Target, 7, 100));
        assert_eq!(recovering.begin(None), None);
        let begin = Begin { base: (LogIndex(120), Term(9)), term: Term(9), staged: true };
        assert_eq!(recovering.begin(Some(&snapshot(120, 9))), Some(begin));
    }

    #[test]
    fn recovering_members_report_their_state_to_each_other() {
        let mut one = Recovering::new(surviving_state(5, None), 1);
        let surviving =
            SurvivingState { member: MemberId(2), others: vec![LOCAL, MemberId(3)], ..surviving_state(6, None) };
        let mut two = Recovering::new(surviving, 2);
        assert_eq!(one.progress(0), Progress::NoPeers);
        let to_two = one.due(0).into_iter().find(|message| message.to == MemberId(2)).expect("all peers are queried");
        let back = two.handle_message(0, &to_two).expect("a response");
        assert_eq!(one.handle_message(0, &back), None);
        let no_leader = Progress::NoLeader { recovering: vec![MemberId(2)], responded: 1, of: 2 };
        assert_eq!(one.progress(0), no_leader);
        assert_eq!(one.progress(FRESH_MS), Progress::NoPeers, "an old response no longer counts");
        assert_eq!(two.progress(0), Progress::NoPeers, "a request is not a response");
    }
}
