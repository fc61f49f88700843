//! Security contexts that satisfy the `restricted` Pod Security Standard and OpenShift's `restricted-v2` policy.

use k8s_openapi::api::core::v1::{Capabilities, Pod, PodSecurityContext, PodSpec, SeccompProfile, SecurityContext};

use super::pod::CERTIFICATES;
use crate::resource::ConclaveCluster;

/// The unprivileged user and group of the image.
const DEFAULT_ID: i64 = 65_532;

pub(super) fn pod_context(cluster: &ConclaveCluster) -> PodSecurityContext {
    let id = Some(DEFAULT_ID);
    let default =
        PodSecurityContext { run_as_user: id, run_as_group: id, fs_group: id, ..PodSecurityContext::default() };
    let mut context = cluster.spec.pod.security_context.clone().unwrap_or(default);
    context.run_as_non_root.get_or_insert(true);
    context.fs_group_change_policy.get_or_insert_with(|| "OnRootMismatch".to_owned());
    context
        .seccomp_profile
        .get_or_insert_with(|| SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None });
    context
}

pub(super) fn restricted() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
        ..SecurityContext::default()
    }
}

/// Leaves the user and group IDs to the platform, unless the cluster sets its own security context.
pub fn omit_default_ids(cluster: &ConclaveCluster, pod: &mut Pod) {
    if cluster.spec.pod.security_context.is_some() {
        return;
    }
    let Some(spec) = pod.spec.as_mut() else { return };
    let context = spec.security_context.get_or_insert_default();
    (context.run_as_user, context.run_as_group, context.fs_group) = (None, None, None);
    share_secrets(spec);
}

/// Makes the certificate files readable by every user in the container, if the Pod has no `fsGroup`. The files then
/// belong to root and its group, and the unprivileged server could not read them otherwise.
pub(super) fn share_secrets(spec: &mut PodSpec) {
    if spec.security_context.as_ref().is_some_and(|context| context.fs_group.is_some()) {
        return;
    }
    for volume in spec.volumes.iter_mut().flatten().filter(|volume| volume.name == CERTIFICATES) {
        volume.secret.iter_mut().for_each(|files| files.default_mode = Some(0o444));
        volume.projected.iter_mut().for_each(|files| files.default_mode = Some(0o444));
    }
}
