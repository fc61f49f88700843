//! Changes to the auth table. Each is validated before any write. A change increments the auth revision, and a no-op
//! does not. There are two exceptions: enabling authentication keeps the revision, and granting a permission that the
//! role already has increments it.

use bytes::Bytes;
use conclave_storage::engine::{Batch, Key, Read};
use conclave_wire::authpb::{Permission, permission::Type};

use super::{
    DELETED_USERS_LEVEL, ROOT, User, role, status,
    table::{is_deleted_user, put_deleted_user, put_role, put_status, put_user},
    user, users,
};
use crate::error::Error;

/// Increments the auth revision.
fn increment_revision(batch: &mut Batch) -> u64 {
    let mut status = status(batch);
    status.revision += 1;
    put_status(batch, status);
    status.revision
}

/// Enables authentication from the next entry. Requires a root user, to prevent a lockout.
pub fn enable(batch: &mut Batch) -> Result<(), Error> {
    let mut status = status(batch);
    if status.enabled {
        return Ok(());
    }
    if !user(batch, ROOT).ok_or(Error::RootUserNotExist)?.is_root() {
        return Err(Error::RootRoleNotExist);
    }
    status.enabled = true;
    put_status(batch, status);
    Ok(())
}

/// Disables authentication. Existing tokens stay invalid even if it is enabled again.
pub fn disable(batch: &mut Batch) {
    let mut status = status(batch);
    if status.enabled {
        status.enabled = false;
        status.revision += 1;
        status.tokens_since = status.revision;
        put_status(batch, status);
    }
}

pub fn add_user(batch: &mut Batch, name: &str, no_password: bool, password_hash: &Bytes) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::UserEmpty);
    }
    if user(batch, name).is_some() {
        return Err(Error::UserAlreadyExist);
    }
    let password_hash = if no_password { Bytes::new() } else { password_hash.clone() };
    let since = increment_revision(batch);
    put_user(batch, name, &User { no_password, since, password_hash, roles: Vec::new() });
    if is_deleted_user(batch, name) {
        batch.delete(&Key::DeletedUser(name.as_bytes()));
    }
    Ok(())
}

/// `level` is the feature level that the entry requires.
pub fn delete_user(batch: &mut Batch, name: &str, level: u32) -> Result<(), Error> {
    if name == ROOT && status(batch).enabled {
        return Err(Error::InvalidAuthMgmt);
    }
    user(batch, name).ok_or(Error::UserNotFound)?;
    batch.delete(&Key::User(name.as_bytes()));
    if level >= DELETED_USERS_LEVEL {
        put_deleted_user(batch, name);
    }
    increment_revision(batch);
    Ok(())
}

/// Sets the password, which invalidates the user's earlier tokens (see [`User::since`]).
pub fn set_password(batch: &mut Batch, name: &str, password_hash: &Bytes) -> Result<(), Error> {
    let user = user(batch, name).ok_or(Error::UserNotFound)?;
    // A `no_password` user authenticates by other means, such as a client certificate. A password would bypass those.
    let password_hash = if user.no_password { Bytes::new() } else { password_hash.clone() };
    let since = increment_revision(batch);
    put_user(batch, name, &User { password_hash, since, ..user });
    Ok(())
}

/// The `root` role can be granted before it is created.
pub fn grant_role(batch: &mut Batch, name: &str, granted: &str) -> Result<(), Error> {
    let mut user = user(batch, name).ok_or(Error::UserNotFound)?;
    if granted != ROOT && role(batch, granted).is_none() {
        return Err(Error::RoleNotFound);
    }
    if let Err(index) = user.roles.binary_search_by(|role| role.as_str().cmp(granted)) {
        user.roles.insert(index, granted.to_owned());
        put_user(batch, name, &user);
        increment_revision(batch);
    }
    Ok(())
}

pub fn revoke_role(batch: &mut Batch, name: &str, revoked: &str) -> Result<(), Error> {
    if name == ROOT && revoked == ROOT && status(batch).enabled {
        return Err(Error::InvalidAuthMgmt);
    }
    let mut user = user(batch, name).ok_or(Error::UserNotFound)?;
    if !remove_role(&mut user, revoked) {
        return Err(Error::RoleNotGranted);
    }
    put_user(batch, name, &user);
    increment_revision(batch);
    Ok(())
}

/// Removes a role, and returns whether the user had it.
fn remove_role(user: &mut User, role: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|existing| existing != role);
    user.roles.len() < before
}

pub fn add_role(batch: &mut Batch, name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::RoleEmpty);
    }
    if role(batch, name).is_some() {
        return Err(Error::RoleAlreadyExist);
    }
    put_role(batch, name, &[]);
    increment_revision(batch);
    Ok(())
}

/// Deletes a role and revokes it from all users.
pub fn delete_role(batch: &mut Batch, name: &str) -> Result<(), Error> {
    if name == ROOT && status(batch).enabled {
        return Err(Error::InvalidAuthMgmt);
    }
    role(batch, name).ok_or(Error::RoleNotFound)?;
    batch.delete(&Key::Role(name.as_bytes()));
    for holder in users(batch) {
        let mut user = user(batch, &holder).expect("it was just listed");
        if remove_role(&mut user, name) {
            put_user(batch, &holder, &user);
        }
    }
    increment_revision(batch);
    Ok(())
}

/// Grants a permission, replacing any for the same range.
pub fn grant_permission(batch: &mut Batch, name: &str, permission: Option<&Permission>) -> Result<(), Error> {
    let permission = permission.ok_or(Error::PermissionNotGiven)?;
    if !is_valid_range(&permission.key, &permission.range_end) || Type::try_from(permission.perm_type).is_err() {
        return Err(Error::InvalidAuthMgmt);
    }
    let mut permissions = role(batch, name).ok_or(Error::RoleNotFound)?;
    let has_same_range =
        |existing: &&mut Permission| existing.key == permission.key && existing.range_end == permission.range_end;
    if let Some(existing) = permissions.iter_mut().find(has_same_range) {
        existing.perm_type = permission.perm_type;
    } else {
        let index = permissions.partition_point(|existing| existing.key <= permission.key);
        permissions.insert(index, permission.clone());
    }
    put_role(batch, name, &permissions);
    increment_revision(batch);
    Ok(())
}

pub fn revoke_permission(batch: &mut Batch, name: &str, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
    let mut permissions = role(batch, name).ok_or(Error::RoleNotFound)?;
    let before = permissions.len();
    permissions.retain(|existing| existing.key != key || existing.range_end != range_end);
    if permissions.len() == before {
        return Err(Error::PermissionNotGranted);
    }
    put_role(batch, name, &permissions);
    increment_revision(batch);
    Ok(())
}

/// Returns whether this is a valid permission range: a single key, a non-empty range, or an open-ended range.
fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (matches!(range_end, [] | [0]) || key < range_end)
}

/// Checks that a token may be issued to a user whose password was verified at auth revision `checked`.
///
/// # Errors
/// Returns `AuthOldRevision` if the password has changed since and must be verified again.
pub fn may_authenticate(read: &impl Read, name: &str, checked: u64) -> Result<(), Error> {
    if !status(read).enabled {
        return Err(Error::AuthNotEnabled);
    }
    match user(read, name) {
        Some(user) if user.no_password => Err(Error::AuthFailed),
        Some(user) if user.since > checked => Err(Error::AuthOldRevision),
        Some(_) => Ok(()),
        None => Err(Error::AuthFailed),
    }
}
