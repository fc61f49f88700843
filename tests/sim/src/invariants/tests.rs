//! Tests the invariants: real histories must pass, and each mutation must fail its invariant when that runs alone.

mod non_voters;
mod users;
mod watches;

use bytes::Bytes;
use conclave_replica::raft::{
    core::RaftStatus,
    message::{Message, MessageKind},
};
use conclave_state::{error::Error, lease::Grant, state::Reply};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Revision, Term};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    mvccpb::KeyValue,
};
use prost::Message as _;

use super::Checker;
use crate::{
    Options, World,
    committed::CommittedHistory,
    holders,
    observation::{Call, ClientResponse, Decided, Observation, Outcome, Renewed, Slot, Started, Watch, event_revision},
    table::Config,
};

type History = Vec<Observation>;
/// Mutates a history, or returns `None` if the mutation does not apply.
type Mutation = fn(History) -> Option<History>;

/// Records three-member runs, some with membership changes.
fn histories() -> Vec<History> {
    let busy = |seed| {
        let options = World::new(seed, Some(3), false).options();
        Options { changes: seed % 2 == 0, alarms: seed % 3 == 0, users: seed % 3 > 0, change_ms: 500, ..options }
    };
    (1..=6).map(|seed| World::of(seed, busy(seed), false).record(30_000)).collect()
}

/// Mutates the last observation that `mutate` applies to.
fn at_last(mut history: History, mutate: impl Fn(&mut Observation) -> bool) -> Option<History> {
    history.iter_mut().rev().any(mutate).then_some(history)
}

/// Appends observations.
fn and_then(mut history: History, more: impl IntoIterator<Item = Observation>) -> Option<History> {
    history.extend(more);
    Some(history)
}

fn last<T>(history: &History, find: impl Fn(&Observation) -> Option<T>) -> Option<T> {
    history.iter().rev().find_map(find)
}

fn committed(history: &History) -> CommittedHistory {
    let mut committed = CommittedHistory::new();
    for observation in history {
        match observation {
            Observation::Bootstrapped(initial_members) => committed.found(initial_members),
            Observation::Decided(decided) => committed.decide(decided).expect("a valid history"),
            _ => {}
        }
    }
    committed
}

/// Returns the last leader and its Raft status.
fn leader(history: &History) -> Option<(MemberId, RaftStatus)> {
    last(history, |observation| match observation {
        Observation::RaftStatus(member, status) if status.leading => Some((*member, *status)),
        _ => None,
    })
}

fn started(history: &History) -> Option<Started> {
    last(history, |observation| match observation {
        Observation::Started(started) if started.log.len() > 3 && started.term > Term(1) => Some(started.clone()),
        _ => None,
    })
}

fn at_last_decided(history: History, mutate: impl Fn(&mut Decided) -> bool) -> Option<History> {
    at_last(history, |observation| match observation {
        Observation::Decided(decided) => mutate(decided),
        _ => false,
    })
}

const RAFT: &[(&str, &str, Mutation)] = &[
    ("R1", "another member leads the same term", |history| {
        let (member, status) = leader(&history)?;
        and_then(history, [Observation::RaftStatus(MemberId(member.0 % 3 + 1), status)])
    }),
    ("R13", "a member campaigns with an unapplied membership change", |history| {
        let mut started = Started { applied: LogIndex(0), ..started(&history)? };
        started.log[0].change = true;
        let request = Message::new(MessageKind::RequestVote, started.member, MemberId(9), started.term);
        let request = Message { commit: started.log[0].index, ..request };
        and_then(history, [Observation::Started(started), Observation::Sent(request)])
    }),
    ("R2", "a leader writes its last entry again", |history| {
        let (member, status) = leader(&history)?;
        let own = last(&history, |observation| match observation {
            Observation::Logged(actor, slots) if *actor == member && slots[0].term == status.term => {
                Some(slots.clone())
            }
            _ => None,
        })?;
        and_then(history, [Observation::RaftStatus(member, status), Observation::Logged(member, own)])
    }),
    ("R3", "an entry differs on one member", |mut history| {
        // The cluster may have shrunk to one member by the end, so use an entry that two members logged in succession.
        let mut previous: Option<(MemberId, Slot)> = None;
        let mut mutated = false;
        for observation in &mut history {
            match observation {
                Observation::Started(_) => previous = None,
                Observation::Logged(member, slots) if !mutated => {
                    mutated = previous.is_some_and(|(other, slot)| other != *member && slot == slots[0]);
                    previous = Some((*member, slots[0]));
                    slots[0].digest ^= u32::from(mutated);
                }
                _ => {}
            }
        }
        mutated.then_some(history)
    }),
    ("R3", "an entry is left out of a log", |history| {
        at_last(history, |observation| match observation {
            Observation::Logged(_, slots) if slots.len() > 1 => {
                slots.remove(0);
                slots[0].index.0 += 1;
                true
            }
            _ => false,
        })
    }),
    ("R3", "entries are sent under a later index", |history| {
        at_last(history, |observation| match observation {
            Observation::Sent(message) if message.kind == MessageKind::Append && !message.entries.is_empty() => {
                message.index.0 += 1;
                true
            }
            _ => false,
        })
    }),
    ("R4", "a member without the last entry leads", |history| {
        let started = started(&history)?;
        let base = (LogIndex(0), Term(0));
        let empty = Started { base, log: Vec::new(), ..started.clone() };
        let status = RaftStatus { leading: true, term: Term(9_999), ..RaftStatus::default() };
        and_then(history, [Observation::Started(empty), Observation::RaftStatus(started.member, status)])
    }),
    ("R5", "an entry had another outcome on one member", |history| {
        at_last(history, |observation| match observation {
            Observation::Applied(_, _, outcome) => {
                outcome.rest ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "one member's watchers get different events", |history| {
        at_last(history, |observation| match observation {
            Observation::Applied(_, _, Outcome { changes: Some(changes), .. }) => {
                *changes ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "a member applied another entry", |history| {
        at_last(history, |observation| match observation {
            Observation::Applied(_, slot, _) => {
                slot.digest ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "a member left out an entry", |mut history| {
        let index = history.iter().position(|observation| matches!(observation, Observation::Applied(..)))?;
        history.remove(index);
        Some(history)
    }),
    ("R6", "a term goes back", |history| {
        let started = started(&history)?;
        and_then(history, [Observation::Started(Started { term: Term(1), vote: None, ..started })])
    }),
    ("R6", "a vote is forgotten", |history| {
        let (vote, started) = (last(&history, vote)?, started(&history)?);
        let (member, term, _) = vote;
        and_then(history, [Observation::Started(Started { member, term, vote: None, ..started })])
    }),
    ("R6", "a member votes twice", |history| {
        let message = last(&history, |observation| match observation {
            Observation::Sent(message) if vote(observation).is_some() => Some(message.clone()),
            _ => None,
        });
        let mut again = message?;
        again.to = MemberId(again.to.0 % 3 + 1);
        and_then(history, [Observation::Sent(again)])
    }),
    ("R6", "an acknowledged entry is gone", |history| {
        let (member, term) = last(&history, |observation| match observation {
            Observation::Sent(message) if message.kind == MessageKind::AppendResponse && !message.reject => {
                Some((message.from, message.term))
            }
            _ => None,
        })?;
        let vote = last(&history, |observation| {
            vote(observation).filter(|(actor, when, _)| (*actor, *when) == (member, term))
        });
        let started = started(&history)?;
        let vote = vote.map(|(_, _, to)| to).or(Some(MemberId(1)));
        let base = (LogIndex(0), Term(0));
        and_then(history, [Observation::Started(Started { member, term, vote, base, log: Vec::new(), ..started })])
    }),
    ("R8", "a leader counts an entry of an earlier term", |history| {
        let started = started(&history)?;
        let is_leader = |commit| RaftStatus { leading: true, term: Term(9_999), commit, ..RaftStatus::default() };
        let (member, first, last) = (started.member, started.log[0].index, started.log[1].index);
        let more = [is_leader(first), is_leader(last)].map(|status| Observation::RaftStatus(member, status));
        and_then(history, [Observation::Started(started)].into_iter().chain(more))
    }),
    ("R9", "an entry commits on only one disk", |history| {
        // One disk is a quorum while the cluster has a single voter.
        let committed = committed(&history);
        let needs_two_disks = |index| {
            let (now, before) = committed.configs(index);
            now.voters.len() > 1 && before.voters.len() > 1
        };
        at_last(history, |observation| match observation {
            Observation::Stored { slot, holders } if needs_two_disks(slot.index) => {
                let last = holders.pop_last();
                holders.clear();
                holders.extend(last);
                true
            }
            _ => false,
        })
    }),
    ("R11", "a member with a corrupt log acknowledges", |mut history| {
        let index = history.iter().rposition(|observation| vote(observation).is_some())?;
        let (member, _, _) = vote(&history[index])?;
        history.insert(index, Observation::Damaged(member));
        Some(history)
    }),
    ("R10", "a store has an extra key", |history| restored(history, |kvs, _| kvs.push(KeyValue::default()))),
    ("R10", "a store has an extra lease", |history| {
        restored(history, |_, leases| leases.push((LeaseId(77), Grant { ttl_ms: 1, index: LogIndex(1) })))
    }),
];

fn vote(observation: &Observation) -> Option<(MemberId, Term, MemberId)> {
    match observation {
        Observation::Sent(message) if message.kind == MessageKind::RequestVoteResponse && !message.reject => {
            Some((message.from, message.term, message.to))
        }
        _ => None,
    }
}

fn restored(
    history: History,
    mutate: impl Fn(&mut Vec<KeyValue>, &mut Vec<(conclave_storage::types::LeaseId, Grant)>),
) -> Option<History> {
    at_last(history, |observation| match observation {
        Observation::Restored(found) if found.applied > LogIndex(0) => {
            mutate(&mut found.kvs, &mut found.leases);
            true
        }
        _ => false,
    })
}

const KEYS: &[(&str, &str, Mutation)] = &[
    ("K10", "a write is submitted again after its call has ended", |history| {
        let submitted = history.iter().rfind(|observation| matches!(observation, Observation::Submitted(..)))?.clone();
        and_then(history, [submitted])
    }),
    ("K9", "a member serves an older state", |history| {
        let older = last(&history, |observation| match observation {
            Observation::Served(member, index) => Some(Observation::Served(*member, LogIndex(index.0 - 1))),
            _ => None,
        })?;
        and_then(history, [older])
    }),
    ("K1", "a write returns the wrong revision", |history| {
        at_last(history, |observation| match observation {
            Observation::Responded(_, ClientResponse::Write { revision, .. }) => {
                revision.0 += 1;
                true
            }
            _ => false,
        })
    }),
    ("K1", "a read misses a key", |history| {
        at_last(history, |observation| match observation {
            Observation::Responded(_, ClientResponse::Read { kvs, .. }) => kvs.pop().is_some(),
            _ => false,
        })
    }),
    ("K1", "a linearizable read is stale", |history| {
        let range = conclave_state::mvcc::KeyRange::From(Bytes::from_static(b"\0"));
        let call = Observation::Called(u64::MAX, Call::Read { range, linearizable: true });
        let old = Observation::Responded(u64::MAX, ClientResponse::Read { revision: Revision(1), kvs: Vec::new() });
        and_then(history, [call, old])
    }),
    ("K1", "a request gets two responses", |history| {
        let responded = last(&history, |observation| {
            matches!(observation, Observation::Responded(..)).then(|| observation.clone())
        })?;
        and_then(history, [responded])
    }),
    ("K2", "a member settles without a key", |history| {
        at_last(history, |observation| match observation {
            Observation::Settled(found) => found.kvs.pop().is_some(),
            _ => false,
        })
    }),
    ("K2", "a member settles at an earlier entry", |history| {
        at_last(history, |observation| match observation {
            Observation::Settled(found) => {
                found.applied = LogIndex(1);
                true
            }
            _ => false,
        })
    }),
    ("K3", "a change makes no revision", |history| {
        at_last_decided(history, |decided| {
            decided.revision.0 -= 1;
            !decided.changes.is_empty()
        })
    }),
    ("K4", "a transaction makes changes of two revisions", |history| {
        at_last_decided(history, |decided| {
            let several = decided.changes.len() > 1;
            if let Some(change) = decided.changes.first_mut().filter(|_| several) {
                change.kv.mod_revision -= 1;
            }
            several
        })
    }),
    ("K4", "a transaction takes the other branch", |history| {
        at_last_decided(history, |decided| match &mut decided.reply {
            Ok(Reply::Txn(txn)) => {
                txn.succeeded = !txn.succeeded;
                true
            }
            _ => false,
        })
    }),
    ("K5", "a version is not counted", |history| {
        at_last_decided(history, |decided| {
            decided.changes.iter_mut().any(|change| {
                change.kv.version += 1;
                true
            })
        })
    }),
    ("K5", "a previous value is wrong", |history| {
        at_last_decided(history, |decided| {
            let mut prev = decided.changes.iter_mut().filter_map(|change| change.prev.as_mut());
            prev.any(|prev| {
                prev.value = Bytes::from_static(b"another");
                true
            })
        })
    }),
    ("K6", "a compaction removes a needed version", |history| {
        at_last(history, |observation| match observation {
            Observation::Past(read) => read.found.as_mut().is_ok_and(|found| found.pop().is_some()),
            _ => false,
        })
    }),
    ("K6", "a read is refused without a compaction", |history| {
        at_last(history, |observation| match observation {
            Observation::Past(read) if read.found.is_ok() => {
                read.found = Err(Error::Compacted);
                true
            }
            _ => false,
        })
    }),
    ("K11", "a member compacts recent history by itself", |history| {
        at_last_decided(history, |decided| {
            let Ok(mut entry) = entry::Entry::decode(decided.data.clone()) else { return false };
            let Some(entry::Command { kind: Some(Kind::Compact(compact)) }) = &mut entry.command else { return false };
            compact.automatic = true;
            decided.data = entry.encode_to_vec().into();
            decided.reply.is_ok()
        })
    }),
    ("K7", "one member has a different hash", |history| {
        at_last(history, |observation| match observation {
            Observation::Hashed { hash, .. } => {
                *hash ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("K8", "a request executes twice", |history| {
        let mut twice = last(&history, |observation| match observation {
            Observation::Decided(decided) if matches!(decided.reply, Ok(Reply::Put(_))) => Some((**decided).clone()),
            _ => None,
        })?;
        let mut committed_history = committed(&history);
        twice.slot.index = committed_history.applied().next();
        committed_history.decide(&twice).ok()?;
        let expected = committed_history.last()?.expected.clone();
        (twice.reply, twice.revision, twice.changes) = (expected.reply, expected.revision, expected.changes);
        (!twice.changes.is_empty()).then_some(())?;
        and_then(history, [Observation::Decided(Box::new(twice))])
    }),
    ("K8", "a refused request executes", |mut history| {
        let slot = history.iter().position(|observation| {
            matches!(observation, Observation::Responded(_, ClientResponse::Write { reply: Ok(Reply::Put(_)), .. }))
        })?;
        let Observation::Responded(op, _) = history[slot] else { return None };
        history[slot] = Observation::Rejected(op);
        Some(history)
    }),
];

/// Returns the last logged configuration change, with its position and member.
fn a_change(history: &History) -> Option<(usize, MemberId, Slot)> {
    history.iter().enumerate().rev().find_map(|(index, observation)| match observation {
        Observation::Logged(member, slots) => slots.iter().find(|slot| slot.change).map(|slot| (index, *member, *slot)),
        _ => None,
    })
}

fn voters(ids: &[u64]) -> Config {
    Config { voters: ids.iter().copied().map(MemberId).collect(), ..Config::default() }
}

const CLUSTERS: &[(&str, &str, Mutation)] = &[
    ("R7", "a change is made while another one is under way", |history| {
        let applied = committed(&history).applied();
        let (_, member, slot) = a_change(&history)?;
        let change = |ahead: u64| Slot { index: LogIndex(applied.0 + ahead), change: true, digest: 7, ..slot };
        and_then(history, [Observation::Logged(member, vec![change(1)]), Observation::Logged(member, vec![change(2)])])
    }),
    ("R7", "a change is made before an entry of the term is committed", |history| {
        let (_, member, slot) = a_change(&history)?;
        let message = last(&history, |observation| match observation {
            Observation::Sent(message) => Some(message.clone()),
            _ => None,
        })?;
        let term = Term(9_999);
        let status = RaftStatus { leading: true, term, term_committed: false, ..RaftStatus::default() };
        let change = Slot { index: LogIndex(committed(&history).applied().0 + 1), term, ..slot };
        let sent = conclave_replica::raft::message::Message { from: member, ..message };
        let more = [
            Observation::RaftStatus(member, status),
            Observation::Logged(member, vec![change]),
            Observation::Sent(sent),
        ];
        and_then(history, more)
    }),
    ("R7", "the stored configuration does not match the change", |history| {
        at_last_decided(history, |decided| {
            let of_raft = decided.config.is_some();
            decided.config = decided.config.as_ref().map(|_| voters(&[99]));
            of_raft
        })
    }),
    ("M1", "a member list is stale", |history| {
        let members = committed(&history).table().list();
        let call = Observation::Called(u64::MAX, Call::Members);
        let old = Observation::Responded(u64::MAX, ClientResponse::Members { applied: LogIndex(0), members });
        and_then(history, [call, old])
    }),
    ("M1", "a list lacks a member", |history| {
        at_last(history, |observation| match observation {
            Observation::Responded(_, ClientResponse::Members { members, .. }) => members.pop().is_some(),
            _ => false,
        })
    }),
    ("M3", "a second data directory uses an ID", |history| {
        let started = started(&history)?;
        and_then(history, [Observation::Started(Started { incarnation: started.incarnation ^ 1, ..started })])
    }),
    ("S1", "a snapshot omits a removed member", |history| {
        at_last(history, |observation| match observation {
            Observation::Restored(found) if found.applied > LogIndex(0) => found.removed.pop_last().is_some(),
            _ => false,
        })
    }),
    ("S1", "a state has another configuration", |history| {
        at_last(history, |observation| match observation {
            Observation::Restored(found) if found.applied > LogIndex(0) => {
                found.config.voters.insert(MemberId(99));
                true
            }
            _ => false,
        })
    }),
    ("S1", "the installed state is from the wrong entry", |history| {
        let found = last(&history, |observation| match observation {
            Observation::Restored(found) if found.applied > LogIndex(1) => Some(found.clone()),
            _ => None,
        })?;
        and_then(history, [Observation::Installed(found.member, LogIndex(1)), Observation::Restored(found)])
    }),
    ("V1", "a level is agreed upon above a voter's", |history| {
        let (index, mut agreed) = history.iter().enumerate().find_map(|(index, observation)| match observation {
            Observation::Decided(decided) if is_version(decided) => Some((index, (**decided).clone())),
            _ => None,
        })?;
        let mut entry = entry::Entry::decode(agreed.data.clone()).ok()?;
        entry.command = Some(entry::Command { kind: Some(Kind::AgreedLevel(entry::AgreedLevel { level: u32::MAX })) });
        entry.header.get_or_insert_default().proposer_term = agreed.slot.term.0;
        agreed.data = Bytes::from(entry.encode_to_vec());
        agreed.level = u32::MAX;
        agreed.slot.index = agreed.slot.index.next();
        let history: History = history.into_iter().take(index + 1).collect();
        and_then(history, [Observation::Decided(Box::new(agreed))])
    }),
    ("L1", "a lease is expired the moment it was renewed", |history| {
        let (index, lease, clocks) = history.iter().enumerate().find_map(|(index, observation)| match observation {
            Observation::Decided(decided) => match &decided.reply {
                Ok(Reply::Expired(ids)) => Some((index, *ids.first()?, decided.clocks.clone())),
                _ => None,
            },
            _ => None,
        })?;
        let mut history = history;
        history.insert(index, Observation::Renewed(Renewed { lease, ttl_ms: 2_000, called: clocks }));
        Some(history)
    }),
    ("L2", "a key survives its lease", |history| {
        at_last_decided(history, |decided| !decided.ended().is_empty() && decided.changes.pop().is_some())
    }),
    ("L7", "a lease is renewed between the commit of its end and the first apply", |mut history| {
        let (lease, _) = an_end(&history)?;
        let ends = |observation: &Observation| matches!(observation, Observation::Decided(entry) if entry.ended().contains(&lease));
        let position = history.iter().rposition(ends)?;
        history.splice(position..position, [Observation::RenewalBegan(0, lease), Observation::RenewalAcknowledged(0)]);
        Some(history)
    }),
    ("L4", "a lease is renewed after its end", |history| {
        let (lease, clocks) = an_end(&history)?;
        let called = clocks.iter().map(|(member, at)| (*member, at + 1)).collect();
        let renewed = Renewed { lease, ttl_ms: 1, called };
        and_then(history, [Observation::Renewed(renewed)])
    }),
    ("L5", "an expiry of another term ends a lease", |history| {
        at_last_decided(history, |decided| {
            let expired = matches!(&decided.reply, Ok(Reply::Expired(ids)) if !ids.is_empty());
            if expired {
                decided.slot.term.0 += 1;
            }
            expired
        })
    }),
    ("L6", "more is left of a lease than was granted", |history| {
        at_last(history, |observation| match observation {
            Observation::Renewed(renewed) => {
                renewed.ttl_ms += 1;
                true
            }
            _ => false,
        })
    }),
];

const LOCKS: &[(&str, &str, Mutation)] = &[
    ("X4", "a lock is granted before its key exists", |history| {
        at_last(history, |observation| match observation {
            Observation::Acquired { token, revision, .. } => {
                *revision = Revision(token.0 - 1);
                true
            }
            _ => false,
        })
    }),
    ("X7", "a lock is reported as lost while its key exists", |mut history| {
        let (position, key, token) = first_grant(&history)?;
        history.insert(position, Observation::LockEnded { key, token });
        Some(history)
    }),
    ("X7", "a protected session is reported as ended while its lease exists", |mut history| {
        let position = history.iter().position(|observation| matches!(observation, Observation::Promised { .. }))?;
        let Observation::Promised { session, .. } = history[position] else { return None };
        history.insert(position, Observation::SessionEnded { session, is_protected: true });
        Some(history)
    }),
    ("X9", "a session expires before its promise runs out", |mut history| {
        let session = last(&history, |observation| match observation {
            Observation::Decided(decided) if matches!(decided.reply, Ok(Reply::Expired(_))) => decided.ended().pop(),
            _ => None,
        })?;
        history.insert(0, Observation::Promised { session, until_ms: u64::MAX });
        Some(history)
    }),
    ("X10", "a holder steps down that no handover has named", |history| {
        and_then(history, [Observation::HolderNamed(Revision(2)), Observation::SteppedDown(Revision(1))])
    }),
    ("X10", "a holder is asked although its successor is not in the queue", |mut history| {
        let (position, _, holder) = first_grant(&history)?;
        history.insert(position, Observation::HolderAsked { holder, successor: Revision(1), called: holder });
        Some(history)
    }),
    ("X6", "an observer sees an earlier holder", |history| {
        let observer = last(&history, |observation| match observation {
            Observation::Watch(watcher, Watch::Opened { options, .. }) if options.range == holders::queue_range() => {
                Some(*watcher)
            }
            _ => None,
        })?;
        let mut reported = last(&history, |observation| match observation {
            Observation::Watch(watcher, Watch::Delivered { events, .. }) if *watcher == observer => {
                events.first().cloned()
            }
            _ => None,
        })?;
        let revision = event_revision(&reported);
        reported.r#type = 0;
        reported.kv.as_mut()?.create_revision = 1;
        and_then(history, [Observation::Watch(observer, Watch::Delivered { revision, events: vec![reported] })])
    }),
];

/// Returns the position of the first grant of the lock, with its key and token.
fn first_grant(history: &History) -> Option<(usize, Bytes, Revision)> {
    history.iter().enumerate().find_map(|(position, observation)| match observation {
        Observation::Acquired { key, token, .. } => Some((position, key.clone(), *token)),
        _ => None,
    })
}

fn is_version(decided: &Decided) -> bool {
    let entry = entry::Entry::decode(decided.data.clone()).ok();
    let kind = entry.and_then(|entry| entry.command?.kind);
    matches!(kind, Some(Kind::MemberVersion(_))) && decided.reply.is_ok()
}

/// Returns a lease that ended and was not granted again, with the clock readings at its end.
fn an_end(history: &History) -> Option<(LeaseId, Vec<(MemberId, u64)>)> {
    let held: Vec<_> = committed(history).last()?.leases.iter().map(|(id, _)| *id).collect();
    last(history, |observation| match observation {
        Observation::Decided(decided) => {
            let ended = decided.ended().into_iter().find(|id| !held.contains(id));
            ended.map(|id| (id, decided.clocks.clone()))
        }
        _ => None,
    })
}

fn check_history(mut checker: Checker, history: &History) -> Result<(), String> {
    history.iter().try_for_each(|observation| checker.observe(observation))
}

#[test]
fn real_histories_pass_and_falsified_ones_fail() {
    let histories = histories();
    for history in &histories {
        assert_eq!(check_history(Checker::new(), history), Ok(()), "an unmodified history");
    }
    let (mut rejected, mut problems) = (0, Vec::<String>::new());
    for (family, description, mutate) in
        RAFT.iter().chain(KEYS).chain(watches::MUTATIONS).chain(CLUSTERS).chain(LOCKS).chain(users::MUTATIONS)
    {
        let mutated: Vec<_> = histories.iter().filter_map(|history| mutate(history.clone())).collect();
        problems
            .extend(mutated.is_empty().then(|| format!("{family}: no history can be falsified so that {description}")));
        for history in &mutated {
            let result = check_history(Checker::of(&format!("{family} ")), history);
            problems.extend(result.is_ok().then(|| format!("{family} accepts that {description}")));
            rejected += 1;
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
    println!("{rejected} falsified histories rejected, {} originals accepted", histories.len());
}
