//! Accepts the tokens of trusted OpenID Connect issuers, such as Kubernetes.
//!
//! The token itself is the credential of each request. [`token`] verifies it against the keys of an [`Issuer`], and
//! [`binding`] finds the user of its subject. The server supplies the issuers from one or more *sources*.
//!
//! # Invariants
//!
//! - A request never waits for an issuer, and no address in a token is contacted.
//! - The cache holds only what a signature proves. It is dropped when any key changes, and each use checks the expiry
//!   and the binding.
//! - All refusals look alike to the client. The log names the cause, and never the token.

mod binding;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
mod issuer;
mod refusal;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod token;

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use conclave_state::mvcc::ReadView;
use conclave_storage::sync::lock;
use ring::digest::{SHA256, digest};

pub(crate) use self::{binding::BoundUser, token::trim};
pub use self::{issuer::Issuer, token::names_issuer};
use self::{
    refusal::{Refusal, RefusalLog},
    token::{MAX_TOKEN_BYTES, Verified},
};
use super::jwt::seconds_now;

/// Beyond this number, the cache starts again, and each token in use is verified once more.
const MAX_CACHED: usize = 32_768;

/// The issuers that a member trusts.
#[derive(Default)]
pub struct Oidc {
    trust: Mutex<Arc<Trust>>,
    refusals: RefusalLog,
}

#[derive(Default)]
struct Trust {
    by_source: BTreeMap<usize, Arc<[Issuer]>>,
    /// By the digest of the token.
    verified: Mutex<HashMap<[u8; 32], Arc<Verified>>>,
}

impl Oidc {
    /// Replaces the issuers of the source with this number.
    pub fn set_issuers(&self, source: usize, issuers: Arc<[Issuer]>) {
        let mut trust = lock(&self.trust);
        let mut by_source = trust.by_source.clone();
        by_source.insert(source, issuers);
        *trust = Arc::new(Trust { by_source, verified: Mutex::default() });
    }

    /// Whether the token is already known to come from a trusted issuer.
    pub(crate) fn has_verified(&self, token: &[u8]) -> bool {
        let trust = self.trust();
        trust.issuers().next().is_some() && cache_key(trim(token)).is_ok_and(|key| trust.cached(&key).is_some())
    }

    /// Returns the user of a token, or logs why there is none.
    pub(crate) fn identify(&self, view: &ReadView, token: &[u8], client: Option<SocketAddr>) -> Option<Arc<BoundUser>> {
        let token = trim(token);
        let verified = self.trust().verify(token, seconds_now());
        let user = verified.and_then(|verified| BoundUser::find(&view.view, &verified.role_prefix));
        user.inspect_err(|refusal| self.refusals.record(*refusal, token, client)).ok()
    }

    /// Like [`Self::identify`], for a token that was given as the password of `user`.
    pub(crate) fn logs_in(&self, view: &ReadView, user: &str, token: &[u8], client: Option<SocketAddr>) -> bool {
        let Some(bound) = self.identify(view, token, client) else { return false };
        if bound.name != user {
            self.refusals.record(Refusal::OtherUser, trim(token), client);
        }
        bound.name == user
    }

    fn trust(&self) -> Arc<Trust> {
        Arc::clone(&lock(&self.trust))
    }
}

impl Trust {
    fn issuers(&self) -> impl Iterator<Item = &Issuer> {
        self.by_source.values().flat_map(|issuers| issuers.iter())
    }

    fn cached(&self, key: &[u8; 32]) -> Option<Arc<Verified>> {
        lock(&self.verified).get(key).cloned()
    }

    fn verify(&self, token: &[u8], now: f64) -> Result<Arc<Verified>, Refusal> {
        let key = cache_key(token)?;
        if let Some(verified) = self.cached(&key) {
            return if now < verified.accepted_until { Ok(verified) } else { Err(Refusal::Expired) };
        }

        let verified = Arc::new(token::verify(token, self.issuers(), now)?);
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
