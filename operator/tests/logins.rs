//! Tests the bindings of ServiceAccounts, the issuer's file, and the timing of password changes.
//! `tests/charts/test_operator.py` runs them with an API server.

use conclave_operator::{
    access::{DesiredAccess, ObservedAccess, PasswordChanges, Permissions, RESTORED_ROLE, plan_bindings},
    manifest::{self, Issuer, Start},
    plan::Serial,
    resource::{Auth, ConclaveUser},
};
use conclave_wire::Binding;
use serde_json::{Value, json};

use crate::{access::settle, observing::cluster};

const ISSUER: &str = "https://kubernetes.example";
const SUBJECT: &str = "system:serviceaccount:shop:web";

/// `users` pairs each user with the name of its ServiceAccount.
fn declared(users: &[(&str, &str)]) -> DesiredAccess {
    let resource = |(name, account): &(&str, &str)| {
        let spec = json!({ "cluster": "orders", "serviceAccounts": [{ "name": account }] });
        let mut user = ConclaveUser::new(name, serde_json::from_value(spec).unwrap());
        user.metadata.namespace = Some("shop".to_owned());
        user
    };
    let users: Vec<_> = users.iter().map(resource).collect();
    DesiredAccess { issuers: vec![ISSUER.to_owned()], ..DesiredAccess::declared(Auth::Enabled, &users) }
}

fn holders(current: &ObservedAccess, issuer: &str) -> Vec<String> {
    let holds = |user: &&String| current.users[*user].contains(&Binding::new(issuer, SUBJECT, user).role());
    current.users.keys().filter(holds).cloned().collect()
}

#[test]
fn a_service_account_stays_with_its_first_user() {
    let mut current = ObservedAccess::default();
    settle(&mut current, &declared(&[("shop", "web")]));
    let both = declared(&[("audit", "web"), ("shop", "web")]);
    settle(&mut current, &both);
    assert_eq!(holders(&current, ISSUER), ["shop"]);
    assert!(plan_bindings(&both, &current).conflicts["audit"].contains("logs in as shop"));

    settle(&mut current, &declared(&[("audit", "web"), ("shop", "other")]));
    assert_eq!(holders(&current, ISSUER), ["audit"]);

    settle(&mut current, &declared(&[]));
    assert_eq!(current.roles.keys().find_map(|role| Binding::from_role(role)), None);
}

#[test]
fn bindings_of_other_issuers_and_of_restored_users_stay() {
    let mut current = ObservedAccess::default();
    let desired = declared(&[("shop", "web")]);
    settle(&mut current, &desired);
    let by_hand = Binding::new("https://other.example", SUBJECT, "shop").role();
    current.roles.insert(by_hand.clone(), Permissions::new());
    current.users.get_mut("shop").unwrap().insert(by_hand);
    assert_eq!(settle(&mut current, &desired), 0);
    assert_eq!(settle(&mut current, &DesiredAccess { issuers: Vec::new(), ..desired }), 0, "the issuer is unknown");

    current.users.get_mut("shop").unwrap().insert(RESTORED_ROLE.to_owned());
    assert_eq!(settle(&mut current, &declared(&[])), 0);
}

#[test]
fn a_renamed_issuer_keeps_its_previous_name_but_no_withdrawn_key() {
    let mut cluster = cluster(&json!({ "version": "0.6.0" }));
    cluster.metadata.namespace = Some("shop".to_owned());
    let mut secret = None;
    for (url, key) in [("first", 1), ("second", 2), ("third", 3), ("third", 4)] {
        let issuer = Issuer { url: url.to_owned(), keys: vec![key.into()] };
        secret = Some(manifest::issuer_secret(&cluster, secret.as_ref(), &issuer));
    }

    let file: Value = serde_json::from_slice(&secret.unwrap().data.unwrap()["issuers.json"].0).unwrap();
    let entry = |url| json!({ "url": url, "name": url, "audience": "orders.shop.svc", "keys": [4] });
    assert_eq!(file, json!({ "issuers": [entry("third"), entry("second")] }));
}

#[test]
fn a_cluster_mounts_the_keys_or_names_the_setting_that_it_lacks() {
    for (version, certificates, setting) in [
        ("0.5.0", "Required", Some("tls.clientCertificates: Optional")),
        ("0.5.0", "Optional", None),
        ("0.10.0", "Optional", None),
    ] {
        let cluster = cluster(&json!({ "version": version, "tls": { "clientCertificates": certificates } }));
        let pod = manifest::pod(&cluster, Serial(0), &Start::Resume { cluster: None, member: None });
        assert_eq!(manifest::mounts_issuers(&pod), setting.is_none(), "{version}");
        assert!(setting.is_none_or(|setting| manifest::setting_for_tokens(&cluster).unwrap().contains(setting)));
    }
}

#[test]
fn a_restart_does_not_move_a_password_change_but_another_change_does() {
    let mut changes = PasswordChanges::default();
    assert!(!changes.schedule("web", "second", 1000));

    let mut restarted = PasswordChanges::from_status(&changes.to_status());
    assert!(!restarted.schedule("web", "second", 1149));
    assert!(restarted.schedule("web", "second", 1150));

    assert!(!changes.schedule("web", "third", 1140));
    assert!(!changes.schedule("web", "third", 1289));
    assert!(changes.schedule("web", "third", 1290));
}
