//! Builds the status of a `ConclaveUser`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Readiness, Said};
use crate::{
    access::Standing,
    resource::{ConclaveUser, UserStatus},
};

/// `secret` names the Secret that the operator created for the user.
#[must_use]
pub fn user(user: &ConclaveUser, standing: &Standing, secret: Option<String>, now: &Time) -> UserStatus {
    let cluster = &user.spec.cluster;
    let said = match (standing, &secret) {
        (Standing::Known, Some(secret)) => {
            Said::new(true, "Known", format!("the permissions apply to the certificate in Secret {secret}"))
        }
        (Standing::Known, None) => Said::new(
            true,
            "Known",
            "the permissions apply to any certificate with this common name; the operator has not issued one",
        ),
        (Standing::Unchecked, _) => {
            Said::new(false, "Unchecked", format!("permissions are not enforced until `auth` of {cluster} is Enabled"))
        }
        (Standing::NoCluster, _) => {
            Said::new(false, "NoCluster", format!("there is no ConclaveCluster {cluster} in this namespace"))
        }
        (Standing::Suspended, _) => Said::new(false, "Suspended", format!("{cluster} is paused or hibernated")),
        (Standing::Refused(words), _) => Said::new(false, "Refused", words.clone()),
    };
    let old = user.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let state = match standing {
        Standing::Known => Readiness::Ready,
        Standing::Suspended => Readiness::Suspended,
        _ => Readiness::Reconciling,
    };
    let conditions = state.conditions(&said.reason, &said.message, old, user.metadata.generation, now);
    UserStatus { secret, conditions, observed_generation: user.metadata.generation }
}
