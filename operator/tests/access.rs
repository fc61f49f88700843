//! Tests reconciliation of users and roles against a map that stands in for the cluster.

use conclave_operator::{
    access::{Change, DesiredAccess, ObservedAccess, ZOOKEEPER_ROLE, changes, keep_restored_users, recreate_user},
    manifest::Names,
    resource::{Access, Auth, ConclaveUser, time},
};
use kube::core::cel::{validate_cel, validate_cel_update};
use serde_json::{Value, json};

use crate::observing::plain_cluster;

fn user(name: &str, permissions: &Value) -> ConclaveUser {
    let spec = json!({ "cluster": "orders", "permissions": permissions });
    let user = ConclaveUser::new(name, serde_json::from_value(spec).unwrap());
    validate_cel(&user).unwrap_or_else(|error| panic!("{permissions}: {error:?}"));
    user
}

/// Applies a change as a cluster would, rejecting invalid ones.
fn apply(current: &mut ObservedAccess, change: Change) {
    match change {
        Change::AddRole(role) => assert!(current.roles.insert(role, Default::default()).is_none()),
        Change::DeleteRole(role) => {
            current.roles.remove(&role).unwrap();
            current.users.values_mut().for_each(|roles| roles.retain(|other| *other != role));
        }
        Change::Permit { role, range, access } => drop(current.roles.get_mut(&role).unwrap().insert(range, access)),
        Change::Forbid { role, range } => drop(current.roles.get_mut(&role).unwrap().remove(&range).unwrap()),
        Change::AddUser(user) | Change::AddUserWithRandomPassword(user) => {
            assert!(current.users.insert(user, Default::default()).is_none())
        }
        Change::DeleteUser(user) => drop(current.users.remove(&user).unwrap()),
        Change::GrantRole { user, role } => {
            assert!(role == "root" || current.roles.contains_key(&role));
            assert!(current.users.get_mut(&user).unwrap().insert(role));
        }
        Change::RevokeRole { user, role } => assert!(current.users.get_mut(&user).unwrap().remove(&role)),
        Change::SetAuthEnabled(auth_enabled) => {
            assert!(!auth_enabled || current.users["root"].contains("root"), "etcd refuses that");
            current.auth_enabled = auth_enabled;
        }
    }
}

/// Reconciles with an operator that restarts after every call.
pub(crate) fn settle(current: &mut ObservedAccess, wanted: &DesiredAccess) -> usize {
    for calls in 0.. {
        match changes(wanted, current).into_iter().next() {
            Some(change) => apply(current, change),
            None => return calls,
        }
    }
    unreachable!()
}

#[test]
fn users_are_created_updated_and_removed() {
    let mut current = ObservedAccess::default();
    current.users.insert("by-hand".to_owned(), ["readers".to_owned()].into());
    let untouched = current.clone();
    let billing = user(
        "billing",
        &json!([{ "access": "ReadWrite", "prefix": "/billing/" }, { "access": "Read", "key": "/rate" }]),
    );
    let audit = user("audit", &json!([{ "access": "Read", "prefix": "" }]));
    assert_eq!(settle(&mut current, &DesiredAccess::declared(Auth::Enabled, &[billing, audit.clone()])), 16);
    assert!(current.auth_enabled);
    let permissions = &current.roles["conclave.dev/billing"];
    assert_eq!(permissions[&(b"/billing/".to_vec(), b"/billing0".to_vec())], Access::ReadWrite);
    assert_eq!(permissions[&(b"/rate".to_vec(), Vec::new())], Access::Read);
    assert_eq!(current.roles["conclave.dev/audit"][&(vec![0], vec![0])], Access::Read);
    assert!(current.users["members"].contains("root") && current.users["billing"].contains("conclave.dev/billing"));

    // Reduce one user's permissions and delete the other.
    let billing = user("billing", &json!([{ "access": "Read", "prefix": "/billing/" }]));
    assert_eq!(settle(&mut current, &DesiredAccess::declared(Auth::Enabled, &[billing])), 5);
    assert_eq!(current.roles["conclave.dev/billing"].len(), 1);
    assert!(!current.users.contains_key("audit") && !current.roles.contains_key("conclave.dev/audit"));

    let rolled_back = DesiredAccess { keeps_undeclared_users: true, ..DesiredAccess::declared(Auth::Unmanaged, &[]) };
    assert_eq!(settle(&mut current, &rolled_back), 0);

    // In unmanaged mode, the authentication setting is left unchanged.
    assert_eq!(settle(&mut current, &DesiredAccess::declared(Auth::Unmanaged, &[])), 2);
    assert!(current.auth_enabled);
    assert_eq!(settle(&mut current, &DesiredAccess::declared(Auth::Disabled, &[])), 1);
    current.users.retain(|name, _| name != "root" && name != "members");
    current.roles.remove(ZOOKEEPER_ROLE);
    assert_eq!(current, untouched);
}

#[test]
fn permissions_for_the_same_keys_add_up() {
    let both = user("both", &json!([{ "access": "Read", "key": "a" }, { "access": "Write", "key": "a" }]));
    let wanted = DesiredAccess::declared(Auth::Unmanaged, &[both]);
    assert_eq!(wanted.users["both"].values().collect::<Vec<_>>(), [&Access::ReadWrite]);
}

#[test]
fn invalid_users_are_rejected() {
    let rejected = |name: &str, permissions: Value| {
        let spec = json!({ "cluster": "orders", "permissions": permissions });
        validate_cel(&ConclaveUser::new(name, serde_json::from_value(spec).unwrap())).unwrap_err().to_string()
    };
    assert!(rejected("root", json!([])).contains("reserved"));
    assert!(rejected("a", json!([{ "access": "Read" }])).contains("exactly one of `key`"));
    assert!(rejected("a", json!([{ "access": "Read", "key": "a", "prefix": "a" }])).contains("exactly one of `key`"));
    let mut moved = user("a", &json!([]));
    moved.spec.cluster = "books".to_owned();
    assert!(validate_cel_update(&moved, &user("a", &json!([]))).unwrap_err().to_string().contains("immutable"));
}

#[test]
fn zookeeper_access_is_granted_and_revoked_per_user() {
    let mut current = ObservedAccess::default();
    let on_a_key = |access: &str| json!([{ "access": access, "key": "a" }]);
    for (permissions, zookeeper, is_granted) in [
        (json!([]), None, true),
        (on_a_key("Read"), None, false),
        (on_a_key("Read"), Some(true), true),
        (on_a_key("Write"), Some(false), false),
        (on_a_key("Write"), None, true),
    ] {
        let mut kafka = user("kafka", &permissions);
        kafka.spec.zookeeper = zookeeper;
        settle(&mut current, &DesiredAccess::declared(Auth::Enabled, &[kafka]));
        assert_eq!(current.users["kafka"].contains(ZOOKEEPER_ROLE), is_granted, "{permissions} {zookeeper:?}");
    }
}

#[test]
fn restored_users_are_kept_until_they_have_been_declared() {
    let declared =
        DesiredAccess::declared(Auth::Enabled, &[user("billing", &json!([{ "access": "Read", "key": "a" }]))]);
    let undeclared = DesiredAccess::declared(Auth::Enabled, &[]);
    let mut current = ObservedAccess::default();
    settle(&mut current, &declared);

    for change in keep_restored_users(&current) {
        apply(&mut current, change);
    }
    assert_eq!(keep_restored_users(&current), []);
    assert_eq!(settle(&mut current, &undeclared), 0);
    assert_eq!(current.undeclared_users(&undeclared), ["billing"]);

    settle(&mut current, &declared);
    settle(&mut current, &undeclared);
    assert!(!current.users.contains_key("billing"));
}

#[test]
fn the_oldest_resource_of_a_user_name_applies() {
    let declare = |resource: &str, name: &str, created_s, permissions: Value| {
        let mut user = user(resource, &permissions);
        user.spec.user_name = Some(name.to_owned());
        user.metadata.creation_timestamp = time(created_s);
        user
    };
    let users = [
        declare("a", "app_user", 2, json!([{ "access": "Read", "key": "a" }])),
        declare("b", "app_user", 1, json!([])),
    ];
    assert_eq!(DesiredAccess::declared(Auth::Enabled, &users).users, [("app_user".to_owned(), [].into())].into());
    assert!(validate_cel(&declare("a", "root", 1, json!([]))).unwrap_err().to_string().contains("reserved"));
}

#[test]
fn similar_user_names_get_different_secrets() {
    let cluster = plain_cluster();
    let [plain, first, second] = ["app-user", "app_user", "App/user"].map(|user| Names::of(&cluster).user_secret(user));
    assert_eq!(plain, "orders-user-app-user");
    assert!(first != second && first.starts_with(&format!("{plain}-")) && second.starts_with(&format!("{plain}-")));
}

#[test]
fn an_interrupted_recreation_of_a_user_loses_no_role() {
    let wanted = DesiredAccess::declared(Auth::Enabled, &[user("billing", &json!([]))]);
    let mut before = ObservedAccess::default();
    settle(&mut before, &wanted);
    apply(&mut before, Change::AddRole("audit team".to_owned()));
    for role in ["audit team", "root"] {
        apply(&mut before, Change::GrantRole { user: "billing".to_owned(), role: role.to_owned() });
    }
    let roles: Vec<_> = before.users["billing"].iter().cloned().collect();
    let steps = recreate_user("billing", &roles);

    for completed in 0..=steps.len() {
        let mut interrupted = before.clone();
        for step in &steps[..completed] {
            apply(&mut interrupted, step.clone());
        }

        let mut resumed = interrupted.clone();
        settle(&mut resumed, &wanted);
        assert_eq!(resumed, before, "after {completed} steps");

        // A role that was deleted meanwhile is skipped.
        let mut without_role = interrupted.clone();
        apply(&mut without_role, Change::DeleteRole("audit team".to_owned()));
        settle(&mut without_role, &wanted);
        assert_eq!(without_role.roles.len(), before.roles.len() - 1, "after {completed} steps");

        // A user whose resource was deleted meanwhile keeps no access.
        settle(&mut interrupted, &DesiredAccess::declared(Auth::Enabled, &[]));
        assert!(interrupted.users.get("billing").is_none_or(|roles| roles.is_empty()), "after {completed} steps");
    }
}
