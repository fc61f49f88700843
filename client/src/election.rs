//! Leader election.

use std::{
    future::{Future, pending},
    pin::pin,
};

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::PutRequest,
    v3electionpb::{LeaderRequest, LeaderResponse},
};
use tokio::sync::watch;

use crate::{
    Client, Error, Get, Guard, KeyValue, Keys, Session, SortTarget,
    call::{AttemptOutcome, classify},
    clock::checked_wait,
    lock::Mutex,
    router::MonitoredStream,
    store::{cancel_on, either},
};

/// A leader election. etcd clients that campaign under the same name share its queue.
#[derive(Clone, Debug)]
pub struct Election {
    session: Session,
    name: String,
}

/// Leadership of an election. Dropping it passes leadership to the next candidate.
#[must_use = "dropping this resigns the leadership"]
pub struct Leader {
    guard: Guard,
    /// A [`LeaderLatch`](crate::LeaderLatch) closes this channel to ask the work to stop.
    pub(crate) stop: Option<watch::Receiver<()>>,
}

debug_fields!(Leader { guard: guard });

impl Election {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self { session: session.clone(), name }
    }

    /// Waits until elected. `value`, typically an address, is published to observers.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Leader, Error> {
        let guard = Mutex::new(&self.session, self.name.clone()).lock_with(value.into()).await?;
        Ok(Leader { guard, stop: None })
    }

    /// Follows the values of the current and future leaders.
    #[must_use]
    pub fn observe(&self) -> Observer {
        self.session.client().observe(&self.name)
    }
}

impl Client {
    /// Follows the leader of an election, without a session.
    #[must_use]
    pub fn observe(&self, election: &str) -> Observer {
        Observer { client: self.clone(), name: self.namespace.name(election), responses: None, last: None }
    }

    /// Returns the key of an election's current leader. There is none while the oldest key under `election/` is not a
    /// candidate's.
    ///
    /// # Errors
    /// The errors of any call.
    pub async fn leader(&self, election: &str) -> Result<Option<KeyValue>, Error> {
        Ok(self.participants(election, 1).await?.pop().filter(is_candidate))
    }

    /// Returns up to `limit` keys (0: all) of a lock or an election in queue order, the holder first.
    ///
    /// # Errors
    /// The errors of any call.
    pub async fn participants(&self, name: &str, limit: u32) -> Result<Vec<KeyValue>, Error> {
        let queue = Get::range(Keys::prefix(format!("{name}/"))).ascending(SortTarget::Create).limit(limit);
        Ok(self.range(queue.into()).await?.kvs)
    }
}

/// A candidate's key names its own lease: in hexadecimal, or in decimal as Node's `etcd3` does.
fn is_candidate(kv: &KeyValue) -> bool {
    let names_lease = |part: &str, radix| i128::from_str_radix(part, radix).is_ok_and(|id| id as i64 == kv.lease);
    kv.lease != 0
        && String::from_utf8_lossy(&kv.key).split('/').any(|part| names_lease(part, 16) || names_lease(part, 10))
}

impl Leader {
    /// Returns the underlying lock guard, with its fencing token and protection deadline.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Publishes a new value to observers.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if leadership was lost.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let key = self.guard.key().clone();
        let lease = self.guard.session().id();
        self.guard.put_request(PutRequest { key, value: value.into(), lease, ..Default::default() }).await.map(drop)
    }

    /// Runs `work`, cancelling it (at its next await) before another candidate can become leader.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the work was cancelled, or the session became unprotected before it returned.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let session = self.guard.session();
        let period = session.protected_period();
        let done = cancel_on(self.guard.unprotected(), pin!(work)).await;

        // Work that blocks cannot be cancelled. It may also have returned early during an unprotected period that is over by now.
        let stayed_protected = self.guard.is_protected() && session.protected_period() == period;
        done.filter(|_| stayed_protected).ok_or(Error::SessionLost)
    }

    /// Returns whether the work should return: the candidate was [asked to stop](Client::lead_until) or dropped, the
    /// leadership is being [handed over](Client::hand_over), or it may be lost. Blocking work should check this between its steps.
    #[must_use]
    pub fn should_stop(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.has_changed().is_err())
            || self.guard.session().is_asked_to_leave()
            || !self.guard.is_protected()
    }

    /// Completes when the work [should stop](Self::should_stop).
    pub async fn stop_requested(&self) {
        let requested = async {
            match self.stop.clone() {
                Some(mut stop) => stop.changed().await,
                None => pending().await,
            }
        };
        let requested = either(requested, self.guard.session().asked_to_leave());
        checked_wait(|| self.should_stop(), either(requested, self.guard.unprotected())).await;
    }

    /// Gives up leadership.
    ///
    /// # Errors
    /// Same as [`Guard::release`].
    pub async fn resign(self) -> Result<(), Error> {
        self.guard.release().await
    }
}

/// Follows an election's leader.
pub struct Observer {
    client: Client,
    name: String,
    responses: Option<MonitoredStream<LeaderResponse>>,
    /// The leader's key when its value was last returned.
    last: Option<KeyValue>,
}

debug_fields!(Observer { name: name });

impl Observer {
    /// Returns the current leader's value, then each change. Never returns an older state after a newer one,
    /// unless the cluster itself was restored to it.
    ///
    /// # Errors
    /// Fails if the request fails. The observer remains usable.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        loop {
            let responses = match &mut self.responses {
                Some(responses) => responses,
                None => {
                    let request = LeaderRequest { name: Bytes::from(self.name.clone()) };
                    // etcd responds only once there is a leader and the request stream is closed.
                    // The `()` stands for the sender of further requests, which this stream does not have.
                    let begin = || (tokio_stream::once(request.clone()), ());
                    match self.client.stream("/v3electionpb.Election/Observe", begin).await {
                        Ok((responses, (), link)) => {
                            self.responses.insert(MonitoredStream::new(&self.client, link, responses))
                        }
                        // There may be no leader yet, so keep waiting.
                        Err(Error::Deadline) => continue,
                        Err(error) => return Err(error),
                    }
                }
            };

            // This stream takes no further request, so behind a balancer an idle one is replaced.
            match responses.message(|| ()).await {
                Ok(Some(response)) => {
                    let Some(kv) = response.kv.filter(is_candidate) else { continue };
                    // A stream begins with a linearizable read, so it can repeat the last leader but cannot lag.
                    // So any difference is reported, even a lower revision, which comes from a restored cluster.
                    if self.last.as_ref() != Some(&kv) {
                        self.last = Some(kv.clone());
                        return Ok(kv.value);
                    }
                }
                Ok(None) => self.responses = None,
                Err(status) if classify(&status) == AttemptOutcome::Rejected => return Err(Error::rejected(&status)),
                Err(status) => {
                    if classify(&status) == AttemptOutcome::Unauthenticated {
                        self.client.renew_token(&status)?;
                    } else {
                        self.client.switch_member(&responses.link, &status);
                    }
                    self.responses = None;
                }
            }
        }
    }
}
