//! Tokens that never expire, for clients that read a token from their settings instead of logging in, as Consul's do.
//!
//! A token is stored as a role without permissions, named `consul-token:SHA256:USER`, where `SHA256` is the digest of
//! the token's secret. The token is valid while that user has the role. Using a role has three consequences:
//!
//! - Only root can issue a token, because only root can create and grant roles.
//! - A client cannot forge a token by writing a key, because roles are not stored among the keys.
//! - A user that is deleted and created again has no roles, so the old tokens stay invalid.

use std::fmt::Write as _;

use conclave_storage::engine::{Family, Key, Read};
use ring::digest::{SHA256, digest};

const ROLE_PREFIX: &str = "consul-token:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FixedToken {
    /// The SHA-256 digest of the secret, in hexadecimal.
    pub digest: String,
    pub user: String,
}

impl FixedToken {
    #[must_use]
    pub fn new(secret: &str, user: &str) -> Self {
        let mut hex = String::with_capacity(64);
        for byte in digest(&SHA256, secret.as_bytes()).as_ref() {
            let _ = write!(hex, "{byte:02x}");
        }
        Self { digest: hex, user: user.to_owned() }
    }

    /// Returns the token that a role stands for, if any.
    #[must_use]
    pub fn from_role(role: &str) -> Option<Self> {
        let (digest, user) = role.strip_prefix(ROLE_PREFIX)?.split_once(':')?;
        let is_digest = digest.len() == 64 && digest.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_digest.then(|| Self { digest: digest.to_owned(), user: user.to_owned() })
    }

    /// Returns the valid token with this secret.
    #[must_use]
    pub fn find(read: &impl Read, secret: &str) -> Option<Self> {
        // Without a user, the name is `consul-token:SHA256:`, the prefix of every role for this secret.
        let role_prefix = Self::new(secret, "").role();
        let first = Key::Role(role_prefix.as_bytes()).encode();
        let mut roles = read.scan(Family::Auth, &first, None);
        while roles.valid() && roles.key().starts_with(&first) {
            if let Ok(Key::Role(name)) = Key::decode(Family::Auth, roles.key())
                && let Some(token) = str::from_utf8(name).ok().and_then(Self::from_role)
                && token.is_valid(read)
            {
                return Some(token);
            }
            roles.next();
        }
        None
    }

    #[must_use]
    pub fn is_valid(&self, read: &impl Read) -> bool {
        super::user(read, &self.user).is_some_and(|user| user.roles.contains(&self.role()))
    }

    #[must_use]
    pub fn role(&self) -> String {
        format!("{ROLE_PREFIX}{}:{}", self.digest, self.user)
    }

    /// A public name for the token, in the form of a UUID.
    #[must_use]
    pub fn accessor_id(&self) -> String {
        [0..8, 8..12, 12..16, 16..20, 20..32].map(|digits| &self.digest[digits]).join("-")
    }
}
