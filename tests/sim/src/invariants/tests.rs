//! Tests the invariants: real histories must pass, and each mutation must fail its invariant when that runs alone.

mod users;
mod watches;

use bytes::Bytes;
use conclave_proto::{
    conclave::raft::v1::{self as entry, command::Kind},
    mvccpb::KeyValue,
};
use conclave_replica::raft::{
    core::Standing,
    message::{Message, MessageKind},
};
use conclave_state::{error::Error, lease::Grant, state::Reply};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Revision, Term};
use prost::Message as _;

use super::Judge;
use crate::{
    Options, World,
    committed::Truth,
    holders,
    observation::{Answer, Call, Decided, Outcome, Renewed, Seen, Slot, Started, Watch, event_revision},
    table::Config,
};

type History = Vec<Seen>;
/// Mutates a history, or returns `None` if the mutation does not apply.
type Bend = fn(History) -> Option<History>;

/// Records three-member runs, some with membership changes.
fn histories() -> Vec<History> {
    let busy = |seed| {
        let options = World::new(seed, Some(3), false).options();
        Options { changes: seed % 2 == 0, alarms: seed % 3 == 0, users: seed % 3 > 0, change_ms: 500, ..options }
    };
    (1..=6).map(|seed| World::of(seed, busy(seed), false).record(30_000)).collect()
}

/// Mutates the last observation that `bend` applies to.
fn at_last(mut history: History, bend: impl Fn(&mut Seen) -> bool) -> Option<History> {
    history.iter_mut().rev().any(bend).then_some(history)
}

/// Appends observations.
fn and_then(mut history: History, more: impl IntoIterator<Item = Seen>) -> Option<History> {
    history.extend(more);
    Some(history)
}

fn last<T>(history: &History, find: impl Fn(&Seen) -> Option<T>) -> Option<T> {
    history.iter().rev().find_map(find)
}

fn truth(history: &History) -> Truth {
    let mut truth = Truth::new();
    for seen in history {
        match seen {
            Seen::Founded(founders) => truth.found(founders),
            Seen::Decided(decided) => truth.decide(decided).expect("a valid history"),
            _ => {}
        }
    }
    truth
}

/// Returns the last leader and its Raft status.
fn leader(history: &History) -> Option<(MemberId, Standing)> {
    last(history, |seen| match seen {
        Seen::Standing(member, standing) if standing.leading => Some((*member, *standing)),
        _ => None,
    })
}

fn started(history: &History) -> Option<Started> {
    last(history, |seen| match seen {
        Seen::Started(started) if started.log.len() > 3 && started.term > Term(1) => Some(started.clone()),
        _ => None,
    })
}

fn at_last_decided(history: History, bend: impl Fn(&mut Decided) -> bool) -> Option<History> {
    at_last(history, |seen| match seen {
        Seen::Decided(decided) => bend(decided),
        _ => false,
    })
}

const RAFT: &[(&str, &str, Bend)] = &[
    ("R1", "another member leads the same term", |history| {
        let (member, standing) = leader(&history)?;
        and_then(history, [Seen::Standing(MemberId(member.0 % 3 + 1), standing)])
    }),
    ("R13", "a member campaigns with an unapplied membership change", |history| {
        let mut started = Started { applied: LogIndex(0), ..started(&history)? };
        started.log[0].change = true;
        let request = Message::new(MessageKind::RequestVote, started.member, MemberId(9), started.term);
        let request = Message { commit: started.log[0].index, ..request };
        and_then(history, [Seen::Started(started), Seen::Sent(request)])
    }),
    ("R2", "a leader writes its last entry again", |history| {
        let (member, standing) = leader(&history)?;
        let own = last(&history, |seen| match seen {
            Seen::Logged(who, slots) if *who == member && slots[0].term == standing.term => Some(slots.clone()),
            _ => None,
        })?;
        and_then(history, [Seen::Standing(member, standing), Seen::Logged(member, own)])
    }),
    ("R3", "an entry differs on one member", |mut history| {
        // The cluster may have shrunk to one member by the end, so use an entry that two members logged in succession.
        let mut previous: Option<(MemberId, Slot)> = None;
        let mut bent = false;
        for seen in &mut history {
            match seen {
                Seen::Started(_) => previous = None,
                Seen::Logged(member, slots) if !bent => {
                    bent = previous.is_some_and(|(other, slot)| other != *member && slot == slots[0]);
                    previous = Some((*member, slots[0]));
                    slots[0].digest ^= u32::from(bent);
                }
                _ => {}
            }
        }
        bent.then_some(history)
    }),
    ("R3", "an entry is left out of a log", |history| {
        at_last(history, |seen| match seen {
            Seen::Logged(_, slots) if slots.len() > 1 => {
                slots.remove(0);
                slots[0].index.0 += 1;
                true
            }
            _ => false,
        })
    }),
    ("R3", "entries are sent under a later index", |history| {
        at_last(history, |seen| match seen {
            Seen::Sent(message) if message.kind == MessageKind::Append && !message.entries.is_empty() => {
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
        let standing = Standing { leading: true, term: Term(9_999), ..Standing::default() };
        and_then(history, [Seen::Started(empty), Seen::Standing(started.member, standing)])
    }),
    ("R5", "an entry had another outcome on one member", |history| {
        at_last(history, |seen| match seen {
            Seen::Applied(_, _, outcome) => {
                outcome.rest ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "one member's watchers get different events", |history| {
        at_last(history, |seen| match seen {
            Seen::Applied(_, _, Outcome { changes: Some(changes), .. }) => {
                *changes ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "a member applied another entry", |history| {
        at_last(history, |seen| match seen {
            Seen::Applied(_, slot, _) => {
                slot.digest ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("R5", "a member left out an entry", |mut history| {
        let place = history.iter().position(|seen| matches!(seen, Seen::Applied(..)))?;
        history.remove(place);
        Some(history)
    }),
    ("R6", "a term goes back", |history| {
        let started = started(&history)?;
        and_then(history, [Seen::Started(Started { term: Term(1), vote: None, ..started })])
    }),
    ("R6", "a vote is forgotten", |history| {
        let (vote, started) = (last(&history, vote)?, started(&history)?);
        let (member, term, _) = vote;
        and_then(history, [Seen::Started(Started { member, term, vote: None, ..started })])
    }),
    ("R6", "a member votes twice", |history| {
        let message = last(&history, |seen| match seen {
            Seen::Sent(message) if vote(seen).is_some() => Some(message.clone()),
            _ => None,
        });
        let mut again = message?;
        again.to = MemberId(again.to.0 % 3 + 1);
        and_then(history, [Seen::Sent(again)])
    }),
    ("R6", "an acknowledged entry is gone", |history| {
        let (member, term) = last(&history, |seen| match seen {
            Seen::Sent(message) if message.kind == MessageKind::AppendResponse && !message.reject => {
                Some((message.from, message.term))
            }
            _ => None,
        })?;
        let vote = last(&history, |seen| vote(seen).filter(|(who, when, _)| (*who, *when) == (member, term)));
        let started = started(&history)?;
        let vote = vote.map(|(_, _, to)| to).or(Some(MemberId(1)));
        let base = (LogIndex(0), Term(0));
        and_then(history, [Seen::Started(Started { member, term, vote, base, log: Vec::new(), ..started })])
    }),
    ("R8", "a leader counts an entry of an earlier term", |history| {
        let started = started(&history)?;
        let leads = |commit| Standing { leading: true, term: Term(9_999), commit, ..Standing::default() };
        let (member, first, last) = (started.member, started.log[0].index, started.log[1].index);
        let more = [leads(first), leads(last)].map(|standing| Seen::Standing(member, standing));
        and_then(history, [Seen::Started(started)].into_iter().chain(more))
    }),
    ("R9", "an entry commits on only one disk", |history| {
        at_last(history, |seen| match seen {
            Seen::Stored { holders, .. } => {
                let last = holders.pop_last();
                holders.clear();
                holders.extend(last);
                true
            }
            _ => false,
        })
    }),
    ("R11", "a member with a corrupt log acknowledges", |mut history| {
        let place = history.iter().rposition(|seen| vote(seen).is_some())?;
        let (member, _, _) = vote(&history[place])?;
        history.insert(place, Seen::Damaged(member));
        Some(history)
    }),
    ("R10", "a store has an extra key", |history| restored(history, |kvs, _| kvs.push(KeyValue::default()))),
    ("R10", "a store has an extra lease", |history| {
        restored(history, |_, leases| leases.push((LeaseId(77), Grant { ttl_ms: 1, index: LogIndex(1) })))
    }),
];

fn vote(seen: &Seen) -> Option<(MemberId, Term, MemberId)> {
    match seen {
        Seen::Sent(message) if message.kind == MessageKind::RequestVoteResponse && !message.reject => {
            Some((message.from, message.term, message.to))
        }
        _ => None,
    }
}

fn restored(
    history: History,
    bend: impl Fn(&mut Vec<KeyValue>, &mut Vec<(conclave_storage::types::LeaseId, Grant)>),
) -> Option<History> {
    at_last(history, |seen| match seen {
        Seen::Restored(found) if found.applied > LogIndex(0) => {
            bend(&mut found.kvs, &mut found.leases);
            true
        }
        _ => false,
    })
}

const KEYS: &[(&str, &str, Bend)] = &[
    ("K9", "a member serves an older state", |history| {
        let older = last(&history, |seen| match seen {
            Seen::Served(member, index) => Some(Seen::Served(*member, LogIndex(index.0 - 1))),
            _ => None,
        })?;
        and_then(history, [older])
    }),
    ("K1", "a write returns the wrong revision", |history| {
        at_last(history, |seen| match seen {
            Seen::Answered(_, Answer::Write { revision, .. }) => {
                revision.0 += 1;
                true
            }
            _ => false,
        })
    }),
    ("K1", "a read misses a key", |history| {
        at_last(history, |seen| match seen {
            Seen::Answered(_, Answer::Read { kvs, .. }) => kvs.pop().is_some(),
            _ => false,
        })
    }),
    ("K1", "a linearizable read is stale", |history| {
        let range = conclave_state::mvcc::KeyRange::From(Bytes::from_static(b"\0"));
        let call = Seen::Called(u64::MAX, Call::Read { range, linearizable: true });
        let old = Seen::Answered(u64::MAX, Answer::Read { revision: Revision(1), kvs: Vec::new() });
        and_then(history, [call, old])
    }),
    ("K1", "a request gets two responses", |history| {
        let answered = last(&history, |seen| matches!(seen, Seen::Answered(..)).then(|| seen.clone()))?;
        and_then(history, [answered])
    }),
    ("K2", "a member settles without a key", |history| {
        at_last(history, |seen| match seen {
            Seen::Settled(found) => found.kvs.pop().is_some(),
            _ => false,
        })
    }),
    ("K2", "a member settles at an earlier entry", |history| {
        at_last(history, |seen| match seen {
            Seen::Settled(found) => {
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
        at_last(history, |seen| match seen {
            Seen::Past(read) => read.found.as_mut().is_ok_and(|found| found.pop().is_some()),
            _ => false,
        })
    }),
    ("K6", "a read is refused without a compaction", |history| {
        at_last(history, |seen| match seen {
            Seen::Past(read) if read.found.is_ok() => {
                read.found = Err(Error::Compacted);
                true
            }
            _ => false,
        })
    }),
    ("K7", "one member has a different hash", |history| {
        at_last(history, |seen| match seen {
            Seen::Hashed { hash, .. } => {
                *hash ^= 1;
                true
            }
            _ => false,
        })
    }),
    ("K8", "a request executes twice", |history| {
        let mut twice = last(&history, |seen| match seen {
            Seen::Decided(decided) if matches!(decided.reply, Ok(Reply::Put(_))) => Some((**decided).clone()),
            _ => None,
        })?;
        let mut truth = truth(&history);
        twice.slot.index = truth.applied().next();
        truth.decide(&twice).ok()?;
        let expected = truth.last()?.expected.clone();
        (twice.reply, twice.revision, twice.changes) = (expected.reply, expected.revision, expected.changes);
        (!twice.changes.is_empty()).then_some(())?;
        and_then(history, [Seen::Decided(Box::new(twice))])
    }),
    ("K8", "a refused request executes", |mut history| {
        let place = history
            .iter()
            .position(|seen| matches!(seen, Seen::Answered(_, Answer::Write { reply: Ok(Reply::Put(_)), .. })))?;
        let Seen::Answered(op, _) = history[place] else { return None };
        history[place] = Seen::Refused(op);
        Some(history)
    }),
];

/// Returns the last logged configuration change, with its position and member.
fn a_change(history: &History) -> Option<(usize, MemberId, Slot)> {
    history.iter().enumerate().rev().find_map(|(place, seen)| match seen {
        Seen::Logged(member, slots) => slots.iter().find(|slot| slot.change).map(|slot| (place, *member, *slot)),
        _ => None,
    })
}

fn voters(ids: &[u64]) -> Config {
    Config { voters: ids.iter().copied().map(MemberId).collect(), ..Config::default() }
}

const CLUSTERS: &[(&str, &str, Bend)] = &[
    ("R7", "a change is made while another one is under way", |history| {
        let applied = truth(&history).applied();
        let (_, member, slot) = a_change(&history)?;
        let change = |ahead: u64| Slot { index: LogIndex(applied.0 + ahead), change: true, digest: 7, ..slot };
        and_then(history, [Seen::Logged(member, vec![change(1)]), Seen::Logged(member, vec![change(2)])])
    }),
    ("R7", "a change is made before an entry of the term is committed", |history| {
        let (_, member, slot) = a_change(&history)?;
        let message = last(&history, |seen| match seen {
            Seen::Sent(message) => Some(message.clone()),
            _ => None,
        })?;
        let term = Term(9_999);
        let standing = Standing { leading: true, term, term_committed: false, ..Standing::default() };
        let change = Slot { index: LogIndex(truth(&history).applied().0 + 1), term, ..slot };
        let sent = conclave_replica::raft::message::Message { from: member, ..message };
        let more = [Seen::Standing(member, standing), Seen::Logged(member, vec![change]), Seen::Sent(sent)];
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
        let members = truth(&history).table().list();
        let call = Seen::Called(u64::MAX, Call::Members);
        let old = Seen::Answered(u64::MAX, Answer::Members { applied: LogIndex(0), members });
        and_then(history, [call, old])
    }),
    ("M1", "a list lacks a member", |history| {
        at_last(history, |seen| match seen {
            Seen::Answered(_, Answer::Members { members, .. }) => members.pop().is_some(),
            _ => false,
        })
    }),
    ("M1", "a second data directory uses an ID", |history| {
        let started = started(&history)?;
        and_then(history, [Seen::Started(Started { incarnation: started.incarnation ^ 1, ..started })])
    }),
    ("S1", "a snapshot omits a removed member", |history| {
        at_last(history, |seen| match seen {
            Seen::Restored(found) if found.applied > LogIndex(0) => found.removed.pop_last().is_some(),
            _ => false,
        })
    }),
    ("S1", "a state has another configuration", |history| {
        at_last(history, |seen| match seen {
            Seen::Restored(found) if found.applied > LogIndex(0) => {
                found.config.voters.insert(MemberId(99));
                true
            }
            _ => false,
        })
    }),
    ("S1", "the installed state is from the wrong entry", |history| {
        let found = last(&history, |seen| match seen {
            Seen::Restored(found) if found.applied > LogIndex(1) => Some(found.clone()),
            _ => None,
        })?;
        and_then(history, [Seen::Installed(found.member, LogIndex(1)), Seen::Restored(found)])
    }),
    ("V1", "a level is agreed upon above a voter's", |history| {
        let (place, mut agreed) = history.iter().enumerate().find_map(|(place, seen)| match seen {
            Seen::Decided(decided) if is_version(decided) => Some((place, (**decided).clone())),
            _ => None,
        })?;
        let mut entry = entry::Entry::decode(agreed.data.clone()).ok()?;
        entry.command = Some(entry::Command { kind: Some(Kind::AgreedLevel(entry::AgreedLevel { level: u32::MAX })) });
        entry.header.get_or_insert_default().proposer_term = agreed.slot.term.0;
        agreed.data = Bytes::from(entry.encode_to_vec());
        agreed.level = u32::MAX;
        agreed.slot.index = agreed.slot.index.next();
        let history: History = history.into_iter().take(place + 1).collect();
        and_then(history, [Seen::Decided(Box::new(agreed))])
    }),
    ("L1", "a lease is expired the moment it was renewed", |history| {
        let (place, lease, clocks) = history.iter().enumerate().find_map(|(place, seen)| match seen {
            Seen::Decided(decided) => match &decided.reply {
                Ok(Reply::Expired(ids)) => Some((place, *ids.first()?, decided.clocks.clone())),
                _ => None,
            },
            _ => None,
        })?;
        let mut history = history;
        history.insert(place, Seen::Renewed(Renewed { lease, ttl_ms: 2_000, called: clocks }));
        Some(history)
    }),
    ("L2", "a key survives its lease", |history| {
        at_last_decided(history, |decided| !decided.ended().is_empty() && decided.changes.pop().is_some())
    }),
    ("L4", "a lease is renewed after its end", |history| {
        let (lease, clocks) = an_end(&history)?;
        let called = clocks.iter().map(|(member, at)| (*member, at + 1)).collect();
        let renewed = Renewed { lease, ttl_ms: 1, called };
        and_then(history, [Seen::Renewed(renewed)])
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
        at_last(history, |seen| match seen {
            Seen::Renewed(renewed) => {
                renewed.ttl_ms += 1;
                true
            }
            _ => false,
        })
    }),
];

const LOCKS: &[(&str, &str, Bend)] = &[
    ("X4", "a lock is granted before its key exists", |history| {
        at_last(history, |seen| match seen {
            Seen::Turned { token, revision, .. } => {
                *revision = Revision(token.0 - 1);
                true
            }
            _ => false,
        })
    }),
    ("X6", "an observer sees an earlier holder", |history| {
        let observer = last(&history, |seen| match seen {
            Seen::Watch(watcher, Watch::Opened { wish, .. }) if wish.range == holders::line() => Some(*watcher),
            _ => None,
        })?;
        let mut told = last(&history, |seen| match seen {
            Seen::Watch(watcher, Watch::Told { events, .. }) if *watcher == observer => events.first().cloned(),
            _ => None,
        })?;
        let revision = event_revision(&told);
        told.r#type = 0;
        told.kv.as_mut()?.create_revision = 1;
        and_then(history, [Seen::Watch(observer, Watch::Told { revision, events: vec![told] })])
    }),
];

fn is_version(decided: &Decided) -> bool {
    let entry = entry::Entry::decode(decided.data.clone()).ok();
    let kind = entry.and_then(|entry| entry.command?.kind);
    matches!(kind, Some(Kind::MemberVersion(_))) && decided.reply.is_ok()
}

/// Returns a lease that ended and was not granted again, with the clock readings at its end.
fn an_end(history: &History) -> Option<(LeaseId, Vec<(MemberId, u64)>)> {
    let held: Vec<_> = truth(history).last()?.leases.iter().map(|(id, _)| *id).collect();
    last(history, |seen| match seen {
        Seen::Decided(decided) => {
            let ended = decided.ended().into_iter().find(|id| !held.contains(id));
            ended.map(|id| (id, decided.clocks.clone()))
        }
        _ => None,
    })
}

fn verdict(mut judge: Judge, history: &History) -> Result<(), String> {
    history.iter().try_for_each(|seen| judge.see(seen))
}

#[test]
fn real_histories_pass_and_falsified_ones_fail() {
    let histories = histories();
    for history in &histories {
        assert_eq!(verdict(Judge::new(), history), Ok(()), "an unmodified history");
    }
    let (mut refused, mut problems) = (0, Vec::<String>::new());
    for (family, what, bend) in
        RAFT.iter().chain(KEYS).chain(watches::BENDS).chain(CLUSTERS).chain(LOCKS).chain(users::BENDS)
    {
        let bent: Vec<_> = histories.iter().filter_map(|history| bend(history.clone())).collect();
        problems.extend(bent.is_empty().then(|| format!("{family}: no history can be falsified so that {what}")));
        for history in &bent {
            let verdict = verdict(Judge::of(&format!("{family} ")), history);
            problems.extend(verdict.is_ok().then(|| format!("{family} accepts that {what}")));
            refused += 1;
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
    println!("{refused} falsified histories rejected, {} originals accepted", histories.len());
}
