//! Decides which keys of the sources a member trusts, and reports the state of each source.
//!
//! Bindings refer to an issuer by name, and unrelated issuers can have the same one, as Kubernetes clusters do. So a
//! name belongs to the first source that has it, in the order of the configuration. A later source of that name adds
//! its audience, but no key. Sharing some keys would prove nothing, because anyone can publish a copy of a public key.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};

use conclave_api::{Issuer, Oidc};
use conclave_node::metrics::{Kind, Text};
use conclave_storage::sync::lock;

use super::Source;

/// The sources of a member, and the verifier that uses their keys.
#[derive(Default)]
pub struct TrustedIssuers {
    oidc: Arc<Oidc>,
    /// In the order of precedence.
    sources: Mutex<Vec<SourceState>>,
}

struct SourceState {
    source: Source,
    /// `None` until the source, or its saved copy, has been read.
    issuers: Option<Vec<Issuer>>,
    /// In Unix seconds, or 0 before the first successful refresh of this process.
    refreshed_at: u64,
    is_failing: bool,
    decision: Decision,
}

/// What became of one source's keys.
#[derive(Default)]
struct Decision {
    trusted_keys: usize,
    /// By the name of the issuer.
    ignored_keys: BTreeMap<String, usize>,
    conflicts: BTreeSet<Conflict>,
}

/// Why keys of `issuer` are ignored. `earlier` is the label of the source that takes precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    NameTaken { issuer: String, earlier: String },
    NameUndecided { issuer: String, earlier: String },
}

impl TrustedIssuers {
    pub(super) fn new(sources: &[Source]) -> Self {
        let unread = |source: &Source| SourceState {
            source: source.clone(),
            // The issuers file is read before the member serves clients, and lists nothing until it first appears.
            issuers: matches!(source, Source::IssuersFile(_)).then(Vec::new),
            refreshed_at: 0,
            is_failing: false,
            decision: Decision::default(),
        };
        Self { oidc: Arc::default(), sources: Mutex::new(sources.iter().map(unread).collect()) }
    }

    pub(crate) fn verifier(&self) -> Arc<Oidc> {
        Arc::clone(&self.oidc)
    }

    /// Replaces the issuers of the source with this number, and decides again for all sources.
    pub(super) fn set(&self, number: usize, issuers: Vec<Issuer>) {
        let mut sources = lock(&self.sources);
        sources[number].issuers = Some(issuers);

        let mut trusted = Vec::new();
        for number in 0..sources.len() {
            let decision = decide(&sources[..=number], &mut trusted);
            let state = &mut sources[number];
            for conflict in decision.conflicts.difference(&state.decision.conflicts) {
                conflict.log(&state.source.label());
            }
            state.decision = decision;
        }
        self.oidc.set_issuers(trusted);
    }

    pub(super) fn record_refresh(&self, number: usize, has_succeeded: bool) {
        let mut sources = lock(&self.sources);
        let state = &mut sources[number];
        state.is_failing = !has_succeeded;
        if has_succeeded {
            state.refreshed_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        }
    }

    pub(crate) fn write_metrics(&self, text: &mut Text) {
        let sources = lock(&self.sources);
        if sources.is_empty() {
            return;
        }
        // A flag that is given twice must not repeat a series.
        let by_label: BTreeMap<_, _> = sources.iter().map(|state| (state.source.label(), state)).collect();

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
            |state| u64::from(state.is_failing || state.issuers.is_none()),
        );

        let help = "Token keys that are ignored because an earlier source has, or may have, the same issuer name.";
        text.family("conclave_oidc_ignored_keys", Kind::Gauge, help);
        for (label, state) in &by_label {
            for (issuer, count) in &state.decision.ignored_keys {
                text.sample(&[("source", label), ("issuer", issuer)], *count);
            }
        }
        self.oidc.write_metrics(text);
    }
}

/// Adds the issuers of the last of `sources` to `trusted`, with only the keys that their names admit.
fn decide(sources: &[SourceState], trusted: &mut Vec<Issuer>) -> Decision {
    let mut decision = Decision::default();
    let Some(own) = sources.last() else { return decision };

    for issuer in own.issuers.iter().flatten() {
        let (admitted, conflict) = admit(issuer, &own.source, sources);
        let trusted_keys = admitted.as_ref().map_or(0, Issuer::key_count);
        let ignored_keys = issuer.key_count() - trusted_keys;

        decision.trusted_keys += trusted_keys;
        *decision.ignored_keys.entry(issuer.name.clone()).or_default() += ignored_keys;
        decision.conflicts.extend(conflict.filter(|_| ignored_keys > 0));
        trusted.extend(admitted);
    }
    decision
}

/// Returns the trusted part of an issuer of `source`, and the reason for which keys may be missing from it.
fn admit(issuer: &Issuer, source: &Source, sources: &[SourceState]) -> (Option<Issuer>, Option<Conflict>) {
    for SourceState { source: earlier, issuers, .. } in sources {
        let first = issuers.iter().flatten().find(|first| first.name == issuer.name);
        let has_name = first.is_some() || earlier.configured_name() == Some(&issuer.name);
        let is_same_location = earlier.location().is_some() && earlier.location() == source.location();

        // Two flags that read one location have the same keys, although one may see a new key a moment earlier.
        if has_name && is_same_location {
            break;
        }
        if has_name {
            let shared = first.map(|first| {
                let mut shared = issuer.clone();
                shared.retain_keys_of(first);
                shared
            });
            let conflict = Conflict::NameTaken { issuer: issuer.name.clone(), earlier: earlier.label() };
            return (shared, Some(conflict));
        }

        // An API server that has never answered may turn out to have any name, except one that the administrator chose.
        let is_name_unknown = issuers.is_none() && earlier.configured_name().is_none();
        let has_chosen_name = matches!(source, Source::Flag { name: Some(_), .. });
        if is_name_unknown && !is_same_location && !has_chosen_name {
            return (None, Some(Conflict::NameUndecided { issuer: issuer.name.clone(), earlier: earlier.label() }));
        }
    }
    (Some(issuer.clone()), None)
}

impl Conflict {
    fn log(&self, source: &str) {
        match self {
            Self::NameTaken { issuer, earlier } => tracing::warn!(
                issuer,
                source,
                earlier,
                "ignoring token keys that an earlier source with the same issuer name lacks; if this is another \
                 issuer, give it its own name with name=NAME"
            ),
            // This is no warning, because sources answer in any order. One that fails logs its own warning.
            Self::NameUndecided { issuer, earlier } => tracing::info!(
                issuer,
                source,
                earlier,
                "ignoring token keys until an earlier source has named its issuer"
            ),
        }
    }
}
