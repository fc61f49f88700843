//! Who may do what with which keys: from `ConclaveUser`s to the users and roles of a cluster. Pure.
//!
//! Each user has one role, and the role says in its name that it is the operator's. Whoever has such a role goes when nobody asks for
//! it any more; users and roles that people made otherwise are left alone.
//!
//! # Invariants
//! - What is taken away goes before anything is given, and a user gets its role when that is complete.
//! - Changes are found by comparing, so an operator that dies between two of them leaves what any other moment leaves.
//! - The operator and the members keep their way in: both are known before the first check.
//!
//! # Not here
//! Certificates, by which users are known (`certificates`). Who asks and changes a cluster (`members`).

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;

use crate::resource::{Access, Auth, ConclaveUser, Permission};

/// The role that may do everything, and the user without whom no cluster checks rights. The operator is this one.
pub const ROOT: &str = "root";
/// Whoever has the key of a member can write its log, so less than everything would protect nothing. conclavectl in a Pod, and backups,
/// are this one.
pub const MEMBERS: &str = "members";
/// What names of our roles begin with.
const OURS: &str = "conclave.dev/";

/// Keys from the first on, below the second; see `authpb.Permission`.
pub type Range = (Vec<u8>, Vec<u8>);

/// What a role permits.
pub type Rights = BTreeMap<Range, Access>;

/// What people ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Whether rights are checked. None: as it is.
    pub checked: Option<bool>,
    pub users: BTreeMap<String, Rights>,
}

/// What a cluster has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    pub checked: bool,
    /// All users, with their roles.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// Those of the operator.
    pub roles: BTreeMap<String, Rights>,
}

/// How a user stands with its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The cluster knows it, and checks rights.
    Known,
    /// Everybody may do everything there.
    Unchecked,
    NoCluster,
    /// The cluster is paused or hibernated, so changes are applied later.
    Suspended,
    /// The cluster does not answer, or refuses.
    Refused(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddRole(String),
    DeleteRole(String),
    /// Instead of what the role permits with the same range.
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
    DeleteUser(String),
    GiveRole {
        user: String,
        role: String,
    },
    Check(bool),
}

impl Wanted {
    #[must_use]
    pub fn by(auth: Auth, users: &[ConclaveUser]) -> Self {
        let checked = match auth {
            Auth::Unmanaged => None,
            Auth::Enabled => Some(true),
            Auth::Disabled => Some(false),
        };
        let living = users.iter().filter(|user| user.metadata.deletion_timestamp.is_none());
        Self { checked, users: living.map(|user| (user.name_any(), rights(&user.spec.permissions))).collect() }
    }
}

/// Several permissions for the same keys add up.
fn rights(permissions: &[Permission]) -> Rights {
    let mut rights = Rights::new();
    for permission in permissions {
        let access = rights.entry(range(permission)).or_insert(permission.access);
        if *access != permission.access {
            *access = Access::ReadWrite;
        }
    }
    rights
}

fn range(permission: &Permission) -> Range {
    if let Some(key) = &permission.key {
        return (key.clone().into_bytes(), Vec::new());
    }
    // Texts have no byte 0xff, so the next text after all that begin so is one byte further.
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

/// Whether a role is the operator's.
#[must_use]
pub fn is_ours(role: &str) -> bool {
    role.starts_with(OURS)
}

/// What is to be done, in this order.
#[must_use]
pub fn changes(wanted: &Wanted, found: &Found) -> Vec<Change> {
    let mut changes = Vec::new();
    let nothing = Rights::new();
    for (user, rights) in &wanted.users {
        let role = format!("{OURS}{user}");
        let has = found.roles.get(&role);
        if has.is_none() {
            changes.push(Change::AddRole(role.clone()));
        }
        let has = has.unwrap_or(&nothing);
        let gone = has.keys().filter(|range| !rights.contains_key(*range));
        changes.extend(gone.map(|range| Change::Forbid { role: role.clone(), range: range.clone() }));
        let new = rights.iter().filter(|(range, access)| has.get(*range) != Some(*access));
        changes.extend(new.map(|(range, access)| Change::Permit {
            role: role.clone(),
            range: range.clone(),
            access: *access,
        }));
        has_role(&mut changes, found, user, &role);
    }
    for role in found.roles.keys() {
        let user = role.strip_prefix(OURS).unwrap_or_default();
        if wanted.users.contains_key(user) {
            continue;
        }
        if found.users.get(user).is_some_and(|roles| roles.contains(role)) {
            changes.push(Change::DeleteUser(user.to_owned()));
        }
        changes.push(Change::DeleteRole(role.clone()));
    }
    if wanted.checked == Some(true) {
        has_role(&mut changes, found, ROOT, ROOT);
        has_role(&mut changes, found, MEMBERS, ROOT);
    }
    changes.extend(wanted.checked.filter(|checked| *checked != found.checked).map(Change::Check));
    changes
}

fn has_role(changes: &mut Vec<Change>, found: &Found, user: &str, role: &str) {
    let roles = found.users.get(user);
    if roles.is_none() {
        changes.push(Change::AddUser(user.to_owned()));
    }
    if !roles.is_some_and(|roles| roles.contains(role)) {
        changes.push(Change::GiveRole { user: user.to_owned(), role: role.to_owned() });
    }
}
