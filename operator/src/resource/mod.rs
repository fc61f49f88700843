//! The custom resources of the `conclave.dev` group.
//!
//! The API server validates them by schema and CEL rules, so mistakes are rejected without the operator and never reach
//! a running cluster. `tests/resources.rs` tests each rule.
//!
//! # Invariants
//!
//! - The status is the operator's only persistent state ([`Status`](crate::plan::Status)). `progress` and
//!   `workingTemplate` store it in a format that later versions can read.

#![allow(unreachable_pub, reason = "KubeSchema copies each struct, with its visibility, into a function")]

mod backup;
mod bootstrap;
mod cluster;
mod front_ends;
mod operation;
mod place;
mod progress;
mod restore;
mod schedule;
mod secret;
mod template;
mod time;
mod user;

pub use backup::{BackupPhase, BackupPod, BackupSpec, BackupStatus, ConclaveBackup, Keep};
pub use bootstrap::{Bootstrap, Restore};
pub use cluster::{
    Auth, ClientCertificates, ClusterSpec, ClusterStatus, ConclaveCluster, DiskSpec, Image, PodSpecPart, PullPolicy,
    Repair, Retention, ServerSpec, Service, ServiceType, Strategy, Tls, TlsMode, TlsSecrets, Update,
};
pub use front_ends::{Console, Discovery, ZooKeeper};
pub use operation::{
    Compact, ConclaveOperation, MoveLeader, OperationSpec, OperationStatus, Phase, RecoverQuorum, Replace, Restart,
    RotateAuthority, Task,
};
pub use place::Place;
pub use progress::{Progress, Unreadable};
pub(crate) use progress::{read_id, read_uid, read_version, write_id, write_uid};
pub use restore::{APPROVED, PreparedRestore, RestoreTask, RestoredBackup};
pub use schedule::{ConclaveBackupSchedule, Continuous, Restorable, ScheduleSpec, ScheduleStatus};
pub use secret::SecretKey;
pub use template::PodTemplate;
pub use time::{seconds, time};
pub(crate) use user::SUBJECT_PREFIX;
pub use user::{
    Access, ConclaveUser, PendingPassword, Permission, ServiceAccount, UserSpec, UserStatus, declared_users,
};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSON, JSONSchemaProps, JSONSchemaPropsOrArray, ValidationRule,
};
use kube::CustomResourceExt;
use serde_json::json;

/// The `observedGeneration` of a resource that no operator has processed yet.
pub const UNOBSERVED: i64 = -1;

/// Returns the CRDs that the operator requires.
#[must_use]
pub fn definitions() -> Vec<CustomResourceDefinition> {
    let mut definitions = vec![
        ConclaveCluster::crd(),
        ConclaveOperation::crd(),
        ConclaveBackup::crd(),
        ConclaveBackupSchedule::crd(),
        ConclaveUser::crd(),
    ];
    for definition in &mut definitions {
        let versions = definition.spec.versions.iter_mut();
        for schema in versions.filter_map(|version| version.schema.as_mut()?.open_api_v3_schema.as_mut()) {
            normalize(schema);
            set_default_status(schema);
            if definition.spec.names.kind == "ConclaveCluster" {
                schema.x_kubernetes_validations.get_or_insert_default().extend([service_name_rule(), exposure_rule()]);
                limit_env_name_length(schema);
            }
        }
    }
    definitions
}

/// Removes from a schema, recursively, the details that other tools mishandle.
fn normalize(schema: &mut JSONSchemaProps) {
    // A description from Kubernetes ends a line with `rw-rw----`, which simple tools take for a YAML document separator.
    schema.description = schema.description.take().map(|text| text.replace("---\n", "---.\n"));
    // The API server warns about unknown formats, such as `uint32`. `minimum` already excludes negative numbers.
    schema.format = schema.format.take().filter(|format| !format.starts_with("uint"));
    schema.properties.iter_mut().flat_map(|properties| properties.values_mut()).for_each(normalize);
    if let Some(JSONSchemaPropsOrArray::Schema(items)) = &mut schema.items {
        normalize(items);
    }
}

/// The API server accepts a rule on the names in `pod.env` only if it can bound the rule's cost.
fn limit_env_name_length(schema: &mut JSONSchemaProps) {
    let env =
        ["spec", "pod", "env"].into_iter().try_fold(schema, |parent, field| parent.properties.as_mut()?.get_mut(field));
    if let Some(JSONSchemaPropsOrArray::Schema(variable)) = env.and_then(|env| env.items.as_mut())
        && let Some(name) = variable.properties.as_mut().and_then(|fields| fields.get_mut("name"))
    {
        name.max_length = Some(1024);
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Without a default, kstatus (Helm, Flux) considers a resource healthy until the operator first writes its status.
fn set_default_status(schema: &mut JSONSchemaProps) {
    let Some(status) = schema.properties.as_mut().and_then(|properties| properties.get_mut("status")) else { return };
    let mut default = json!({ "observedGeneration": UNOBSERVED });
    if status.properties.as_ref().is_some_and(|properties| properties.contains_key("phase")) {
        default["phase"] = "Pending".into();
    }
    status.default = Some(JSON(default));
}

/// Refuses to let callers from outside reach a cluster without TLS, which cannot have authentication either. An existing
/// exposure stays valid, so that such a cluster can still be changed and repaired.
fn exposure_rule() -> ValidationRule {
    let has_type = |spec: &str, kind: &str| {
        format!("has({spec}.service) && has({spec}.service.type) && {spec}.service.type == '{kind}'")
    };
    let has_open_balancer = |spec: &str| {
        let ranges = format!("{spec}.service.loadBalancerSourceRanges");
        format!("{} && (!has({ranges}) || {ranges}.size() == 0)", has_type(spec, "LoadBalancer"))
    };

    let (new, old) = ("self.spec", "oldSelf.value().spec");
    let is_open = format!("{} || {}", has_open_balancer(new), has_type(new, "NodePort"));
    let was_as_open =
        format!("{} || {} && {}", has_open_balancer(old), has_type(old, "NodePort"), has_type(new, "NodePort"));
    let message = "without TLS, anyone who reaches this Service could read and write all keys; use TLS, the type \
                   ClusterIP, or a LoadBalancer with service.loadBalancerSourceRanges";
    ValidationRule {
        rule: format!("{new}.tls.mode != 'Disabled' || !({is_open}) || oldSelf.hasValue() && ({was_as_open})"),
        message: Some(message.to_owned()),
        optional_old_self: Some(true),
        ..ValidationRule::default()
    }
}

/// Requires that a cluster's name is valid for a Service. The rule applies on creation only, so that an existing
/// cluster with an invalid name can still get a status and be deleted.
fn service_name_rule() -> ValidationRule {
    ValidationRule {
        rule: "oldSelf.hasValue() || self.metadata.name.matches('^[a-z][-a-z0-9]*$')".to_owned(),
        message: Some("the name must start with a letter and contain no dots, because it names a Service".to_owned()),
        optional_old_self: Some(true),
        ..ValidationRule::default()
    }
}
