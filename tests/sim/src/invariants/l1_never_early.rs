//! L1: a lease does not expire until its TTL has passed since its grant or last acknowledged renewal. Time up to a
//! checkpoint is measured on the checkpointing leader's clock, and the rest on the expiring leader's. A session may end
//! sooner if its stream broke.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::{LeaseId, LogIndex, MemberId};
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct NeverEarly {
    leases: BTreeMap<LeaseId, Lease>,
}

/// The latest grant or renewal, and the expiry, if any.
struct Lease {
    ttl_ms: i64,
    since: Clocks,
    /// The later shortenings: the remaining time of each, and when it was requested.
    shortened: Vec<(u64, Clocks)>,
    /// The leader and time of each checkpoint.
    checkpoints: Vec<(MemberId, Clocks)>,
    expired: Option<(MemberId, LogIndex, Clocks)>,
}

type Clocks = Vec<(MemberId, u64)>;

fn reading(clocks: &Clocks, member: MemberId) -> u64 {
    clocks.iter().find(|(other, _)| *other == member).map_or(0, |(_, reading)| *reading)
}

fn is_before(one: &Clocks, other: &Clocks) -> bool {
    one.iter().all(|(member, at)| *at < reading(other, *member))
}

fn in_time(
    lease: LeaseId,
    ttl_ms: i64,
    since: &Clocks,
    checkpoints: &[(MemberId, Clocks)],
    expired: &(MemberId, LogIndex, Clocks),
) -> CheckResult {
    let (leader, index, at) = expired;
    // Track the maximum elapsed time at each checkpoint; a leader may resume from any of them.
    let (mut gone, mut lived) = (vec![(0, since)], 0);
    let later = checkpoints.iter().filter(|(_, at)| since.iter().all(|(member, then)| reading(at, *member) >= *then));
    for (by, at) in later.map(|(by, at)| (*by, at)).chain([(*leader, at)]) {
        lived = gone.iter().map(|(ms, from)| ms + reading(at, by).saturating_sub(reading(from, by))).fold(0, u64::max);
        gone.push((lived, at));
    }
    must(lived >= u64::try_from(ttl_ms).unwrap_or(0), || {
        format!("entry {index} expires lease {lease} after {lived} of {ttl_ms} ms on the clock of m{leader}")
    })
}

impl Invariant for NeverEarly {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Renewed(renewed) => {
                let Some(lease) = self.leases.get_mut(&renewed.lease) else { return Ok(()) };
                match &lease.expired {
                    // The lease expired while the renewal was in flight. It may have been granted again since.
                    Some(expired) if reading(&expired.2, expired.0) >= reading(&renewed.called, expired.0) => {
                        in_time(renewed.lease, renewed.ttl_ms, &renewed.called, &lease.checkpoints, expired)?;
                    }
                    Some(_) => {}
                    None => {
                        let newer = |(member, at): &(MemberId, u64)| *at >= reading(&lease.since, *member);
                        if renewed.called.iter().all(newer) {
                            lease.since.clone_from(&renewed.called);
                            lease.shortened.retain(|(_, called)| !is_before(called, &renewed.called));
                        }
                    }
                }
            }
            Observation::Shortened { lease, remaining_ms, called } => {
                if let Some(lease) = self.leases.get_mut(lease).filter(|lease| lease.expired.is_none()) {
                    lease.shortened.push((*remaining_ms, called.clone()));
                }
            }
            Observation::Decided(decided) => {
                if let Ok(Reply::LeaseGrant(grant)) = &decided.reply {
                    let (ttl_ms, since) = (grant.ttl * 1_000, decided.clocks.clone());
                    self.leases.insert(
                        LeaseId(grant.id),
                        Lease { ttl_ms, since, shortened: Vec::new(), checkpoints: Vec::new(), expired: None },
                    );
                }
                let entry = committed.at(decided.slot.index).and_then(|known| known.entry.as_ref());
                let leader = entry.and_then(|entry| entry.header.as_ref()?.request_id).map_or(0, |id| id.member);
                if let Some(Kind::LeaseCheckpoint(recorded)) =
                    entry.and_then(|entry| entry.command.as_ref()?.kind.as_ref())
                {
                    for remaining in &recorded.leases {
                        let note = (MemberId(leader), decided.clocks.clone());
                        self.leases.entry(LeaseId(remaining.id)).and_modify(|lease| lease.checkpoints.push(note));
                    }
                }
                let Ok(Reply::Expired(ids)) = &decided.reply else { return Ok(()) };
                let expired = (MemberId(leader), decided.slot.index, decided.clocks.clone());
                for id in ids {
                    let Some(lease) = self.leases.get_mut(id) else { continue };
                    let mut verdict = in_time(*id, lease.ttl_ms, &lease.since, &lease.checkpoints, &expired);
                    for (remaining_ms, called) in &lease.shortened {
                        verdict = verdict.or_else(|early| {
                            in_time(*id, remaining_ms.cast_signed(), called, &lease.checkpoints, &expired)
                                .map_err(|reason| format!("{early}; and {reason}"))
                        });
                    }
                    verdict?;
                    lease.expired = Some(expired.clone());
                }
            }
            _ => {}
        }
        Ok(())
    }
}
