//! Builds the status of a `ConclaveUser`, and the parts of a cluster's status that concern authentication.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::{ConditionState, Problem, Readiness, condition};
use crate::{
    access::UserState,
    manifest::audience,
    resource::{Auth, ClusterStatus, ConclaveCluster, ConclaveUser, UserStatus},
};

/// The most user names in one message.
const MAX_NAMES: usize = 20;

/// Records whether authentication is on, and why. Returns a problem if the spec that turned it on was rolled back.
pub fn record_auth(status: &mut ClusterStatus, cluster: &ConclaveCluster, is_enabled: bool) -> Option<Problem> {
    let by_operator = status.auth_enabled_by_operator.unwrap_or(cluster.spec.auth == Auth::Enabled);
    status.auth_enabled = Some(is_enabled);
    status.auth_enabled_by_operator = is_enabled.then_some(by_operator);

    let message = "authentication is still on although `auth` is no longer Enabled, and deleted users keep their \
                   access: set `auth` to Disabled to admit every client, or to Enabled to admit only declared users";
    (is_enabled && by_operator && cluster.spec.auth == Auth::Unmanaged).then(|| Problem {
        reason: "AuthStillEnabled".to_owned(),
        message: message.to_owned(),
        needs_user: true,
    })
}

/// Builds the cluster's condition for restored users that no resource declares, if there are any.
#[must_use]
pub fn undeclared_users(cluster: &ConclaveCluster, users: &[String], now: &Time) -> Option<Condition> {
    if users.is_empty() {
        return None;
    }

    let names = users[..users.len().min(MAX_NAMES)].join(", ");
    let message =
        format!("restored users keep their access, but have no ConclaveUser ({} in all): {names}", users.len());
    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    Some(condition(
        "UndeclaredUsers",
        ConditionState::new(true, "Restored", message),
        old,
        cluster.metadata.generation,
        now,
    ))
}

/// `secret` names the Secret that the operator created for the user.
#[must_use]
pub fn user(user: &ConclaveUser, user_state: &UserState, secret: Option<String>, now: &Time) -> UserStatus {
    let cluster = &user.spec.cluster;
    let condition = match (user_state, &secret) {
        (UserState::Known, Some(secret)) => {
            ConditionState::new(true, "Known", format!("the permissions apply to the certificate in Secret {secret}"))
        }
        (UserState::Known, None) => ConditionState::new(
            true,
            "Known",
            "the permissions apply to any certificate with this common name; the operator has not issued one",
        ),
        (UserState::Noted(note), _) => ConditionState::new(true, "Known", format!("the permissions apply, but {note}")),
        (UserState::Unchecked, _) => ConditionState::new(
            false,
            "Unchecked",
            format!("permissions are not enforced until `auth` of {cluster} is Enabled"),
        ),
        (UserState::Withheld, _) => ConditionState::new(
            false,
            "Unchecked",
            format!(
                "no certificate is issued, because authentication is off and it could read and write all keys: set \
                 `auth` of {cluster} to Enabled, or to Disabled to give every user full access"
            ),
        ),
        (UserState::NoCluster, _) => {
            ConditionState::new(false, "NoCluster", format!("there is no ConclaveCluster {cluster} in this namespace"))
        }
        (UserState::Suspended, _) => {
            ConditionState::new(false, "Suspended", format!("{cluster} is paused or hibernated"))
        }
        (UserState::Incomplete { reason, message }, _) => ConditionState::new(false, *reason, message.clone()),
        (UserState::Rejected(reason), _) => ConditionState::new(false, "Refused", reason.clone()),
    };

    let old = user.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let state = match user_state {
        UserState::Known | UserState::Noted(_) => Readiness::Ready,
        UserState::Suspended => Readiness::Suspended,
        _ => Readiness::Reconciling,
    };
    let conditions = state.conditions(&condition.reason, &condition.message, old, user.metadata.generation, now);
    let namespace = user.metadata.namespace.as_deref().unwrap_or_default();
    let audience = (!user.spec.service_accounts.is_empty()).then(|| audience(cluster, namespace));
    UserStatus { secret, audience, conditions, observed_generation: user.metadata.generation }
}
