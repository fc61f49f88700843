//! A gRPC channel that balances calls over a service's instances.
//!
//! A call consists of one or more *attempts*, each to a different instance. A retry follows a failed attempt, whereas a
//! *hedge* is sent while a slow attempt still runs. Both are paid for from the *retry budget*, which limits them
//! to a fraction of the recent calls plus a few per second.
//!
//! An instance that keeps failing is *ejected*: it gets no calls until a periodic *sweep* readmits it. The optional
//! circuit breaker judges the service as a whole. It gives each call that it admits a `Permit`, which the call hands
//! back with its outcome.

use std::{
    collections::BTreeMap,
    future::{Future, poll_fn},
    ops::RangeInclusive,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use http::{Request, Response};
use tokio::sync::oneshot;
use tonic::{Code, ConnectError, Status, body::Body, codegen::Service, transport};

use super::{
    DiscoveredInstance, Discovery, ServiceChanges, ServiceWatcher,
    attempt::{Outgoing, ReportingBody, code_of},
    pool::Pool,
};
use crate::{
    Endpoint, TransportOptions,
    balance::{
        self, Balancer, BreakerSettings, CircuitBreaker, HedgeDelay, Method, OutlierSettings, Outliers, Permit, Pick,
        RetryBudget,
    },
    locked,
};

/// Interval between calls to [`Outliers::sweep`].
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call or a retry counts in the retry budget.
const RETRY_BUDGET_WINDOW: Duration = Duration::from_secs(10);
/// The ping interval and timeout. By default, a gRPC server closes a connection that pings more often.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(20));

/// Which calls may be retried.
#[derive(Clone)]
pub enum Repeatable {
    /// Only calls that were never sent because connecting failed.
    Unsent,
    /// Also idempotent calls, selected by path (`/package.Service/Method`).
    Calls(Arc<dyn Fn(&str) -> bool + Send + Sync>),
    /// All calls: the whole service is idempotent.
    All,
}

impl std::fmt::Debug for Repeatable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unsent => "Unsent",
            Self::Calls(_) => "Calls(..)",
            Self::All => "All",
        })
    }
}

/// Balancing and failure handling options for a [`Channel`].
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    pub method: Method,
    /// The preferred zone; see [`Balancer::nearest_zone`].
    pub zone: Option<String>,
    /// Name of the metadata entry that holds the key for hashing methods.
    pub key: Option<&'static str>,
    pub repeatable: Repeatable,
    /// Retry budget: the fraction of calls, and additional retries per second.
    pub retries: (f64, u32),
    pub outliers: OutlierSettings,
    /// Circuit breaker for the whole service.
    pub breaker: Option<BreakerSettings>,
    /// Hedges a retryable call to a second instance after this latency quantile, clamped to the range.
    pub hedge: Option<(f64, RangeInclusive<Duration>)>,
    /// How to connect to the instances. They are pinged every five minutes during a call, also if `keepalive` is that of
    /// [`TransportOptions::default`], which suits only the cluster's members.
    pub links: TransportOptions,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            method: Method::TwoChoices,
            zone: None,
            key: None,
            repeatable: Repeatable::Unsent,
            retries: (0.2, 10),
            outliers: OutlierSettings::default(),
            breaker: None,
            hedge: None,
            links: for_instances(TransportOptions::default()),
        }
    }
}

/// Replaces the default pings, which are meant for the cluster's members.
fn for_instances(mut links: TransportOptions) -> TransportOptions {
    if links.keepalive == TransportOptions::default().keepalive {
        links.keepalive = KEEPALIVE;
    }
    links
}

/// A channel for tonic-generated clients. Clones share connections and instance state.
///
/// Failed calls are retried on other instances if they are retryable and the budget allows it; unlimited retries would
/// worsen an overload. A call fails immediately if no instance is eligible.
#[derive(Clone)]
pub struct Channel {
    shared: Arc<Shared>,
    _stop_on_drop: Arc<oneshot::Sender<()>>,
}

debug_fields!(Channel { repeatable: shared.repeatable });

struct Shared {
    state: Mutex<State>,
    repeatable: Repeatable,
    key: Option<&'static str>,
    transport_options: TransportOptions,
}

struct State {
    pool: Pool,
    budget: RetryBudget,
    breaker: Option<CircuitBreaker>,
    hedge: Option<HedgeDelay>,
    /// By instance ID.
    connections: BTreeMap<String, Connection>,
}

/// The connection to one instance.
struct Connection {
    address: String,
    /// If the address is unusable, the status with which calls fail.
    channel: Result<transport::Channel, Status>,
}

type CallResult = Result<Response<Body>, transport::Error>;

impl Channel {
    /// Creates a channel to the discovered service.
    ///
    /// # Errors
    /// Fails if a setting is out of range.
    pub fn new(service: &Discovery, options: ChannelOptions) -> Result<Self, balance::Error> {
        let now = Instant::now();
        let seed = rand::random();
        let (retry_ratio, min_retries_per_second) = options.retries;
        let balancer = match options.zone {
            Some(zone) => Balancer::nearest_zone(zone, options.method, seed)?,
            None => Balancer::new(options.method, seed)?,
        };
        let state = State {
            pool: Pool::new(balancer, Outliers::new(options.outliers, now)?),
            budget: RetryBudget::new(retry_ratio, min_retries_per_second, RETRY_BUDGET_WINDOW, now)?,
            breaker: options.breaker.map(CircuitBreaker::new).transpose()?,
            hedge: options.hedge.map(|(quantile, range)| HedgeDelay::new(quantile, range)).transpose()?,
            connections: BTreeMap::new(),
        };
        let ChannelOptions { repeatable, key, links, .. } = options;
        let shared =
            Arc::new(Shared { state: Mutex::new(state), repeatable, key, transport_options: for_instances(links) });

        let mut watcher = service.changes();
        shared.apply(watcher.take_changes());
        let (stop, dropped) = oneshot::channel();
        let task = Arc::clone(&shared);
        tokio::spawn(async move {
            let follow = task.follow(watcher);
            // Runs until the last clone of the channel is dropped.
            crate::store::cancel_on(dropped, maintain(follow, || locked(&task.state).pool.sweep(Instant::now()))).await;
        });
        Ok(Self { shared, _stop_on_drop: Arc::new(stop) })
    }
}

/// Calls `sweep` periodically, even after `follow` has failed: ejected instances return only through a sweep.
async fn maintain(follow: impl Future<Output = crate::Error>, mut sweep: impl FnMut()) {
    let follow = async {
        let error = follow.await;
        tracing::error!(%error, "service discovery stopped; keeping the known instances");
    };
    let sweeps = async {
        let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            ticks.tick().await;
            sweep();
        }
    };
    tokio::join!(follow, sweeps);
}

impl State {
    /// Credits the call to the retry budget, and asks the breaker for a permit. Returns `None` if there is no breaker.
    fn admit_call(&mut self) -> Result<Option<Permit>, Status> {
        let now = Instant::now();
        self.budget.deposit(now);
        self.breaker.as_mut().map(|breaker| breaker.admit(now)).transpose().map_err(reject)
    }

    /// Records a failed attempt whose call continues at another instance.
    fn record_superseded_attempt(&mut self, id: &str) {
        self.record_outcome(id, None, Code::Unavailable);
    }

    /// Records an attempt for outlier detection. The breaker counts whole calls, so only a call's last attempt passes
    /// the `permit`.
    fn record_outcome(&mut self, id: &str, permit: Option<Permit>, code: Code) {
        let now = Instant::now();
        let is_ok = !is_instance_fault(code);
        if self.pool.record(id, is_ok, now) {
            tracing::warn!(instance = id, "temporarily ejected a failing instance");
        }
        if let (Some(breaker), Some(permit)) = (&mut self.breaker, permit) {
            breaker.record(permit, is_ok, now);
        }
    }
}

/// Returns whether the code indicates a faulty instance rather than a bad request.
fn is_instance_fault(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Internal | Code::DataLoss)
}

/// The outcome of an attempt, according to its headers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptOutcome {
    Responded,
    /// No instance received it.
    Unsent,
    /// An instance may have executed it.
    Lost,
}

fn classify(reply: &CallResult) -> AttemptOutcome {
    match reply {
        Ok(response) if code_of(response.headers()) == Some(Code::Unavailable) => AttemptOutcome::Lost,
        Ok(_) => AttemptOutcome::Responded,
        Err(error) => {
            let mut causes =
                std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |cause| cause.source());
            if causes.any(|cause| cause.is::<ConnectError>()) { AttemptOutcome::Unsent } else { AttemptOutcome::Lost }
        }
    }
}

impl Shared {
    /// Applies the service's changes until discovery fails.
    async fn follow(&self, mut watcher: ServiceWatcher) -> crate::Error {
        loop {
            match watcher.next().await {
                Ok(changes) => self.apply(changes),
                Err(error) => return error,
            }
        }
    }

    /// Updates the instances and their connections.
    fn apply(&self, changes: ServiceChanges) {
        let mut state = locked(&self.state);
        let updated = changes.updated.iter().map(DiscoveredInstance::instance).collect();
        state.pool.change(updated, &changes.removed, Instant::now());

        for id in &changes.removed {
            state.connections.remove(id);
        }
        for found in changes.updated {
            let address = found.record.address;
            if state.connections.get(&found.id).is_none_or(|connection| connection.address != address) {
                let channel =
                    Endpoint::parse(&address).and_then(|endpoint| self.transport_options.dial_lazy(&endpoint));
                let connection = Connection { address, channel: channel.map_err(Status::unavailable) };
                state.connections.insert(found.id, connection);
            }
        }
    }

    fn is_idempotent(&self, path: &str) -> bool {
        match &self.repeatable {
            Repeatable::Unsent => false,
            Repeatable::Calls(is_idempotent) => is_idempotent(path),
            Repeatable::All => true,
        }
    }

    /// Makes one call, with retries and hedging.
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Status> {
        let mut call = Outgoing::buffer(request).await?;
        let key = self.key.and_then(|name| call.parts().headers.get(name)).map(|key| key.as_bytes().to_vec());
        let may_repeat = call.is_fully_buffered() && self.is_idempotent(call.parts().uri.path());
        let permit = locked(&self.state).admit_call()?;

        let mut tried = Vec::new();
        let mut channel = self.pick_untried(key.as_deref(), &mut tried)?;
        loop {
            let started = Instant::now();
            let first = send_request(channel, call.request());
            let hedge_delay = if may_repeat { locked(&self.state).hedge.as_ref().map(HedgeDelay::delay) } else { None };
            let (responder_index, response) = match hedge_delay {
                None => (tried.len() - 1, first.await),
                Some(delay) => self.hedged(first, delay, key.as_deref(), &mut call, &mut tried).await,
            };
            if let Some(hedge) = &mut locked(&self.state).hedge {
                hedge.record(started.elapsed());
            }

            let should_retry = match classify(&response) {
                AttemptOutcome::Responded => false,
                AttemptOutcome::Unsent => call.is_fully_buffered(),
                AttemptOutcome::Lost => may_repeat,
            };
            let retry_channel =
                if should_retry { self.pay_for_extra_attempt(key.as_deref(), &mut tried) } else { None };
            if let Some(other) = retry_channel {
                locked(&self.state).record_superseded_attempt(tried[responder_index].id());
                channel = other;
                continue;
            }
            return self.finish(tried.swap_remove(responder_index), permit, response);
        }
    }

    /// Takes a retry or hedge from the budget, and picks its instance with [`Self::pick_untried`]. Returns `None` if
    /// either step fails. The budget is not refunded if the second does.
    fn pay_for_extra_attempt(&self, key: Option<&[u8]>, tried: &mut Vec<Pick>) -> Option<transport::Channel> {
        let is_paid = locked(&self.state).budget.withdraw(Instant::now());
        if is_paid { self.pick_untried(key, tried).ok() } else { None }
    }

    /// Picks an untried instance, appends it to `tried`, and returns its channel.
    fn pick_untried(&self, key: Option<&[u8]>, tried: &mut Vec<Pick>) -> Result<transport::Channel, Status> {
        let mut state = locked(&self.state);
        let pick = state.pool.pick_other(key, tried).map_err(reject)?;
        let channel = state.connections.get(pick.id()).map(|connection| connection.channel.clone());
        tried.push(pick);
        channel.unwrap_or_else(|| Err(Status::unavailable("the instance was just deregistered")))
    }

    /// Races `first` against a hedge sent after `delay`. Returns the winner's index in `tried` and its response.
    async fn hedged(
        &self,
        first: impl Future<Output = CallResult>,
        delay: Duration,
        key: Option<&[u8]>,
        call: &mut Outgoing,
        tried: &mut Vec<Pick>,
    ) -> (usize, CallResult) {
        let first_index = tried.len() - 1;
        tokio::pin!(first);
        tokio::select! {
            biased;
            response = &mut first => return (first_index, response),
            () = tokio::time::sleep(delay) => {}
        }

        let Some(channel) = self.pay_for_extra_attempt(key, tried) else { return (first_index, first.await) };
        let second = send_request(channel, call.request());
        tokio::pin!(second);
        let hedge_index = tried.len() - 1;
        let (finished_index, response) = tokio::select! {
            response = &mut first => (first_index, response),
            response = &mut second => (hedge_index, response),
        };
        if classify(&response) == AttemptOutcome::Responded {
            return (finished_index, response);
        }

        // A dead instance fails faster than a slow one responds, so a failure does not win the race.
        locked(&self.state).record_superseded_attempt(tried[finished_index].id());
        if finished_index == first_index { (hedge_index, second.await) } else { (first_index, first.await) }
    }

    /// Returns the reply to the caller, and records its outcome as soon as its status is known.
    ///
    /// The balancer counts the call as in flight until `pick` is dropped. If the status is still to come, `pick` moves
    /// into the response body, so that a streamed response keeps counting.
    fn finish(
        self: Arc<Self>,
        pick: Pick,
        permit: Option<Permit>,
        reply: CallResult,
    ) -> Result<Response<Body>, Status> {
        let response = match reply {
            Ok(response) => response,
            Err(error) => {
                locked(&self.state).record_outcome(pick.id(), permit, Code::Unavailable);
                return Err(Status::from_error(Box::new(error)));
            }
        };
        // A trailers-only response carries its status in the headers.
        if let Some(code) = code_of(response.headers()) {
            locked(&self.state).record_outcome(pick.id(), permit, code);
            return Ok(response);
        }
        let notify = move |code| locked(&self.state).record_outcome(pick.id(), permit, code);
        Ok(response.map(|body| Body::new(ReportingBody { body, notify: Some(notify) })))
    }
}

fn reject(error: balance::Error) -> Status {
    Status::unavailable(error.to_string())
}

async fn send_request(mut channel: transport::Channel, request: Request<Body>) -> CallResult {
    poll_fn(|context| channel.poll_ready(context)).await?;
    channel.call(request).await
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(Arc::clone(&self.shared).send(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::Instance;

    /// Two instances that cannot be reached. One of them is ejected after `consecutive_failures`.
    fn dead_service(consecutive_failures: u32) -> Arc<Shared> {
        let now = Instant::now();
        let links = TransportOptions::default();
        let connection = |id: &str| {
            let address = format!("unix:///dev/null/{id}");
            let channel = links.dial_lazy(&Endpoint::parse(&address).expect("a valid address"));
            (id.to_owned(), Connection { address, channel: channel.map_err(Status::unavailable) })
        };
        let settings = OutlierSettings { consecutive_failures, ..OutlierSettings::default() };
        let balancer = Balancer::new(Method::RoundRobin, 0).expect("a valid method");
        let mut pool = Pool::new(balancer, Outliers::new(settings, now).expect("valid settings"));
        pool.change(vec![Instance::new("a"), Instance::new("b")], &[], now);
        let state = State {
            pool,
            budget: RetryBudget::new(0.2, 10, RETRY_BUDGET_WINDOW, now).expect("a valid budget"),
            breaker: None,
            hedge: None,
            connections: [connection("a"), connection("b")].into(),
        };
        Arc::new(Shared { state: Mutex::new(state), repeatable: Repeatable::All, key: None, transport_options: links })
    }

    fn has_ejected(shared: &Shared) -> bool {
        locked(&shared.state).pool.instances().iter().any(|instance| !instance.healthy)
    }

    #[tokio::test]
    async fn each_failed_attempt_counts_once() {
        let shared = dead_service(2);
        for is_ejected in [false, true] {
            assert!(Arc::clone(&shared).send(Request::new(Body::empty())).await.is_err());
            assert_eq!(has_ejected(&shared), is_ejected);
        }
    }

    #[tokio::test]
    async fn a_failed_hedge_does_not_cancel_a_slow_call() {
        let shared = dead_service(1);
        let mut call = Outgoing::buffer(Request::new(Body::empty())).await.expect("an empty body");
        let mut tried = Vec::new();
        shared.pick_untried(None, &mut tried).expect("a first instance");
        let responds_after_the_hedge_fails = async {
            while !has_ejected(&shared) {
                tokio::task::yield_now().await;
            }
            Ok(Response::new(Body::empty()))
        };

        let race = shared.hedged(responds_after_the_hedge_fails, Duration::ZERO, None, &mut call, &mut tried);
        assert!(matches!(tokio::time::timeout(Duration::from_secs(60), race).await, Ok((0, Ok(_)))));
    }

    #[tokio::test]
    async fn sweeps_continue_after_discovery_fails() {
        let (count, mut counted) = tokio::sync::watch::channel(0);
        tokio::spawn(maintain(async { crate::Error::TooLarge { max_bytes: 0 } }, move || {
            count.send_modify(|count| *count += 1)
        }));
        let swept = tokio::time::timeout(60 * SWEEP_INTERVAL, counted.wait_for(|count| *count >= 2)).await;
        assert!(matches!(swept, Ok(Ok(_))));
    }

    #[test]
    fn instances_are_pinged_as_rarely_as_grpc_requires_unless_the_caller_chooses() {
        let second = Duration::from_secs(1);
        let other_setting = TransportOptions { dial_timeout: second, ..Default::default() };
        for links in [ChannelOptions::default().links, other_setting] {
            assert!(for_instances(links).keepalive.0 >= second * 300);
        }

        let chosen = TransportOptions { keepalive: (second, second), ..Default::default() };
        assert_eq!(for_instances(chosen).keepalive, (second, second));
    }
}
