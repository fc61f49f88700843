//! Chooses the member to talk to. The library and `conclavectl` share this policy.
//!
//! A member is *healthy* if it responds to a probe and knows a leader. A slow request is no reason to leave a healthy member,
//! so large reads and lock waits are never cut short. A connection is given up only once its replacement is ready.

mod balancer;
mod search;

use std::{
    future::pending,
    pin::pin,
    sync::{Arc, Mutex as StdMutex, Weak},
    time::Duration,
};

use conclave_proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::{Request, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    Address, Endpoint, Error, TransportOptions,
    call::{AttemptOutcome, classify, is_broken, unary},
    dial::{Activity, lookup},
    locked,
    session::HeartbeatGroup,
    store::cancel_on,
};
pub(crate) use balancer::{
    CALL_COPY_DELAY, LOGIN_COPY_DELAY, LastArrival, RecordingChannel, URGENT_COPY_DELAY, copy_delay,
};
use search::{Pace, Search};

/// How long a request waits before its member is probed. The interval grows with the wait, up to the maximum.
const FIRST_PROBE: Duration = Duration::from_millis(500);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A probe that has timed out stays open this long, because its response would end the search for another member.
const LATE_PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Ordered from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// The connection failed.
    Broken,
    /// The probe timed out.
    Silent,
    /// It has no leader, is shutting down or is a learner.
    Unavailable,
    Healthy,
}

/// Waits for `interval`, and up to three times more while timers fire late. The process is then overloaded, so its
/// probes would time out on a healthy member, and the dials that follow would add to its load.
async fn wait_to_probe(interval: Duration) {
    for _ in 0..4 {
        let began = Instant::now();
        sleep(interval).await;
        if began.elapsed() < interval + PROBE_TIMEOUT / 4 {
            return;
        }
    }
}

pub(crate) async fn wait_for_first_probe() {
    wait_to_probe(FIRST_PROBE).await;
}

async fn probe(channel: &Channel, limit: Duration) -> Health {
    let mut request = Request::new(HealthCheckRequest::default());
    // Makes a member without a leader fail the request.
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    let response = unary::<_, HealthCheckResponse>(channel.clone(), "/grpc.health.v1.Health/Check", request);
    match timeout(limit, response).await {
        Err(_) => Health::Silent,
        Ok(Err(status)) if is_broken(&status) => Health::Broken,
        Ok(Err(status)) if matches!(classify(&status), AttemptOutcome::NotDone | AttemptOutcome::Lost) => {
            Health::Unavailable
        }
        Ok(Ok(response)) if response.status() == ServingStatus::NotServing => Health::Unavailable,
        // Any other response counts, even a rejection.
        Ok(_) => Health::Healthy,
    }
}

/// The endpoints of a cluster, and how to connect to them.
pub struct Route {
    transport: TransportOptions,
    pub(crate) endpoints: Vec<Endpoint>,
}

debug_fields!(Route { endpoints: endpoints });

impl Route {
    #[must_use]
    pub fn new(transport: &TransportOptions, endpoints: &[Endpoint]) -> Arc<Self> {
        Arc::new(Self { transport: transport.clone(), endpoints: endpoints.to_vec() })
    }

    /// Looks up all names, so that no failover waits for a name server. Returns once an endpoint can be dialed, or all
    /// lookups have failed, which the dial then reports.
    pub async fn look_up(&self) {
        let mut lookups = JoinSet::new();
        for endpoint in &self.endpoints {
            match &endpoint.place {
                Address::Tcp { host, port } => lookups.spawn(lookup::prefetch(host, *port)),
                Address::Unix(_) => lookups.spawn(async { Ok(()) }),
            };
        }
        while let Some(Ok(Err(_))) = lookups.join_next().await {}
    }

    /// Connects to the first healthy endpoint from index `first` on, or to the best one if none is healthy.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no endpoint accepts a connection; [`Error::NoEndpoint`].
    pub async fn connect(self: &Arc<Self>, first: usize) -> Result<Arc<Connection>, Error> {
        Search::new(self, first, Pace::Gentle).best().await
    }
}

/// A connection to one member.
pub struct Connection {
    pub channel: Channel,
    /// The index of its endpoint.
    pub index: usize,
    pub(crate) opened: Instant,
    pub(crate) heartbeats: HeartbeatGroup,
    route: Arc<Route>,
    activity: Arc<Activity>,
    /// The result of the last search.
    successor: StdMutex<Weak<Self>>,
    /// Locked during an urgent search, so that the sessions on this connection share one.
    urgent_search: Mutex<()>,
    /// When the member last proved healthy. Locked during a check, so that all requests and streams share one.
    healthy_at: Mutex<Option<Instant>>,
}

debug_fields!(Connection { index: index });

impl Connection {
    fn new(route: Arc<Route>, index: usize, channel: Channel, activity: Arc<Activity>) -> Arc<Self> {
        Arc::new(Self {
            channel,
            index,
            opened: Instant::now(),
            heartbeats: HeartbeatGroup::default(),
            route,
            activity,
            successor: StdMutex::default(),
            urgent_search: Mutex::default(),
            healthy_at: Mutex::default(),
        })
    }

    /// Returns another connection to a healthy member as soon as possible, however long that takes.
    pub async fn replacement(&self) -> Arc<Self> {
        let _searching = self.urgent_search.lock().await;
        self.search(Pace::Urgent).await
    }

    /// Like [`Self::replacement`], for a connection that was closed and did not fall silent.
    pub(crate) async fn replacement_after_reset(&self) -> Arc<Self> {
        let _searching = self.urgent_search.lock().await;
        self.search(Pace::AfterReset).await
    }

    async fn search(&self, pace: Pace) -> Arc<Self> {
        if let Some(found) = self.live_successor() {
            return found;
        }
        let found = Box::pin(Search::new(&self.route, self.index + 1, pace).healthy()).await;
        *locked(&self.successor) = Arc::downgrade(&found);
        found
    }

    fn live_successor(&self) -> Option<Arc<Self>> {
        locked(&self.successor).upgrade().filter(|found| found.activity.silence() < PROBE_TIMEOUT)
    }

    /// Returns a replacement once this member is unhealthy. Run it beside a request that is safe to repeat.
    pub async fn request_failover(&self) -> Arc<Self> {
        wait_for_first_probe().await;
        // Boxed, so that the future of every request stays small.
        Box::pin(self.probe_until_replaced()).await
    }

    pub(crate) async fn probe_until_replaced(&self) -> Arc<Self> {
        let started = Instant::now();
        loop {
            if let Some(found) = self.replacement_if_unhealthy().await {
                return found;
            }
            wait_to_probe((started.elapsed() / 4).clamp(FIRST_PROBE, MAX_PROBE_INTERVAL)).await;
        }
    }

    /// Like [`Self::request_failover`], for a stream that may be idle. It probes only while nothing arrives.
    pub async fn stream_failover(&self) -> Arc<Self> {
        loop {
            // Clients that got the same event must not all probe at the same moment.
            let limit = MAX_PROBE_INTERVAL.mul_f64(rand::random_range(0.7..=1.0));
            wait_to_probe(limit.saturating_sub(self.activity.silence()).max(FIRST_PROBE)).await;
            if self.activity.silence() >= limit
                && let Some(found) = Box::pin(self.replacement_if_unhealthy()).await
            {
                return found;
            }
        }
    }

    /// Returns `None` if the member is healthy, or recovers before another is found.
    async fn replacement_if_unhealthy(&self) -> Option<Arc<Self>> {
        let requested = Instant::now();
        let mut healthy_at = self.healthy_at.lock().await;
        if healthy_at.is_some_and(|time| requested < time + FIRST_PROBE / 2) {
            return None;
        }
        if let Some(found) = self.live_successor().filter(|_| !self.is_transferring()) {
            return Some(found);
        }

        let found = self.probe_and_search().await;
        *healthy_at = found.is_none().then(Instant::now);
        found
    }

    fn is_transferring(&self) -> bool {
        self.activity.silence() < PROBE_TIMEOUT || self.activity.is_uploading()
    }

    async fn probe_and_search(&self) -> Option<Arc<Self>> {
        let mut first_probe = pin!(probe(&self.channel, LATE_PROBE_TIMEOUT));
        let timely = timeout(PROBE_TIMEOUT, &mut first_probe).await.ok();
        // On a slow network, the probe or its response waits behind a large message.
        if timely == Some(Health::Healthy) || (timely.is_none() && self.is_transferring()) {
            return None;
        }

        let recovered = async {
            let mut health = match timely {
                Some(health) => health,
                None => first_probe.await,
            };
            while health != Health::Healthy {
                sleep(FIRST_PROBE).await;
                health = probe(&self.channel, LATE_PROBE_TIMEOUT).await;
            }
        };
        cancel_on(recovered, self.search(Pace::Gentle)).await
    }
}

impl TransportOptions {
    /// Connects to the first healthy endpoint, starting at index `first`, or to the best one if none is healthy. Returns its index.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no endpoint accepts a connection; [`Error::NoEndpoint`].
    pub async fn dial_any(&self, endpoints: &[Endpoint], first: usize) -> Result<(usize, Channel), Error> {
        let connection = Route::new(self, endpoints).connect(first).await?;
        Ok((connection.index, connection.channel.clone()))
    }

    /// Completes when the member at index `current` is unhealthy and another is healthy, and returns the other's index.
    ///
    /// Run it beside a request on `channel` that is safe to repeat. It never completes while the member stays healthy,
    /// and it changes nothing: the caller must switch to the returned endpoint.
    pub async fn failover(&self, endpoints: &[Endpoint], current: usize, channel: &Channel) -> usize {
        if endpoints.len() < 2 {
            return pending().await;
        }
        let (activity, _) = Activity::new();
        let connection = Connection::new(Route::new(self, endpoints), current, channel.clone(), activity);
        loop {
            let index = connection.request_failover().await.index;
            if index != current {
                return index;
            }
        }
    }
}
