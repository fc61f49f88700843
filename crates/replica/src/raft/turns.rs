//! Makes expensive writes take turns between clients.
//!
//! The log is applied in order, so a write or linearizable read on any member waits for every entry before it. Each
//! member therefore proposes only a *window* of expensive work at a time, measured in apply time. The rest waits here,
//! where cheap writes pass it, and the client that has used the least time goes next.
//!
//! A write takes one of three paths:
//!
//! - A *trivial* write is proposed at once, and is not tracked.
//! - A write that fits its client's small *allowance* is proposed at once, and occupies that allowance until it ends.
//! - Any other waits for a *turn*, and then occupies part of the window. When it ends, its apply time is *charged* to
//!   the client's account.
//!
//! An *ordered* write takes neither of the first two paths while its client has waiting writes. It queues behind them.
//!
//! The Raft stage passes new proposals to [`Turns::hold_expensive`], proposes those that [`Turns::release`] returns, and
//! reports each write's end to [`Turns::finish`].
//!
//! For example, a client sends 60 transactions that each sort the same large range. Their cost is unknown, so the first
//! is proposed alone. If it takes 30 ms, the others follow one at a time. If it takes 1 ms, they follow ten at a time.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{call::Proposal, request::RequestToken};

/// The apply time that may be in flight, if replication takes no time.
const WINDOW_US: u64 = 10_000;
/// The apply time that each client may have in flight without taking turns.
const ALLOWANCE_US: u64 = 1_000;
/// The highest cost of a trivial write.
const TRIVIAL_US: u64 = 50;
/// The lowest estimate for a *scan*: a write that touches too many keys to count, so that its cost must be measured.
const MIN_SCAN_US: u64 = 100;
/// A scan's estimate is the mean of about this many recent runs.
const AVERAGED_RUNS: u64 = 32;
/// How far a new client's charge may start below that of the least charged waiting client.
const MAX_HEAD_START_US: u64 = 200_000;

/// The expected time to apply a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    Micros(u64),
    /// It touches too many keys to count. Writes with the same signature do the same to the same ranges.
    Scan {
        signature: u64,
    },
}

impl Cost {
    /// Unless this holds, the write's end must be reported to [`Turns::finish`].
    #[must_use]
    pub fn is_trivial(self) -> bool {
        matches!(self, Self::Micros(..=TRIVIAL_US))
    }
}

/// The client and the cost of a write.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    pub client: u64,
    pub cost: Cost,
    /// The write must not pass earlier writes of its client.
    pub is_ordered: bool,
}

/// A waiting client's place in the queue for turns. Fields are compared from the top, and the least goes next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    charged_us: u64,
    arrival: u64,
    client: u64,
}

/// A client with waiting or running writes.
#[derive(Default)]
struct Account {
    waiting: VecDeque<(Proposal, Demand)>,
    running: usize,
    allowance_used_us: u64,
    /// The apply time of its finished turns, counted on from [`Turns::clock_us`]. The least charged client goes next.
    charged_us: u64,
    /// Orders clients that have been charged equally.
    arrival: u64,
}

impl Account {
    fn place(&self, client: u64) -> Place {
        Place { charged_us: self.charged_us, arrival: self.arrival, client }
    }
}

/// A write that was proposed and has no outcome yet.
struct Running {
    demand: Demand,
    /// Its part of the window, or `None` if it uses its client's allowance.
    reserved_us: Option<u64>,
}

/// The measurements for one signature. They are forgotten with its last write, because ranges grow and shrink.
#[derive(Default)]
struct ScanTimes {
    /// The waiting and running writes with this signature.
    writes: usize,
    runs: u64,
    total_us: u64,
}

/// One member's expensive writes. The limits on writes in flight bound every collection.
#[derive(Default)]
pub struct Turns {
    accounts: BTreeMap<u64, Account>,
    /// The clients that have waiting writes.
    order: BTreeSet<Place>,
    running: BTreeMap<RequestToken, Running>,
    scans: BTreeMap<u64, ScanTimes>,
    /// The sum of `reserved_us` over `running`. Every turn reserves some time, so 0 means that no turn is running.
    window_used_us: u64,
    round_trip_us: u64,
    /// The virtual time of fair queueing: each finished turn advances it by its cost divided by the number of clients.
    /// A new client's charge starts here. If it started at 0, new clients could starve one that has long been active.
    clock_us: u64,
    /// The part of apply's total busy time that is accounted for: it was split among finished turns, or passed while no
    /// turn was running. The turns that end next share the rest.
    attributed_us: u64,
    /// The next [`Account::arrival`].
    arrivals: u64,
    /// The number of waiting writes of all clients.
    waiting: usize,
}

impl Turns {
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Widens the window, so that apply has work while entries travel between distant members.
    pub fn set_round_trip_us(&mut self, round_trip_us: u64) {
        self.round_trip_us = round_trip_us;
    }

    /// Takes the proposals that need a turn, and leaves those that may be proposed now.
    pub fn hold_expensive(&mut self, now_ms: u64, proposals: &mut Vec<Proposal>) {
        proposals.retain(|proposal| {
            let Some(demand) = proposal.demand else { return true };
            if self.try_pass(proposal, demand) {
                return true;
            }

            if let Cost::Scan { signature } = demand.cost {
                self.scans.entry(signature).or_default().writes += 1;
            }
            let mut proposal = proposal.clone();
            proposal.queued_ms = Some(now_ms);
            self.update(demand.client, |account| account.waiting.push_back((proposal, demand)));
            false
        });
    }

    /// Returns whether a write may skip the queue, because it is untracked or fits its client's allowance. In the second
    /// case, it is recorded as running.
    fn try_pass(&mut self, proposal: &Proposal, demand: Demand) -> bool {
        let Cost::Micros(cost_us) = demand.cost else { return false };
        let account = self.accounts.get(&demand.client);
        if demand.is_ordered && account.is_some_and(|account| !account.waiting.is_empty()) {
            return false;
        }
        if is_untracked(proposal, demand) {
            return true;
        }
        if account.map_or(0, |account| account.allowance_used_us) + cost_us > ALLOWANCE_US {
            return false;
        }

        self.running.insert(proposal.token, Running { demand, reserved_us: None });
        self.update(demand.client, |account| {
            account.running += 1;
            account.allowance_used_us += cost_us;
        });
        true
    }

    /// Returns the proposals whose turn has come. `apply_busy_us` is the total time that this member has spent applying.
    pub fn release(&mut self, apply_busy_us: u64) -> Vec<Proposal> {
        // If no turn is running, none of the apply time so far may be charged to the next one.
        if self.window_used_us == 0 {
            self.attributed_us = apply_busy_us;
        }

        let window_us = WINDOW_US + self.round_trip_us;
        let mut released = Vec::new();
        while let Some(&Place { charged_us, client, .. }) = self.order.first() {
            // If some clients use less than an equal share, the others' charges grow faster than the clock. Keep the
            // clock close to those charges, or a new client would get every turn until its charge had caught up.
            self.clock_us = self.clock_us.max(charged_us.saturating_sub(MAX_HEAD_START_US));

            let &(ref proposal, demand) = &self.accounts[&client].waiting[0];
            let token = proposal.token;
            let is_tracked = !is_untracked(proposal, demand);
            if is_tracked {
                // A write of unknown cost takes the whole window. An empty window admits any write.
                let cost_us = self.estimate_us(demand.cost).unwrap_or(window_us);
                if self.window_used_us > 0 && self.window_used_us + cost_us > window_us {
                    break;
                }
                self.window_used_us += cost_us;
                self.running.insert(token, Running { demand, reserved_us: Some(cost_us) });
            } else {
                self.forget_scan(demand.cost);
            }

            self.update(client, |account| {
                account.running += usize::from(is_tracked);
                released.extend(account.waiting.pop_front().map(|(proposal, _)| proposal));
            });
        }
        released
    }

    /// Ends the turns of writes that were applied, failed or timed out.
    ///
    /// Scans are charged all the time that apply was busy meanwhile. That includes other writes, so the window holds
    /// fewer scans on a busy cluster.
    pub fn finish(&mut self, tokens: &[RequestToken], apply_busy_us: u64) {
        let ended: Vec<_> = tokens.iter().filter_map(|token| self.running.remove(token)).collect();
        let turns = ended.iter().filter(|write| write.reserved_us.is_some()).count() as u64;
        // Split the apply time that is not yet attributed evenly among the turns that ended.
        let measured_us = apply_busy_us.saturating_sub(self.attributed_us) / turns.max(1);
        self.attributed_us += measured_us * turns;

        for Running { demand, reserved_us } in ended {
            let cost_us = match demand.cost {
                Cost::Micros(cost_us) => cost_us,
                Cost::Scan { signature } => {
                    self.scans.entry(signature).or_default().record(measured_us);
                    measured_us.max(MIN_SCAN_US)
                }
            };
            self.forget_scan(demand.cost);

            if let Some(reserved_us) = reserved_us {
                self.window_used_us -= reserved_us;
                self.clock_us += cost_us.div_ceil(self.accounts.len() as u64);
            }
            self.update(demand.client, |account| {
                account.running -= 1;
                match reserved_us {
                    Some(_) => account.charged_us += cost_us,
                    None => account.allowance_used_us -= cost_us,
                }
            });
        }
    }

    /// Removes the writes that have waited since before `before_ms`, or whose calls have ended.
    pub fn expire(&mut self, before_ms: u64) -> Vec<Proposal> {
        let may_wait =
            |(proposal, _): &(Proposal, Demand)| proposal.is_wanted() && proposal.queued_ms >= Some(before_ms);
        let mut expired = Vec::new();
        for Place { client, .. } in self.order.clone() {
            self.update(client, |account| {
                let (kept, removed): (VecDeque<_>, _) = account.waiting.drain(..).partition(may_wait);
                account.waiting = kept;
                expired.extend(removed);
            });
        }

        expired.iter().for_each(|(_, demand)| self.forget_scan(demand.cost));
        expired.into_iter().map(|(proposal, _)| proposal).collect()
    }

    /// Returns `None` for a scan that has not been measured yet.
    fn estimate_us(&self, cost: Cost) -> Option<u64> {
        match cost {
            Cost::Micros(cost_us) => Some(cost_us),
            Cost::Scan { signature } => {
                let times = self.scans.get(&signature)?;
                Some(times.total_us.checked_div(times.runs)?.max(MIN_SCAN_US))
            }
        }
    }

    /// Records that a write has ended. If it was the last scan with its signature, drops the measurements.
    fn forget_scan(&mut self, cost: Cost) {
        if let Cost::Scan { signature } = cost
            && let Some(times) = self.scans.get_mut(&signature)
        {
            times.writes -= 1;
            if times.writes == 0 {
                self.scans.remove(&signature);
            }
        }
    }

    /// Changes a client's account, and keeps `order` and `waiting` consistent with it.
    ///
    /// Creates the account if needed, and removes it, with its charge, once it has no waiting or running write. A
    /// running write thus always has an account, so `finish` can divide by the number of accounts.
    fn update(&mut self, client: u64, change: impl FnOnce(&mut Account)) {
        let account = self.accounts.entry(client).or_default();
        if account.waiting.is_empty() {
            // A client cannot save up time while it needs no turns.
            account.charged_us = account.charged_us.max(self.clock_us);
            account.arrival = self.arrivals;
            self.arrivals += 1;
        } else {
            self.order.remove(&account.place(client));
        }

        self.waiting -= account.waiting.len();
        change(account);
        self.waiting += account.waiting.len();

        if !account.waiting.is_empty() {
            self.order.insert(account.place(client));
        } else if account.running == 0 {
            self.accounts.remove(&client);
        }
    }
}

/// Returns whether [`Turns::finish`] may never be called for this write, so that it must not count as running. That
/// holds for a trivial write, and for one whose call has ended: the driver rejects it, and its end may have been reported.
fn is_untracked(proposal: &Proposal, demand: Demand) -> bool {
    demand.cost.is_trivial() || !proposal.is_wanted()
}

impl ScanTimes {
    fn record(&mut self, elapsed_us: u64) {
        // Halving keeps the mean, and gives newer runs more weight.
        if self.runs == AVERAGED_RUNS {
            self.runs /= 2;
            self.total_us /= 2;
        }
        self.runs += 1;
        self.total_us += elapsed_us;
    }
}
