//! Tells systemd and the probe of `--ready-url` when a command is ready.
//!
//! `lock` is ready while it holds its lock or waits in the queue, and `service register` while its instance is listed.

use std::{convert::Infallible, future::pending};

use conclave_client::{Backoff, Client, Session, State};
use conclave_net::{status_port, systemd, url::Url};
use http::{Response, StatusCode};
use tokio::sync::watch;

use super::nested;
use crate::{
    failure::{Failure, code},
    print::warn,
};

/// Completes the start of a unit of `Type=notify`. Does nothing elsewhere.
pub(crate) fn tell_systemd() {
    if let Err(error) = systemd::notify("READY=1") {
        warn(format_args!("cannot notify systemd that this command is ready: {error}"));
    }
}

/// Serves `--ready-url` in the background. `state` returns whether the probe passes, and its text.
pub(crate) async fn serve(
    url: &Url,
    state: impl Fn() -> (bool, &'static str) + Clone + Send + 'static,
) -> Result<(), Failure> {
    let listener = status_port::bind(&url.host, url.port)
        .await
        .map_err(|error| Failure::new(code::ERROR, format!("cannot listen on {url} (--ready-url): {error}")))?;
    tokio::spawn(status_port::serve(listener, move || {
        let (is_ready, text) = state();
        let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        Response::builder().status(status).body(format!("{text}\n"))
    }));
    Ok(())
}

/// The readiness of `service register`. An outage of the cluster does not change it, because the program still serves.
pub(crate) struct InstanceReadiness {
    is_listed: watch::Sender<bool>,
}

impl InstanceReadiness {
    pub(crate) async fn new(url: Option<&Url>) -> Result<Self, Failure> {
        let (is_listed, receiver) = watch::channel(false);
        if let Some(url) = url {
            serve(url, move || if *receiver.borrow() { (true, "listed") } else { (false, "not listed") }).await?;
        }
        Ok(Self { is_listed })
    }

    pub(crate) fn pass(&self) {
        self.is_listed.send_replace(true);
        if !nested::is_under_lock() {
            tell_systemd();
        }
    }

    pub(crate) fn fail(&self) {
        self.is_listed.send_replace(false);
    }
}

/// The readiness of `lock`.
#[derive(Default)]
pub(crate) struct Readiness {
    /// The session that has a place in the queue. Only [`Self::announce`] subscribes.
    candidate: watch::Sender<Option<Session>>,
}

impl Readiness {
    /// From now on, reports to systemd, and to the probe at `url`.
    pub(crate) async fn announce(&self, url: Option<&Url>) -> Result<(), Failure> {
        let mut first = self.candidate.subscribe();
        tokio::spawn(async move {
            if first.wait_for(Option::is_some).await.is_ok() {
                tell_systemd();
            }
        });

        let Some(url) = url else { return Ok(()) };
        let candidate = self.candidate.subscribe();
        serve(url, move || match candidate.borrow().as_ref().map(Session::state) {
            Some(State::Alive) => (true, "holding or waiting for the lock"),
            Some(State::InJeopardy) => (false, "the cluster does not respond"),
            Some(State::Lost) | None => (false, "not in the lock's queue"),
        })
        .await
    }

    pub(crate) fn pass_with(&self, session: &Session) {
        self.candidate.send_replace(Some(session.clone()));
    }

    pub(crate) fn fail(&self) {
        self.candidate.send_replace(None);
    }

    /// Passes once the waiter's key exists. A session alone does not show that permissions and quotas allow the lock.
    ///
    /// Never completes: it runs beside the wait for the lock, and is dropped when that ends.
    pub(crate) async fn pass_once_queued(&self, client: &Client, session: &Session, name: &[u8]) -> Infallible {
        if self.candidate.receiver_count() > 0 {
            let key = [name, format!("/{:x}", session.id()).as_bytes()].concat();
            let mut backoff = Backoff::default();
            while !matches!(client.get(key.clone()).await, Ok(Some(_))) {
                backoff.wait().await;
            }
            self.pass_with(session);
        }
        pending().await
    }
}
