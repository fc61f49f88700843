//! `lock --ready-url`: a readiness probe that passes while the command holds its lock or waits in the queue.

use std::{convert::Infallible, future::pending};

use conclave_backup::status_port;
use conclave_client::{Backoff, Client, Session, State};
use conclave_net::{systemd, url::Url};
use http::{Response, StatusCode};
use tokio::sync::watch;

use crate::{
    failure::{Failure, code},
    print::warn,
};

/// Completes the start of a unit of `Type=notify`. Does nothing elsewhere.
pub(super) fn tell_systemd() {
    if let Err(error) = systemd::notify("READY=1") {
        warn(format_args!("cannot notify systemd that this command is ready: {error}"));
    }
}

#[derive(Default)]
pub(super) struct Readiness {
    /// The session that has a place in the queue. Only the probe's server subscribes.
    candidate: watch::Sender<Option<Session>>,
}

impl Readiness {
    pub(super) async fn serve(&self, url: &Url) -> Result<(), Failure> {
        let listener = status_port::bind(&url.host, url.port)
            .await
            .map_err(|error| Failure::new(code::ERROR, format!("cannot listen on {url} (--ready-url): {error}")))?;
        let candidate = self.candidate.subscribe();
        tokio::spawn(status_port::serve(listener, move || {
            let (status, text) = match candidate.borrow().as_ref().map(Session::state) {
                Some(State::Alive) => (StatusCode::OK, "holding or waiting for the lock"),
                Some(State::InJeopardy) => (StatusCode::SERVICE_UNAVAILABLE, "the cluster does not respond"),
                Some(State::Lost) | None => (StatusCode::SERVICE_UNAVAILABLE, "not in the lock's queue"),
            };
            Response::builder().status(status).body(format!("{text}\n"))
        }));
        Ok(())
    }

    pub(super) fn pass_with(&self, session: &Session) {
        self.candidate.send_replace(Some(session.clone()));
    }

    pub(super) fn fail(&self) {
        self.candidate.send_replace(None);
    }

    /// Passes once the waiter's key exists. A session alone does not show that permissions and quotas allow the lock.
    ///
    /// Never completes: it runs beside the wait for the lock, and is dropped when that ends.
    pub(super) async fn pass_once_queued(&self, client: &Client, session: &Session, name: &[u8]) -> Infallible {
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
