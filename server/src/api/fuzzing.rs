//! Fuzzes each method's request, and request headers.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};

use super::{
    Method, audit,
    metadata::{self, Metadata},
};

pub(crate) use super::jwt::fuzzing::tokens;

pub(crate) fn request(method: Method, message: Bytes) {
    audit::fuzzing::line(method, message);
}

pub(crate) fn headers(value: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(value) else { return };
    for name in ["conclave-idempotency-key-bin", "conclave-idempotency-key", "client-api-version", "token"] {
        let _ = Metadata::read(&HeaderMap::from_iter([(name.parse().expect("a name"), value.clone())]));
    }
    let _ = value.to_str().map(metadata::timeout);
}
