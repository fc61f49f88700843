//! Keeps a program from starting while its predecessor under the same lock is still being stopped.
//!
//! If a user deletes a lock's key or revokes its lease, the next waiter gets the lock before the old holder has stopped
//! its program. So while a program runs, its command also keeps a *marker*: a lease whose ID is a hash of the lock's
//! name. Only one lease can have that ID, so the next command waits until the marker is revoked or no longer renewed.
//!
//! A dead holder's marker should be abandoned as soon as its session ends. So the marker is held on a stream of its own,
//! which shares the session's heartbeats. When that stream ends, the cluster shortens the lease, which makes its last
//! renewal look older. Without such a stream, as on etcd, the command renews the lease itself.
//!
//! Unlike a key, a lease needs no permission, uses no revision, and is not deleted with the lock's prefix. It does need a
//! valid login, so a command whose token has expired runs its program without a marker.

use std::{convert::Infallible, time::Duration};

use conclave_client::{Client, Error, Session, State};
use conclave_supervisor::times::{MAX_MARKER_WAIT, SessionTimes, marker_abandoned_after, marker_ttl};
use ring::digest::{SHA256, digest};
use tokio::time::{Instant, sleep, timeout};

use super::session::session_options;
use crate::{client::Config, print::warn};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Distinguishes markers in `lease list`.
const ID_PREFIX: i64 = 0x7fff << 48;

pub(super) struct RunMarker {
    client: Client,
    config: Config,
    id: i64,
    ttl: Duration,
    session: SessionTimes,
    is_owned: bool,
    stream: Option<Session>,
    /// False once it is known that the marker can have no stream.
    may_attach: bool,
}

/// Returns the ID of the marker for `name`, which includes the session's key prefix.
pub(super) fn lease_id(name: &[u8]) -> i64 {
    // Six bytes of the digest fill the 48 bits below `ID_PREFIX`.
    ID_PREFIX | digest(&SHA256, name).as_ref()[..6].iter().fold(0, |hash, byte| hash << 8 | i64::from(*byte))
}

impl RunMarker {
    pub(super) fn new(client: &Client, config: &Config, name: &[u8], session_ttl: Duration) -> Self {
        Self {
            client: client.clone(),
            config: config.clone(),
            id: lease_id(name),
            ttl: marker_ttl(session_ttl),
            session: SessionTimes::for_ttl(session_ttl),
            is_owned: false,
            stream: None,
            may_attach: true,
        }
    }

    /// Waits for the previous program to end, for at most [`MAX_MARKER_WAIT`].
    ///
    /// `is_cancelled` ends the wait between two attempts. An interrupted one could leave a marker that nobody releases.
    pub(super) async fn acquire(&mut self, is_cancelled: impl Fn() -> bool) {
        let wait = async {
            while !is_cancelled() {
                if self.config.is_token_expiring() {
                    return warn("cannot check that the previous program has ended: the token has expired");
                }
                match self.refresh().await {
                    Ok(()) if self.is_owned => return,
                    Err(error) if !error.is_transient() => {
                        return warn(format_args!("cannot check that the previous program has ended: {error}"));
                    }
                    _ => sleep(POLL_INTERVAL).await,
                }
            }
        };
        if timeout(MAX_MARKER_WAIT, wait).await.is_err() {
            warn(format_args!("the previous holder has not confirmed that its program ended; starting anyway"));
        }
    }

    /// Renews the marker. Errors are ignored, because the session alone decides when the program must stop.
    pub(super) async fn keep(&mut self) -> Infallible {
        let interval = marker_abandoned_after(self.ttl) / 5;
        loop {
            // A slow attempt must not delay the renewals.
            let _ = tokio::join!(timeout(interval, self.attach()), sleep(interval));

            if self.config.is_token_expiring() {
                // Later, the marker could not be revoked, and the next program would wait until it is abandoned.
                self.release().await;
            } else if !self.is_renewed_by_stream() {
                let _ = self.refresh().await;
            }
        }
    }

    /// Opens the marker's stream, unless it has one or can have none.
    async fn attach(&mut self) {
        self.stream.take_if(|stream| stream.state() == State::Lost);
        if !self.is_owned || !self.may_attach || self.stream.is_some() {
            return;
        }

        // A cluster with a long election timeout grants more than the requested TTL.
        let Ok(granted) = self.client.renew_lease(self.id).await else { return };
        let Some(times) = self.session.for_marker(granted) else {
            self.may_attach = false;
            return;
        };
        match Session::attach(&self.client, self.id, session_options(times)).await {
            Ok(stream) => self.stream = Some(stream),
            Err(Error::Refused { .. }) => self.may_attach = false,
            Err(_) => {}
        }
    }

    /// Whether a member has recently answered the stream's heartbeats, and so renews the marker.
    fn is_renewed_by_stream(&self) -> bool {
        let recent_promise = Instant::now() + self.session.grace * 3 / 4;
        self.stream
            .as_ref()
            .is_some_and(|stream| stream.state() == State::Alive && stream.protected_until() > recent_promise)
    }

    /// Renews the marker, or tries to create it. An abandoned one is revoked first.
    async fn refresh(&mut self) -> Result<(), Error> {
        if self.is_owned {
            match self.client.renew_lease(self.id).await {
                // The marker has expired or was revoked, so create it again below.
                Err(Error::SessionLost) => (self.is_owned, self.stream) = (false, None),
                renewed => return renewed.map(drop),
            }
        }

        // The grant returns false if a lease with this ID exists.
        self.is_owned = self.client.grant_lease_with_id(self.id, self.ttl).await?;
        if self.is_owned {
            return Ok(());
        }

        // Each renewal resets the remaining time to the granted TTL, so their difference is the time since then.
        let Some((remaining, granted)) = self.client.lease_times(self.id).await? else { return Ok(()) };
        let since_renewal = granted.saturating_sub(remaining);
        if since_renewal > marker_abandoned_after(granted) {
            self.client.revoke_lease(self.id).await?;
            self.is_owned = self.client.grant_lease_with_id(self.id, self.ttl).await?;
        }
        Ok(())
    }

    /// Lets the next program start. If no member responds, the marker expires instead.
    pub(super) async fn release(&mut self) {
        if self.is_owned {
            let _ = timeout(RELEASE_TIMEOUT, self.client.revoke_lease(self.id)).await;
            (self.is_owned, self.stream) = (false, None);
        }
    }
}
