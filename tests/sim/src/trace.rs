//! Records one line per event, for debugging a failing seed: leaders, commits, partitions and losses. `--trace` adds
//! every message.

use std::{collections::VecDeque, fmt::Write as _};

use conclave_replica::raft::{
    core::RaftStatus,
    message::{Message, MessageKind},
};
use conclave_storage::types::MemberId;
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::request_op::Request,
};
use prost::Message as _;

use super::world::World;

/// Lines printed when an untraced run fails.
const LAST_LINES: usize = 80;

pub(super) struct Trace {
    /// Hash of all lines and messages; equal for equal seeds.
    hash: u32,
    print: bool,
    last_lines: VecDeque<String>,
}

impl Trace {
    pub(super) fn new(print: bool) -> Self {
        Self { hash: 0, print, last_lines: VecDeque::new() }
    }

    pub(super) fn hash(&self) -> u32 {
        self.hash
    }

    /// Returns whether every event is printed.
    pub(super) fn is_printed(&self) -> bool {
        self.print
    }

    pub(super) fn line(&mut self, now_us: u64, line: std::fmt::Arguments<'_>) {
        let line = format!("{:>6}.{:06} {line}", now_us / 1_000_000, now_us % 1_000_000);
        self.hash = crc32c::crc32c_append(self.hash, line.as_bytes());
        if self.print {
            println!("{line}");
            return;
        }
        if self.last_lines.len() == LAST_LINES {
            self.last_lines.pop_front();
        }
        self.last_lines.push_back(line);
    }

    /// Records a message and its outcome (`outcome`).
    pub(super) fn message(&mut self, now_us: u64, message: &Message, outcome: &str) {
        for part in [message.from.0, message.to.0, message.term.0, message.index.0, message.entries.len() as u64] {
            self.hash = crc32c::crc32c_append(self.hash, &part.to_le_bytes());
        }
        if self.print {
            println!("{:>6}.{:06}     {}{outcome}", now_us / 1_000_000, now_us % 1_000_000, describe(message));
        }
    }

    pub(super) fn print_last(&self) {
        self.last_lines.iter().for_each(|line| println!("{line}"));
    }
}

/// Formats a message for the trace.
fn describe(message: &Message) -> String {
    let Message { kind, from, to, term, index, log_term, commit, reject, reject_hint, entries, .. } = message;
    let behind = format!("behind {index}@{log_term}");
    let description = match (kind, reject) {
        (MessageKind::Append, _) if entries.is_empty() => format!("append: nothing {behind}, commit {commit}"),
        (MessageKind::Append, _) => format!("append: {} entries {behind}, commit {commit}", entries.len()),
        (MessageKind::AppendResponse, false) => format!("accepts entries up to {index}"),
        (MessageKind::AppendResponse, true) => format!("rejects entry {index}, hint {reject_hint}"),
        (MessageKind::Heartbeat, _) => format!("heartbeat, commit {commit}"),
        (MessageKind::HeartbeatResponse, _) => "heartbeat response".to_owned(),
        (MessageKind::RequestVote, _) => format!("requests a vote, log up to {index}@{log_term}"),
        (MessageKind::RequestVoteResponse, false) => "grants the vote".to_owned(),
        (MessageKind::RequestVoteResponse, true) => "rejects the vote".to_owned(),
        (MessageKind::Propose, _) => format!("forwards {} proposals", entries.len()),
        (MessageKind::RecoverRequest, _) => format!("recovery request, applied {index}"),
        (MessageKind::RecoverResponse, _) => {
            format!("answers {:?}, {index}", message.recover().map(|reported| reported.state))
        }
        _ => format!("{kind:?}{}", if *reject { ", rejected" } else { "" }),
    };
    format!("m{from}→m{to} term {term}: {description}")
}

/// Describes an entry's command.
pub(super) fn command(data: &[u8]) -> String {
    if data.is_empty() {
        return "the first entry of a term".to_owned();
    }
    let decoded = entry::Entry::decode(data).ok().and_then(|entry| entry.command?.kind);
    decoded.as_ref().map_or_else(|| "undecodable entry".to_owned(), kind)
}

pub(super) fn kind(kind: &Kind) -> String {
    let key = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    match kind {
        Kind::Put(put) if put.lease != 0 => format!("put {} on lease {:x}", key(&put.key), put.lease),
        Kind::Put(put) => format!("put {}", key(&put.key)),
        Kind::DeleteRange(delete) if delete.range_end.is_empty() => format!("delete {}", key(&delete.key)),
        Kind::DeleteRange(delete) => format!("delete {} to {}", key(&delete.key), key(&delete.range_end)),
        Kind::Txn(txn) | Kind::EssentialTxn(txn) => {
            let puts = txn.success.iter().filter_map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Some(key(&put.key)),
                _ => None,
            });
            format!("txn that puts {}", puts.collect::<Vec<_>>().join(" and "))
        }
        Kind::Compact(compact) => format!("compact at {}", compact.revision),
        Kind::LeaseGrant(grant) | Kind::EssentialLeaseGrant(grant) => format!("grant lease {:x}", grant.id),
        Kind::LeaseRevoke(revoke) => format!("revoke lease {:x}", revoke.id),
        Kind::LeaseExpire(expire) => {
            let ids = expire.leases.iter().map(|end| format!(" {:x}", end.id));
            format!("expire leases{}", ids.collect::<String>())
        }
        other => format!("{other:?}").chars().take(60).collect(),
    }
}

impl World {
    /// One line of the trace.
    pub(super) fn trace(&mut self, line: std::fmt::Arguments<'_>) {
        self.trace.line(self.schedule.now_us(), line);
    }

    /// Records a change of term or leader.
    pub(super) fn record_raft_status(&mut self, id: MemberId, before: RaftStatus, now: RaftStatus) {
        let same = (before.term, before.leader, before.leading) == (now.term, now.leader, now.leading);
        if same {
            return;
        }
        let role = match now.leader {
            _ if now.leading => "leads".to_owned(),
            Some(leader) => format!("follows m{leader}"),
            None => "knows no leader".to_owned(),
        };
        self.trace(format_args!("m{id} {role} in term {}, commit {}", now.term, now.commit));
    }

    /// Describes every member's status.
    pub(super) fn describe_members(&self) -> String {
        let mut out = String::new();
        for (index, machine) in self.machines.iter().enumerate() {
            let state = match &machine.member {
                None if machine.recovery.is_some() => "recovers".to_owned(),
                None if machine.prepared.is_some() => "waits for admission".to_owned(),
                None if machine.joining.is_some() => "requests its member ID".to_owned(),
                None if machine.has_left() => "has left".to_owned(),
                None if machine.disk_failing => "refuses to start".to_owned(),
                None => "is down".to_owned(),
                Some(member) => {
                    let RaftStatus { term, leader, leading, commit, .. } = member.raft_status;
                    let role =
                        leader.map_or_else(|| "knows no leader".to_owned(), |leader| format!("follows m{leader}"));
                    let role = if leading { "leads".to_owned() } else { role };
                    let applied = member.state().applied().0;
                    let (log, leases) = (member.node.log().last_index(), member.leases());
                    format!(
                        "{role} in term {term}, log up to {log}, commit {commit}, applied {applied}, {leases} leases"
                    )
                }
            };
            let paused = if self.is_paused(index) { ", paused" } else { "" };
            let lost = if machine.wiped { ", its disk was emptied" } else { "" };
            let _ = writeln!(out, "m{} {state}{paused}{lost}", machine.id);
        }
        let cut: Vec<_> = self.network.all_cut().map(|(from, to)| format!("m{from}→m{to}")).collect();
        if !cut.is_empty() {
            let _ = writeln!(out, "cut: {}", cut.join(" "));
        }
        let _ = write!(out, "committed up to {}", self.checker.committed().applied());
        out
    }
}

impl Drop for World {
    /// Prints diagnostics for a failed or traced run.
    fn drop(&mut self) {
        if self.trace.is_printed() {
            println!("{}\n{}", self.timeline.show(usize::MAX), self.describe_members());
        } else if std::thread::panicking() {
            println!("{:?}", self.options);
            self.trace.print_last();
            println!("{}\n{}", self.timeline.show(2), self.describe_members());
        }
    }
}
