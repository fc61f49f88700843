//! Names and labels.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};

use super::{CLIENT_PORT, PEER_PORT};
use crate::{
    plan::Serial,
    resource::{ConclaveCluster, TlsMode},
};

/// Whose it is: the name of the `ConclaveCluster`.
pub const CLUSTER: &str = "conclave.dev/cluster";
/// Which member it is of.
const SERIAL: &str = "conclave.dev/serial";
/// On Pods that clients may reach when they are ready.
const SERVES: &str = "conclave.dev/serves";

/// What the objects of one cluster are called.
#[derive(Clone, Copy, Debug)]
pub struct Names<'c>(pub(super) &'c ConclaveCluster);

impl<'c> Names<'c> {
    #[must_use]
    pub fn of(cluster: &'c ConclaveCluster) -> Self {
        Self(cluster)
    }

    /// Of a member, its Pod and the claim of its disk.
    #[must_use]
    pub fn member(self, serial: Serial) -> String {
        format!("{}-{}", self.0.name_any(), serial.0)
    }

    /// Which member is called so.
    #[must_use]
    pub fn member_called(self, name: &str) -> Option<Serial> {
        let serial = Serial(name.strip_prefix(&format!("{}-", self.0.name_any()))?.parse().ok()?);
        (self.member(serial) == name).then_some(serial)
    }

    /// Of the service that gives members their host names.
    #[must_use]
    pub fn peers(self) -> String {
        format!("{}-peers", self.0.name_any())
    }

    /// Without the domain of the Kubernetes cluster, which not even all of its own Pods agree on.
    fn host(self, serial: Serial) -> String {
        format!("{}.{}", self.member(serial), self.all_members())
    }

    /// Which every certificate of a member has, and no other one.
    #[must_use]
    pub fn all_members(self) -> String {
        format!("{}.{}.svc", self.peers(), self.0.namespace().unwrap_or_default())
    }

    /// Of the secret with the authority that the operator made.
    #[must_use]
    pub fn authority(self) -> String {
        format!("{}-authority", self.0.name_any())
    }

    /// Of the secret that members show certificates out of.
    #[must_use]
    pub fn members_secret(self) -> String {
        let named = self.0.spec.tls.secrets.as_ref();
        named.map_or_else(|| format!("{}-members", self.0.name_any()), |named| named.members.clone())
    }

    /// Of the secret that clients show certificates out of.
    #[must_use]
    pub fn client_secret(self) -> String {
        let named = self.0.spec.tls.secrets.as_ref();
        named.map_or_else(|| format!("{}-client", self.0.name_any()), |named| named.client.clone())
    }

    /// Of the secret that one user shows its certificate out of.
    #[must_use]
    pub fn user_secret(self, user: &str) -> String {
        format!("{}-user-{user}", self.0.name_any())
    }

    pub(super) fn has_tls(self) -> bool {
        self.0.spec.tls.mode != TlsMode::Disabled
    }

    pub(super) fn scheme(self) -> &'static str {
        if self.has_tls() { "https" } else { "http" }
    }

    /// Where clients reach a member.
    #[must_use]
    pub fn client_url(self, serial: Serial) -> String {
        format!("{}://{}:{CLIENT_PORT}", self.scheme(), self.host(serial))
    }

    /// Where clients reach the member that is behind this address.
    #[must_use]
    pub fn client_url_at(self, address: SocketAddr) -> String {
        format!("{}://{address}", self.scheme())
    }

    /// Where the other members reach it.
    #[must_use]
    pub fn peer_url(self, serial: Serial) -> String {
        format!("{}://{}:{PEER_PORT}", self.scheme(), self.host(serial))
    }

    /// Which member is reached there, if it is one of this cluster's.
    #[must_use]
    pub fn who(self, peer_url: &str) -> Option<Serial> {
        let member = peer_url.split_once("://")?.1.split('.').next()?;
        let serial = self.member_called(member)?;
        (self.peer_url(serial) == peer_url).then_some(serial)
    }

    /// All Pods and disks have these. A selector of them is never changed.
    #[must_use]
    pub fn selector(self) -> BTreeMap<String, String> {
        BTreeMap::from([(CLUSTER.to_owned(), self.0.name_any())])
    }

    /// The same as the API server and `kubectl --selector` take it.
    #[must_use]
    pub fn query(self) -> String {
        let labels: Vec<_> = self.selector().iter().map(|(name, value)| format!("{name}={value}")).collect();
        labels.join(",")
    }

    pub(super) fn of_those_that_serve(self) -> BTreeMap<String, String> {
        let mut labels = self.selector();
        labels.insert(SERVES.to_owned(), "true".to_owned());
        labels
    }

    fn labels(self) -> BTreeMap<String, String> {
        let mut labels = self.selector();
        for (name, value) in [
            ("app.kubernetes.io/name", "conclave".to_owned()),
            ("app.kubernetes.io/instance", self.0.name_any()),
            ("app.kubernetes.io/managed-by", "conclave-operator".to_owned()),
        ] {
            labels.insert(name.to_owned(), value);
        }
        labels
    }

    /// Of an object that goes with the resource.
    pub(super) fn owned(self, name: String) -> ObjectMeta {
        ObjectMeta { owner_references: owned_by(self.0), ..self.kept(name) }
    }

    /// Whether the operator created this object for a cluster of this name. Restore tools drop owner references, so the labels
    /// decide when there is no controller.
    #[must_use]
    pub fn owns(self, meta: &ObjectMeta) -> bool {
        match meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true)) {
            Some(owner) => owner.kind == ConclaveCluster::kind(&()) && owner.name == self.0.name_any(),
            None => meta
                .labels
                .as_ref()
                .is_some_and(|has| self.labels().iter().all(|(name, value)| has.get(name) == Some(value))),
        }
    }

    /// Of an object that outlives the resource.
    pub(super) fn kept(self, name: String) -> ObjectMeta {
        let namespace = self.0.meta().namespace.clone();
        ObjectMeta { name: Some(name), namespace, labels: Some(self.labels()), ..ObjectMeta::default() }
    }
}

/// Of an object that Kubernetes deletes with this one.
pub(crate) fn owned_by<K: Resource<DynamicType = ()>>(owner: &K) -> Option<Vec<OwnerReference>> {
    let reference = owner.controller_owner_ref(&())?;
    Some(vec![OwnerReference { block_owner_deletion: None, ..reference }])
}

/// Whose it is: the name of a `ConclaveCluster` in the same namespace.
#[must_use]
pub fn cluster_of(meta: &ObjectMeta) -> Option<&str> {
    meta.labels.as_ref()?.get(CLUSTER).map(String::as_str)
}

/// A selector of exactly these labels.
pub(super) fn matching(labels: BTreeMap<String, String>) -> LabelSelector {
    LabelSelector { match_labels: Some(labels), match_expressions: None }
}

/// Adds the user's labels. They cannot replace the operator's, or use its prefix.
pub(super) fn add_labels(meta: &mut ObjectMeta, labels: &BTreeMap<String, String>) {
    for (name, value) in labels.iter().filter(|(name, _)| !name.starts_with("conclave.dev/")) {
        meta.labels.get_or_insert_default().entry(name.clone()).or_insert_with(|| value.clone());
    }
}

pub(super) fn set_serial(meta: &mut ObjectMeta, serial: Serial) {
    meta.labels.get_or_insert_default().insert(SERIAL.to_owned(), serial.0.to_string());
}

pub(super) fn set_serves(meta: &mut ObjectMeta) {
    meta.labels.get_or_insert_default().insert(SERVES.to_owned(), "true".to_owned());
}

/// Whose Pod or disk it is.
#[must_use]
pub fn serial_of(meta: &ObjectMeta) -> Option<Serial> {
    Some(Serial(meta.labels.as_ref()?.get(SERIAL)?.parse().ok()?))
}
