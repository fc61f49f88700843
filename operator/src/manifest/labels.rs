//! The names and labels of a cluster's Kubernetes objects.
//!
//! Names derive from the name of the `ConclaveCluster`. A *serial* is the sequence number that names a member's Pod and
//! disk. For example, the member of `orders` with serial 2 has the Pod and volume claim `orders-2`.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};

use super::{CLIENT_PORT, PEER_PORT, front_ends::ZOOKEEPER, hash, secret::TRUSTED};
use crate::{
    plan::Serial,
    resource::{ConclaveCluster, SecretKey, TlsMode},
};

/// Label: the name of the owning `ConclaveCluster`.
pub const CLUSTER: &str = "conclave.dev/cluster";
/// Label: the member's serial number.
pub(super) const SERIAL: &str = "conclave.dev/serial";
/// Label on the Pods that the client Service and the disruption budget select.
pub(super) const SERVES: &str = "conclave.dev/serves";
/// Label on the Pods and claims of read replicas.
pub const READ_REPLICA: &str = "conclave.dev/read-replica";
/// Label that claims and the CA must not have: Argo CD prunes an object without an owner if this names an application.
pub(crate) const INSTANCE: &str = "app.kubernetes.io/instance";
/// Label whose value is [`OPERATOR`] on the objects that the operator has created.
pub(super) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
pub(super) const OPERATOR: &str = "conclave-operator";

/// The names of one cluster's objects.
#[derive(Clone, Copy, Debug)]
pub struct Names<'c>(pub(super) &'c ConclaveCluster);

impl<'c> Names<'c> {
    #[must_use]
    pub fn of(cluster: &'c ConclaveCluster) -> Self {
        Self(cluster)
    }

    /// Returns the name of a member, its Pod and its volume claim.
    #[must_use]
    pub fn member(self, serial: Serial) -> String {
        format!("{}-{}", self.0.name_any(), serial.0)
    }

    /// Parses a member name into its serial.
    #[must_use]
    pub fn member_called(self, name: &str) -> Option<Serial> {
        let serial = Serial(name.strip_prefix(&format!("{}-", self.0.name_any()))?.parse().ok()?);
        // Reject other spellings of the number, such as `01`.
        (self.member(serial) == name).then_some(serial)
    }

    /// Returns the name of the Service that gives members their host names.
    #[must_use]
    pub fn peers(self) -> String {
        format!("{}-peers", self.0.name_any())
    }

    /// Returns the name of the Service that selects the read replicas.
    #[must_use]
    pub fn read_service(self) -> String {
        format!("{}-read", self.0.name_any())
    }

    /// Returns the name of the Service for DNS queries.
    #[must_use]
    pub fn dns_service(self) -> String {
        format!("{}-dns", self.0.name_any())
    }

    pub(super) fn zookeeper_service(self, number: usize) -> String {
        format!("{}-zk{number}", self.0.name_any())
    }

    /// Returns the names of the Services in the ZooKeeper connect string: one for each voter, and at least three.
    ///
    /// The list never gets shorter than the connect string that the status has published. Clients may still use that
    /// string after the cluster has scaled down, and some fail if any of its hosts does not resolve.
    #[must_use]
    pub fn zookeeper_services(self) -> Vec<String> {
        let published = self.0.status.as_ref().and_then(|status| status.zookeeper_connect.as_ref());
        let published = published.map_or(0, |addresses| addresses.split(',').count());
        let needed = self.0.spec.replicas.unsigned_abs().max(3) as usize;
        let count = if self.0.spec.zookeeper.enabled { needed.max(published) } else { 0 };
        (0..count).map(|number| self.zookeeper_service(number)).collect()
    }

    /// Returns `None` if the ZooKeeper port is off.
    #[must_use]
    pub fn zookeeper_connect(self) -> Option<String> {
        let namespace = self.0.namespace().unwrap_or_default();
        let address = |service| format!("{service}.{namespace}.svc:{}", ZOOKEEPER.number);
        let addresses: Vec<_> = self.zookeeper_services().into_iter().map(address).collect();
        (!addresses.is_empty()).then(|| addresses.join(","))
    }

    /// Returns a member's host name. It omits the cluster domain, which can differ between Pods.
    fn host(self, serial: Serial) -> String {
        format!("{}.{}", self.member(serial), self.shared_member_host())
    }

    /// Returns the host name that all member certificates, and no others, contain.
    #[must_use]
    pub fn shared_member_host(self) -> String {
        format!("{}.{}.svc", self.peers(), self.0.namespace().unwrap_or_default())
    }

    /// Returns the name of the Secret with the operator-managed CA.
    #[must_use]
    pub fn ca_secret(self) -> String {
        format!("{}-authority", self.0.name_any())
    }

    /// Returns the name of the ConfigMap that gives applications the CA bundle.
    #[must_use]
    pub fn ca_config_map(self) -> String {
        format!("{}-ca", self.0.name_any())
    }

    /// Returns the name of the Secret with the public keys of Kubernetes' token issuer.
    #[must_use]
    pub fn issuer_secret(self) -> String {
        format!("{}-issuer", self.0.name_any())
    }

    /// Returns the name of the Secret with the member certificate.
    #[must_use]
    pub fn members_secret(self) -> String {
        let named = self.0.spec.tls.secrets.as_ref();
        named.map_or_else(|| format!("{}-members", self.0.name_any()), |named| named.members.clone())
    }

    /// Returns the name of the Secret with the shared client certificate.
    #[must_use]
    pub fn client_secret(self) -> String {
        let named = self.0.spec.tls.secrets.as_ref();
        named.map_or_else(|| format!("{}-client", self.0.name_any()), |named| named.client.clone())
    }

    /// Returns where the holder of the certificate in `secret` finds the CAs to trust.
    #[must_use]
    pub fn trust_source(self, secret: String) -> SecretKey {
        self.0.spec.tls.trust_bundle.clone().unwrap_or_else(|| SecretKey { name: secret, key: TRUSTED.to_owned() })
    }

    /// Returns the name of the Secret with a user's certificate. A user name that Kubernetes does not allow there is
    /// simplified, and a hash keeps it distinct.
    #[must_use]
    pub fn user_secret(self, user: &str) -> String {
        let is_plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
        let is_dns_label = |part: &str| {
            part.starts_with(is_plain)
                && part.ends_with(is_plain)
                && part.chars().all(|character| is_plain(character) || character == '-')
        };
        if user.split('.').all(is_dns_label) {
            return format!("{}-user-{user}", self.0.name_any());
        }
        // The suffix is the upper 32 bits of the hash.
        let simplified = user.to_lowercase().replace(|character| !is_plain(character), "-");
        format!("{}-user-{simplified}-{:08x}", self.0.name_any(), hash(&user.into()) >> 32)
    }

    pub(super) fn has_tls(self) -> bool {
        self.0.spec.tls.mode != TlsMode::Disabled
    }

    pub(super) fn scheme(self) -> &'static str {
        if self.has_tls() { "https" } else { "http" }
    }

    /// Returns a member's client URL.
    #[must_use]
    pub fn client_url(self, serial: Serial) -> String {
        format!("{}://{}:{CLIENT_PORT}", self.scheme(), self.host(serial))
    }

    /// Returns the client URL of the member at `address`.
    #[must_use]
    pub fn client_url_at(self, address: SocketAddr) -> String {
        format!("{}://{address}", self.scheme())
    }

    /// Returns a member's peer URL.
    #[must_use]
    pub fn peer_url(self, serial: Serial) -> String {
        format!("{}://{}:{PEER_PORT}", self.scheme(), self.host(serial))
    }

    /// Returns the member with this peer URL, if it belongs to this cluster.
    #[must_use]
    pub fn member_with_url(self, peer_url: &str) -> Option<Serial> {
        let member = peer_url.split_once("://")?.1.split('.').next()?;
        let serial = self.member_called(member)?;
        (self.peer_url(serial) == peer_url).then_some(serial)
    }

    /// Returns the labels on all member Pods and disks. They must never change.
    #[must_use]
    pub fn selector(self) -> BTreeMap<String, String> {
        BTreeMap::from([(CLUSTER.to_owned(), self.0.name_any())])
    }

    /// Formats the selector for the API server and `kubectl --selector`.
    #[must_use]
    pub fn label_query(self) -> String {
        let labels: Vec<_> = self.selector().iter().map(|(name, value)| format!("{name}={value}")).collect();
        labels.join(",")
    }

    /// Selects the Pods that have the label `role`: [`SERVES`] or [`READ_REPLICA`].
    pub(super) fn role_selector(self, role: &str) -> BTreeMap<String, String> {
        let mut labels = self.selector();
        labels.insert(role.to_owned(), "true".to_owned());
        labels
    }

    fn labels(self) -> BTreeMap<String, String> {
        let mut labels = self.selector();
        for (name, value) in [
            ("app.kubernetes.io/name", "conclave".to_owned()),
            (INSTANCE, self.0.name_any()),
            (MANAGED_BY, OPERATOR.to_owned()),
        ] {
            labels.insert(name.to_owned(), value);
        }
        labels
    }

    /// Returns metadata for an object that is deleted with the resource.
    pub(super) fn owned_meta(self, name: String) -> ObjectMeta {
        ObjectMeta { owner_references: owned_by(self.0), ..self.retained_meta(name) }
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
                .is_some_and(|actual| self.labels().iter().all(|(name, value)| actual.get(name) == Some(value))),
        }
    }

    /// Returns metadata for an object that outlives the resource.
    pub(super) fn retained_meta(self, name: String) -> ObjectMeta {
        let namespace = self.0.meta().namespace.clone();
        ObjectMeta { name: Some(name), namespace, labels: Some(self.labels()), ..ObjectMeta::default() }
    }
}

/// Returns owner references that make Kubernetes delete an object with `owner`.
pub(crate) fn owned_by<K: Resource<DynamicType = ()>>(owner: &K) -> Option<Vec<OwnerReference>> {
    let reference = owner.controller_owner_ref(&())?;
    Some(vec![OwnerReference { block_owner_deletion: None, ..reference }])
}

/// Returns the name of the object's `ConclaveCluster`, which is in the same namespace.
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

/// Returns the member that a Pod or disk belongs to.
#[must_use]
pub fn serial_of(meta: &ObjectMeta) -> Option<Serial> {
    Some(Serial(meta.labels.as_ref()?.get(SERIAL)?.parse().ok()?))
}
