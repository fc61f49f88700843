//! With `auth: Enabled`, no Pod serves clients without credentials before authentication is on.

use conclave_operator::{
    manifest::{self, Start, has_needless_auth_guard, pods_rely_on_auth},
    plan::Serial,
    resource::{Auth, ConclaveCluster},
};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::observing::{cluster, stored};

fn pod(cluster: &ConclaveCluster) -> Pod {
    manifest::pod(cluster, Serial(0), &Start::Resume { cluster: None, member: None })
}

#[test]
fn authentication_stays_on_until_guarded_pods_are_replaced() {
    let enabled = cluster(&json!({ "version": "0.2.0", "auth": "Enabled" }));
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

#[test]
fn released_images_get_their_open_ports_once_authentication_is_on() {
    let plain = cluster(&json!({ "version": "0.1.0" }));
    let before = cluster(&json!({
        "version": "0.1.0", "auth": "Enabled", "tls": { "clientCertificates": "Optional" },
        "discovery": { "dns": true, "consul": true, "xds": true, "plaintext": true },
        "zookeeper": { "enabled": true, "plaintext": true },
    }));
    let after = stored(&before, &json!({ "status": { "authEnabled": true } }));
    let arguments = |cluster| pod(cluster).spec.unwrap().containers.remove(0).args.unwrap();

    assert_eq!(arguments(&before), arguments(&plain));
    assert_eq!(arguments(&after).len(), arguments(&plain).len() + 5);
    assert!(!has_needless_auth_guard(&before, &pod(&before)));
    assert!(has_needless_auth_guard(&after, &pod(&before)));
    assert!(!has_needless_auth_guard(&after, &pod(&after)));
}
