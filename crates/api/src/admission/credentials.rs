//! The credentials of a request to a front end.

use std::net::SocketAddr;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use conclave_net::tls::PresentedCertificate;
use http::{header::AUTHORIZATION, request::Parts};

use crate::Origin;

/// Has no `Debug`, so that a password cannot reach a log.
#[derive(Clone, Default)]
pub struct Credentials {
    /// An auth token, or `USER:PASSWORD` for clients that cannot renew a token.
    pub token: Option<String>,
    /// `None` without TLS. The certificate's user applies only without a token.
    pub presented: Option<PresentedCertificate>,
    pub origin: Option<SocketAddr>,
}

impl Credentials {
    /// Reads the `Authorization` header and the connection's details.
    #[must_use]
    pub fn from_request(parts: &Parts) -> Self {
        let token = parts.headers.get(AUTHORIZATION).map(|value| token_of(&String::from_utf8_lossy(value.as_bytes())));
        Self { token, presented: parts.extensions.get().cloned(), origin: Origin::of(parts) }
    }
}

/// A malformed header yields an invalid token, so that it is rejected and not treated as anonymous.
fn token_of(authorization: &str) -> String {
    match authorization.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim_start().to_owned(),
        Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
            STANDARD.decode(encoded.trim()).ok().and_then(|pair| String::from_utf8(pair).ok()).unwrap_or_default()
        }
        _ => authorization.to_owned(),
    }
}
