//! Signed tokens (RFC 7519), as etcd's `--auth-token jwt,…` makes and reads them: the user's name, the auth revision and when
//! it ends, signed by one method that the member is told at its start.
//!
//! The method is pinned: what a token says of itself must be that method and chooses nothing, so neither `none` nor a public
//! key taken for a secret is a way in. Nothing is remembered of a token; a member with the keys knows it, whatever member
//! signed it. The keys stand in [`keys`].

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod keys;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_proto::conclave::raft::v1::Caller;
use serde::{Deserialize, Serialize};

use crate::config::JwtConfig;
use keys::Keys;

pub struct Jwt {
    keys: Keys,
    ttl: Duration,
}

/// Fields that are not here mean nothing to etcd either, but for `crit`: whoever wrote that insists on being understood.
#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    crit: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Claims {
    username: String,
    /// etcd reads it as it reads every number of JSON.
    revision: f64,
    /// Seconds since 1970. Who signs tokens that do not end wants them so.
    exp: Option<f64>,
    nbf: Option<f64>,
}

#[derive(Serialize)]
struct Signed<'a> {
    exp: u64,
    revision: u64,
    username: &'a str,
}

impl Jwt {
    /// Reads the keys.
    ///
    /// # Errors
    /// What is wrong with the files, or with the method.
    pub fn load(config: &JwtConfig) -> Result<Self, String> {
        let keys = Keys::load(config).map_err(|error| format!("--auth-token: {error}"))?;
        Ok(Self { keys, ttl: config.ttl })
    }

    /// A token for a user who showed the password. None: this member has no key to sign with.
    pub(super) fn sign(&self, user: &str, revision: u64) -> Option<String> {
        let exp = seconds_now() as u64 + self.ttl.as_secs();
        let header = format!("{{\"alg\":\"{}\",\"typ\":\"JWT\"}}", self.keys.method().name());
        let claims = serde_json::to_vec(&Signed { exp, revision, username: user }).ok()?;
        let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = self.keys.sign(signed.as_bytes())?;
        Some(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Who shows the token. None: it is none, it ended, or somebody else signed it.
    pub(super) fn verify(&self, token: &[u8]) -> Option<Caller> {
        let token = std::str::from_utf8(token).ok()?;
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if header.alg != self.keys.method().name() || header.crit.is_some() {
            return None;
        }
        if !self.keys.verify(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        let claims: Claims = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
        let now = seconds_now();
        if claims.exp.is_some_and(|exp| now >= exp) || claims.nbf.is_some_and(|nbf| now < nbf) {
            return None;
        }
        // A number that is none saturates, and 0 is older than any revision.
        Some(Caller { user: claims.username, auth_revision: claims.revision as u64 })
    }
}

fn seconds_now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
