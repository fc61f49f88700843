//! JSON Web Tokens (RFC 7519), compatible with etcd's `--auth-token jwt,…`. A token holds the user name, auth revision
//! and expiry time.
//!
//! The signing method is fixed at start-up, and a token's header must match it. This rules out `none` and the use of a
//! public key as an HMAC secret. Tokens are stateless, so any member with the [`keys`] can verify them.
//!
//! The `jsonwebtoken` crate cannot replace this module. Its fixed list of algorithms lacks ES512, which etcd supports,
//! and a custom crypto provider cannot add one. All cryptography here comes from `ring` and `p521`.

#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
pub(super) mod keys;
pub(super) mod parts;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    fmt,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_net::reload::{Live, State};
use conclave_wire::conclave::raft::v1::Caller;
use serde::{Deserialize, Serialize};

pub(crate) use keys::KeyId;
use keys::{KeyError, Keys};
use parts::Parts;

/// Settings for signing and verifying JWTs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtConfig {
    /// The algorithm's name in RFC 7518.
    pub sign_method: String,
    pub public_key: Option<PathBuf>,
    /// If `None`, tokens can be verified but not issued.
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

/// The keys or the signing method in `--auth-token` are invalid.
#[derive(Debug)]
pub struct JwtError(KeyError);

impl fmt::Display for JwtError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--auth-token: {}", self.0)
    }
}

impl std::error::Error for JwtError {}

pub struct Jwt {
    keys: Live<Keys>,
    ttl: Duration,
}

#[derive(Deserialize)]
struct Claims {
    username: String,
    /// etcd parses this as a float, like every JSON number.
    revision: f64,
    /// Expiry in Unix seconds. A token without it never expires.
    exp: Option<f64>,
    nbf: Option<f64>,
}

#[derive(Serialize)]
struct IssuedClaims<'a> {
    exp: u64,
    revision: u64,
    username: &'a str,
}

impl Jwt {
    /// Loads the keys, which then follow their files.
    ///
    /// # Errors
    /// Fails if a key file or the signing method is invalid.
    pub fn load(config: &JwtConfig) -> Result<Self, JwtError> {
        let files = config.private_key.iter().chain(&config.public_key).cloned().collect();
        let settings = config.clone();
        let keys = Live::new("JWT key", files, move || Keys::load(&settings)).map_err(JwtError)?;
        Ok(Self { keys, ttl: config.ttl })
    }

    /// Issues a token for an authenticated user. Returns `None` if this member has no private key.
    pub(crate) fn sign(&self, user: &str, revision: u64) -> Option<String> {
        let state = self.keys.current();
        let keys = keys_in_use(&state);
        let exp = seconds_now() as u64 + self.ttl.as_secs();
        let header = format!("{{\"alg\":\"{}\",\"typ\":\"JWT\"}}", keys.method().name());
        let claims = serde_json::to_vec(&IssuedClaims { exp, revision, username: user }).ok()?;
        let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = keys.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Identifies the key that verifies tokens now.
    pub(crate) fn key_id(&self) -> KeyId {
        keys_in_use(&self.keys.recent()).id()
    }

    /// Returns the token's user, or `None` if the token is malformed, expired or wrongly signed.
    pub(crate) fn verify(&self, token: &[u8]) -> Option<Caller> {
        let parts = Parts::split(token).filter(|parts| parts.is_signed_by(keys_in_use(&self.keys.recent())))?;
        let claims: Claims = parts.claims()?;
        let now = seconds_now();
        if claims.exp.is_some_and(|exp| now >= exp) || claims.nbf.is_some_and(|nbf| now < nbf) {
            return None;
        }
        // The cast saturates for invalid numbers, and 0 is older than any revision.
        Some(Caller { user: claims.username, auth_revision: claims.revision as u64 })
    }
}

/// A new key applies at once, unless the former one may still be being written to the file.
fn keys_in_use(state: &State<Keys>) -> &Keys {
    if state.value.may_be_part_of(&state.settled) { &state.settled } else { &state.value }
}

pub(super) fn seconds_now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
