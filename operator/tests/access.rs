//! Tests reconciliation of users and roles against a map that stands in for the cluster.

use conclave_operator::{
    access::{Change, DesiredAccess, Found, changes},
    resource::{Access, Auth, ConclaveUser},
};
use serde_json::{Value, json};

fn user(name: &str, permissions: &Value) -> ConclaveUser {
    let spec = json!({ "cluster": "orders", "permissions": permissions });
    let user = ConclaveUser::new(name, serde_json::from_value(spec).unwrap());
    user.validate_cel().unwrap_or_else(|error| panic!("{permissions}: {error:?}"));
    user
}

/// Applies a change as a cluster would, rejecting invalid ones.
fn apply(found: &mut Found, change: Change) {
    match change {
        Change::AddRole(role) => assert!(found.roles.insert(role, Default::default()).is_none()),
        Change::DeleteRole(role) => {
            found.roles.remove(&role).unwrap();
            found.users.values_mut().for_each(|roles| roles.retain(|other| *other != role));
        }
        Change::Permit { role, range, access } => drop(found.roles.get_mut(&role).unwrap().insert(range, access)),
        Change::Forbid { role, range } => drop(found.roles.get_mut(&role).unwrap().remove(&range).unwrap()),
        Change::AddUser(user) => assert!(found.users.insert(user, Default::default()).is_none()),
        Change::DeleteUser(user) => drop(found.users.remove(&user).unwrap()),
        Change::GrantRole { user, role } => {
            assert!(role == "root" || found.roles.contains_key(&role));
            assert!(found.users.get_mut(&user).unwrap().insert(role));
        }
        Change::Check(checked) => {
            assert!(!checked || found.users["root"].contains("root"), "etcd refuses that");
            found.checked = checked;
        }
    }
}

/// Reconciles with an operator that restarts after every call.
fn settle(found: &mut Found, wanted: &DesiredAccess) -> usize {
    for calls in 0.. {
        match changes(wanted, found).into_iter().next() {
            Some(change) => apply(found, change),
            None => return calls,
        }
    }
    unreachable!()
}

#[test]
fn users_are_created_updated_and_removed() {
    let mut found = Found::default();
    found.users.insert("by-hand".to_owned(), ["readers".to_owned()].into());
    let untouched = found.clone();
    let billing = user(
        "billing",
        &json!([{ "access": "ReadWrite", "prefix": "/billing/" }, { "access": "Read", "key": "/rate" }]),
    );
    let audit = user("audit", &json!([{ "access": "Read", "prefix": "" }]));
    assert_eq!(settle(&mut found, &DesiredAccess::by(Auth::Enabled, &[billing, audit.clone()])), 14);
    assert!(found.checked);
    let permissions = &found.roles["conclave.dev/billing"];
    assert_eq!(permissions[&(b"/billing/".to_vec(), b"/billing0".to_vec())], Access::ReadWrite);
    assert_eq!(permissions[&(b"/rate".to_vec(), Vec::new())], Access::Read);
    assert_eq!(found.roles["conclave.dev/audit"][&(vec![0], vec![0])], Access::Read);
    assert!(found.users["members"].contains("root") && found.users["billing"].contains("conclave.dev/billing"));

    // Reduce one user's permissions and delete the other.
    let billing = user("billing", &json!([{ "access": "Read", "prefix": "/billing/" }]));
    assert_eq!(settle(&mut found, &DesiredAccess::by(Auth::Enabled, &[billing])), 4);
    assert_eq!(found.roles["conclave.dev/billing"].len(), 1);
    assert!(!found.users.contains_key("audit") && !found.roles.contains_key("conclave.dev/audit"));

    // In unmanaged mode, the authentication setting is left unchanged.
    assert_eq!(settle(&mut found, &DesiredAccess::by(Auth::Unmanaged, &[])), 2);
    assert!(found.checked);
    assert_eq!(settle(&mut found, &DesiredAccess::by(Auth::Disabled, &[])), 1);
    found.users.retain(|name, _| name != "root" && name != "members");
    assert_eq!(found, untouched);
}

#[test]
fn permissions_for_the_same_keys_add_up() {
    let both = user("both", &json!([{ "access": "Read", "key": "a" }, { "access": "Write", "key": "a" }]));
    let wanted = DesiredAccess::by(Auth::Unmanaged, &[both]);
    assert_eq!(wanted.users["both"].values().collect::<Vec<_>>(), [&Access::ReadWrite]);
}

#[test]
fn invalid_users_are_rejected() {
    let rejected = |name: &str, permissions: Value| {
        let spec = json!({ "cluster": "orders", "permissions": permissions });
        ConclaveUser::new(name, serde_json::from_value(spec).unwrap()).validate_cel().unwrap_err().to_string()
    };
    assert!(rejected("root", json!([])).contains("reserved"));
    assert!(rejected("a", json!([{ "access": "Read" }])).contains("exactly one of `key`"));
    assert!(rejected("a", json!([{ "access": "Read", "key": "a", "prefix": "a" }])).contains("exactly one of `key`"));
    let mut moved = user("a", &json!([]));
    moved.spec.cluster = "books".to_owned();
    assert!(moved.validate_cel_update(&user("a", &json!([]))).unwrap_err().to_string().contains("immutable"));
}
