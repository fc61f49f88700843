//! The part of a cluster's spec that a rollout applies to one Pod at a time.
//!
//! Once all voters are ready with these settings, the operator copies them to `status.workingTemplate`. If the spec
//! then changes, a member that the rollout has not reached yet is recreated from that copy. So an eviction cannot
//! spread a broken change to more members.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::{
    ClientCertificates, ClusterSpec, ConclaveCluster, Console, Discovery, Image, PodSpecPart, SecretKey, ServerSpec,
    ZooKeeper,
};

/// The settings of a member's Pod. They must include every input of [`template`](crate::manifest::template).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodTemplate {
    version: String,
    image: Image,
    server: ServerSpec,
    pod: PodSpecPart,
    discovery: Discovery,
    zookeeper: ZooKeeper,
    #[serde(skip_serializing_if = "Option::is_none")]
    console: Option<Console>,
    client_certificates: ClientCertificates,
    #[serde(skip_serializing_if = "Option::is_none")]
    trust_bundle: Option<SecretKey>,
    ip_families: Vec<String>,
}

impl PodTemplate {
    #[must_use]
    pub fn of(spec: &ClusterSpec) -> Self {
        let ClusterSpec { version, image, server, pod, discovery, zookeeper, console, tls, service, .. } = spec.clone();
        let client_certificates = tls.client_certificates;
        Self {
            version,
            image,
            server,
            pod,
            discovery,
            zookeeper,
            console,
            client_certificates,
            trust_bundle: tls.trust_bundle,
            ip_families: service.ip_families,
        }
    }

    /// The API server has validated these values in the spec. Their full schema would double the size of the CRD.
    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
    }
}

impl ConclaveCluster {
    /// Returns the cluster with the last Pod settings that worked, if the status has them.
    #[must_use]
    pub fn with_working_template(&self) -> Option<Self> {
        let PodTemplate {
            version,
            image,
            server,
            pod,
            discovery,
            zookeeper,
            console,
            client_certificates,
            trust_bundle,
            ip_families,
        } = self.status.as_ref()?.working_template.clone()?;
        let mut cluster = self.clone();
        cluster.spec = ClusterSpec { version, image, server, pod, discovery, zookeeper, console, ..cluster.spec };
        cluster.spec.tls.client_certificates = client_certificates;
        cluster.spec.tls.trust_bundle = trust_bundle;
        cluster.spec.service.ip_families = ip_families;
        Some(cluster)
    }

    /// Returns the oldest version that a Pod can be created with: that of the spec, or of the last settings that worked.
    #[must_use]
    pub fn oldest_version(&self) -> &str {
        let working = self.status.as_ref().and_then(|status| status.working_template.as_ref());
        match working {
            Some(working) if is_before(&working.version, &self.spec.version) => &working.version,
            _ => &self.spec.version,
        }
    }

    /// Returns whether a Pod can be created with a version before this one.
    #[must_use]
    pub fn may_run_version_before(&self, version: &str) -> bool {
        is_before(self.oldest_version(), version)
    }
}

/// Compares versions by their numbers, so that 0.9.0 comes before 0.10.0.
fn is_before(version: &str, other: &str) -> bool {
    let numbers = |version: &str| version.split('.').map(|number| number.parse().unwrap_or(0)).collect::<Vec<u32>>();
    numbers(version) < numbers(other)
}
