//! Detects a member whose state has diverged, by continuously comparing the results of apply between members.
//!
//! Applying an entry yields a *digest*, a checksum of the data written and replaced. Each member keeps running sums of
//! its recent digests ([`Digests`]). The Raft stage compares them in *rounds* ([`DigestComparison`]):
//!
//! 1. The member picks the entries that it has not compared yet, say 101 to 150, and asks every other voter for the sum
//!    of their digests.
//! 2. Each voter answers with its running sum at 150 minus its running sum at 100. The difference does not depend on
//!    where the voter began to count, so nothing is persisted, and a member can take part right after a restart.
//! 3. The round ends when a majority agrees on a sum, all voters have answered, or it times out. `integrity` acts on
//!    the result.
//!
//! A member judges only itself, and has diverged only if a majority of voters agree on a different sum. A diverged
//! member may discard its state, and this rule keeps a majority from doing so.
//!
//! Data that no entry touches is left to `scrub` and `--corrupt-check-time`.

use std::collections::{BTreeMap, VecDeque};

use conclave_replica::raft::message::{Extension, Message, MessageKind};
use conclave_state::members::Voters;
use conclave_storage::types::{LogIndex, MemberId, Term};

/// Number of sums kept: 2 MiB, or a few seconds at full load.
const MAX_SUMS: usize = 1 << 18;
const REQUEST_INTERVAL_MS: u64 = 250;
/// How long a round waits for responses.
const ROUND_TIMEOUT_MS: u64 = 5_000;
/// A peer that responded within this time is considered healthy.
const HEALTHY_WINDOW_MS: u64 = 4 * REQUEST_INTERVAL_MS;

/// Running sums of the digests of the last entries.
#[derive(Debug)]
pub(crate) struct Digests {
    last: LogIndex,
    /// One running sum for each consecutive index, ending with the sum at `last`. Never empty.
    sums: VecDeque<u64>,
}

impl Digests {
    pub(crate) fn after(last: LogIndex) -> Self {
        Self { last, sums: [0].into() }
    }

    /// Forgets all sums, because the digests up to `last` are not all known.
    pub(crate) fn restart_after(&mut self, last: LogIndex) {
        *self = Self::after(last);
    }

    /// Adds an entry's digest. The sums start again after a gap in the indexes, or if `digest` is `None`, as it is for
    /// an entry that was resumed after a crash.
    pub(crate) fn add(&mut self, index: LogIndex, digest: Option<u32>) {
        let digest = match digest {
            Some(digest) if index == self.last.next() => digest,
            _ => {
                self.restart_after(index);
                return;
            }
        };

        if self.sums.len() == MAX_SUMS {
            self.sums.pop_front();
        }
        self.sums.push_back(self.sums[self.sums.len() - 1].wrapping_add(digest.into()));
        self.last = index;
    }

    /// The index of the oldest running sum.
    fn first(&self) -> LogIndex {
        LogIndex(self.last.0 + 1 - self.sums.len() as u64)
    }

    /// Sums the digests of the entries above `after` up to `last`. Returns `None` unless all of them are covered.
    fn sum(&self, after: LogIndex, last: LogIndex) -> Option<u64> {
        Some(self.running_sum(last)?.wrapping_sub(self.running_sum(after)?))
    }

    fn running_sum(&self, index: LogIndex) -> Option<u64> {
        let offset = index.0.checked_sub(self.first().0)?;
        self.sums.get(usize::try_from(offset).ok()?).copied()
    }

    /// Builds the response, or returns `None` if the range is not applied yet. The requester retries.
    pub(crate) fn respond(&self, request: &Message) -> Option<Message> {
        if request.index > self.last {
            return None;
        }
        let (after, _) = request.digest_range()?;
        let sum = self.sum(after, request.index);
        let response = Message::new(MessageKind::CompareResponse, request.to, request.from, request.term);
        Some(Message { index: request.index, ..response }.with(Extension::DigestRange { after, sum }))
    }
}

/// The result of comparing a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoundResult {
    /// A majority agrees with this member.
    Same,
    /// Too few voters supplied a sum, and none disagrees.
    Unknown,
    /// Some voters disagree, and no sum has a majority.
    Disputed,
    /// A majority agrees on a different sum.
    Outvoted,
}

/// The result for the entries from `first` to `last`, inclusive. The range may be empty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FinishedRound {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    pub(crate) result: RoundResult,
}

impl FinishedRound {
    pub(crate) fn entry_count(self) -> u64 {
        self.last.next().0 - self.first.0
    }
}

/// The comparison of the entries above `after`, up to and including `last`.
#[derive(Debug)]
struct Round {
    after: LogIndex,
    last: LogIndex,
    started_ms: u64,
    /// The responses so far, and this member's own sum. `None` means that a member's sums do not cover the range.
    sums: BTreeMap<MemberId, Option<u64>>,
}

/// Runs one member's comparison rounds.
#[derive(Debug)]
pub(crate) struct DigestComparison {
    local_id: MemberId,
    compared_through: LogIndex,
    round: Option<Round>,
    next_request_ms: u64,
    /// When each healthy peer last responded. `due_requests` removes those that have been silent for too long.
    last_contact_ms: BTreeMap<MemberId, u64>,
}

impl DigestComparison {
    pub(crate) fn new(local_id: MemberId) -> Self {
        Self {
            local_id,
            compared_through: LogIndex(0),
            round: None,
            next_request_ms: 0,
            last_contact_ms: BTreeMap::new(),
        }
    }

    /// Returns the requests that are due, and begins a round if none is open. Requests are sent even for an empty
    /// range, because responses show which peers are healthy.
    pub(crate) fn due_requests(&mut self, now_ms: u64, term: Term, digests: &Digests, voters: &Voters) -> Vec<Message> {
        if now_ms < self.next_request_ms {
            return Vec::new();
        }
        self.next_request_ms = now_ms + REQUEST_INTERVAL_MS;
        self.last_contact_ms.retain(|_, last_contact_ms| now_ms < *last_contact_ms + HEALTHY_WINDOW_MS);

        // An unfinished round keeps its range, and its requests are repeated.
        let local = self.local_id;
        let round = self.round.get_or_insert_with(|| {
            let after = self.compared_through.max(digests.first());
            let last = digests.last;
            Round { after, last, started_ms: now_ms, sums: [(local, digests.sum(after, last))].into() }
        });
        let Round { after, last, .. } = *round;

        let request_to = |to| Message { index: last, ..Message::new(MessageKind::CompareRequest, local, to, term) };
        voters
            .iter()
            .filter(|to| *to != local)
            .map(|to| request_to(to).with(Extension::DigestRange { after, sum: None }))
            .collect()
    }

    pub(crate) fn handle_response(&mut self, now_ms: u64, response: &Message) {
        if response.from == self.local_id {
            return;
        }
        let Some((after, sum)) = response.digest_range() else { return };
        self.last_contact_ms.insert(response.from, now_ms);
        if let Some(round) = self.round.as_mut().filter(|round| (round.after, round.last) == (after, response.index)) {
            round.sums.insert(response.from, sum);
        }
    }

    /// Ends the round if its result is known.
    pub(crate) fn finish_round(&mut self, now_ms: u64, voters: &Voters) -> Option<FinishedRound> {
        let round = self.round.as_ref()?;
        let own_sum = round.sums[&self.local_id];
        let sum_of = |voter| round.sums.get(&voter).copied().flatten();
        let expects_no_more =
            voters.iter().all(|voter| round.sums.contains_key(&voter)) || now_ms >= round.started_ms + ROUND_TIMEOUT_MS;
        let majority_sum = voters.agreed(sum_of);
        let result = match majority_sum {
            Some(sum) if Some(sum) == own_sum => RoundResult::Same,
            Some(_) => RoundResult::Outvoted,
            None if !expects_no_more => return None,
            None if voters.iter().filter_map(sum_of).all(|sum| Some(sum) == own_sum) => RoundResult::Unknown,
            None => RoundResult::Disputed,
        };

        self.compared_through = round.last;
        self.round.take().map(|round| FinishedRound { first: round.after.next(), last: round.last, result })
    }

    /// Returns whether `peer` is another member that has responded lately. A damaged or diverged one does not respond.
    pub(crate) fn is_healthy(&self, peer: MemberId) -> bool {
        self.last_contact_ms.contains_key(&peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL_DIGEST: u32 = 5;

    /// Builds digests for the entries above `after` up to `last`. Only entry 7 has a digest of its own, `seventh`.
    fn digests(after: u64, last: u64, seventh: u32) -> Digests {
        let mut digests = Digests::after(LogIndex(after));
        for index in after + 1..=last {
            digests.add(LogIndex(index), Some(if index == 7 { seventh } else { USUAL_DIGEST }));
        }
        digests
    }

    /// When a round ended, and with which result.
    #[derive(Debug, PartialEq, Eq)]
    enum Ended {
        AtOnce(RoundResult),
        AtTimeout(RoundResult),
    }

    /// Runs a round over entries 5 to 9 on one of three voters, where entry 7 had the digest 1. Also returns whether
    /// the healthy peers form a quorum without that voter.
    fn compare_with(peers: [Digests; 2]) -> (Ended, bool) {
        let voters = Voters::among((0..5).map(|id| (MemberId(id), /* is_voter */ id < 3)));
        let mut comparison = DigestComparison::new(MemberId(0));
        let requests = comparison.due_requests(0, Term(1), &digests(4, 9, 1), &voters);
        for (request, peer) in requests.iter().zip(&peers) {
            if let Some(response) = peer.respond(request) {
                comparison.handle_response(1, &response);
            }
        }

        let at_once = comparison.finish_round(2, &voters);
        let at_timeout = comparison.finish_round(ROUND_TIMEOUT_MS, &voters);
        let ended = match (at_once, at_timeout) {
            (Some(round), None) => Ended::AtOnce(round.result),
            (None, Some(round)) => Ended::AtTimeout(round.result),
            both => unreachable!("a round ends exactly once: {both:?}"),
        };
        (ended, voters.has_quorum(|voter| comparison.is_healthy(voter)))
    }

    #[test]
    fn only_an_agreeing_majority_marks_a_member_as_diverged() {
        let agreeing = || digests(2, 12, 1);
        let differing = |seventh| digests(2, 12, seventh);
        // Has not applied entry 9, so it does not respond.
        let behind = || digests(0, 8, 1);
        // Knows no digest before entry 9, so it responds without a sum.
        let restarted = || digests(8, 12, 1);

        assert_eq!(compare_with([agreeing(), differing(2)]), (Ended::AtOnce(RoundResult::Same), true));
        assert_eq!(compare_with([agreeing(), behind()]), (Ended::AtOnce(RoundResult::Same), false));
        assert_eq!(compare_with([differing(2), differing(2)]), (Ended::AtOnce(RoundResult::Outvoted), true));
        assert_eq!(compare_with([differing(2), differing(3)]), (Ended::AtOnce(RoundResult::Disputed), true));
        assert_eq!(compare_with([differing(2), behind()]), (Ended::AtTimeout(RoundResult::Disputed), false));
        assert_eq!(compare_with([restarted(), restarted()]), (Ended::AtOnce(RoundResult::Unknown), true));
        assert_eq!(compare_with([behind(), restarted()]), (Ended::AtTimeout(RoundResult::Unknown), false));
    }

    #[test]
    fn sums_cover_only_locally_applied_entries() {
        // The running sums at indexes 0 to 9 no longer fit.
        let mut all = digests(0, MAX_SUMS as u64 + 9, USUAL_DIGEST);
        assert_eq!(all.sum(LogIndex(9), LogIndex(12)), None);
        assert_eq!(all.sum(LogIndex(10), LogIndex(12)), Some(2 * u64::from(USUAL_DIGEST)));

        // The sums restart after an entry without a digest, and after a skipped index.
        for (step, digest) in [(1, None), (2, Some(USUAL_DIGEST))] {
            let before = all.last;
            all.add(LogIndex(before.0 + step), digest);
            assert_eq!((all.sum(before, all.last), all.sum(all.last, all.last)), (None, Some(0)));
        }
    }
}
