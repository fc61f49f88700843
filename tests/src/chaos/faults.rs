//! Defines faults and their order.
//!
//! Faults are dealt from a deck that is reshuffled when empty, so a round covers nearly all of them.

use std::time::Duration;

use rand::{
    Rng, RngExt,
    seq::{IndexedRandom, SliceRandom},
};

use super::{clocks::STEPS, disks::Ailment, network::Rule};

/// A fault, active until undone. Members are identified by index.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Simultaneous SIGKILL.
    Kill(Vec<usize>),
    /// SIGKILL, with loss of unsynced data.
    PowerCut(Vec<usize>),
    /// SIGKILL, then enough writes to truncate the log past the member.
    Away(usize),
    /// SIGTERM, and a drain.
    Stop(usize),
    /// SIGSTOP.
    Pause(Vec<usize>),
    /// Applies a packet rule to each (from, to) link.
    Links(Rule, Vec<(usize, usize)>),
    /// Nothing comes in through this member's proxy.
    Swallow(Vec<usize>),
    Disk(usize, Ailment),
    /// Offsets the wall clock by this many seconds until the next step.
    Clock(usize, i64),
    /// Leadership is handed to these, one after the other.
    Transfers(Vec<usize>),
    /// Starts a member replacement that continues during later faults.
    Replace {
        place: usize,
        joint: bool,
    },
    /// Rolling restart. Each member switches binary if two are configured.
    Roll(Vec<usize>),
}

/// The faults available on this machine and server kind, besides signals.
#[derive(Clone, Copy, Debug, Default)]
pub struct Means {
    /// Members have their own addresses, so packets can be dropped and new members have free ports.
    pub namespaces: bool,
    /// Packets can be delayed and duplicated.
    pub shaping: bool,
    pub disks: bool,
    pub clocks: bool,
    /// A voter can be replaced in one step.
    pub joint: bool,
}

/// The faults not yet dealt.
#[derive(Debug, Default)]
pub struct Deck(Vec<usize>);

impl Deck {
    /// Picks the next fault without injecting it.
    pub fn deal(&mut self, means: Means, size: usize, leader: Option<usize>, rng: &mut impl Rng) -> Fault {
        let mut members: Vec<_> = (0..size).collect();
        members.shuffle(rng);
        let leader = leader.unwrap_or(members[0]);
        let mut cards = [of_members(means, &members, leader, rng), of_links(means, &members, leader)].concat();
        if self.0.is_empty() {
            self.0 = (0..cards.len()).collect();
            self.0.shuffle(rng);
        }
        cards.swap_remove(self.0.pop().expect("it was just filled"))
    }
}

/// Returns the member faults. `all` is in random order.
fn of_members(means: Means, all: &[usize], leader: usize, rng: &mut impl Rng) -> Vec<Fault> {
    let (any, most) = (all[0], &all[..=all.len() / 2]);
    let groups = [vec![any], vec![leader], all.to_vec(), most.to_vec()];
    let mut cards = vec![Fault::Away(any), Fault::Away(any), Fault::Roll(all.to_vec())];
    cards.extend(groups.iter().cloned().flat_map(|group| [Fault::Kill(group.clone()), Fault::Kill(group)]));
    cards.extend(groups.iter().cloned().map(Fault::Pause));
    cards.extend(groups.iter().cloned().map(Fault::PowerCut));
    for one in [any, leader] {
        cards.extend([Fault::Stop(one), Fault::PowerCut(all.to_vec())]);
        cards.extend([6, 12].map(|times| Fault::Transfers(all.iter().copied().cycle().take(times).collect())));
        if means.namespaces {
            cards.push(Fault::Replace { place: one, joint: means.joint && rng.random() });
        }
        if means.disks {
            let slow = Ailment::Slow(Duration::from_millis(rng.random_range(20..600)));
            let ailments = [slow, Ailment::Failing { after: rng.random_range(1..20) }, Ailment::Full];
            cards.extend(ailments.map(|ailment| Fault::Disk(one, ailment)));
        }
        if means.clocks {
            cards.push(Fault::Clock(one, *STEPS.choose(rng).expect("the list is not empty")));
        }
    }
    cards
}

fn of_links(means: Means, all: &[usize], leader: usize) -> Vec<Fault> {
    if !means.namespaces {
        let groups = [vec![all[0]], vec![leader], all.to_vec()];
        return groups.into_iter().cycle().take(9).map(Fault::Swallow).collect();
    }
    let links = |is_hit: &dyn Fn(usize, usize) -> bool| {
        let pairs = all.iter().flat_map(|from| all.iter().map(|to| (*from, *to)));
        pairs.filter(|(from, to)| from != to && is_hit(*from, *to)).collect::<Vec<_>>()
    };
    let apart = |side: &[usize]| links(&|from, to| side.contains(&from) != side.contains(&to));
    let (everywhere, two) = (links(&|_, _| true), &all[..all.len().min(2)]);
    let cuts = [
        apart(&[leader]),
        apart(&[leader]),
        apart(&all[..1]),
        apart(&all[..all.len() / 2]),
        links(&|from, _| from == leader),
        links(&|_, to| to == leader),
        // Both are reached by the third.
        links(&|from, to| two.contains(&from) && two.contains(&to)),
        everywhere.clone(),
    ];
    let mut cards = cuts.map(|cut| Fault::Links(Rule::Drop, cut)).to_vec();
    cards.push(Fault::Links(Rule::Lossy, everywhere.clone()));
    if means.shaping {
        cards.push(Fault::Links(Rule::Delay, apart(&[leader])));
        cards.extend([Rule::Delay, Rule::Double].map(|rule| Fault::Links(rule, everywhere.clone())));
    }
    cards
}

/// Picks a fault's duration: usually under an election timeout, sometimes long enough for all members to notice.
pub fn duration(election: Duration, rng: &mut impl Rng) -> Duration {
    let most = if rng.random_range(0..4) == 0 { election * 4 } else { election * 3 / 2 };
    rng.random_range(Duration::from_millis(20)..most)
}
