//! Builds the `CertificatesReady` condition.

use std::fmt::Display;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::{ConditionState, condition};
use crate::{
    certificates::CertificateState,
    resource::{ConclaveCluster, time},
};

/// `state` is the certificate status, or the error that blocks progress.
#[must_use]
pub fn certificates(
    cluster: &ConclaveCluster,
    state: &Result<CertificateState, impl Display>,
    now: &Time,
) -> Condition {
    let ready = match state {
        Ok(CertificateState::Valid { until_s }) => {
            let until = time(*until_s).map_or_else(|| "no expiry".to_owned(), |Time(time)| format!("until {time}"));
            ConditionState::new(true, "Valid", until)
        }
        Ok(CertificateState::Rotating(description)) => {
            ConditionState::new(true, "Rotating", format!("rotating the CA; waiting for {description}"))
        }
        Err(error) => ConditionState::new(false, "Unusable", error.to_string()),
    };
    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    condition("CertificatesReady", ready, old, cluster.metadata.generation, now)
}
