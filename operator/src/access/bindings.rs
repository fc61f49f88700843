//! Binds the ServiceAccounts of a `ConclaveUser` to its user.
//!
//! The operator manages the bindings between its own Kubernetes cluster's ServiceAccounts and declared users. An
//! administrator may add others, such as one for a CI system.

use std::collections::BTreeMap;

use conclave_wire::Binding;

use super::{Change, DesiredAccess, ObservedAccess, ROOT};
use crate::resource::SUBJECT_PREFIX;

#[derive(Default)]
pub struct BindingPlan {
    pub(super) changes: Vec<Change>,
    /// Why a ServiceAccount cannot log in, by user.
    pub conflicts: BTreeMap<String, String>,
}

/// Removes bindings before it adds any, because members refuse a subject that has two users. For the same reason, a
/// subject stays with the user that has it.
#[must_use]
pub fn plan_bindings(desired: &DesiredAccess, current: &ObservedAccess) -> BindingPlan {
    let mut plan = BindingPlan::default();
    let mut holders = BTreeMap::new();
    for binding in current.roles.keys().filter_map(|role| Binding::from_role(role)) {
        if is_obsolete(&binding, desired, current) {
            plan.changes.push(Change::DeleteRole(binding.role()));
        } else if current.has_role(&binding.user, &binding.role()) {
            holders.insert((binding.issuer, binding.subject), binding.user);
        }
    }

    for (user, subject) in &desired.subjects {
        if current.has_role(user, ROOT) {
            let remedy = format!("conclavectl user revoke-role {user} root");
            plan.conflicts.insert(user.clone(), format!("a token cannot log in with the role root; run `{remedy}`"));
        }
        for issuer in &desired.issuers {
            let holder = holders.entry((issuer.clone(), subject.clone())).or_insert_with(|| user.clone());
            if holder != user {
                plan.conflicts.insert(user.clone(), format!("{subject} logs in as {holder}; remove it from one user"));
                continue;
            }

            let role = Binding::new(issuer, subject, user).role();
            if !current.roles.contains_key(&role) {
                plan.changes.push(Change::AddRole(role.clone()));
            }
            if !current.has_role(user, &role) {
                plan.changes.push(Change::GrantRole { user: user.clone(), role });
            }
        }
    }
    plan
}

fn is_obsolete(Binding { issuer, subject, user }: &Binding, desired: &DesiredAccess, current: &ObservedAccess) -> bool {
    if !desired.users.contains_key(user) {
        return current.managed_users().any(|managed| managed == user) && !desired.keeps(user, current);
    }
    let is_managed = desired.issuers.contains(issuer) && subject.starts_with(SUBJECT_PREFIX);
    is_managed && !desired.subjects.contains(&(user.clone(), subject.clone()))
}
