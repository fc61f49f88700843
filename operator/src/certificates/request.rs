//! Handles requests for CA rotation, which are `ConclaveOperation`s with the task `rotateAuthority`.
//!
//! When a requested rotation starts, the CA Secret records the operation's UID. The functions here receive it as `last`.
//! The Secret also holds the former CA until the rotation ends.

use kube::ResourceExt;

use super::stored::StoredCas;
use crate::{
    manifest::Names,
    observe::Objects,
    resource::{ConclaveOperation, OperationStatus, Phase, RotateAuthority, Task, TlsMode},
};

/// The clients' grace period in a rotation without an open request, such as that of an expiring CA.
const DEFAULT_GRACE_S: u64 = 24 * 60 * 60;

/// Returns the unfinished requests with their UIDs.
fn unfinished(
    operations: &[ConclaveOperation],
) -> impl Iterator<Item = (String, &ConclaveOperation, &RotateAuthority)> {
    operations.iter().filter_map(|operation| {
        let Task::RotateAuthority(requested) = &operation.spec.task else { return None };
        let is_finished = operation.status.as_ref().is_some_and(|status| status.phase.is_finished());
        if is_finished {
            return None;
        }
        Some((operation.uid()?, operation, requested))
    })
}

/// Returns the UID of the oldest unfinished request. Returns `None` until `last` is marked as finished: the next
/// rotation overwrites its UID in the Secret, after which it would seem never to have run.
pub(super) fn next(operations: &[ConclaveOperation], last: Option<&str>) -> Option<String> {
    if unfinished(operations).any(|(uid, ..)| Some(uid.as_str()) == last) {
        return None;
    }
    unfinished(operations).min_by_key(|(_, operation, _)| operation.creation_timestamp()).map(|(uid, ..)| uid)
}

/// Returns how long clients have to load certificates from the new CA.
pub(super) fn client_grace_s(operations: &[ConclaveOperation], last: Option<&str>) -> u64 {
    let request = unfinished(operations).find(|(uid, ..)| Some(uid.as_str()) == last);
    request.map_or(DEFAULT_GRACE_S, |(.., request)| request.client_seconds.unsigned_abs().into())
}

/// Returns the status of a CA rotation request.
#[must_use]
pub fn progress_of(operation: &ConclaveOperation, objects: &Objects, now_s: u64) -> OperationStatus {
    let reported = |phase, message: &str| OperationStatus::at(now_s, phase, message.to_owned());
    if objects.cluster.spec.tls.mode != TlsMode::Auto {
        return reported(Phase::Rejected, "the operator manages a CA only when `tls.mode` is Auto");
    }
    let secret = objects.secret(&Names::of(&objects.cluster).ca_secret());
    let cas = secret.and_then(|secret| StoredCas::read(secret).ok()).filter(|cas| cas.request == operation.uid());
    match cas {
        None => reported(Phase::Pending, "waiting for an earlier rotation to finish"),
        Some(StoredCas { former: Some(_), .. }) => {
            reported(Phase::Running, "see the cluster's CertificatesReady condition for progress")
        }
        Some(_) => {
            reported(Phase::Succeeded, "all certificates come from the new CA, and the old CA is no longer trusted")
        }
    }
}
