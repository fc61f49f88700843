//! Splits a JWT, and checks its signature. Members' own tokens and those of other issuers both pass through here.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use super::keys::Keys;

/// Other fields are ignored, including those that supply a key or its address.
#[derive(Deserialize)]
struct Header {
    alg: String,
    /// etcd accepts any type here.
    #[serde(default)]
    kid: Value,
    /// Marks mandatory extensions, none of which is supported.
    crit: Option<IgnoredAny>,
}

/// A well-formed token, which may be forged.
pub(crate) struct Parts<'a> {
    header: Header,
    claims: &'a str,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Parts<'a> {
    pub(crate) fn split(token: &'a [u8]) -> Option<Self> {
        let (signed, signature) = str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header = decode::<Header>(header).filter(|header| header.crit.is_none())?;
        Some(Self { header, claims, signed, signature: BASE64.decode(signature).ok()? })
    }

    pub(crate) fn key_id(&self) -> Option<&str> {
        self.header.kid.as_str()
    }

    pub(crate) fn claims<T: DeserializeOwned>(&self) -> Option<T> {
        decode(self.claims)
    }

    /// The key decides the algorithm, and the header must agree.
    pub(crate) fn is_signed_by(&self, keys: &Keys) -> bool {
        keys.method().is_named(&self.header.alg) && keys.verify(self.signed.as_bytes(), &self.signature)
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}
