//! Builds the `CertificatesReady` condition.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::{Said, condition};
use crate::{
    certificates::Standing,
    resource::{ConclaveCluster, time},
};

/// `standing` is the certificate status, or the error that blocks progress.
#[must_use]
pub fn certificates(cluster: &ConclaveCluster, standing: &Result<Standing, String>, now: &Time) -> Condition {
    let said = match standing {
        Ok(Standing::Valid { until_s }) => {
            let until = time(*until_s).map_or_else(|| "no expiry".to_owned(), |Time(time)| format!("until {time}"));
            Said::new(true, "Valid", until)
        }
        Ok(Standing::Rotating(what)) => Said::new(true, "Rotating", format!("rotating the CA; waiting for {what}")),
        Err(why) => Said::new(false, "Unusable", why.clone()),
    };
    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    condition("CertificatesReady", said, old, cluster.metadata.generation, now)
}
