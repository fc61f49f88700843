//! Tests random schedules with lost, duplicated and reordered messages, crashes, and lagging disks and state machines.
//! Members must apply the same entries and never lose an applied one.

use std::collections::BTreeMap;

use conclave_storage::types::{LogIndex, MemberId};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::group::{Group, text};
use crate::{
    log::LogEntry,
    raft::{driver::Input, request::RequestToken},
};

/// Checks the members against everything that it has observed so far.
#[derive(Default)]
struct Oracle {
    committed: BTreeMap<LogIndex, LogEntry>,
    leaders: BTreeMap<u64, u64>,
    /// The highest index applied anywhere when each read began. Its read index must not be lower.
    reads: BTreeMap<u64, LogIndex>,
    /// Where each proposal was applied.
    executed: BTreeMap<(u64, u64, u64), LogIndex>,
    /// Number of applied proposals that a non-leader made.
    forwarded: usize,
    reads_confirmed: usize,
}

impl Oracle {
    fn read(&mut self, group: &mut Group, id: u64) {
        let token = self.reads.len() as u64 + 1;
        let applied = self.committed.keys().next_back().copied().unwrap_or_default();
        self.reads.insert(token, applied);
        group.drive(id, vec![Input::Read(vec![RequestToken(token)])]);
    }

    fn observe(&mut self, group: &mut Group) {
        for (member, index, tokens) in group.confirmed.drain(..) {
            for token in tokens {
                let min = self.reads[&token.0];
                assert!(index >= min, "a read of {member} at {index} misses earlier entries, applied up to {min}");
                self.reads_confirmed += 1;
            }
        }

        for member in &group.members {
            for entry in &member.applied {
                if let Some(known) = self.committed.get(&entry.index) {
                    assert_eq!(known, entry, "members applied different entries at {}", entry.index);
                    continue;
                }
                self.committed.insert(entry.index, entry.clone());
                let (key, Some(id)) = text(&entry.data) else { continue };
                let before = self.executed.insert((id.member, id.boot, id.sequence), entry.index);
                assert_eq!(before, None, "{key} was executed twice, at {} too", entry.index);
                let proposer = self.leaders.get(&entry.term.0);
                self.forwarded += usize::from(proposer != Some(&id.member));
            }
            let Some(running) = &member.running else { continue };
            let status = running.driver.raft_status();
            if status.leading {
                let known = *self.leaders.entry(status.term.0).or_insert(member.id.0);
                assert_eq!(known, member.id.0, "two leaders in term {}", status.term);
            }
        }
    }
}

/// Performs one random action. The width of a range is the action's probability in percent.
fn step(group: &mut Group, oracle: &mut Oracle, rng: &mut ChaCha8Rng, proposals: &mut u64) {
    let id = rng.random_range(1..=group.members.len() as u64);
    let is_running = group.member(id).running.is_some();
    match rng.random_range(0..100) {
        0 if is_running => group.stop(id),
        0..=4 if !is_running => drop(group.start(id)),
        _ if !is_running => {}
        1..=10 => {
            *proposals += 1;
            let one = format!("p{proposals}");
            *proposals += 1;
            let two = format!("p{proposals}");
            group.propose(id, &[&one, &two]);
        }
        11..=30 => {
            let batches = rng.random_range(1..4);
            group.persist(id, batches);
        }
        31..=33 => oracle.read(group, id),
        34..=40 => {
            let count = rng.random_range(1..10);
            group.apply(id, count);
        }
        41..=43 => {
            let member = group.member(id);
            member.flushed = rng.random_range(member.flushed..=member.applied.len());
        }
        44 => {
            let input = match rng.random_range(0..5) {
                0 => Input::StepDown,
                1 => Input::TransferLeader(MemberId(rng.random_range(1..=group.members.len() as u64))),
                2 => Input::Unreachable(MemberId(rng.random_range(1..=group.members.len() as u64))),
                3 => Input::ConnectionRefused(MemberId(rng.random_range(1..=group.members.len() as u64))),
                _ => {
                    let member = MemberId(rng.random_range(1..=group.members.len() as u64));
                    Input::PeerOffers { member, last: LogIndex(rng.random_range(0..50)) }
                }
            };
            group.drive(id, vec![input]);
        }
        45..=55 => {
            group.now_ms += 10;
            let ticks = rng.random_range(1..20);
            group.tick(id, ticks);
        }
        kind if !group.network.is_empty() => {
            let index = rng.random_range(0..group.network.len());
            match kind {
                56..=58 => drop(group.network.remove(index)),
                59..=60 => group.network.push(group.network[index].clone()),
                _ => drop(group.deliver(index)),
            }
        }
        _ => {}
    }
    if group.network.len() > 200 {
        group.network.remove(0);
    }
}

/// The amount of work that a run completed.
#[derive(Debug, PartialEq)]
struct Summary {
    entries: usize,
    terms: usize,
    reads: usize,
    forwarded: usize,
    /// The terms and data of the applied entries.
    trace: String,
}

fn run(members: u64, seed: u64, steps: usize) -> Summary {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut group = Group::new(members, seed);
    let mut oracle = Oracle::default();
    let mut proposals = 0;
    for id in 1..=members {
        group.start(id);
    }
    for _ in 0..steps {
        step(&mut group, &mut oracle, &mut rng, &mut proposals);
        oracle.observe(&mut group);
    }

    // Restart all members and stop injecting faults. The group must make progress.
    for id in 1..=members {
        if group.member(id).running.is_none() {
            group.start(id);
        }
    }
    let before = oracle.committed.len();
    let reads = oracle.reads_confirmed;
    for round in 0..400 {
        group.now_ms += 10;
        for id in 1..=members {
            group.tick(id, 1);
        }
        group.settle();
        if round % 100 == 99 {
            group.propose(1, &["after"]);
            oracle.read(&mut group, members);
        }
    }
    group.settle();
    oracle.observe(&mut group);

    assert!(oracle.committed.len() > before, "seed {seed}: the group makes no progress");
    assert!(oracle.reads_confirmed >= reads + 4, "seed {seed}: reads wait for ever");
    let lengths: Vec<_> = group.members.iter().map(|member| member.applied.len()).collect();
    assert!(lengths.iter().all(|len| *len == lengths[0]), "seed {seed}: not all caught up: {lengths:?}");
    let trace = format!("{:?}", oracle.committed.values().map(|entry| (&entry.term, &entry.data)).collect::<Vec<_>>());
    Summary {
        entries: oracle.committed.len(),
        terms: oracle.leaders.len(),
        reads: oracle.reads_confirmed,
        forwarded: oracle.forwarded,
        trace,
    }
}

#[test]
fn members_apply_the_same_entries_under_random_faults() {
    let (mut entries, mut terms, mut reads, mut forwarded) = (0, 0, 0, 0);
    for seed in 0..40 {
        let members = [1, 3, 3, 5][(seed % 4) as usize];
        let summary = run(members, seed, 3_000);
        entries += summary.entries;
        terms += summary.terms;
        reads += summary.reads;
        forwarded += summary.forwarded;
    }

    // The schedules must not be so harsh that nothing is tested.
    let description = format!("{entries} entries in {terms} terms, {reads} reads, {forwarded} forwarded");
    assert!(entries > 2_000 && terms > 100 && reads > 500 && forwarded > 200, "{description}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    assert_eq!(run(3, 77, 2_000), run(3, 77, 2_000));
}
