//! A trusted issuer and its public keys, which it publishes as JSON Web Keys (RFC 7517).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use conclave_net::tls::der;
use serde_json::Value;

use super::{refresh::RefreshSchedule, refusal::Refusal};
use crate::policy::jwt::{
    keys::{Keys, Method},
    parts::Parts,
};

/// Bounds the work for a forged token that names no key.
const MAX_KEYS_TRIED: usize = 16;

#[derive(Clone)]
pub struct Issuer {
    /// The tokens' `iss` claim.
    pub(super) url: String,
    /// What bindings call this issuer. By default, it is the URL.
    pub name: String,
    /// Without it, no request waits for a new key.
    pub schedule: Option<Arc<RefreshSchedule>>,
    pub(super) audience: String,
    pub(super) max_lifetime: Duration,
    keys: Vec<Arc<Key>>,
    pub(super) standing: Standing,
}

/// Tells the calls that an issuer's tokens opened whether that issuer has been withdrawn since. A withdrawal is final,
/// so an issuer that returns with new keys revives no such call.
#[derive(Clone, Debug, Default)]
pub(super) struct Standing(Arc<AtomicBool>);

impl Standing {
    pub(super) fn withdraw(&self) {
        self.0.store(true, SeqCst);
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.0.load(SeqCst)
    }
}

struct Key {
    id: Option<String>,
    /// Identifies the key, whichever ID a source gives it.
    public: Vec<u8>,
    verifier: Keys,
}

impl Issuer {
    /// Skips the keys that cannot verify a signature, because a key set may also serve other purposes.
    ///
    /// # Errors
    /// Fails if there are keys but none is usable, or if the audience does not single out this cluster.
    pub fn new(url: &str, audience: &str, max_lifetime: Duration, keys: &[Value]) -> Result<Self, String> {
        if url.is_empty() || audience.is_empty() {
            return Err("an issuer needs a URL and an audience".to_owned());
        }
        // Kubernetes gives every Pod a token with that audience, and Pods show it to other services.
        if audience == url {
            return Err(format!("the audience must name this cluster, and not the issuer {url}"));
        }

        let usable: Vec<_> = keys.iter().filter_map(Key::parse).map(Arc::new).collect();
        if usable.is_empty() && !keys.is_empty() {
            return Err(format!("{url} has no public signing key of type RSA (2048 to 8192 bits), EC or Ed25519"));
        }
        let skipped = keys.len() - usable.len();
        if skipped > 0 {
            tracing::warn!(target: "conclave", issuer = url, skipped, "ignoring keys that are malformed, unsupported or not for signing");
        }

        Ok(Self {
            url: url.to_owned(),
            name: url.to_owned(),
            schedule: None,
            audience: audience.to_owned(),
            max_lifetime,
            keys: usable,
            standing: Standing::default(),
        })
    }

    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Drops the keys that `other` lacks.
    pub fn retain_keys_of(&mut self, other: &Self) {
        self.keys.retain(|key| other.has_key(key));
    }

    fn has_key(&self, key: &Key) -> bool {
        self.keys.iter().any(|own| own.public == key.public)
    }

    /// Whether only their keys can tell the tokens of the two apart.
    pub(super) fn is_alike(&self, other: &Self) -> bool {
        self.name == other.name && self.url == other.url && self.audience == other.audience
    }

    /// Whether this issuer, which is one of the `former` ones, is among the `current` ones and has a key there.
    ///
    /// It may have replaced all its keys. But if one of several alike issuers has gone, other keys are another issuer's.
    pub(super) fn remains(&self, former: &[Self], current: &[Self]) -> bool {
        let count_alike = |issuers: &[Self]| issuers.iter().filter(|issuer| issuer.is_alike(self)).count();
        let may_have_gone = count_alike(current) < count_alike(former);
        let mut keys = current.iter().filter(|issuer| issuer.is_alike(self)).flat_map(|issuer| &issuer.keys);
        keys.any(|key| !may_have_gone || self.has_key(key))
    }

    pub(super) fn check_signature(&self, token: &Parts<'_>) -> Result<(), Refusal> {
        let may_match = |key: &&Arc<Key>| key.id.as_deref().zip(token.key_id()).is_none_or(|(own, named)| own == named);
        let mut refusal = Refusal::UnknownKey;
        for key in self.keys.iter().filter(may_match).take(MAX_KEYS_TRIED) {
            if token.is_signed_by(&key.verifier) {
                return Ok(());
            }
            refusal = Refusal::BadSignature;
        }
        Err(refusal)
    }
}

impl Key {
    fn parse(jwk: &Value) -> Option<Self> {
        use Method::{EdDsa, Es256, Es384, Es512, Ps256, Ps384, Ps512, Rs256, Rs384, Rs512};

        let text = |field: &str| jwk.get(field)?.as_str();
        // The standard asks for the URL alphabet, but the other one is unambiguous too.
        let bytes =
            |field: &str| BASE64.decode(text(field)?.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok();
        let point = |width| ec_point(&bytes("x")?, &bytes("y")?, width);
        if !is_for_signatures(jwk) {
            return None;
        }

        // The first method applies if the key names none.
        let (methods, public): (&[Method], _) = match (text("kty")?, text("crv")) {
            ("RSA", _) => (&[Rs256, Rs384, Rs512, Ps256, Ps384, Ps512], rsa_key(&bytes("n")?, &bytes("e")?)?),
            ("EC", Some("P-256")) => (&[Es256], point(32)?),
            ("EC", Some("P-384")) => (&[Es384], point(48)?),
            ("EC", Some("P-521")) => (&[Es512], point(66)?),
            ("OKP", Some("Ed25519")) => (&[EdDsa], bytes("x").filter(|key| key.len() == 32)?),
            _ => return None,
        };
        let method =
            methods.iter().find(|method| text("alg").is_none_or(|name| name.is_empty() || method.is_named(name)))?;
        let verifier = Keys::verifying(*method, public.clone())?;
        Some(Self { id: text("kid").map(str::to_owned), public, verifier })
    }
}

/// A key that states no purpose may serve any. SPIFFE marks the keys of its tokens with `jwt-svid`.
fn is_for_signatures(jwk: &Value) -> bool {
    let has_use = jwk["use"].as_str().is_none_or(|purpose| matches!(purpose, "sig" | "jwt-svid"));
    // Some issuers publish the operations of the private key.
    let is_signing = |operation: &Value| matches!(operation.as_str(), Some("verify" | "sign"));
    let has_operation = jwk["key_ops"].as_array().is_none_or(|all| all.is_empty() || all.iter().any(is_signing));
    has_use && has_operation
}

/// Encodes a key as in PKCS #1.
fn rsa_key(modulus: &[u8], exponent: &[u8]) -> Option<Vec<u8>> {
    const SEQUENCE: u8 = 0x30;
    let bits = 8 * modulus.iter().skip_while(|byte| **byte == 0).count();
    (2048..=8192).contains(&bits).then(|| der::encode(SEQUENCE, &[modulus, exponent].map(der::encode_integer).concat()))
}

/// Encodes a point as in SEC 1. Some issuers omit a coordinate's leading zeros.
fn ec_point(x: &[u8], y: &[u8], width: usize) -> Option<Vec<u8>> {
    const UNCOMPRESSED: u8 = 4;
    let mut point = vec![UNCOMPRESSED];
    for coordinate in [x, y] {
        point.extend(std::iter::repeat_n(0, width.checked_sub(coordinate.len())?));
        point.extend(coordinate);
    }
    Some(point)
}
