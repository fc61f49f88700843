//! Deletes a user and creates it again, without losing its roles if the operator is interrupted.
//!
//! As in etcd, a user that was created without a password can never get one. So `members::set_password` recreates the
//! user when its resource first declares a password. That takes several requests, and deleting the user drops its
//! roles.
//!
//! The next reconciliation derives the operator's own roles from the resource. It cannot derive a role that an
//! administrator granted, so each of those is first recorded in the cluster as a *reminder*: a role without permissions
//! or users, named `conclave.dev-regrant USER ROLE`. A declared user's name contains no space.
//!
//! For example, an administrator gave `billing` the role `audit`. The operator adds `conclave.dev-regrant billing
//! audit`, deletes `billing` and crashes. Its successor creates `billing`, finds the reminder, grants `audit`, and
//! deletes the reminder.

use super::{Change, DesiredAccess, ObservedAccess, PASSWORD_ROLE, RESTORED_ROLE, ROLE_PREFIX, ROOT, ZOOKEEPER_ROLE};

const REMINDER_PREFIX: &str = "conclave.dev-regrant ";

/// Records that `user` must get `role_to_grant` back.
pub(crate) struct ReminderRole<'a> {
    user: &'a str,
    pub(crate) role_to_grant: &'a str,
}

impl<'a> ReminderRole<'a> {
    /// Returns `None` if the role called `name` is not a reminder.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        let (user, role_to_grant) = name.strip_prefix(REMINDER_PREFIX)?.split_once(' ')?;
        Some(Self { user, role_to_grant })
    }
}

/// Returns the changes that replace `user` with a user that can have a password, and has the same `roles`.
#[must_use]
pub fn recreate_user(user: &str, roles: &[String]) -> Vec<Change> {
    let own_role = format!("{ROLE_PREFIX}{user}");
    let operator_roles = [own_role.as_str(), PASSWORD_ROLE, RESTORED_ROLE, ZOOKEEPER_ROLE];
    let other_roles = roles.iter().filter(|role| !operator_roles.contains(&role.as_str()));
    let reminders: Vec<_> = other_roles.map(|role| format!("{REMINDER_PREFIX}{user} {role}")).collect();

    let mut changes: Vec<_> = reminders.iter().cloned().map(Change::AddRole).collect();
    changes.push(Change::DeleteUser(user.to_owned()));
    changes.push(Change::AddUserWithRandomPassword(user.to_owned()));
    // The user's own role comes first, because it marks the user as one to delete when its resource is gone.
    let mut grants = roles.to_vec();
    grants.sort_by_key(|role| *role != own_role);
    changes.extend(grants.into_iter().map(|role| Change::GrantRole { user: user.to_owned(), role }));
    changes.extend(reminders.into_iter().map(Change::DeleteRole));
    changes
}

/// Grants the roles that an interrupted recreation left out, and deletes the reminders. `changes` must already create
/// every declared user that is missing.
pub(super) fn regrant_lost_roles(changes: &mut Vec<Change>, desired: &DesiredAccess, current: &ObservedAccess) {
    for name in current.roles.keys() {
        let Some(ReminderRole { user, role_to_grant: role }) = ReminderRole::parse(name) else { continue };
        // The role or the user's resource may have been deleted since. The root role can be granted without existing.
        let can_be_granted = role == ROOT || current.roles.contains_key(role);
        if can_be_granted && desired.users.contains_key(user) && !current.has_role(user, role) {
            changes.push(Change::GrantRole { user: user.to_owned(), role: role.to_owned() });
        }
        changes.push(Change::DeleteRole(name.clone()));
    }
}
