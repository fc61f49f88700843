//! Defines faults and their order.
//!
//! Faults are dealt from a deck that is reshuffled when empty, so a round covers nearly all of them.

use std::time::Duration;

use rand::{
    Rng, RngExt,
    seq::{IndexedRandom, SliceRandom},
};

use super::{clocks::STEPS, disks::DiskFault, network::Rule};

/// A fault, active until undone. Members are identified by index.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Simultaneous SIGKILL.
    Kill(Vec<usize>),
    /// SIGKILL, with loss of unsynced data.
    PowerCut(Vec<usize>),
    /// SIGKILL, then enough writes to truncate the log past the member.
    LongOutage(usize),
    /// SIGTERM, and a drain.
    Stop(usize),
    /// SIGSTOP.
    Pause(Vec<usize>),
    /// Applies a packet rule to each (from, to) link.
    Links(Rule, Vec<(usize, usize)>),
    /// Nothing comes in through this member's proxy.
    Swallow(Vec<usize>),
    Disk(usize, DiskFault),
    /// Offsets the wall clock by this many seconds until the next step.
    Clock(usize, i64),
    /// Leadership is handed to these, one after the other.
    Transfers(Vec<usize>),
    /// Starts a member replacement that continues during later faults.
    Replace {
        index: usize,
        joint: bool,
    },
    /// Rolling restart. Each member switches binary if two are configured.
    Roll(Vec<usize>),
}

/// The faults available on this machine and server kind, besides signals.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultSupport {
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
pub struct FaultPool(Vec<usize>);

impl FaultPool {
    /// Picks the next fault without injecting it.
    pub fn pick(&mut self, support: FaultSupport, size: usize, leader: Option<usize>, rng: &mut impl Rng) -> Fault {
        let mut members: Vec<_> = (0..size).collect();
        members.shuffle(rng);
        let leader = leader.unwrap_or(members[0]);
        let mut faults = [of_members(support, &members, leader, rng), of_links(support, &members, leader)].concat();
        if self.0.is_empty() {
            self.0 = (0..faults.len()).collect();
            self.0.shuffle(rng);
        }
        faults.swap_remove(self.0.pop().expect("it was just filled"))
    }
}

/// Returns the member faults. `all` is in random order.
fn of_members(support: FaultSupport, all: &[usize], leader: usize, rng: &mut impl Rng) -> Vec<Fault> {
    let (any, max) = (all[0], &all[..=all.len() / 2]);
    let groups = [vec![any], vec![leader], all.to_vec(), max.to_vec()];
    let mut faults = vec![Fault::LongOutage(any), Fault::LongOutage(any), Fault::Roll(all.to_vec())];
    faults.extend(groups.iter().cloned().flat_map(|group| [Fault::Kill(group.clone()), Fault::Kill(group)]));
    faults.extend(groups.iter().cloned().map(Fault::Pause));
    faults.extend(groups.iter().cloned().map(Fault::PowerCut));
    for one in [any, leader] {
        faults.extend([Fault::Stop(one), Fault::PowerCut(all.to_vec())]);
        faults.extend([6, 12].map(|times| Fault::Transfers(all.iter().copied().cycle().take(times).collect())));
        if support.namespaces {
            faults.push(Fault::Replace { index: one, joint: support.joint && rng.random() });
        }
        if support.disks {
            let slow = DiskFault::Slow(Duration::from_millis(rng.random_range(20..600)));
            let disk_faults = [slow, DiskFault::Failing { after: rng.random_range(1..20) }, DiskFault::Full];
            faults.extend(disk_faults.map(|fault| Fault::Disk(one, fault)));
        }
        if support.clocks {
            faults.push(Fault::Clock(one, *STEPS.choose(rng).expect("the list is not empty")));
        }
    }
    faults
}

fn of_links(support: FaultSupport, all: &[usize], leader: usize) -> Vec<Fault> {
    if !support.namespaces {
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
        // Two members lose their link, but both still reach the others.
        links(&|from, to| two.contains(&from) && two.contains(&to)),
        everywhere.clone(),
    ];
    let mut faults = cuts.map(|cut| Fault::Links(Rule::Drop, cut)).to_vec();
    faults.push(Fault::Links(Rule::Lossy, everywhere.clone()));
    if support.shaping {
        faults.push(Fault::Links(Rule::Delay, apart(&[leader])));
        faults.extend([Rule::Delay, Rule::Double].map(|rule| Fault::Links(rule, everywhere.clone())));
    }
    faults
}

/// Picks a fault's duration: usually under an election timeout, sometimes long enough for all members to notice.
pub fn duration(election: Duration, rng: &mut impl Rng) -> Duration {
    let max = if rng.random_range(0..4) == 0 { election * 4 } else { election * 3 / 2 };
    rng.random_range(Duration::from_millis(20)..max)
}
