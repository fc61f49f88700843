//! `ConclaveUser`: a user and its key permissions.

#![allow(clippy::duplicated_attributes, reason = "columns of a table may have the same type")]

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::SecretKey;

/// In the token of a ServiceAccount, the subject is this and `NAMESPACE:NAME`.
pub(crate) const SUBJECT_PREFIX: &str = "system:serviceaccount:";

/// A user of a cluster. The operator stores its client certificate in a Secret. Deleting this resource revokes its permissions.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "conclave.dev",
    version = "v1alpha1",
    kind = "ConclaveUser",
    doc = "A user of a cluster and its permissions.",
    category = "conclave",
    namespaced,
    derive = "PartialEq",
    status = "UserStatus",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Secret", type_ = "string", json_path = ".status.secret"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("!((has(self.spec.userName) ? self.spec.userName : self.metadata.name) in ['root', 'members'])")
        .message("the names root and members are reserved"),
    validation = Rule::new("has(self.spec.userName) || self.metadata.name.size() <= 63")
        .message("the name must have at most 63 characters, because it is used in a certificate")
)]
#[x_kube(
    validation = Rule::new("self.cluster == oldSelf.cluster")
        .message("`cluster` is immutable; create a new user")
        .field_path(".cluster"),
    validation = Rule::new("has(self.userName) == has(oldSelf.userName) && (!has(self.userName) || self.userName == oldSelf.userName)")
        .message("`userName` is immutable; create a new user")
        .field_path(".userName")
)]
#[serde(rename_all = "camelCase")]
pub struct UserSpec {
    /// Name of a `ConclaveCluster` in this namespace. Permissions are enforced when its `auth` is Enabled.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    /// Name of the user in the cluster, and common name of its certificate. Defaults to the name of this resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[!-~]+$"), length(max = 63))]
    pub user_name: Option<String>,
    /// Whether the user's certificate gives access to the ZooKeeper port. Defaults to true, unless `permissions` lists only `Read`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zookeeper: Option<bool>,
    /// Everything not listed is denied. Locks and elections need permission for their keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub permissions: Vec<Permission>,
    /// Password of the user. The Secret needs the label `conclave.dev/cluster`, with any value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<SecretKey>,
    /// ServiceAccounts whose tokens log in as this user. Their namespaces get the CA bundle in the ConfigMap `CLUSTER-ca`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub service_accounts: Vec<ServiceAccount>,
    /// Namespaces that get a copy of the user's Secret. Each must agree with the annotation `conclave.dev/accept-from`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"), length(max = 63)))]
    pub secret_namespaces: Vec<String>,
}

/// A ServiceAccount of this Kubernetes cluster.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServiceAccount {
    /// Name of the ServiceAccount.
    #[schemars(regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"), length(max = 253))]
    pub name: String,
    /// Defaults to the user's namespace. Another one gets the CA bundle only with the annotation `conclave.dev/accept-from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"), length(max = 63))]
    pub namespace: Option<String>,
}

/// A changed password that is not in effect yet.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingPassword {
    /// Name of the user in the cluster.
    pub user: String,
    /// When the new password replaces the old one.
    pub due_at: Time,
}

impl ConclaveUser {
    /// Returns the subjects in the tokens of the user's ServiceAccounts.
    pub fn subjects(&self) -> impl Iterator<Item = String> {
        let home = self.metadata.namespace.as_deref().unwrap_or_default();
        self.spec.service_accounts.iter().map(move |ServiceAccount { name, namespace }| {
            format!("{SUBJECT_PREFIX}{}:{name}", namespace.as_deref().unwrap_or(home))
        })
    }

    #[must_use]
    pub fn user_name(&self) -> String {
        self.spec.user_name.clone().unwrap_or_else(|| self.name_any())
    }

    /// Znodes are writable by default, so a read-only user needs an explicit grant.
    #[must_use]
    pub fn may_use_zookeeper(&self) -> bool {
        let permissions = &self.spec.permissions;
        let is_read_only =
            !permissions.is_empty() && permissions.iter().all(|permission| permission.access == Access::Read);
        self.spec.zookeeper.unwrap_or(!is_read_only)
    }
}

/// Maps each user name to the resource that applies: the oldest one that declares it and is not being deleted.
#[must_use]
pub fn declared_users(users: &[ConclaveUser]) -> BTreeMap<String, &ConclaveUser> {
    let mut oldest_first: Vec<_> = users.iter().filter(|user| user.metadata.deletion_timestamp.is_none()).collect();
    oldest_first.sort_by_key(|user| (user.creation_timestamp(), user.name_any()));

    let mut declared = BTreeMap::new();
    for user in oldest_first {
        declared.entry(user.user_name()).or_insert(user);
    }
    declared
}

/// Access to one key or to all keys with a prefix.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("has(self.key) != has(self.prefix)")
        .message("set exactly one of `key` and `prefix`; `prefix: \"\"` matches all keys")
)]
#[serde(rename_all = "camelCase")]
pub struct Permission {
    /// `Read` (get and watch), `Write` (put and delete) or `ReadWrite`.
    pub access: Access,
    /// A single key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,
    /// All keys with this prefix. The empty prefix matches every key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub prefix: Option<String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Get and watch.
    Read,
    /// Put and delete. Returning the previous value also needs read access.
    Write,
    ReadWrite,
}

/// Observed state of the user.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserStatus {
    /// Name of the Secret with the user's `tls.crt`, `tls.key` and `ca.crt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The audience that the tokens of the user's ServiceAccounts must have.
    // `None` is written too, so that a merge patch clears the old value.
    #[serde(default)]
    pub audience: Option<String>,
    /// `Ready` and `Reconciling`.
    // An empty list is written too, so that a merge patch clears the old one.
    #[serde(default)]
    #[x_kube(merge_strategy = kube::core::ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
    /// The generation that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}
