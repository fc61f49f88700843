//! Finds calls that a gRPC balancer has sent to a silent member.
//!
//! Such a balancer picks a member for each call, so a probe says nothing about the other calls of its connection. An
//! overdue call is therefore sent again, and an idle stream is judged by what arrives on that stream alone.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use http_body_util::BodyExt;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{body::Body, codegen::Service, transport::Channel};

use super::Connection;
use crate::{locked, store::BoxFuture};

/// The waits before the first copy. About ten urgent attempts fit in the time that a default session has left.
pub(crate) const CALL_COPY_DELAY: Duration = Duration::from_millis(500);
pub(crate) const URGENT_COPY_DELAY: Duration = Duration::from_millis(200);
/// Each copy of a login costs a member a slow password check.
pub(crate) const LOGIN_COPY_DELAY: Duration = Duration::from_millis(1_200);
/// A call's copies fit in the default deadline. If a third of the calls reach a silent member, all do for one call
/// in 59,000.
const MAX_COPIES: usize = 10;

/// Returns the wait before the next copy of a call. Each is an eighth longer than the last. The jitter keeps several
/// callers from falling into step with a balancer's rotation.
pub(crate) fn copy_delay(first: Duration, copies: usize) -> Duration {
    let delay = (0..copies).fold(first, |delay, _| delay * 9 / 8);
    delay.mul_f64(rand::random_range(7.0 / 8.0..9.0 / 8.0))
}

impl Connection {
    /// Returns false if all calls on this connection are known to reach the same member.
    #[must_use]
    pub fn may_be_balanced(&self) -> bool {
        !self.activity.is_member()
    }

    /// Runs `send`. Behind a balancer, it also runs copies while the result is overdue, once `may_repeat` has completed.
    /// Returns the first result. Earlier copies keep running, so a call that is only slow loses no time.
    pub(crate) async fn first_response<F: Future>(
        &self,
        first_delay: Duration,
        may_repeat: impl Future,
        send: impl Fn() -> F,
    ) -> F::Output {
        if !self.may_be_balanced() {
            return send().await;
        }

        let mut copies = vec![Box::pin(send())];
        let mut may_repeat = Some(may_repeat);
        loop {
            let delay = copy_delay(first_delay, copies.len() - 1);
            let has_room = copies.len() < MAX_COPIES;
            let first = poll_fn(|cx| {
                copies.iter_mut().map(|copy| copy.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            let overdue = Box::pin(async {
                sleep(delay).await;
                if let Some(may_repeat) = may_repeat.take() {
                    may_repeat.await;
                }
                while self.activity.is_uploading() {
                    sleep(delay).await;
                }
            });
            tokio::select! {
                biased;
                result = first => return result,
                () = overdue, if has_room => {}
            }

            copies.push(Box::pin(send()));
        }
    }
}

/// When bytes last arrived on one stream. A message that is still incomplete counts, because it may be large.
#[derive(Clone)]
pub(crate) struct LastArrival(Arc<Mutex<Instant>>);

impl LastArrival {
    pub(crate) fn now() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn time(&self) -> Instant {
        *locked(&self.0)
    }

    /// Returns a channel whose responses update this time.
    pub(crate) fn recording(&self, channel: Channel) -> RecordingChannel {
        RecordingChannel { channel, last_arrival: self.clone() }
    }

    /// Completes once nothing has arrived for `limit`.
    pub(crate) async fn silence(&self, limit: Duration) {
        while self.time().elapsed() < limit {
            sleep_until(self.time() + limit).await;
        }
    }
}

/// A channel that records the arrival of its responses' bytes.
pub(crate) struct RecordingChannel {
    channel: Channel,
    last_arrival: LastArrival,
}

impl Service<http::Request<Body>> for RecordingChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.channel.call(request);
        let last_arrival = self.last_arrival.clone();
        let record = move |frame| {
            *locked(&last_arrival.0) = Instant::now();
            frame
        };
        Box::pin(async move { Ok(response.await?.map(|body| Body::new(body.map_frame(record)))) })
    }
}
