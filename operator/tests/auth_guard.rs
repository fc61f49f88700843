//! With `auth: Enabled`, no Pod serves clients without credentials before authentication is on.

use conclave_operator::{
    manifest::{self, Start, has_needless_auth_guard, pods_rely_on_auth},
    plan::Serial,
    resource::{Auth, ConclaveCluster},
};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::observing::cluster;

fn pod(cluster: &ConclaveCluster) -> Pod {
    manifest::pod(cluster, Serial(0), &Start::Resume { cluster: None, member: None })
}

#[test]
fn authentication_stays_on_until_guarded_pods_are_replaced() {
    let enabled = cluster(&json!({ "version": "0.6.0", "auth": "Enabled" }));
    let guarded = pod(&enabled);
    assert!(json!(guarded).to_string().contains("CONCLAVE_PRE_AUTH_USERS"));
    assert!(!has_needless_auth_guard(&enabled, &guarded));

    let mut disabled = enabled.clone();
    disabled.spec.auth = Auth::Disabled;
    assert_eq!(manifest::template(&disabled), manifest::template(&enabled), "enabling must restart no member");
    assert!(has_needless_auth_guard(&disabled, &guarded));
    assert!(pods_rely_on_auth(&disabled, &[guarded]));
    assert!(!pods_rely_on_auth(&disabled, &[pod(&disabled)]));
}
