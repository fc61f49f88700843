//! Accepts the tokens of trusted OpenID Connect issuers, such as Kubernetes.
//!
//! The token itself is the credential of each request. [`token`] verifies it against the keys of an [`Issuer`], and
//! [`binding`] finds the user of its subject. The server reads the issuers from *sources*, and decides which of their
//! keys to trust.
//!
//! # Invariants
//!
//! - A request waits for an issuer only if its token has an unknown key, and for at most [`MAX_KEY_WAIT`].
//! - No address in a token is contacted.
//! - The cache holds only what a signature proves. It is dropped when any key changes, and each use checks the expiry
//!   and the binding.
//! - A call outlives its token and that token's key, but not the removal of its issuer or of all the issuer's keys.
//! - All refusals look alike to the client. The log names the cause, and never the token.

mod binding;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
mod issuer;
mod refresh;
mod refusal;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod token;

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use conclave_node::metrics::Text;
use conclave_state::mvcc::ReadView;
use conclave_storage::sync::lock;
use futures::{StreamExt as _, stream::FuturesUnordered};
use ring::digest::{SHA256, digest};
use tokio::{sync::Semaphore, time::timeout_at};

pub(crate) use self::{
    binding::BoundUser,
    token::{names_issuer, without_scheme},
};
pub use self::{issuer::Issuer, refresh::RefreshSchedule};
use self::{
    refusal::{Refusal, RefusalLog},
    token::{MAX_TOKEN_BYTES, Verified},
};
use super::jwt::seconds_now;

/// Beyond this number, the cache starts again, and each token in use is verified once more.
const MAX_CACHED: usize = 32_768;
const MAX_KEY_WAIT: Duration = Duration::from_secs(2);
/// Beyond this number of waiting requests, a token with an unknown key is refused at once.
const MAX_KEY_WAITERS: usize = 1_024;

/// The issuers that a member trusts.
pub struct Oidc {
    trust: Mutex<Arc<Trust>>,
    withdrawals: AtomicU64,
    refusals: RefusalLog,
    key_waiters: Semaphore,
}

#[derive(Default)]
struct Trust {
    issuers: Vec<Issuer>,
    /// By the digest of the token.
    verified: Mutex<HashMap<[u8; 32], Arc<Verified>>>,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            trust: Mutex::default(),
            withdrawals: AtomicU64::new(0),
            refusals: RefusalLog::default(),
            key_waiters: Semaphore::new(MAX_KEY_WAITERS),
        }
    }
}

impl Oidc {
    /// Replaces all issuers.
    pub fn set_issuers(&self, mut issuers: Vec<Issuer>) {
        let mut trust = lock(&self.trust);
        let former = &trust.issuers;
        let with_keys = former.iter().filter(|issuer| issuer.key_count() > 0);
        let (kept, withdrawn): (Vec<_>, Vec<_>) = with_keys.partition(|issuer| issuer.remains(former, &issuers));

        for issuer in withdrawn {
            issuer.standing.withdraw();
            self.withdrawals.fetch_add(1, SeqCst);
        }

        // Alike issuers share one standing, so that removing a duplicate ends nothing.
        let mut known: Vec<_> = kept.into_iter().filter(|issuer| !issuer.standing.is_withdrawn()).cloned().collect();
        for issuer in &mut issuers {
            let alike = known.iter().find(|known| known.is_alike(issuer));
            issuer.standing = alike.map(|known| known.standing.clone()).unwrap_or_default();
            known.push(issuer.clone());
        }
        *trust = Arc::new(Trust { issuers, verified: Mutex::default() });
    }

    /// Counts the issuers that were removed or left without keys.
    pub(crate) fn withdrawals(&self) -> u64 {
        self.withdrawals.load(SeqCst)
    }

    pub fn write_metrics(&self, text: &mut Text) {
        self.refusals.write_metrics(text);
    }

    /// Whether the token is already known to come from a trusted issuer.
    pub(crate) fn has_verified(&self, token: &[u8]) -> bool {
        let trust = self.trust();
        !trust.issuers.is_empty() && cache_key(token.trim_ascii()).is_ok_and(|key| trust.cached(&key).is_some())
    }

    /// If a token lacks only a known key, has its issuer's keys refreshed and returns the wait for that.
    ///
    /// The wait is boxed, so that it does not enlarge the future of every request.
    pub(crate) fn fetch_missing_key<'a>(&'a self, credential: &'a [u8]) -> Option<impl Future<Output = ()> + 'a> {
        let token = without_scheme(credential).trim_ascii();
        if !token.starts_with(token::JWT_PREFIX) {
            return None;
        }
        let trust = self.trust();
        if trust.issuers.is_empty() || trust.verify(token, seconds_now()).is_ok() {
            return None;
        }

        let deadline = Instant::now() + MAX_KEY_WAIT;
        let schedules = trust.schedules_for(token, seconds_now());
        let mut refreshes: FuturesUnordered<_> =
            schedules.into_iter().filter_map(|schedule| schedule.request(deadline)).collect();
        if refreshes.is_empty() {
            return None;
        }

        let permit = self.key_waiters.try_acquire().ok()?;
        Some(Box::pin(async move {
            let _permit = permit;
            while let Ok(Some(())) = timeout_at(deadline.into(), refreshes.next()).await {
                if self.trust().verify(token, seconds_now()).is_ok() {
                    return;
                }
            }
        }))
    }

    /// Returns the user of a token, or logs why there is none.
    pub(crate) fn identify(&self, view: &ReadView, token: &[u8], client: Option<SocketAddr>) -> Option<Arc<BoundUser>> {
        let token = token.trim_ascii();
        let verified = self.trust().verify(token, seconds_now());
        let user = verified.and_then(|verified| BoundUser::find(&view.view, &verified)).map(Arc::new);
        user.inspect_err(|refusal| self.refusals.record(*refusal, token, client)).ok()
    }

    /// Like [`Self::identify`], for a token that was given as the password of `user`.
    pub(crate) fn logs_in(&self, view: &ReadView, user: &str, token: &[u8], client: Option<SocketAddr>) -> bool {
        let Some(bound) = self.identify(view, token, client) else { return false };
        if bound.name() != user {
            self.refusals.record(Refusal::OtherUser, token.trim_ascii(), client);
        }
        bound.name() == user
    }

    fn trust(&self) -> Arc<Trust> {
        Arc::clone(&lock(&self.trust))
    }
}

impl Trust {
    /// Returns the schedules of the sources from which a new key could make the token valid.
    fn schedules_for(&self, token: &[u8], now: f64) -> Vec<Arc<RefreshSchedule>> {
        let Ok((_, claims)) = token::parse(token) else { return Vec::new() };
        let suitable = self.issuers.iter().filter(|issuer| claims.suit(issuer, now));
        let names: Vec<_> = suitable.map(|issuer| &issuer.name).collect();

        // A source's new key may count only once another source of the same name has it too.
        let named = self.issuers.iter().filter(|issuer| names.contains(&&issuer.name));
        named.filter_map(|issuer| issuer.schedule.clone()).collect()
    }

    fn cached(&self, key: &[u8; 32]) -> Option<Arc<Verified>> {
        lock(&self.verified).get(key).cloned()
    }

    fn verify(&self, token: &[u8], now: f64) -> Result<Arc<Verified>, Refusal> {
        let key = cache_key(token)?;
        if let Some(verified) = self.cached(&key) {
            return if now < verified.accepted_until { Ok(verified) } else { Err(Refusal::Expired) };
        }

        let verified = Arc::new(token::verify(token, self.issuers.iter(), now)?);
        let mut cache = lock(&self.verified);
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, Arc::clone(&verified));
        Ok(verified)
    }
}

fn cache_key(token: &[u8]) -> Result<[u8; 32], Refusal> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(Refusal::TooLarge);
    }
    Ok(digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}
