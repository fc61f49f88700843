//! Gives the verifier the keys that [`Names`] admits, and reports the state of each source.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};

use conclave_api::{Issuer, Oidc};
use conclave_node::metrics::{Kind, Text};
use conclave_storage::sync::lock;

use super::{
    Source,
    names::{Claim, Conflict, Names},
};

/// The sources of a member, and the verifier that uses their keys.
#[derive(Default)]
pub struct TrustedIssuers {
    oidc: Arc<Oidc>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    names: Names,
    /// In the order of the configuration.
    sources: Vec<SourceState>,
}

struct SourceState {
    label: String,
    /// In Unix seconds, or 0 before the first successful refresh of this process.
    refreshed_at: u64,
    has_answered: bool,
    is_failing: bool,
    decision: Decision,
}

/// What became of one source's keys.
#[derive(Default)]
struct Decision {
    trusted_keys: usize,
    /// By the name of the issuer.
    ignored_keys: BTreeMap<String, usize>,
    /// Each with the name of the issuer.
    conflicts: BTreeSet<(String, Conflict)>,
}

impl TrustedIssuers {
    pub(super) fn new(sources: &[Source]) -> Self {
        let names = Names::new(sources);
        let unread = |(number, source): (usize, &Source)| SourceState {
            label: source.label(),
            refreshed_at: 0,
            has_answered: names.has_answered(number),
            is_failing: false,
            decision: Decision::default(),
        };
        let sources = sources.iter().enumerate().map(unread).collect();
        Self { oidc: Arc::default(), state: Mutex::new(State { names, sources }) }
    }

    pub(crate) fn verifier(&self) -> Arc<Oidc> {
        Arc::clone(&self.oidc)
    }

    /// From now on, a new issuer cannot contest a name that is in use.
    pub(super) fn finish_start(&self) {
        lock(&self.state).names.is_running = true;
    }

    /// Replaces the claims of the source with this number, and decides again for all sources.
    pub(super) fn set(&self, number: usize, claims: Vec<Claim>) {
        let State { names, sources } = &mut *lock(&self.state);
        names.set(number, claims);
        sources[number].has_answered = true;

        let mut trusted = Vec::new();
        for (number, state) in sources.iter_mut().enumerate() {
            let decision = decide(names, number, &mut trusted);
            for (issuer, conflict) in decision.conflicts.difference(&state.decision.conflicts) {
                log_conflict(conflict, issuer, &state.label);
            }
            state.decision = decision;
        }
        self.oidc.set_issuers(trusted);
    }

    pub(super) fn record_refresh(&self, number: usize, has_succeeded: bool) {
        let state = &mut lock(&self.state).sources[number];
        state.is_failing = !has_succeeded;
        if has_succeeded {
            state.refreshed_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        }
    }

    pub(crate) fn write_metrics(&self, text: &mut Text) {
        let sources = &lock(&self.state).sources;
        if sources.is_empty() {
            return;
        }
        // A flag that is given twice must not repeat a series.
        let by_label: BTreeMap<_, _> = sources.iter().map(|state| (state.label.as_str(), state)).collect();

        let mut gauge = |name: &str, help: &str, value: fn(&SourceState) -> u64| {
            text.family(name, Kind::Gauge, help);
            for (label, state) in &by_label {
                text.sample(&[("source", label)], value(state));
            }
        };
        gauge("conclave_oidc_keys", "Trusted keys of a source of token keys.", |state| {
            state.decision.trusted_keys as u64
        });
        gauge(
            "conclave_oidc_last_refresh_timestamp_seconds",
            "When a source of token keys was last read successfully, in Unix seconds. 0 if not since the member started.",
            |state| state.refreshed_at,
        );
        gauge(
            "conclave_oidc_refresh_failing",
            "1 if the last refresh of a source of token keys failed, or its first keys have not arrived, otherwise 0.",
            |state| u64::from(state.is_failing || !state.has_answered),
        );

        let help = "Token keys that are ignored because another source has, or may have, the same issuer name.";
        text.family("conclave_oidc_ignored_keys", Kind::Gauge, help);
        for (label, state) in &by_label {
            for (issuer, count) in &state.decision.ignored_keys {
                text.sample(&[("source", label), ("issuer", issuer)], *count);
            }
        }
        self.oidc.write_metrics(text);
    }
}

/// Adds the issuers of one source to `trusted`, with only the keys that their names admit.
fn decide(names: &Names, source: usize, trusted: &mut Vec<Issuer>) -> Decision {
    let key_count = |issuer: &Option<Issuer>| issuer.as_ref().map_or(0, Issuer::key_count);
    let mut decision = Decision::default();
    for (_, claim) in names.claims().filter(|(number, claim)| *number == source && claim.issuer.is_some()) {
        let (admitted, conflict) = names.admit(source, claim);
        let ignored_keys = key_count(&claim.issuer) - key_count(&admitted);

        decision.trusted_keys += key_count(&admitted);
        *decision.ignored_keys.entry(claim.name.clone()).or_default() += ignored_keys;
        decision.conflicts.extend(conflict.filter(|_| ignored_keys > 0).map(|conflict| (claim.name.clone(), conflict)));
        trusted.extend(admitted);
    }
    decision
}

fn log_conflict(conflict: &Conflict, issuer: &str, source: &str) {
    match conflict {
        Conflict::NameShared(other) => tracing::warn!(
            issuer,
            source,
            other,
            "ignoring token keys that another source with the same issuer name lacks; if they are two issuers, give the \
             newer one its own name with name=NAME"
        ),
        // This is no warning, because sources answer in any order. One that fails logs its own warning.
        Conflict::NameUndecided(other) => {
            tracing::info!(issuer, source, other, "ignoring token keys until another source has answered");
        }
    }
}
