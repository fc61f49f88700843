//! An OpenID Connect issuer that signs tokens with ES256, and publishes its keys in a file.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_wire::Binding;
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};

pub const AUDIENCE: &str = "conclave-under-test";
/// Members accept a token for this long after its expiry.
const CLOCK_SKEW_S: f64 = 60.0;

/// Its methods panic if a key or file cannot be created.
pub struct Issuer {
    url: String,
    dir: tempfile::TempDir,
    /// The last one signs.
    keys: Vec<EcdsaKeyPair>,
}

impl Default for Issuer {
    fn default() -> Self {
        Self::new()
    }
}

impl Issuer {
    #[must_use]
    pub fn new() -> Self {
        Self::at("https://issuer.invalid")
    }

    #[must_use]
    pub fn at(url: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let issuer = Self { url: url.to_owned(), dir, keys: vec![new_key()] };
        issuer.publish();
        issuer
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    #[must_use]
    pub fn keys_file(&self) -> PathBuf {
        self.dir.path().join("keys.json")
    }

    /// The argument with which a member trusts this issuer.
    #[must_use]
    pub fn flag(&self) -> String {
        format!("--oidc-issuer=url={},audience={AUDIENCE},keys={}", self.url, self.keys_file().display())
    }

    /// The role that binds `subject` once it is granted to `user`.
    #[must_use]
    pub fn role(&self, subject: &str, user: &str) -> String {
        Binding::new(&self.url, subject, user).role()
    }

    /// A token that members refuse after `accepted_for`.
    #[must_use]
    pub fn token(&self, subject: &str, accepted_for: Duration) -> String {
        let expiry = unix_seconds() + accepted_for.as_secs_f64() - CLOCK_SKEW_S;
        self.sign(&json!({ "iss": self.url, "sub": subject, "aud": AUDIENCE, "exp": expiry }))
    }

    #[must_use]
    pub fn sign(&self, claims: &Value) -> String {
        let key = self.keys.last().expect("an issuer has a key");
        let signed = signed_part(&json!({ "alg": "ES256", "kid": jwk(key)["kid"] }), claims);
        let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).expect("randomness");
        format!("{signed}.{}", BASE64.encode(signature))
    }

    /// Signs with a new key from now on, without publishing it.
    pub fn rotate(&mut self) {
        self.keys.push(new_key());
    }

    #[must_use]
    pub fn key_set(&self) -> Value {
        json!({ "keys": self.keys.iter().map(jwk).collect::<Vec<_>>() })
    }

    pub fn publish(&self) {
        let draft = self.dir.path().join("draft");
        fs::write(&draft, self.key_set().to_string()).expect("a writable directory");
        fs::rename(draft, self.keys_file()).expect("a writable directory");
    }

    /// Publishes only the key that signs.
    pub fn withdraw_old_keys(&mut self) {
        self.keys.drain(..self.keys.len() - 1);
        self.publish();
    }
}

/// A token up to the dot before its signature.
#[must_use]
pub fn signed_part(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| BASE64.encode(part.to_string())).join(".")
}

#[must_use]
pub fn unix_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

fn new_key() -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let document = EcdsaKeyPair::generate_pkcs8(&ES256, &random).expect("randomness");
    EcdsaKeyPair::from_pkcs8(&ES256, document.as_ref(), &random).expect("a valid key")
}

fn jwk(key: &EcdsaKeyPair) -> Value {
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    json!({ "kty": "EC", "crv": "P-256", "kid": BASE64.encode(&x[..9]), "x": BASE64.encode(x), "y": BASE64.encode(y) })
}
