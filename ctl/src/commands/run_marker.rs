//! Keeps a program from starting while its predecessor under the same lock is still being stopped.
//!
//! If a user deletes a lock's key or revokes its lease, the next waiter gets the lock before the old holder has stopped
//! its program. So while a program runs, its command also keeps a *marker*: a lease whose ID is a hash of the lock's
//! name. Only one lease can have that ID, so the next command waits until the marker is revoked or no longer renewed.
//!
//! Unlike a key, a lease needs no permission, uses no revision, and is not deleted with the lock's prefix. It does need a
//! valid login, so a command whose token has expired runs its program without a marker.

use std::{convert::Infallible, time::Duration};

use conclave_client::{Client, Error};
use ring::digest::{SHA256, digest};
use tokio::time::{sleep, timeout};

use crate::{client::Config, print::warn};

/// Limits the wait for a holder that is dead or unreachable, which is the usual reason to force a release.
const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Distinguishes markers in `lease list`.
const ID_PREFIX: i64 = 0x7fff << 48;

pub(super) struct RunMarker {
    client: Client,
    config: Config,
    id: i64,
    ttl: Duration,
    is_owned: bool,
}

/// Returns how long a marker with this TTL may go without a renewal before another command revokes it.
///
/// The time should be the TTL of the owner's session, but at most [`MAX_WAIT`]. A waiting command sees only the
/// marker's TTL, so this reverses the calculation in `RunMarker::new`. A session of 4 s has a marker of 8 s, which is
/// abandoned after 4 s. A session of 60 s has a marker of 70 s, which is abandoned after 10 s.
fn abandoned_after(ttl: Duration) -> Duration {
    (ttl / 2).min(MAX_WAIT)
}

impl RunMarker {
    pub(super) fn new(client: &Client, config: &Config, name: &[u8], session_ttl: Duration) -> Self {
        // Six bytes of the digest fill the 48 bits below `ID_PREFIX`.
        let hash = digest(&SHA256, name).as_ref()[..6].iter().fold(0, |hash, byte| hash << 8 | i64::from(*byte));
        // The marker outlasts the session, so that `lease list`, which sorts by expiry, shows the session first.
        let ttl = session_ttl + session_ttl.min(MAX_WAIT);
        Self { client: client.clone(), config: config.clone(), id: ID_PREFIX | hash, ttl, is_owned: false }
    }

    /// Waits for the previous program to end, for at most [`MAX_WAIT`].
    pub(super) async fn acquire(&mut self) {
        let wait = async {
            loop {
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
        if timeout(MAX_WAIT, wait).await.is_err() {
            warn(format_args!("the previous holder has not confirmed that its program ended; starting anyway"));
        }
    }

    /// Renews the marker. Errors are ignored, because the session alone decides when the program must stop.
    pub(super) async fn keep(&mut self) -> Infallible {
        loop {
            sleep(abandoned_after(self.ttl) / 5).await;
            if self.config.is_token_expiring() {
                // Later, the marker could not be revoked, and the next program would wait until it is abandoned.
                self.release().await;
            } else {
                let _ = self.refresh().await;
            }
        }
    }

    /// Renews the marker, or tries to create it. An abandoned one is revoked, so that the next call succeeds.
    async fn refresh(&mut self) -> Result<(), Error> {
        if self.is_owned {
            match self.client.renew_lease(self.id).await {
                // The marker has expired or was revoked, so create it again below.
                Err(Error::SessionLost) => self.is_owned = false,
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
        if since_renewal > abandoned_after(granted) {
            self.client.revoke_lease(self.id).await?;
        }
        Ok(())
    }

    /// Lets the next program start. If no member responds, the marker expires instead.
    pub(super) async fn release(&mut self) {
        if self.is_owned {
            let _ = timeout(RELEASE_TIMEOUT, self.client.revoke_lease(self.id)).await;
            self.is_owned = false;
        }
    }
}
