//! Finds a healthy member by dialing and probing several at once.
//!
//! One endpoint can stand for several members, so a search dials it again and again. If a third of the connections go to
//! a failed member, 12 dials all miss in one search of 500,000. They take 2.2 s for a session, and 5.5 s otherwise.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{Connection, Health, Route, probe};
use crate::{Error, dial::STAGGER};

/// The usual interval between repeated dials. The members may only be overloaded, and dials add to that.
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a dial that failed at once. Several must fit in the 0.6 s of `FAST_TAKEOVER`'s grace period.
const REFUSAL_PAUSE: Duration = Duration::from_millis(70);
/// While dials go unanswered, the interval grows up to this, so that overloaded members can recover.
const MAX_INTERVAL: Duration = Duration::from_secs(3);
/// A search that has made this many dials faces more than the failure of one member.
const QUICK_DIALS: usize = 24;
/// Up to this many dials follow at once when a single endpoint leads to a member that cannot serve.
const IMMEDIATE_DIALS: usize = 4;
/// At [`Pace::AfterReset`], dials are slow for this long.
const SLOW_START: Duration = Duration::from_secs(1);
/// Up to this many connections to unavailable members are probed again, which shows the end of an election soonest.
const MAX_RECHECKS: usize = 3;

/// Limits the repeated dials that a process has in progress at [`Pace::Gentle`], since it may itself be the slow side.
static GENTLE_REDIALS: Semaphore = Semaphore::const_new(64);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Gentle,
    /// A lease is running out.
    Urgent,
    /// A lease is running out, but the failure was noticed at once. The member's other clients are dialing too, so the
    /// first dials are more likely slow than lost.
    AfterReset,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The first dial of an endpoint.
    FirstDial,
    Redial,
    Recheck,
}

type Outcome = Result<(Health, Arc<Connection>), Error>;

fn health_of(outcome: &Outcome) -> Option<Health> {
    outcome.as_ref().ok().map(|(health, _)| *health)
}

async fn dial_and_assess(route: Arc<Route>, index: usize, probes: bool) -> Outcome {
    let endpoint = &route.endpoints[index];
    let unreachable = |why: String| Error::Unreachable { endpoint: endpoint.text.clone(), why };
    let (channel, activity, greeting) = route.transport.dial_member(endpoint).await.map_err(unreachable)?;

    let limit = route.transport.dial_timeout;
    let health = match timeout(limit, greeting).await {
        Ok(Ok(Err(refusal))) => return Err(unreachable(refusal)),
        Ok(_) if probes => probe(&channel, limit).await,
        Ok(_) => Health::Healthy,
        // The member may only be overloaded, so this connection is better than none.
        Err(_) => Health::Silent,
    };
    Ok((health, Connection::new(Arc::clone(&route), index, channel, activity)))
}

pub(super) struct Search {
    route: Arc<Route>,
    /// The index of the endpoint to start with.
    first: usize,
    /// If false, any member that responds counts as healthy.
    probes: bool,
    pace: Pace,
    dials: usize,
    rechecks: usize,
    began: Instant,
    last_dial: Instant,
    next_dial: Instant,
    attempts: JoinSet<(Step, Outcome)>,
}

impl Search {
    pub(super) fn new(route: &Arc<Route>, first: usize, pace: Pace) -> Self {
        let route = Arc::clone(route);
        Self {
            route,
            first,
            probes: true,
            pace,
            dials: 0,
            rechecks: 0,
            began: Instant::now(),
            last_dial: Instant::now(),
            next_dial: Instant::now(),
            attempts: JoinSet::new(),
        }
    }

    /// Returns the first healthy member, however long that takes.
    pub(super) async fn healthy(mut self) -> Arc<Connection> {
        loop {
            match self.next().await {
                (_, Ok((Health::Healthy, connection))) => return connection,
                (_, Ok((Health::Unavailable, connection))) if self.rechecks < MAX_RECHECKS => self.recheck(connection),
                _ => {}
            }
        }
    }

    /// Returns the first healthy member, or the best one once each endpoint has been tried.
    pub(super) async fn best(mut self) -> Result<Arc<Connection>, Error> {
        let mut untried = self.route.endpoints.len();
        // With one endpoint, the caller's request tells as much as a probe would.
        self.probes = untried > 1;
        let mut best = Err(Error::NoEndpoint);
        let mut settle_at = None;

        while untried > 0 && health_of(&best) != Some(Health::Healthy) {
            let ended = match settle_at {
                Some(time) => timeout_at(time, self.next()).await,
                None => Ok(self.next().await),
            };
            let Ok((step, outcome)) = ended else { break };
            untried -= usize::from(step == Step::FirstDial);

            // A failure to connect ranks as `None`, below every health.
            if best.is_err() || health_of(&outcome) > health_of(&best) {
                best = outcome;
            }
            // That is probably an election, so do not wait long for the member whose silence caused it.
            if health_of(&best) == Some(Health::Unavailable) {
                settle_at.get_or_insert(Instant::now() + STAGGER * u32::try_from(untried).unwrap_or(1));
            }
        }
        best.map(|(_, connection)| connection)
    }

    /// Starts dials as they become due, until an attempt ends. It is safe to cancel.
    async fn next(&mut self) -> (Step, Outcome) {
        let (step, outcome) = loop {
            if self.next_dial <= Instant::now() {
                self.dial();
            }
            tokio::select! {
                biased;
                Some(Ok(ended)) = self.attempts.join_next() => break ended,
                () = sleep_until(self.next_dial) => {}
            }
        };
        self.rechecks -= usize::from(step == Step::Recheck);

        let endpoints = self.route.endpoints.len();
        let may_reach_another = self.pace != Pace::Gentle && endpoints == 1 && self.dials < IMMEDIATE_DIALS;
        if self.dials < endpoints || may_reach_another {
            self.next_dial = Instant::now();
        } else if matches!(health_of(&outcome), None | Some(Health::Broken)) && self.last_dial.elapsed() < STAGGER {
            // The members may be restarting, and a refused or reset dial costs them nothing.
            let pause = if self.dials < QUICK_DIALS { REFUSAL_PAUSE } else { SLOW_INTERVAL };
            self.next_dial = self.next_dial.min(Instant::now() + pause);
        }
        (step, outcome)
    }

    fn dial(&mut self) {
        let route = Arc::clone(&self.route);
        let endpoints = route.endpoints.len();
        let index = (self.first + self.dials) % endpoints;
        let step = if self.dials < endpoints { Step::FirstDial } else { Step::Redial };
        let probes = self.probes;

        self.dials += 1;
        self.last_dial = Instant::now();
        // A list usually names each member, so its second round finds no new one.
        let quick_dials = if endpoints == 1 && self.pace != Pace::Gentle { QUICK_DIALS } else { endpoints };
        let slow = (self.began.elapsed() / 8).clamp(SLOW_INTERVAL, MAX_INTERVAL);
        let starts_slowly = self.pace == Pace::AfterReset && self.began.elapsed() < SLOW_START;
        self.next_dial = Instant::now() + if self.dials < quick_dials && !starts_slowly { STAGGER } else { slow };

        let is_limited = self.pace == Pace::Gentle && step == Step::Redial && !self.attempts.is_empty();
        let Ok(permit) = is_limited.then(|| GENTLE_REDIALS.try_acquire()).transpose() else { return };
        self.attempts.spawn(async move {
            let outcome = dial_and_assess(route, index, probes).await;
            drop(permit);
            (step, outcome)
        });
    }

    fn recheck(&mut self, connection: Arc<Connection>) {
        let pause = if self.dials < QUICK_DIALS { STAGGER } else { SLOW_INTERVAL };
        self.rechecks += 1;
        self.attempts.spawn(async move {
            sleep(pause).await;
            let health = probe(&connection.channel, connection.route.transport.dial_timeout).await;
            (Step::Recheck, Ok((health, connection)))
        });
    }
}
