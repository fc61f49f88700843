//! Feeds the logs, responses and watch events of real processes to the simulator's [`Checker`].
//!
//! The committed history comes from an untruncated log. Only the simulator can check a running member's internals
//! (messages, sync state, the leader's clock).

use std::path::{Path, PathBuf};

use anyhow::{Error, Result, ensure};
use conclave_offline::inspect::{self, StoppedMember};
use conclave_replica::{log::LogEntry, raft::core::first_conf_state};
use conclave_sim::{
    invariants::Checker,
    member::slot,
    observation::{Call, ClientResponse, Observation, Started, Watch, WatchOptions, event_revision},
    oracle::{self, ORACLE, Oracle},
};
use conclave_state::{members::Member, mvcc::KeyRange};
use conclave_storage::types::{LogIndex, MemberId, Revision};
use conclave_wire::{etcdserverpb as pb, mvccpb::Event};

use crate::history::{self, Op, Outcome};

/// One member's log.
struct Log {
    started: Started,
    committed: Vec<LogEntry>,
}

impl Log {
    fn read(dir: &Path) -> Result<Self> {
        let stopped = StoppedMember::open(dir)?;
        let (log, identity) = (stopped.log()?, stopped.identity());
        let mut entries = Vec::new();
        inspect::entries(&log, LogIndex(1), log.last.0.next(), &mut |entry| {
            entries.push(entry.clone());
            true
        })?;
        let started = Started {
            member: identity.member,
            incarnation: identity.incarnation,
            term: log.hard_state.term,
            vote: log.hard_state.vote,
            base: log.base,
            log: entries.iter().map(slot).collect(),
            applied: log.base.0,
        };
        entries.retain(|entry| entry.index <= log.commit);
        Ok(Self { started, committed: entries })
    }
}

/// Checks stopped members' data directories, the client history, and the events of full-range watchers from `start`.
/// Returns the number of entries checked. That is 0 if all logs were truncated, in which case they
/// only have to match.
///
/// # Errors
/// Fails if an invariant is violated or a log cannot be read.
pub fn check(
    initial_members: &[pb::Member],
    dirs: &[PathBuf],
    ops: &[Op],
    watched: &[Vec<Event>],
    start: Revision,
) -> Result<usize> {
    let logs = dirs.iter().map(|dir| Log::read(dir)).collect::<Result<Vec<_>>>()?;
    let ids: Vec<_> = initial_members.iter().map(|one| MemberId(one.id)).collect();
    let initial_members: Vec<_> =
        initial_members.iter().map(|one| Member::initial(MemberId(one.id), one.peer_ur_ls.clone())).collect();
    let (mut checker, mut oracle) = (Checker::without_clocks(), Oracle::new(&initial_members, first_conf_state(&ids)));
    let mut see = |seen: Observation| checker.observe(&seen).map_err(Error::msg);
    see(Observation::Bootstrapped(initial_members))?;
    logs.iter().try_for_each(|log| see(Observation::Started(log.started.clone())))?;
    let whole = logs.iter().filter(|log| log.started.base.0 == LogIndex(0));
    let Some(committed) = whole.map(|log| &log.committed).max_by_key(|entries| entries.len()) else { return Ok(0) };
    let mut outcomes = Vec::new();
    for entry in committed {
        let applied = oracle.apply(entry);
        see(Observation::Decided(Box::new(oracle.decided(entry, &applied, &applied, Vec::new()))))?;
        outcomes.push(oracle::outcome(&applied));
    }
    for log in &logs {
        for (entry, outcome) in log.committed.iter().zip(outcomes.iter().skip(log.started.base.0.0 as usize)) {
            see(Observation::Applied(log.started.member, slot(entry), *outcome))?;
        }
    }
    // A log's stored commit index may lag its last committed entries.
    let settled = oracle::contents(ORACLE, &oracle.state);
    let last = settled.position.revision;
    ensure!(last > Revision::FIRST, "the logs contain no writes");
    completed_reads(ops, last).into_iter().chain(events(watched, start, last)).try_for_each(&mut see)?;
    see(Observation::Settled(settled))?;
    Ok(committed.len())
}

/// Returns the completed non-historical reads up to `last`, in time order.
fn completed_reads(ops: &[Op], last: Revision) -> Vec<Observation> {
    let mut all = Vec::new();
    for (number, op) in (0..).zip(ops) {
        let history::Call::Read { from, to, linearizable, at: 0 } = &op.call else { continue };
        let Outcome::Done { returned, revision, response: history::OpResult::Read { kvs } } = &op.outcome else {
            continue;
        };
        if *revision <= last.0 {
            let call = Call::Read { range: KeyRange::parse(from, to), linearizable: *linearizable };
            let response = ClientResponse::Read { revision: Revision(*revision), kvs: kvs.clone() };
            all.extend([
                (op.called, Observation::Called(number, call)),
                (*returned, Observation::Responded(number, response)),
            ]);
        }
    }
    all.sort_by_key(|(time, _)| *time);
    all.into_iter().map(|(_, seen)| seen).collect()
}

fn events(watched: &[Vec<Event>], start: Revision, last: Revision) -> impl Iterator<Item = Observation> {
    watched.iter().enumerate().flat_map(move |(watcher, events)| {
        let options = WatchOptions { range: oracle::all_keys(), no_put: false, no_delete: false, prev_kv: true };
        let events = events.iter().filter(|event| event_revision(event) <= last).cloned().collect();
        let all = [Watch::Opened { options, start }, Watch::Delivered { revision: last, events }];
        all.map(|watch| Observation::Watch(watcher, watch))
    })
}
