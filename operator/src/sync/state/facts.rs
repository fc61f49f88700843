//! What a Service's manifest says that matters mainly for its reports.

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use crate::{
    manifest::APPLIED,
    sync::problem::{Problem, Reason},
};

const DOMAIN: &str = "conclave.dev/";
const DIRECTIONS: [&str; 2] = ["import", "export"];
/// The annotations that refine an import or export, each with the directions that read it.
const OPTIONS: [(&str, &[&str]); 5] = [
    ("port", &DIRECTIONS),
    ("import-tag", &["import"]),
    ("import-ports", &["import"]),
    ("export-address", &["export"]),
    ("export-metadata", &["export"]),
];

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::sync) struct Facts {
    /// The first annotation or label that is meant for the sync, but has no effect.
    pub(super) ignored: Option<Problem>,
    /// `IPv4`, `IPv6` or both. Exports prefer the first.
    pub(in crate::sync) families: Vec<String>,
}

impl Facts {
    pub(in crate::sync) fn of(service: &Service) -> Self {
        Self {
            ignored: mistyped(service).or_else(|| mislabelled(service)).or_else(|| unused(service)),
            families: service.spec.as_ref().and_then(|spec| spec.ip_families.clone()).unwrap_or_default(),
        }
    }
}

fn known_keys() -> impl Iterator<Item = String> {
    DIRECTIONS.into_iter().chain(OPTIONS.map(|(option, _)| option)).map(|name| format!("{DOMAIN}{name}"))
}

fn mistyped(service: &Service) -> Option<Problem> {
    // The operator puts `APPLIED` on the Services of a cluster.
    service.annotations().keys().filter(|key| *key != APPLIED).find_map(|key| {
        let lowercase = key.to_ascii_lowercase();
        let (domain, name) = lowercase.split_once('/').unwrap_or((&lowercase, ""));
        let has_similar_domain =
            domain.split('.').next().is_some_and(|word| strsim::osa_distance(word, "conclave") < 2);
        if !has_similar_domain || known_keys().any(|known| known == *key) {
            return None;
        }

        // Another project may own a similar domain, so the rest of such a key must be similar too.
        let nearest = known_keys().min_by_key(|known| strsim::osa_distance(known, &lowercase))?;
        let is_ours = lowercase.starts_with(DOMAIN)
            || strsim::osa_distance(&nearest, &lowercase) <= 2
            || nearest.strip_prefix(DOMAIN) == Some(name);
        is_ours.then(|| {
            let note = format!("the sync does not know the annotation {key:?}; the most similar one is {nearest}");
            Problem::new(Reason::IgnoredAnnotation, note)
        })
    })
}

fn mislabelled(service: &Service) -> Option<Problem> {
    let key =
        known_keys().find(|key| service.labels().contains_key(key) && !service.annotations().contains_key(key))?;
    Some(Problem::new(Reason::IgnoredAnnotation, format!("{key} must be an annotation, not a label")))
}

/// Such an option is no failure, because it also remains when somebody ends an import or export on purpose.
fn unused(service: &Service) -> Option<Problem> {
    let has = |name: &str| service.annotations().contains_key(&format!("{DOMAIN}{name}"));
    let (option, readers) =
        OPTIONS.into_iter().find(|(option, readers)| has(option) && !readers.iter().copied().any(has))?;
    let readers: Vec<_> = readers.iter().map(|reader| format!("{DOMAIN}{reader}")).collect();
    let note = format!("{DOMAIN}{option} has no effect without {}", readers.join(" or "));
    Some(Problem::new(Reason::IgnoredAnnotation, note).failing_if(false))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_annotations_that_are_meant_for_the_sync_are_reported() {
        let is_reported = |key: &str| {
            let service = json!({"metadata": {"annotations": {key: "web"}}});
            Facts::of(&serde_json::from_value(service).expect("the Service is valid")).ignored.is_some()
        };
        let wrong_names = ["conclave.dev/imports", "conclave.dev/Import", "conclave.dev/tags", "conclave.dev/port"];
        let wrong_domains = ["conclave.io/export", "conclave/import", "conclave.dev.import", "concalve.dev/import"];
        for key in wrong_names.into_iter().chain(wrong_domains) {
            assert!(is_reported(key), "{key}");
        }
        for key in ["conclave.dev/import", APPLIED, "prometheus.io/port", "conclave.example.com/owner", "import"] {
            assert!(!is_reported(key), "{key}");
        }
    }
}
