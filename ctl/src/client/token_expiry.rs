//! Predicts when members begin to refuse a signed token.
//!
//! A session outlives its token, but a new call does not. A command that holds a lock uses this to leave out the calls
//! that it can do without, and to clean up while it still can.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use serde::Deserialize;

use super::{Config, Credentials};

/// Members accept an issuer's token for this long after its expiry, in case their clocks differ.
const ISSUER_CLOCK_SKEW_S: f64 = 60.0;
/// Leaves time for a last call.
const MARGIN_S: f64 = 5.0;

#[derive(Deserialize)]
struct Claims {
    iss: Option<String>,
    exp: f64,
}

impl Config {
    /// Whether the login is a token that has expired or is about to. This turns false again when its file is renewed.
    pub(crate) fn is_token_expiring(&self) -> bool {
        let accepted_until = match &self.credentials {
            Some(Credentials::Token(token)) => accepted_until(token),
            Some(Credentials::TokenFile(file)) => accepted_until(&file.last_read()),
            Some(Credentials::Password { .. } | Credentials::PasswordFile(_)) | None => None,
        };
        let now = chrono::Utc::now().timestamp_millis() as f64 / 1_000.0;
        accepted_until.is_some_and(|end| end <= now + MARGIN_S)
    }
}

/// Returns a time in Unix seconds, or `None` unless `token` is a JWT with an expiry.
fn accepted_until(token: &str) -> Option<f64> {
    let payload = BASE64.decode(token.split('.').nth(1)?).ok()?;
    let Claims { iss, exp } = serde_json::from_slice(&payload).ok()?;
    Some(if iss.is_some() { exp + ISSUER_CLOCK_SKEW_S } else { exp })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_issuers_token_is_accepted_after_its_expiry() {
        let with_claims = |claims: &str| accepted_until(&format!("header.{}.signature", BASE64.encode(claims)));
        assert_eq!(with_claims(r#"{"iss":"https://ci.example.com","exp":1000}"#), Some(1060.0));
        assert_eq!(with_claims(r#"{"username":"app","exp":1000.5}"#), Some(1000.5));
        assert_eq!(with_claims(r#"{"username":"app"}"#), None);
        assert_eq!(accepted_until("sOmErAnDoMtExT.17"), None);
    }
}
