//! Makes expensive writes take turns between clients.
//!
//! The log is applied in order, so a write or linearizable read on any member waits for every entry before it. Each
//! member therefore proposes only a *window* of expensive work at a time, in estimated apply time. The rest waits here,
//! where cheap writes pass it, and the client that has used the least time goes next.
//!
//! A write takes one of three paths:
//!
//! - A *trivial* write is proposed at once, and is not tracked.
//! - A write that fits its client's small *allowance* is proposed at once, and occupies that allowance until it ends.
//! - Any other waits for a *turn*, and then occupies part of the window. When the turn ends, its cost is *charged* to
//!   the client's account.
//!
//! An *ordered* write takes neither of the first two paths while its client has waiting writes. It queues behind them.
//!
//! The Raft stage passes new proposals to [`Turns::hold_expensive`], proposes those that [`Turns::release`] returns, and
//! reports each write's end to [`Turns::finish`].
//!
//! A turn also ends if apply is idle a window's time after it began. The write is then waiting for a disk or the
//! network, so distant members get as much work per second as near ones.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{call::Proposal, request::RequestToken};

/// The apply time of all running turns.
const WINDOW_US: u64 = 10_000;
/// The apply time that each client may have in flight without taking turns.
const ALLOWANCE_US: u64 = 1_000;
/// The highest cost of a trivial write.
const TRIVIAL_US: u64 = 50;
/// The scans that fit into the window, each from another client. More than one, so that the contenders for a mutex of
/// etcd, which each scan its queue, share commits.
const SCANS_PER_WINDOW: u64 = 4;
/// How often turns may end early before another write has finished. This bounds what piles up while commits stall.
const MAX_EARLY_ENDS: u32 = 16;
/// How far a new client's charge may start below that of the least charged waiting client.
const MAX_HEAD_START_US: u64 = 200_000;

/// The expected time to apply a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    Micros(u64),
    /// It touches too many keys to count.
    Scan,
}

impl Cost {
    /// Unless this holds, the write's end must be reported to [`Turns::finish`].
    #[must_use]
    pub fn is_trivial(self) -> bool {
        matches!(self, Self::Micros(..=TRIVIAL_US))
    }

    fn estimate_us(self) -> u64 {
        match self {
            Self::Micros(cost_us) => cost_us,
            Self::Scan => WINDOW_US / SCANS_PER_WINDOW,
        }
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
    /// One of its running turns is a scan, so it gets no further turn.
    is_scanning: bool,
    allowance_used_us: u64,
    /// The cost of its finished turns, counted on from [`Turns::clock_us`]. The least charged client goes next.
    charged_us: u64,
    /// Orders clients that have been charged equally.
    arrival: u64,
}

impl Account {
    fn place(&self, client: u64) -> Place {
        Place { charged_us: self.charged_us, arrival: self.arrival, client }
    }
}

struct Turn {
    demand: Demand,
    began_ms: u64,
}

/// One member's expensive writes. The limits on writes in flight bound every collection.
#[derive(Default)]
pub struct Turns {
    accounts: BTreeMap<u64, Account>,
    /// The clients that have waiting writes.
    order: BTreeSet<Place>,
    /// The writes whose turn is running.
    in_window: BTreeMap<RequestToken, Turn>,
    /// The writes that occupy their client's allowance.
    in_allowance: BTreeMap<RequestToken, Demand>,
    /// The sum of the estimates of `in_window`.
    window_used_us: u64,
    /// When the latest turn began.
    last_turn_ms: u64,
    early_ends: u32,
    /// The virtual time of fair queueing: each finished turn advances it by its cost divided by the number of clients.
    /// A new client's charge starts here. If it started at 0, new clients could starve one that has long been active.
    clock_us: u64,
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

    /// Takes the proposals that need a turn, and leaves those that may be proposed now.
    pub fn hold_expensive(&mut self, now_ms: u64, proposals: &mut Vec<Proposal>) {
        proposals.retain(|proposal| {
            let Some(demand) = proposal.demand else { return true };
            if self.try_pass(proposal, demand) {
                return true;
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

        self.in_allowance.insert(proposal.token, demand);
        self.update(demand.client, |account| {
            account.running += 1;
            account.allowance_used_us += cost_us;
        });
        true
    }

    /// Returns the proposals whose turn has come.
    pub fn release(&mut self, now_ms: u64, is_apply_idle: bool) -> Vec<Proposal> {
        let awaits_commit = is_apply_idle && now_ms >= self.last_turn_ms + WINDOW_US / 1_000;
        if awaits_commit && self.early_ends < MAX_EARLY_ENDS {
            self.early_ends += 1;
            for turn in std::mem::take(&mut self.in_window).values() {
                self.end_turn(now_ms, turn);
            }
        }

        let mut released = Vec::new();
        while let Some(&Place { charged_us, client, .. }) =
            self.order.iter().find(|place| !self.accounts[&place.client].is_scanning)
        {
            // If some clients use less than an equal share, the others' charges grow faster than the clock. Keep the
            // clock close to those charges, or a new client would get every turn until its charge had caught up.
            self.clock_us = self.clock_us.max(charged_us.saturating_sub(MAX_HEAD_START_US));

            let &(ref proposal, demand) = &self.accounts[&client].waiting[0];
            let is_tracked = !is_untracked(proposal, demand);
            if is_tracked {
                // An empty window admits any write.
                let estimate_us = demand.cost.estimate_us();
                if !self.in_window.is_empty() && self.window_used_us + estimate_us > WINDOW_US {
                    break;
                }
                self.window_used_us += estimate_us;
                self.in_window.insert(proposal.token, Turn { demand, began_ms: now_ms });
                self.last_turn_ms = now_ms;
            }

            self.update(client, |account| {
                account.running += usize::from(is_tracked);
                account.is_scanning = is_tracked && demand.cost == Cost::Scan;
                released.extend(account.waiting.pop_front().map(|(proposal, _)| proposal));
            });
        }
        released
    }

    /// Records that writes were applied, failed or timed out.
    pub fn finish(&mut self, now_ms: u64, tokens: &[RequestToken]) {
        self.early_ends = 0;
        for token in tokens {
            if let Some(turn) = self.in_window.remove(token) {
                self.end_turn(now_ms, &turn);
            } else if let Some(demand) = self.in_allowance.remove(token) {
                self.update(demand.client, |account| {
                    account.running -= 1;
                    account.allowance_used_us -= demand.cost.estimate_us();
                });
            }
        }
    }

    fn end_turn(&mut self, now_ms: u64, turn: &Turn) {
        let Demand { client, cost, .. } = turn.demand;
        let charge_us = match cost {
            Cost::Micros(cost_us) => cost_us,
            Cost::Scan => ((now_ms - turn.began_ms) * 1_000).max(cost.estimate_us()),
        };

        self.window_used_us -= cost.estimate_us();
        self.clock_us += charge_us.div_ceil(self.accounts.len() as u64);
        self.update(client, |account| {
            account.running -= 1;
            account.charged_us += charge_us;
            if cost == Cost::Scan {
                account.is_scanning = false;
            }
        });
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

        expired.into_iter().map(|(proposal, _)| proposal).collect()
    }

    /// Changes a client's account, and keeps `order` and `waiting` consistent with it.
    ///
    /// Creates the account if needed, and removes it, with its charge, once it has no waiting or running write. A
    /// running write thus always has an account, so `end_turn` can divide by the number of accounts.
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
