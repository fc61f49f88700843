//! Reads and changes users and roles through the leader.

use conclave_wire::{
    Binding,
    authpb::{self, permission::Type},
    etcdserverpb::{self as pb, auth_client::AuthClient},
};
use tonic::{Status, transport::Channel};

use super::{
    Credentials,
    passwords::unguessable,
    query::{DEADLINE, connect},
};
use crate::{
    access::{
        Change, ObservedAccess, Permissions, RESTORED_ROLE, ROOT, Range, ReminderRole, ZOOKEEPER_ROLE, is_managed_role,
    },
    resource::Access,
};

pub(super) async fn auth_client(leader_url: &str, tls: Option<&Credentials>) -> Result<AuthClient<Channel>, Status> {
    let channel = connect(leader_url, tls, DEADLINE).await;
    channel.map(AuthClient::new).ok_or_else(|| Status::unavailable("cannot connect to the leader"))
}

/// Returns all users, and the roles that matter to the operator:
///
/// - *Managed* roles, each of which holds the permissions of one `ConclaveUser`. Only their permissions are read.
/// - The roles that mark a user as restored from a backup, or as allowed on the ZooKeeper port.
/// - The roles that bind the subject of a token to a user.
/// - *Reminder* roles, and the existing roles that they name. Before the operator deletes and recreates a user, it adds
///   an empty role whose name says "grant this user that role again". An interrupted recreation leaves it behind.
///
/// # Errors
/// Fails if the leader returns an error or does not respond.
pub async fn permissions(leader_url: &str, tls: Option<&Credentials>) -> Result<ObservedAccess, Status> {
    let mut client = auth_client(leader_url, tls).await?;
    let auth_enabled = client.auth_status(pb::AuthStatusRequest {}).await?.into_inner().enabled;
    let mut current = ObservedAccess { auth_enabled, ..ObservedAccess::default() };
    for name in client.user_list(pb::AuthUserListRequest {}).await?.into_inner().users {
        let user = client.user_get(pb::AuthUserGetRequest { name: name.clone() }).await?.into_inner();
        current.users.insert(name, user.roles.into_iter().collect());
    }

    let roles = client.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles;
    for name in &roles {
        let Some(reminder) = ReminderRole::parse(name) else { continue };
        record_existence(&mut current, name.clone());
        if roles.iter().any(|role| role == reminder.role_to_grant) {
            record_existence(&mut current, reminder.role_to_grant.to_owned());
        }
    }
    // This comes second so that a managed role keeps its permissions even if a reminder names it.
    for role in roles {
        if is_managed_role(&role) {
            let granted = client.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await?.into_inner().perm;
            current.roles.insert(role, granted.into_iter().map(range_and_access).collect::<Permissions>());
        } else if [ZOOKEEPER_ROLE, RESTORED_ROLE].contains(&role.as_str()) || Binding::from_role(&role).is_some() {
            record_existence(&mut current, role);
        }
    }
    Ok(current)
}

/// Lists a role without reading its permissions, which the operator neither compares nor changes.
fn record_existence(current: &mut ObservedAccess, role: String) {
    current.roles.insert(role, Permissions::new());
}

fn range_and_access(permission: authpb::Permission) -> (Range, Access) {
    let access = match permission.perm_type() {
        Type::Read => Access::Read,
        Type::Write => Access::Write,
        Type::Readwrite => Access::ReadWrite,
    };
    ((permission.key.into(), permission.range_end.into()), access)
}

/// Applies `changes` in order.
///
/// # Errors
/// Fails if the leader returns an error or does not respond. Earlier changes remain applied.
pub async fn change_access(leader_url: &str, tls: Option<&Credentials>, changes: Vec<Change>) -> Result<(), Status> {
    let mut client = auth_client(leader_url, tls).await?;
    for change in changes {
        match change {
            Change::AddRole(name) => client.role_add(pb::AuthRoleAddRequest { name }).await.map(drop)?,
            Change::DeleteRole(role) => client.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop)?,
            Change::Permit { role: name, range: (key, range_end), access } => {
                let perm_type = match access {
                    Access::Read => Type::Read,
                    Access::Write => Type::Write,
                    Access::ReadWrite => Type::Readwrite,
                };
                let perm =
                    authpb::Permission { perm_type: perm_type.into(), key: key.into(), range_end: range_end.into() };
                client
                    .role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm: Some(perm) })
                    .await
                    .map(drop)?;
            }
            Change::Forbid { role, range: (key, range_end) } => {
                let forbid = pb::AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: range_end.into() };
                client.role_revoke_permission(forbid).await.map(drop)?;
            }
            Change::AddUser(name) => {
                // Root cannot be recreated while authentication is enabled, so it must be able to get a password later.
                // A user created with `no_password` cannot, so root starts with a random one.
                let password = if name == ROOT { unguessable() } else { String::new() };
                let options = Some(authpb::UserAddOptions { no_password: password.is_empty() });
                let user = pb::AuthUserAddRequest { name, password, options, ..pb::AuthUserAddRequest::default() };
                client.user_add(user).await.map(drop)?;
            }
            Change::AddUserWithRandomPassword(name) => {
                let user = pb::AuthUserAddRequest { name, password: unguessable(), ..Default::default() };
                client.user_add(user).await.map(drop)?;
            }
            Change::DeleteUser(name) => client.user_delete(pb::AuthUserDeleteRequest { name }).await.map(drop)?,
            Change::GrantRole { user, role } => {
                client.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.map(drop)?;
            }
            Change::RevokeRole { user: name, role } => {
                client.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)?;
            }
            Change::SetAuthEnabled(true) => client.auth_enable(pb::AuthEnableRequest {}).await.map(drop)?,
            Change::SetAuthEnabled(false) => client.auth_disable(pb::AuthDisableRequest {}).await.map(drop)?,
        }
    }
    Ok(())
}
