//! Feeds the logs, responses and watch events of real processes to the simulator's [`Judge`].
//!
//! The committed history comes from an untruncated log. Only the simulator can check a running member's internals
//! (messages, sync state, the leader's clock).

use std::path::{Path, PathBuf};

use anyhow::{Error, Result, ensure};
use conclave_offline::inspect::{self, Stopped};
use conclave_proto::{etcdserverpb as pb, mvccpb::Event};
use conclave_replica::{log::LogEntry, raft::core::first_conf_state};
use conclave_sim::{
    invariants::Judge,
    member::slot,
    observation::{Answer, Call, Seen, Started, Watch, Wish, event_revision},
    oracle::{self, ORACLE, Oracle},
};
use conclave_state::{members::Member, mvcc::KeyRange};
use conclave_storage::types::{LogIndex, MemberId, Revision};

use crate::history::{self, Op, Outcome};

/// One member's log.
struct Log {
    started: Started,
    committed: Vec<LogEntry>,
}

impl Log {
    fn read(folder: &Path) -> Result<Self> {
        let stopped = Stopped::open(folder)?;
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

/// Checks stopped members' data directories, the client history, and the events of full-range watchers. Returns the
/// number of entries checked. That is 0 if all logs were truncated, in which case they only have to match.
///
/// # Errors
/// Fails if an invariant is violated or a log cannot be read.
pub fn judge(founders: &[pb::Member], folders: &[PathBuf], ops: &[Op], watched: &[Vec<Event>]) -> Result<usize> {
    let logs = folders.iter().map(|folder| Log::read(folder)).collect::<Result<Vec<_>>>()?;
    let ids: Vec<_> = founders.iter().map(|one| MemberId(one.id)).collect();
    let founders: Vec<_> =
        founders.iter().map(|one| Member::founder(MemberId(one.id), one.peer_ur_ls.clone())).collect();
    let (mut judge, mut oracle) = (Judge::without_clocks(), Oracle::new(&founders, first_conf_state(&ids)));
    let mut see = |seen: Seen| judge.see(&seen).map_err(Error::msg);
    see(Seen::Founded(founders))?;
    logs.iter().try_for_each(|log| see(Seen::Started(log.started.clone())))?;
    let whole = logs.iter().filter(|log| log.started.base.0 == LogIndex(0));
    let Some(truth) = whole.map(|log| &log.committed).max_by_key(|entries| entries.len()) else { return Ok(0) };
    let mut outcomes = Vec::new();
    for entry in truth {
        let applied = oracle.apply(entry);
        see(Seen::Decided(Box::new(oracle.decided(entry, &applied, &applied, Vec::new()))))?;
        outcomes.push(oracle::outcome(&applied));
    }
    for log in &logs {
        for (entry, outcome) in log.committed.iter().zip(outcomes.iter().skip(log.started.base.0.0 as usize)) {
            see(Seen::Applied(log.started.member, slot(entry), *outcome))?;
        }
    }
    // A log's stored commit index may lag its last committed entries.
    let settled = oracle::contents(ORACLE, &oracle.state);
    let last = settled.position.revision;
    ensure!(last > Revision::FIRST, "the logs contain no writes");
    told(ops, last).into_iter().chain(events(watched, last)).try_for_each(&mut see)?;
    see(Seen::Settled(settled))?;
    Ok(truth.len())
}

/// Returns the completed non-historical reads up to `last`, in time order.
fn told(ops: &[Op], last: Revision) -> Vec<Seen> {
    let mut all = Vec::new();
    for (number, op) in (0..).zip(ops) {
        let history::Call::Read { from, to, linearizable, at: 0 } = &op.call else { continue };
        let Outcome::Done { returned, revision, answer: history::Answer::Read { kvs } } = &op.outcome else { continue };
        if *revision <= last.0 {
            let call = Call::Read { range: KeyRange::parse(from, to), linearizable: *linearizable };
            let answer = Answer::Read { revision: Revision(*revision), kvs: kvs.clone() };
            all.extend([(op.called, Seen::Called(number, call)), (*returned, Seen::Answered(number, answer))]);
        }
    }
    all.sort_by_key(|(time, _)| *time);
    all.into_iter().map(|(_, seen)| seen).collect()
}

fn events(watched: &[Vec<Event>], last: Revision) -> impl Iterator<Item = Seen> {
    watched.iter().enumerate().flat_map(move |(watcher, events)| {
        let wish = Wish { range: oracle::everything(), no_put: false, no_delete: false, prev_kv: true };
        let events = events.iter().filter(|event| event_revision(event) <= last).cloned().collect();
        let all = [Watch::Opened { wish, start: Revision::FIRST }, Watch::Told { revision: last, events }];
        all.map(|watch| Seen::Watch(watcher, watch))
    })
}
