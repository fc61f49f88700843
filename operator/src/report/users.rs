//! Builds the status of a `ConclaveUser`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{ConditionState, Readiness};
use crate::{
    access::UserState,
    resource::{ConclaveUser, UserStatus},
};

/// `secret` names the Secret that the operator created for the user.
#[must_use]
pub fn user(user: &ConclaveUser, standing: &UserState, secret: Option<String>, now: &Time) -> UserStatus {
    let cluster = &user.spec.cluster;
    let condition = match (standing, &secret) {
        (UserState::Known, Some(secret)) => {
            ConditionState::new(true, "Known", format!("the permissions apply to the certificate in Secret {secret}"))
        }
        (UserState::Known, None) => ConditionState::new(
            true,
            "Known",
            "the permissions apply to any certificate with this common name; the operator has not issued one",
        ),
        (UserState::Unchecked, _) => ConditionState::new(
            false,
            "Unchecked",
            format!("permissions are not enforced until `auth` of {cluster} is Enabled"),
        ),
        (UserState::NoCluster, _) => {
            ConditionState::new(false, "NoCluster", format!("there is no ConclaveCluster {cluster} in this namespace"))
        }
        (UserState::Suspended, _) => {
            ConditionState::new(false, "Suspended", format!("{cluster} is paused or hibernated"))
        }
        (UserState::Rejected(words), _) => ConditionState::new(false, "Refused", words.clone()),
    };
    let old = user.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let state = match standing {
        UserState::Known => Readiness::Ready,
        UserState::Suspended => Readiness::Suspended,
        _ => Readiness::Reconciling,
    };
    let conditions = state.conditions(&condition.reason, &condition.message, old, user.metadata.generation, now);
    UserStatus { secret, conditions, observed_generation: user.metadata.generation }
}
