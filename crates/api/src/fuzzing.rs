//! Fuzzes each method's request, and request headers.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};

use crate::{
    Method,
    pipeline::metadata::{self, Metadata},
    policy::audit,
};

pub use crate::policy::{jwt::fuzzing::tokens, oidc::fuzzing::issued_tokens};

pub fn request(method: Method, message: Bytes) {
    audit::fuzzing::line(method, message);
}

pub fn headers(value: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(value) else { return };
    for name in ["conclave-idempotency-key-bin", "conclave-idempotency-key", "client-api-version", "token"] {
        let _ = Metadata::read(&HeaderMap::from_iter([(name.parse().expect("a name"), value.clone())]));
    }
    let _ = value.to_str().map(metadata::timeout);
}
