//! Elects the one member whose etcd data becomes the cluster's.
//!
//! A member that sees a voter with a more up-to-date log votes for it, durably and only once. Votes pass along: if A votes for B and B
//! for C, then C has both. A member that has not voted wins when it has a majority.
//!
//! Votes form disjoint trees, so there is at most one winner. Its log is at least as up to date as a majority's, so by Raft's election
//! rule it holds every committed entry. Votes cannot split: the root of a losing tree can still vote.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use conclave_net::tls::{self, Dialer};
use conclave_node::{
    datadir::Conversion,
    startup::join::{JoinRequest, JoinResponse},
};
use conclave_offline::restore::EtcdDir;
use conclave_state::members::Member;
use conclave_storage::types::MemberId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::peer::{self, ListenSocket, announcement};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Convert,
    /// The cluster is running, and this member of it responded.
    Join(MemberId),
}

/// The announcement of each waiting member.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Ballot {
    cluster: u64,
    member: u64,
    is_voter: bool,
    /// Term and index.
    log_end: (u64, u64),
    vote: Option<u64>,
}

impl Ballot {
    fn rank(&self) -> ((u64, u64), u64) {
        (self.log_end, self.member)
    }

    /// The member to vote for now, if any.
    fn choose(&self, others: &[Self]) -> Option<u64> {
        let best = others.iter().filter(|other| other.is_voter).max_by_key(|other| other.rank())?;
        (self.vote.is_none() && best.rank() > self.rank()).then_some(best.member)
    }

    fn has_won(&self, others: &[Self], voter_sets: &[BTreeSet<MemberId>]) -> bool {
        let mut supporters = BTreeSet::from([MemberId(self.member)]);
        for _ in others {
            for other in others.iter().filter(|other| other.rank() < self.rank()) {
                if other.vote.is_some_and(|vote| supporters.contains(&MemberId(vote))) {
                    supporters.insert(MemberId(other.member));
                }
            }
        }
        let is_majority = |voters: &BTreeSet<_>| 2 * voters.intersection(&supporters).count() > voters.len();
        self.is_voter && self.vote.is_none() && voter_sets.iter().all(is_majority)
    }

    fn to_json(self) -> String {
        serde_json::to_string(&self).expect("a ballot holds only numbers")
    }
}

/// Waits until this member has won, or the winner is running.
pub(super) async fn run(
    etcd: &EtcdDir,
    dir: &Path,
    mut conversion: Conversion,
    listeners: Vec<(ListenSocket, Option<Arc<tls::Server>>)>,
    dialer: &Dialer,
) -> Result<Outcome, String> {
    let ((cluster, id), members) = (etcd.wal.ids(), &etcd.membership.members);
    let is_voter = members.iter().any(|member| member.id == id && !member.learner);
    let mut own = Ballot { cluster: cluster.0, member: id.0, is_voter, log_end: etcd.wal.end(), vote: conversion.vote };
    let (announce, announced) = watch::channel(own.to_json());
    let rounds = async {
        let mut reported = None;
        loop {
            let (mut others, mut missing) = (Vec::new(), Vec::new());
            for member in members.iter().filter(|member| member.id != id) {
                match poll(dialer, cluster.0, member).await {
                    Ok(Some(ballot)) => others.push(ballot),
                    Ok(None) => return Ok(Outcome::Join(member.id)),
                    Err(error) => missing.push(error),
                }
            }
            if let Some(member) = own.choose(&others) {
                (conversion.vote, own.vote) = (Some(member), Some(member));
                conversion.write(dir)?;
                announce.send_replace(own.to_json());
                tracing::info!(member = format_args!("{member:x}"), "voted for another member's etcd data");
            }
            if own.has_won(&others, &etcd.membership.voter_sets) {
                return Ok(Outcome::Convert);
            }
            if reported.as_ref() != Some(&missing) {
                tracing::info!(missing = missing.join("; "), "waiting for the other etcd members to start as Conclave");
                reported = Some(missing);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    announcement::serve(listeners, announced, rounds).await
}

/// Returns the member's ballot, or `None` if it is part of the running cluster.
async fn poll(dialer: &Dialer, cluster: u64, member: &Member) -> Result<Option<Ballot>, String> {
    let mut errors = Vec::new();
    for url in &member.peer_urls {
        match announcement::fetch(dialer, url).await.map(|line| serde_json::from_str::<Ballot>(&line)) {
            Ok(Ok(ballot)) if (ballot.cluster, ballot.member) == (cluster, member.id.0) => return Ok(Some(ballot)),
            Ok(_) => errors.push(format!("{url}: it has another member or cluster ID")),
            Err(error) => {
                errors.push(format!("{url}: {error}"));
                // A member that is converting or joining accepts no connections.
                if error.kind() == std::io::ErrorKind::TimedOut {
                    continue;
                }
            }
        }
        // Without a claim, this request changes nothing. Only a member with a leader can respond to it.
        let response =
            peer::request_join(dialer, url, &JoinRequest { peer_urls: member.peer_urls.clone(), claim: None }).await;
        if response.is_ok_and(|(theirs, response)| theirs.0 == cluster && response != JoinResponse::Unavailable) {
            return Ok(None);
        }
    }
    Err(errors.join(", "))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn exactly_one_up_to_date_member_wins_under_any_partitions() {
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..2_000 {
            let size = random.random_range(1..=7_usize);
            let ballot = |member| {
                let log_end = (random.random_range(1..3), random.random_range(1..4));
                Ballot { cluster: 1, member, is_voter: true, log_end, vote: None }
            };
            let mut all: Vec<_> = (0..size as u64).map(ballot).collect();
            let (voters, mut winners) = ([(0..size as u64).map(MemberId).collect()], BTreeSet::new());
            for step in 0..6 * size {
                let (n, is_healed) = (step % size, step >= 4 * size);
                if winners.contains(&n) {
                    continue;
                }
                let reachable =
                    (0..size).filter(|m| *m != n && !winners.contains(m) && (is_healed || random.random_bool(0.4)));
                let others: Vec<_> = reachable.map(|m| all[m]).collect();
                all[n].vote = all[n].choose(&others).or(all[n].vote);
                if all[n].has_won(&others, &voters) {
                    assert!(2 * all.iter().filter(|other| other.log_end <= all[n].log_end).count() > size, "{all:?}");
                    winners.insert(n);
                }
            }
            assert_eq!(winners.len(), 1, "{all:?}");
        }
    }
}
