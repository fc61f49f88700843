//! Decides which *copies* applications get in their namespaces: the CA bundle for a user's ServiceAccounts, and the
//! user's Secret. Performs no I/O.
//!
//! # Invariants
//!
//! - Another namespace gets a copy only while its annotation names the cluster. So the right to create a `ConclaveUser`
//!   gives no right to write elsewhere.
//! - A Secret is delivered only with authentication, because any certificate could otherwise do everything.
//! - Only the cluster's own copies are changed or deleted. An owner reference cannot cross namespaces, so labels name
//!   the source.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::{
    api::core::v1::{ConfigMap, Namespace, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    ResourceExt,
    api::{ApiResource, DynamicObject},
};
use serde_json::{Value, json};

use crate::{
    manifest::{CERTIFICATE, CLUSTER, KEY, Names, TRUSTED, cluster_of},
    observe::Objects,
    resource::{Auth, ConclaveCluster, declared_users},
};

/// Annotation of a namespace: the clusters that may deliver to it, as `NAMESPACE/NAME`, separated by commas.
const ACCEPT_FROM: &str = "conclave.dev/accept-from";
/// Labels of a copy. With [`CLUSTER`], a cluster of the same name in the receiving namespace would claim it.
pub(crate) const SOURCE_CLUSTER: &str = "conclave.dev/source-cluster";
const SOURCE_NAMESPACE: &str = "conclave.dev/source-namespace";
/// Annotation: the copy's own `NAMESPACE/NAME`. It tells the copy from a duplicate that somebody made with its labels.
const DELIVERED_AS: &str = "conclave.dev/delivered-as";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    ConfigMap,
    Secret,
}

impl Kind {
    pub(crate) fn resource(self) -> ApiResource {
        match self {
            Self::ConfigMap => ApiResource::erase::<ConfigMap>(&()),
            Self::Secret => ApiResource::erase::<Secret>(&()),
        }
    }
}

/// Identifies a copy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Destination {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl std::fmt::Display for Destination {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:?} {}/{}", self.kind, self.namespace, self.name)
    }
}

pub(crate) type Copies = BTreeMap<Destination, DynamicObject>;

pub(crate) enum Write {
    Create(DynamicObject),
    Renew(DynamicObject),
    Withdraw(DynamicObject),
}

#[derive(Default)]
pub(crate) struct DeliveryPlan {
    pub(crate) writes: Vec<(Destination, Write)>,
    /// What to change before a requested copy can be written.
    pub(crate) refusals: BTreeMap<Destination, String>,
}

/// Returns the namespace and name of the cluster that delivered an object, if one did.
pub(crate) fn source_of(meta: &ObjectMeta) -> Option<(&str, &str)> {
    let location = format!("{}/{}", meta.namespace.as_ref()?, meta.name.as_ref()?);
    if *meta.annotations.as_ref()?.get(DELIVERED_AS)? != location {
        return None;
    }
    let labels = meta.labels.as_ref()?;
    Some((labels.get(SOURCE_NAMESPACE)?, labels.get(SOURCE_CLUSTER)?))
}

/// Returns the copies that the users ask for, each with the names of those users.
pub(crate) fn requests(objects: &Objects) -> BTreeMap<Destination, BTreeSet<String>> {
    let names = Names::of(&objects.cluster);
    let home = objects.cluster.namespace().unwrap_or_default();
    let mut requests = BTreeMap::<_, BTreeSet<_>>::new();
    for (user_name, user) in declared_users(&objects.users) {
        let mut request = |kind, namespace: &String, name| {
            let destination = Destination { kind, namespace: namespace.clone(), name };
            requests.entry(destination).or_default().insert(user_name.clone());
        };
        for account in &user.spec.service_accounts {
            request(Kind::ConfigMap, account.namespace.as_ref().unwrap_or(&home), names.ca_config_map());
        }
        // The cluster's own namespace has the original.
        for namespace in user.spec.secret_namespaces.iter().filter(|namespace| **namespace != home) {
            request(Kind::Secret, namespace, names.user_secret(&user_name));
        }
    }
    requests
}

/// Checks that the namespace called `name` has agreed to the cluster's copies. A missing one has not.
pub(crate) fn check_consent(cluster: &ConclaveCluster, name: &str, found: Option<&Namespace>) -> Result<(), String> {
    let source = format!("{}/{}", cluster.namespace().unwrap_or_default(), cluster.name_any());
    match found.and_then(|namespace| namespace.annotations().get(ACCEPT_FROM)) {
        Some(accepted) if accepted.split(',').any(|entry| entry.trim() == source) => Ok(()),
        Some(_) => Err(format!("add {source} to the comma-separated annotation {ACCEPT_FROM} of namespace {name}")),
        None => Err(format!("the namespace must agree: `kubectl annotate namespace {name} {ACCEPT_FROM}={source}`")),
    }
}

/// `existing` holds the cluster's copies. `may_write_to` is asked about every namespace but the cluster's own.
pub(crate) fn plan(
    objects: &Objects,
    mut existing: Copies,
    may_write_to: impl Fn(&str) -> Result<(), String>,
) -> DeliveryPlan {
    let cluster = &objects.cluster;
    let mut plan = DeliveryPlan::default();
    for destination in requests(objects).into_keys() {
        let permission = if destination.kind == Kind::Secret && cluster.spec.auth != Auth::Enabled {
            Err(format!("set `auth: Enabled` on {}, or the certificate could do everything", cluster.name_any()))
        } else if cluster.metadata.namespace.as_ref() == Some(&destination.namespace) {
            Ok(())
        } else {
            may_write_to(&destination.namespace)
        };
        if let Err(refusal) = permission {
            plan.refusals.insert(destination, refusal);
            continue;
        }

        // A permitted copy stays while its original is unavailable, because applications still depend on it.
        match (existing.remove(&destination), data(objects, &destination)) {
            (_, Err(refusal)) => _ = plan.refusals.insert(destination, refusal),
            (Some(copy), Ok(data)) if copy.data["data"] == data => {}
            (Some(mut copy), Ok(data)) => {
                copy.data["data"] = data;
                plan.writes.push((destination, Write::Renew(copy)));
            }
            (None, Ok(data)) => {
                let copy = new_copy(cluster, &destination, &data);
                plan.writes.push((destination, Write::Create(copy)));
            }
        }
    }

    plan.writes.extend(existing.into_iter().map(|(destination, copy)| (destination, Write::Withdraw(copy))));
    plan
}

/// Returns the `data` of a copy, or why it is unavailable.
fn data(objects: &Objects, destination: &Destination) -> Result<Value, String> {
    let cluster = &objects.cluster;
    let name = match destination.kind {
        Kind::ConfigMap => Names::of(cluster).client_secret(),
        Kind::Secret => destination.name.clone(),
    };
    // `passwordSecret` can bring any cluster's Secret into `objects`. Its private key must not leave the namespace.
    let may_be_copied = |secret: &&Secret| {
        destination.kind == Kind::ConfigMap || cluster_of(&secret.metadata) == cluster.metadata.name.as_deref()
    };
    let missing = |name: &str, key: &str| {
        format!("there is no Secret {name} with {key} and the label {CLUSTER}={}", cluster.name_any())
    };
    let original = objects.secret(&name).filter(may_be_copied).and_then(|secret| secret.data.as_ref());
    let file = |key: &str| original.and_then(|files| files.get(key)).ok_or_else(|| missing(&name, key));

    let trust = Names::of(cluster).trust_source(name.clone());
    let trusted = objects.secret(&trust.name).and_then(|secret| secret.data.as_ref()?.get(&trust.key));
    let trusted = trusted.ok_or_else(|| missing(&trust.name, &trust.key));

    let is_auth_on = cluster.status.as_ref().is_some_and(|status| status.auth_enabled == Some(true));
    match destination.kind {
        Kind::ConfigMap => Ok(json!({ TRUSTED: String::from_utf8_lossy(&trusted?.0) })),
        Kind::Secret if !is_auth_on => Err("authentication is not on yet".to_owned()),
        Kind::Secret => Ok(json!({ TRUSTED: trusted?, CERTIFICATE: file(CERTIFICATE)?, KEY: file(KEY)? })),
    }
}

fn new_copy(
    cluster: &ConclaveCluster,
    Destination { kind, namespace, name }: &Destination,
    data: &Value,
) -> DynamicObject {
    let fields = match kind {
        Kind::ConfigMap => json!({ "data": data }),
        Kind::Secret => json!({ "data": data, "type": "kubernetes.io/tls" }),
    };
    let mut copy = DynamicObject::new(name, &kind.resource()).within(namespace).data(fields);
    copy.labels_mut().insert(SOURCE_CLUSTER.to_owned(), cluster.name_any());
    copy.labels_mut().insert(SOURCE_NAMESPACE.to_owned(), cluster.namespace().unwrap_or_default());
    copy.annotations_mut().insert(DELIVERED_AS.to_owned(), format!("{namespace}/{name}"));
    copy
}
