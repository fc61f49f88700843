//! Gives members the name and public keys of Kubernetes' token issuer.
//!
//! They travel in a file that members follow, so neither a new key nor a new user restarts a member. The file is in a
//! Secret only because every installation of the operator may write those.

use k8s_openapi::{
    ByteString,
    api::core::v1::{EnvVar, KeyToPath, Pod, PodSpec, Secret, SecretVolumeSource, Volume, VolumeMount},
};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::Names;
use crate::resource::{ClientCertificates, ConclaveCluster};

const VOLUME: &str = "conclave-issuer";
const DIRECTORY: &str = "/etc/conclave/oidc";
const FILE: &str = "issuers.json";

/// What the API server publishes about the tokens of ServiceAccounts.
#[derive(Clone, Debug)]
pub struct Issuer {
    pub url: String,
    /// JSON Web Keys.
    pub keys: Vec<Value>,
}

/// Returns what to change in the cluster's spec before its members accept tokens, or `None` if they do.
#[must_use]
pub fn setting_for_tokens(cluster: &ConclaveCluster) -> Option<&'static str> {
    let needs_certificates = cluster.spec.tls.client_certificates != ClientCertificates::Optional;
    needs_certificates.then_some("`auth: Enabled` and `tls.clientCertificates: Optional`")
}

/// Mounts the file. The setting that decides this is in the template hash, so the mount need not be.
pub(super) fn mount(cluster: &ConclaveCluster, spec: &mut PodSpec) {
    if setting_for_tokens(cluster).is_some() {
        return;
    }
    let Some(server) = spec.containers.first_mut() else { return };

    let value = Some(format!("{DIRECTORY}/{FILE}"));
    let variable = EnvVar { name: "CONCLAVE_OIDC_ISSUERS_FILE".to_owned(), value, value_from: None };
    server.env.get_or_insert_default().insert(0, variable);
    server.volume_mounts.get_or_insert_default().push(VolumeMount {
        name: VOLUME.to_owned(),
        mount_path: DIRECTORY.to_owned(),
        read_only: Some(true),
        ..VolumeMount::default()
    });

    let secret_name = Some(Names::of(cluster).issuer_secret());
    // If somebody else's Secret has this name, its files stay out of the Pod.
    let items = Some(vec![KeyToPath { key: FILE.to_owned(), path: FILE.to_owned(), mode: None }]);
    let secret = Some(SecretVolumeSource { secret_name, items, optional: Some(true), ..SecretVolumeSource::default() });
    spec.volumes.get_or_insert_default().push(Volume { name: VOLUME.to_owned(), secret, ..Volume::default() });
}

#[must_use]
pub fn mounts_issuers(pod: &Pod) -> bool {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| volume.name == VOLUME)
}

/// Returns the issuers that a Secret makes members trust, newest first.
#[must_use]
pub fn issuer_urls(secret: Option<&Secret>) -> Vec<String> {
    let file = secret.and_then(|secret| secret.data.as_ref()?.get(FILE));
    let content: Value = file.and_then(|file| serde_json::from_slice(&file.0).ok()).unwrap_or_default();
    let issuers = content["issuers"].as_array().into_iter().flatten();
    issuers.filter_map(|issuer| issuer["url"].as_str().map(str::to_owned)).collect()
}

/// Builds or updates the Secret.
///
/// When Kubernetes renames its issuer, running Pods still have tokens and sessions under the previous name. So that
/// name stays trusted, with the current keys.
///
/// Each entry states its name, so that it keeps its bindings if a flag in `extraArgs` has an issuer with the same URL.
#[must_use]
pub fn issuer_secret(cluster: &ConclaveCluster, existing: Option<&Secret>, issuer: &Issuer) -> Secret {
    let names = Names::of(cluster);
    let previous = issuer_urls(existing).into_iter().find(|url| *url != issuer.url);
    let urls = std::iter::once(&issuer.url).chain(&previous);
    let audience = audience(&cluster.name_any(), &cluster.namespace().unwrap_or_default());
    let entry = |url: &String| json!({ "url": url, "name": url, "audience": audience, "keys": issuer.keys });
    let issuers: Vec<_> = urls.map(entry).collect();
    let file = ByteString(json!({ "issuers": issuers }).to_string().into_bytes());

    let empty = || Secret { metadata: names.owned_meta(names.issuer_secret()), ..Secret::default() };
    Secret { data: Some([(FILE.to_owned(), file)].into()), ..existing.cloned().unwrap_or_else(empty) }
}

/// Returns the audience that a cluster requires of tokens: the host name of its Service.
#[must_use]
pub fn audience(cluster: &str, namespace: &str) -> String {
    format!("{cluster}.{namespace}.svc")
}
