//! Tells the administrator why tokens are refused, without letting clients fill the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use conclave_node::metrics::{Kind, Text};
use conclave_storage::sync::lock;

use super::token;

/// Each cause is logged once for each of this many subjects in a [`PERIOD`], so one client does not hide the others.
const MAX_SUBJECTS: usize = 8;
const PERIOD: Duration = Duration::from_secs(60);
const MAX_CLAIM_CHARS: usize = 200;

/// In the order of the checks. Each but `OtherKind` has a row in [`CAUSES`].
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

/// The refusals that are reported, each with its label in the metrics and its cause in the log.
const CAUSES: [(Refusal, &str, &str); 15] = [
    (Refusal::TooLarge, "too_large", "it is larger than 8 KiB"),
    (Refusal::Malformed, "malformed", "it is malformed"),
    (Refusal::UnknownIssuer, "unknown_issuer", "its issuer is not trusted, or that issuer's keys have not arrived yet"),
    (Refusal::UnknownKey, "unknown_key", "its key is not among the issuer's keys"),
    (Refusal::BadSignature, "bad_signature", "its signature or algorithm does not match the key"),
    (Refusal::OtherAudience, "other_audience", "it lacks this cluster's audience"),
    (Refusal::NoExpiry, "no_expiry", "it has no expiry"),
    (Refusal::Expired, "expired", "it has expired"),
    (Refusal::NotYetValid, "not_yet_valid", "it is not valid yet; check the clocks"),
    (Refusal::LivesTooLong, "lives_too_long", "it is valid for longer than max-lifetime"),
    (Refusal::NoSubject, "no_subject", "it has no subject"),
    (Refusal::NotBound, "not_bound", "its subject is not bound to a user"),
    (Refusal::SeveralUsers, "several_users", "its subject is bound to several users"),
    (Refusal::Root, "root", "its user has the role root"),
    (Refusal::OtherUser, "other_user", "its subject is bound to another user than the login names"),
];

#[derive(Default)]
pub(super) struct RefusalLog {
    periods: Mutex<BTreeMap<Refusal, Period>>,
    /// In the order of [`CAUSES`].
    counts: [AtomicU64; CAUSES.len()],
}

struct Period {
    began: Instant,
    subjects: BTreeSet<String>,
}

impl RefusalLog {
    pub(super) fn record(&self, refusal: Refusal, token: &[u8], client: Option<SocketAddr>) {
        let Some(index) = CAUSES.iter().position(|(listed, ..)| *listed == refusal) else { return };
        let (_, _, cause) = CAUSES[index];
        self.counts[index].fetch_add(1, Relaxed);

        let claims = token::parse(token).map(|(_, claims)| claims).unwrap_or_default();
        let subject = shorten(claims.sub.as_deref().unwrap_or_default());
        if self.is_due(refusal, &subject, Instant::now()) {
            let issuer = shorten(claims.iss.as_deref().unwrap_or_default());
            let audience = shorten(&claims.audiences().join(" "));
            let client = client.map(|address| address.to_string());
            tracing::warn!(target: "conclave", cause, issuer, subject, audience, client, "refused a token");
        }
    }

    pub(super) fn write_metrics(&self, text: &mut Text) {
        let help =
            "Checks that refused an issuer's token, by cause. A request is usually checked twice before it fails.";
        text.family("conclave_oidc_refusals_total", Kind::Counter, help);
        for ((_, label, _), count) in CAUSES.iter().zip(&self.counts) {
            text.sample(&[("cause", label)], count.load(Relaxed));
        }
    }

    pub(super) fn is_due(&self, refusal: Refusal, subject: &str, now: Instant) -> bool {
        let mut periods = lock(&self.periods);
        periods.retain(|_, period| now.saturating_duration_since(period.began) < PERIOD);
        let period = periods.entry(refusal).or_insert_with(|| Period { began: now, subjects: BTreeSet::new() });
        period.subjects.len() < MAX_SUBJECTS && period.subjects.insert(subject.to_owned())
    }
}

fn shorten(claim: &str) -> String {
    claim.chars().filter(|character| !character.is_control()).take(MAX_CLAIM_CHARS).collect()
}
