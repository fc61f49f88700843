//! Orders the jobs of several clients, so that each gets an equal share of a pool's time.
//!
//! A job's *cost* is its running time. That is known only afterwards, and is then *charged* to the client's account.
//! Charges are compared with a virtual *clock*, which advances by the time that a continuously busy client is due. A
//! client charged beyond the clock is *in debt*. A new account starts at the clock, so an idle client cannot save up
//! time, and a stream of new clients cannot starve an old one.
//!
//! [`FairQueue::pop`] alternates between two rules:
//!
//! - *Least charged*: the client whose charge would be lowest after another job like its last. This evens out the
//!   shares.
//! - *Cheapest*: the client whose last job cost least, among those without debt or a running job. If there is none, the
//!   first rule applies. Under the first rule alone, a cheap job could wait behind many clients with expensive jobs
//!   that are owed time, or that all return from idleness at once.

use std::{
    collections::{HashMap, VecDeque},
    hash::Hash,
    time::Duration,
};

/// How far the clock may lag behind the least charged waiting client. A new client starts at the clock, so this limits
/// how long it is preferred to all others.
const MAX_HEAD_START: Duration = Duration::from_millis(200);
/// Beyond this multiple of the queue's capacity in accounts, the debts of idle clients are forgotten.
const MAX_ACCOUNTS_FACTOR: usize = 2;
/// Beyond this multiple of the capacity in known costs, those of clients without an account are forgotten. It is well
/// above the factor for accounts, so that each clean-up frees many entries.
const MAX_KNOWN_COSTS_FACTOR: usize = 4;

/// Queues jobs of type `J` for clients that are identified by `C`.
pub(super) struct FairQueue<C, J> {
    accounts: HashMap<C, Account<J>>,
    /// The virtual time with which charges are compared. Each job adds its cost divided by the number of busy clients.
    clock: Duration,
    /// The most jobs that may wait.
    capacity: usize,
    waiting: usize,
    /// Numbers the jobs as they arrive, to break ties.
    arrivals: u64,
    /// The cost of each client's last job. Unlike its account, this is kept while the client is idle.
    known_costs: HashMap<C, Duration>,
    /// Whether the latest `pop` tried the *cheapest* rule.
    is_cheapest_turn: bool,
}

struct Account<J> {
    /// The waiting jobs, with their arrival numbers.
    jobs: VecDeque<(u64, J)>,
    running: usize,
    /// The clock's value when the account was opened, plus the cost of the client's jobs since.
    charged: Duration,
    /// Zero until a job of this account has finished, even if `known_costs` remembers an earlier one.
    last_cost: Duration,
}

impl<J> Account<J> {
    fn expected_charge(&self) -> Duration {
        self.charged + self.last_cost
    }

    /// The arrival number of the first waiting job, which must exist.
    fn first_arrival(&self) -> u64 {
        let (arrival, _) = &self.jobs[0];
        *arrival
    }

    fn is_busy(&self) -> bool {
        self.running > 0 || !self.jobs.is_empty()
    }
}

impl<C: Copy + Eq + Hash, J> FairQueue<C, J> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            accounts: HashMap::new(),
            clock: Duration::ZERO,
            capacity,
            waiting: 0,
            arrivals: 0,
            known_costs: HashMap::new(),
            is_cheapest_turn: false,
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Adds a job. If the queue is full, removes and returns the newest job of the client that has the most.
    pub(super) fn push(&mut self, client: C, job: J) -> Option<J> {
        let new_account = Account { jobs: VecDeque::new(), running: 0, charged: self.clock, last_cost: Duration::ZERO };
        self.arrivals += 1;
        self.accounts.entry(client).or_insert(new_account).jobs.push_back((self.arrivals, job));
        if self.waiting < self.capacity {
            self.waiting += 1;
            return None;
        }

        // Among equally long backlogs, the one with the newest job counts as the longest.
        let backlog = |account: &Account<J>| (account.jobs.len(), account.jobs.back().map(|(arrival, _)| *arrival));
        let (&longest, account) = self.accounts.iter_mut().max_by_key(|(_, account)| backlog(account))?;
        let (_, rejected) = account.jobs.pop_back()?;
        if !account.is_busy() {
            self.accounts.remove(&longest);
        }
        Some(rejected)
    }

    /// Takes the next job. The caller must report its end with [`FairQueue::finish`].
    pub(super) fn pop(&mut self) -> Option<(C, J)> {
        // Light clients leave part of their shares unused, so the charges of heavy ones run ahead of the clock. Move
        // the clock up, or a new client, which starts from it, would go first for too long.
        let least_charged = self.waiting_accounts().map(|(_, account)| account.charged).min()?;
        self.clock = self.clock.max(least_charged.saturating_sub(MAX_HEAD_START));

        self.is_cheapest_turn = !self.is_cheapest_turn;
        let cheapest = if self.is_cheapest_turn { self.cheapest_client() } else { None };
        let client = cheapest.or_else(|| self.least_charged_client())?;

        let account = self.accounts.get_mut(&client)?;
        let (_, job) = account.jobs.pop_front()?;
        account.running += 1;
        self.waiting -= 1;
        Some((client, job))
    }

    fn waiting_accounts(&self) -> impl Iterator<Item = (&C, &Account<J>)> {
        self.accounts.iter().filter(|(_, account)| !account.jobs.is_empty())
    }

    /// Returns the client whose last job was cheapest, among those with no running job and no debt. A client without a
    /// known cost comes first.
    fn cheapest_client(&self) -> Option<C> {
        self.waiting_accounts()
            .filter(|(_, account)| account.running == 0 && account.charged <= self.clock)
            .min_by_key(|&(client, account)| (self.known_costs.get(client).copied(), account.first_arrival()))
            .map(|(client, _)| *client)
    }

    /// Returns the client with the lowest expected charge, among those with the fewest running jobs. That number is
    /// compared first, because running jobs are not charged yet.
    fn least_charged_client(&self) -> Option<C> {
        self.waiting_accounts()
            .min_by_key(|(_, account)| (account.running, account.expected_charge(), account.first_arrival()))
            .map(|(client, _)| *client)
    }

    /// Charges a job that has ended to its client, and forgets the idle clients that owe no time.
    pub(super) fn finish(&mut self, client: C, cost: Duration) {
        let busy_clients = self.accounts.values().filter(|account| account.is_busy()).count();
        let Some(account) = self.accounts.get_mut(&client) else { return };
        account.running -= 1;
        account.charged += cost;
        account.last_cost = cost;
        self.clock += cost / u32::try_from(busy_clients).unwrap_or(u32::MAX);

        self.known_costs.insert(client, cost);
        if self.known_costs.len() > MAX_KNOWN_COSTS_FACTOR * self.capacity {
            self.known_costs.retain(|client, _| self.accounts.contains_key(client));
        }

        // A client that sends one job at a time is idle between them, and removing its account would cancel its debt.
        // So such accounts stay while other jobs wait, unless there are too many.
        let keeps_debts = self.waiting > 0 && self.accounts.len() <= MAX_ACCOUNTS_FACTOR * self.capacity;
        self.accounts.retain(|_, account| account.is_busy() || (keeps_debts && account.expected_charge() > self.clock));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A job is its cost in milliseconds.
    type Queue = FairQueue<u64, u64>;

    const LIGHT: u64 = 1_000;

    fn run_next(queue: &mut Queue) -> (u64, u64) {
        let (client, cost) = queue.pop().expect("a job waits");
        queue.finish(client, Duration::from_millis(cost));
        (client, cost)
    }

    #[test]
    fn a_light_job_overtakes_a_flood_even_if_the_queue_is_full() {
        let mut queue = Queue::new(60);
        assert_eq!((0..70).filter_map(|_| queue.push(0, 100)).count(), 10);
        assert_eq!(queue.push(LIGHT, 1), Some(100));
        assert!((0..2).any(|_| run_next(&mut queue).0 == LIGHT));

        while queue.waiting() > 0 {
            run_next(&mut queue);
        }
        assert!(queue.pop().is_none() && queue.accounts.is_empty());
    }

    #[test]
    fn clients_get_equal_time_whatever_their_jobs_cost() {
        let mut queue = Queue::new(100);
        for (client, cost) in [(0, 100), (0, 100), (0, 100), (1, 50), (2, 5), (2, 5)] {
            queue.push(client, cost);
        }
        let mut time = [0_u64; 3];
        for _ in 0..2_000 {
            let (client, cost) = run_next(&mut queue);
            time[client as usize] += cost;
            queue.push(client, cost);
        }
        assert!(time.iter().all(|one| one.abs_diff(time[0]) < time[0] / 10), "{time:?}");
    }

    #[test]
    fn a_light_job_does_not_wait_for_a_round_of_heavy_clients() {
        let mut queue = Queue::new(100);
        for client in 0..60 {
            queue.push(client, 100);
        }
        let mut waited = None;
        for turn in 0..600 {
            if turn >= 60 && turn % 7 == 0 {
                queue.push(LIGHT, 1);
                waited = Some(0);
            }
            match run_next(&mut queue) {
                (LIGHT, _) => waited = None,
                (client, cost) => {
                    queue.push(client, cost);
                    waited = waited.map(|jobs| jobs + 1);
                }
            }
            assert!(waited <= Some(2), "turn {turn}");
        }
    }

    #[test]
    fn a_light_job_overtakes_a_flood_that_is_owed_time() {
        let mut queue = Queue::new(100);
        queue.push(1, 500);
        for _ in 0..60 {
            queue.push(0, 2);
        }
        assert_eq!(run_next(&mut queue), (1, 500));

        queue.push(LIGHT, 1);
        assert!((0..2).any(|_| run_next(&mut queue).0 == LIGHT));
    }

    #[test]
    fn a_light_job_overtakes_heavy_clients_that_return_together() {
        let mut queue = Queue::new(100);
        let jobs = (0..60).map(|client| (client, 100)).chain([(LIGHT, 1)]);
        for (client, cost) in jobs.clone() {
            queue.push(client, cost);
            run_next(&mut queue);
        }

        for (client, cost) in jobs {
            queue.push(client, cost);
        }
        assert!((0..2).any(|_| run_next(&mut queue).0 == LIGHT));
    }

    #[test]
    fn time_that_a_light_client_left_unused_is_no_debt() {
        let mut queue = Queue::new(100);
        queue.push(0, 100);
        for _ in 0..500 {
            queue.push(0, 100);
            assert_eq!(queue.pop(), Some((0, 100)));
            queue.push(LIGHT, 1);
            queue.finish(0, Duration::from_millis(100));
            assert_eq!(run_next(&mut queue).0, LIGHT);
        }

        for _ in 0..50 {
            queue.push(1, 100);
        }
        assert!((0..5).any(|_| run_next(&mut queue).0 == 0));
    }

    #[test]
    fn new_clients_do_not_starve_an_old_one() {
        let mut queue = Queue::new(100);
        queue.push(0, 100);
        queue.push(0, 100);
        let turns = (1..100).filter(|client| {
            queue.push(*client, 10);
            run_next(&mut queue).0 == 0
        });
        assert_eq!(turns.count(), 2);
    }
}
