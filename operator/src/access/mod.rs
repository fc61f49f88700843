//! Computes a cluster's users and roles from `ConclaveUser`s. Performs no I/O.
//!
//! The permissions of user `NAME` are in a role of its own, `conclave.dev/NAME`, which also marks the user as managed by
//! the operator. A managed user is deleted when its resource is gone. Other users and roles are left alone.
//!
//! A restored backup may contain managed users that have no resource for the new cluster. They get [`RESTORED_ROLE`],
//! which protects them from deletion, and lose it once a resource declares them.
//!
//! # Invariants
//!
//! - A role's revocations precede its grants, and a user gets the role only once it is complete.
//! - Changes come from comparing states, so the operator can crash between any two.
//! - The operator's and members' users exist before authentication is enabled, so they keep access.
//!
//! User certificates are in `certificates`, and cluster requests in `members`.

mod bindings;
mod password_changes;
mod recreation;

pub use bindings::{BindingPlan, plan_bindings};
pub(crate) use password_changes::APPLY_AT_ONCE;
pub use password_changes::PasswordChanges;
pub(crate) use recreation::ReminderRole;
pub use recreation::recreate_user;

use std::collections::{BTreeMap, BTreeSet};

use crate::resource::{Access, Auth, ConclaveUser, Permission, declared_users};

/// The administrator role, and the user required to enable authentication. The operator connects as this user.
pub const ROOT: &str = "root";
/// The user for conclavectl in Pods and for backups. It has full access, because a member's TLS key already allows
/// writing the Raft log.
pub const MEMBERS: &str = "members";
/// A role without permissions. Members accept the certificates of its users on the ZooKeeper port.
pub const ZOOKEEPER_ROLE: &str = "conclave.dev-zookeeper";
/// A role without permissions. It marks the users from a backup that have never been declared for this cluster.
pub const RESTORED_ROLE: &str = "conclave.dev-restored";
/// A role without permissions. It marks users whose password the operator set, and must therefore revoke.
pub const PASSWORD_ROLE: &str = "conclave.dev-password";
/// Name prefix of operator-managed roles.
const ROLE_PREFIX: &str = "conclave.dev/";

/// A key range with an exclusive end; see `authpb.Permission`.
pub type Range = (Vec<u8>, Vec<u8>);

/// A role's permissions.
pub type Permissions = BTreeMap<Range, Access>;

/// The desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredAccess {
    /// Whether to enable authentication. `None` leaves it unchanged.
    pub auth_enabled: Option<bool>,
    pub users: BTreeMap<String, Permissions>,
    /// The users that may use the ZooKeeper port.
    pub zookeeper_users: BTreeSet<String>,
    /// Pairs of a user and the subject of one of its ServiceAccounts.
    pub subjects: BTreeSet<(String, String)>,
    /// The names of Kubernetes' token issuer. Each subject is bound under each name.
    pub issuers: Vec<String>,
    /// Delete no user. After a rollback that leaves authentication on, these users may be the only ones with access.
    pub keeps_undeclared_users: bool,
}

/// The cluster's observed state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedAccess {
    pub auth_enabled: bool,
    /// All users, with their roles.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// Operator-managed roles and all bindings. After an interrupted [`recreate_user`], also the roles to grant again.
    /// Permissions are read only for the roles named `conclave.dev/NAME`.
    pub roles: BTreeMap<String, Permissions>,
}

impl ObservedAccess {
    pub(crate) fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|roles| roles.contains(role))
    }

    /// Returns the users that an operator created, for this cluster or for one whose backup it restored.
    fn managed_users(&self) -> impl Iterator<Item = &String> {
        self.users.keys().filter(|user| self.has_role(user, &format!("{ROLE_PREFIX}{user}")))
    }

    /// Returns the users from a backup that keep their access without a resource.
    #[must_use]
    pub fn undeclared_users(&self, desired: &DesiredAccess) -> Vec<String> {
        let restored = self.managed_users().filter(|user| self.has_role(user, RESTORED_ROLE));
        restored.filter(|user| !desired.users.contains_key(*user)).cloned().collect()
    }
}

/// A user's status in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserState {
    /// The user exists and authentication is enabled.
    Known,
    /// Like `Known`, with a note on something that affects only some applications.
    Noted(String),
    /// Authentication is disabled.
    Unchecked,
    /// Like `Unchecked`, and the user gets no certificate for that reason.
    Withheld,
    NoCluster,
    /// The cluster is paused or hibernated, so changes are applied later.
    Suspended,
    /// The cluster is unreachable or rejected the request.
    Rejected(String),
    /// The permissions apply, but one of the user's ways to log in does not work yet.
    Incomplete {
        reason: &'static str,
        message: String,
    },
}

impl UserState {
    /// Returns the state of a user whose first certificate has been withheld so far.
    pub(crate) fn without_certificate(self) -> Self {
        match self {
            Self::Unchecked => Self::Withheld,
            Self::Known | Self::Noted(_) => {
                Self::Incomplete { reason: "CertificatePending", message: "the certificate is being issued".to_owned() }
            }
            other => other,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddRole(String),
    DeleteRole(String),
    /// Replaces any permission for the same range.
    Permit {
        role: String,
        range: Range,
        access: Access,
    },
    Forbid {
        role: String,
        range: Range,
    },
    /// Without a password.
    AddUser(String),
    /// Creates a user whose password can be set later.
    AddUserWithRandomPassword(String),
    DeleteUser(String),
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    SetAuthEnabled(bool),
}

impl DesiredAccess {
    #[must_use]
    pub fn declared(auth: Auth, users: &[ConclaveUser]) -> Self {
        let auth_enabled = match auth {
            Auth::Unmanaged => None,
            Auth::Enabled => Some(true),
            Auth::Disabled => Some(false),
        };
        let mut desired = Self { auth_enabled, ..Self::default() };
        for (name, user) in declared_users(users) {
            if user.may_use_zookeeper() {
                desired.zookeeper_users.insert(name.clone());
            }
            desired.subjects.extend(user.subjects().map(|subject| (name.clone(), subject)));
            desired.users.insert(name, permissions(&user.spec.permissions));
        }
        desired
    }

    /// Returns whether an operator has turned authentication on for users that this state would delete, although it leaves
    /// authentication on. Only `auth: Enabled` creates the user [`MEMBERS`].
    #[must_use]
    pub fn lacks_declarations_of(&self, current: &ObservedAccess) -> bool {
        let is_still_enabled = self.auth_enabled.is_none() && current.auth_enabled && current.has_role(MEMBERS, ROOT);
        is_still_enabled && current.managed_users().any(|user| !self.keeps(user, current))
    }

    /// Returns whether a managed user stays.
    fn keeps(&self, user: &str, current: &ObservedAccess) -> bool {
        self.keeps_undeclared_users || self.users.contains_key(user) || current.has_role(user, RESTORED_ROLE)
    }
}

/// Several permissions for the same keys add up.
fn permissions(permissions: &[Permission]) -> Permissions {
    let mut granted = Permissions::new();
    for permission in permissions {
        let access = granted.entry(range(permission)).or_insert(permission.access);
        if *access != permission.access {
            *access = Access::ReadWrite;
        }
    }
    granted
}

/// Returns the keys of a permission in etcd's encoding, in which an empty end means a single key.
fn range(permission: &Permission) -> Range {
    if let Some(key) = &permission.key {
        return (key.clone().into_bytes(), Vec::new());
    }
    // The range of a prefix ends at the prefix with its last byte incremented: `app` covers `app..apq`. UTF-8 never
    // contains 0xff, so this cannot overflow.
    let mut end = permission.prefix.clone().unwrap_or_default().into_bytes();
    match end.pop() {
        Some(last) => {
            let from = [end.as_slice(), &[last]].concat();
            end.push(last + 1);
            (from, end)
        }
        // All keys.
        None => (vec![0], vec![0]),
    }
}

/// Whether a role holds the permissions of a managed user. False for marker roles such as [`RESTORED_ROLE`].
#[must_use]
pub fn is_managed_role(role: &str) -> bool {
    role.starts_with(ROLE_PREFIX)
}

/// Returns the changes to apply, in order.
#[must_use]
pub fn changes(desired: &DesiredAccess, current: &ObservedAccess) -> Vec<Change> {
    let mut changes = Vec::new();
    for (user, permissions) in &desired.users {
        let role = format!("{ROLE_PREFIX}{user}");
        sync_permissions(&mut changes, current, &role, permissions);
        ensure_user_with_role(&mut changes, current, user, &role);
    }

    // A user loses its roles if the operator is interrupted between deleting it and granting them again.
    recreation::regrant_lost_roles(&mut changes, desired, current);

    changes.extend(plan_bindings(desired, current).changes);

    // A declared user no longer counts as restored, and has the ZooKeeper role only if its resource allows that.
    let users = || desired.users.keys();
    changes.extend(marker_role_changes(current, RESTORED_ROLE, users().map(|user| (user, false))));
    changes.extend(marker_role_changes(
        current,
        ZOOKEEPER_ROLE,
        users().map(|user| (user, desired.zookeeper_users.contains(user))),
    ));

    // Delete the users and roles whose resource is gone.
    for role in current.roles.keys() {
        let Some(user) = role.strip_prefix(ROLE_PREFIX) else { continue };
        if desired.keeps(user, current) {
            continue;
        }
        if current.has_role(user, role) {
            changes.push(Change::DeleteUser(user.to_owned()));
        }
        changes.push(Change::DeleteRole(role.clone()));
    }

    if desired.auth_enabled == Some(true) {
        ensure_user_with_role(&mut changes, current, ROOT, ROOT);
        ensure_user_with_role(&mut changes, current, MEMBERS, ROOT);
    }
    if let Some(auth_enabled) = desired.auth_enabled
        && auth_enabled != current.auth_enabled
    {
        changes.push(Change::SetAuthEnabled(auth_enabled));
    }
    changes
}

/// Creates the role if it is missing, and gives it exactly these permissions.
fn sync_permissions(changes: &mut Vec<Change>, current: &ObservedAccess, role: &str, desired: &Permissions) {
    if !current.roles.contains_key(role) {
        changes.push(Change::AddRole(role.to_owned()));
    }

    let granted = current.roles.get(role).cloned().unwrap_or_default();
    for (range, access) in desired {
        if granted.get(range) != Some(access) {
            changes.push(Change::Permit { role: role.to_owned(), range: range.clone(), access: *access });
        }
    }
    // These come last. Replacing a range with a wider one would otherwise cancel the watches within it.
    for range in granted.keys().filter(|range| !desired.contains_key(*range)) {
        changes.push(Change::Forbid { role: role.to_owned(), range: range.clone() });
    }
}

/// Returns the changes that keep the users of a restored backup from being deleted for lack of a resource.
#[must_use]
pub fn keep_restored_users(current: &ObservedAccess) -> Vec<Change> {
    marker_role_changes(current, RESTORED_ROLE, current.managed_users().map(|user| (user, true)))
}

/// Returns the changes that grant or revoke a role without permissions. `users` says whether each user should have it.
fn marker_role_changes<'a>(
    current: &ObservedAccess,
    role: &str,
    users: impl Iterator<Item = (&'a String, bool)>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for (user, is_desired) in users.filter(|(user, is_desired)| current.has_role(user, role) != *is_desired) {
        let user = user.clone();
        let role = role.to_owned();
        changes.push(if is_desired { Change::GrantRole { user, role } } else { Change::RevokeRole { user, role } });
    }
    if !changes.is_empty() && !current.roles.contains_key(role) {
        changes.insert(0, Change::AddRole(role.to_owned()));
    }
    changes
}

/// Creates the user and grants it the role, where either is missing.
fn ensure_user_with_role(changes: &mut Vec<Change>, current: &ObservedAccess, user: &str, role: &str) {
    let roles = current.users.get(user);
    if roles.is_none() {
        changes.push(Change::AddUser(user.to_owned()));
    }
    if !roles.is_some_and(|roles| roles.contains(role)) {
        changes.push(Change::GrantRole { user: user.to_owned(), role: role.to_owned() });
    }
}
