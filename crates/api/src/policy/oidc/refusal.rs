//! Tells the administrator why tokens are refused, without letting clients fill the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use conclave_storage::sync::lock;

use super::token;

/// Each cause is logged once for each of this many subjects in a [`PERIOD`], so one client does not hide the others.
const MAX_SUBJECTS: usize = 8;
const PERIOD: Duration = Duration::from_secs(60);
const MAX_CLAIM_CHARS: usize = 200;

/// In the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    TooLarge,
    /// No issuer's token at all, but perhaps a valid one of Consul's clients.
    OtherKind,
    Malformed,
    UnknownIssuer,
    UnknownKey,
    BadSignature,
    OtherAudience,
    NoExpiry,
    Expired,
    NotYetValid,
    LivesTooLong,
    NoSubject,
    NotBound,
    SeveralUsers,
    Root,
    OtherUser,
}

impl Refusal {
    fn cause(self) -> Option<&'static str> {
        Some(match self {
            Self::OtherKind => return None,
            Self::TooLarge => "it is larger than 8 KiB",
            Self::Malformed => "it is malformed",
            Self::UnknownIssuer => "its issuer is not trusted, or that issuer's keys have not arrived yet",
            Self::UnknownKey => "its key is not among the issuer's keys",
            Self::BadSignature => "its signature or algorithm does not match the key",
            Self::OtherAudience => "it lacks this cluster's audience",
            Self::NoExpiry => "it has no expiry",
            Self::Expired => "it has expired",
            Self::NotYetValid => "it is not valid yet; check the clocks",
            Self::LivesTooLong => "it is valid for longer than max-lifetime",
            Self::NoSubject => "it has no subject",
            Self::NotBound => "its subject is not bound to a user",
            Self::SeveralUsers => "its subject is bound to several users",
            Self::Root => "its user has the role root",
            Self::OtherUser => "its subject is bound to another user than the login names",
        })
    }
}

#[derive(Default)]
pub(super) struct RefusalLog(Mutex<BTreeMap<Refusal, Period>>);

struct Period {
    began: Instant,
    subjects: BTreeSet<String>,
}

impl RefusalLog {
    pub(super) fn record(&self, refusal: Refusal, token: &[u8], client: Option<SocketAddr>) {
        let Some(cause) = refusal.cause() else { return };
        let claims = token::parse(token).map(|(_, claims)| claims).unwrap_or_default();
        let subject = shorten(claims.sub.as_deref().unwrap_or_default());
        if self.is_due(refusal, &subject, Instant::now()) {
            let issuer = shorten(claims.iss.as_deref().unwrap_or_default());
            let audience = shorten(&claims.audiences().join(" "));
            let client = client.map(|address| address.to_string());
            tracing::warn!(target: "conclave", cause, issuer, subject, audience, client, "refused a token");
        }
    }

    pub(super) fn is_due(&self, refusal: Refusal, subject: &str, now: Instant) -> bool {
        let mut periods = lock(&self.0);
        periods.retain(|_, period| now.saturating_duration_since(period.began) < PERIOD);
        let period = periods.entry(refusal).or_insert_with(|| Period { began: now, subjects: BTreeSet::new() });
        period.subjects.len() < MAX_SUBJECTS && period.subjects.insert(subject.to_owned())
    }
}

fn shorten(claim: &str) -> String {
    claim.chars().filter(|character| !character.is_control()).take(MAX_CLAIM_CHARS).collect()
}
