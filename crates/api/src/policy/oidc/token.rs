//! Checks a token's issuer, signature, audience and times.

use conclave_wire::Binding;
use serde::Deserialize;

use super::{
    issuer::{Issuer, Standing},
    refusal::Refusal,
};
use crate::policy::jwt::parts::Parts;

/// A Pod's token has about 1 KiB.
pub(super) const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// A JWT begins with `{"` in base64.
pub(super) const JWT_PREFIX: &[u8] = b"eyJ";
/// How far the clocks of an issuer and a member may differ.
const CLOCK_SKEW_S: f64 = 60.0;

/// The claims of RFC 7519, section 4.1. Times are in Unix seconds.
#[derive(Default, Deserialize)]
pub(super) struct Claims {
    pub(super) iss: Option<String>,
    pub(super) sub: Option<String>,
    aud: Option<Audience>,
    exp: Option<f64>,
    nbf: Option<f64>,
    iat: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

/// What a valid token proves.
pub(super) struct Verified {
    /// Stands for the issuer's name and the subject ([`Binding::role_prefix`]).
    pub(super) role_prefix: String,
    pub(super) accepted_until: f64,
    pub(super) issuer: Standing,
}

/// Removes the scheme `Bearer`, in any case, from the value of a header.
pub(crate) fn without_scheme(credential: &[u8]) -> &[u8] {
    const SCHEME: &[u8] = b"Bearer ";
    match credential.split_at_checked(SCHEME.len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(SCHEME) => token,
        _ => credential,
    }
}

/// Whether a credential claims to be an issuer's token. This verifies nothing.
#[must_use]
pub(crate) fn names_issuer(credential: &[u8]) -> bool {
    parse(without_scheme(credential).trim_ascii()).is_ok_and(|(_, claims)| claims.iss.is_some())
}

pub(super) fn parse(token: &[u8]) -> Result<(Parts<'_>, Claims), Refusal> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(Refusal::TooLarge);
    }
    let unreadable = if token.starts_with(JWT_PREFIX) { Refusal::Malformed } else { Refusal::OtherKind };
    let parts = Parts::split(token).ok_or(unreadable)?;
    let claims = parts.claims().ok_or(unreadable)?;
    Ok((parts, claims))
}

/// Several `issuers` may have the same URL, for example while the audience changes. One of them must accept the token.
pub(super) fn verify<'a>(
    token: &[u8],
    issuers: impl Iterator<Item = &'a Issuer>,
    now: f64,
) -> Result<Verified, Refusal> {
    let (parts, claims) = parse(token)?;
    let url = claims.iss.as_ref().ok_or(Refusal::OtherKind)?;

    let mut furthest = Refusal::UnknownIssuer;
    for issuer in issuers.filter(|issuer| issuer.url == *url) {
        match issuer.check_signature(&parts).and_then(|()| claims.check(issuer, now)) {
            Ok(verified) => return Ok(verified),
            Err(refusal) => furthest = furthest.max(refusal),
        }
    }
    Err(furthest)
}

impl Claims {
    pub(super) fn audiences(&self) -> &[String] {
        match &self.aud {
            None => &[],
            Some(Audience::One(audience)) => std::slice::from_ref(audience),
            Some(Audience::Several(audiences)) => audiences,
        }
    }

    /// Whether `issuer` would accept these claims with a valid signature.
    pub(super) fn suit(&self, issuer: &Issuer, now: f64) -> bool {
        self.iss.as_ref() == Some(&issuer.url) && self.check(issuer, now).is_ok()
    }

    fn check(&self, issuer: &Issuer, now: f64) -> Result<Verified, Refusal> {
        if !self.audiences().contains(&issuer.audience) {
            return Err(Refusal::OtherAudience);
        }

        let expiry = self.exp.ok_or(Refusal::NoExpiry)?;
        let accepted_until = expiry + CLOCK_SKEW_S;
        if now >= accepted_until {
            return Err(Refusal::Expired);
        }
        if [self.nbf, self.iat].into_iter().flatten().any(|start| start > now + CLOCK_SKEW_S) {
            return Err(Refusal::NotYetValid);
        }
        let issued = self.iat.or(self.nbf).unwrap_or(now);
        if expiry - issued > issuer.max_lifetime.as_secs_f64() + CLOCK_SKEW_S {
            return Err(Refusal::LivesTooLong);
        }

        let subject = self.sub.as_ref().filter(|subject| !subject.is_empty()).ok_or(Refusal::NoSubject)?;
        let role_prefix = Binding::role_prefix(&issuer.name, subject);
        Ok(Verified { role_prefix, accepted_until, issuer: issuer.standing.clone() })
    }
}
