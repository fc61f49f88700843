//! Users, roles and permissions.

use conclave_proto::{authpb::UserAddOptions, etcdserverpb as pb};

use super::{Access, Admin, Permission};
use crate::{Error, Keys, call::Repeat};

impl Admin {
    /// Enables authentication. The user `root` must have the role `root`. This client then logs in, if it has credentials.
    pub async fn enable_auth(&self) -> Result<(), Error> {
        let request = pb::AuthEnableRequest {};
        self.client
            .call("/etcdserverpb.Auth/AuthEnable", Repeat::No, request)
            .await
            .inspect(|()| self.client.forget_token())
    }

    /// Disables authentication, and keeps the users and roles.
    pub async fn disable_auth(&self) -> Result<(), Error> {
        let request = pb::AuthDisableRequest {};
        self.client
            .call("/etcdserverpb.Auth/AuthDisable", Repeat::No, request)
            .await
            .inspect(|()| self.client.forget_token())
    }

    /// Returns whether authentication is enabled.
    pub async fn is_auth_enabled(&self) -> Result<bool, Error> {
        let request = pb::AuthStatusRequest {};
        let response: pb::AuthStatusResponse =
            self.client.call("/etcdserverpb.Auth/AuthStatus", Repeat::Yes, request).await?;
        Ok(response.enabled)
    }

    /// Lists the user names.
    pub async fn users(&self) -> Result<Vec<String>, Error> {
        let request = pb::AuthUserListRequest {};
        let response: pb::AuthUserListResponse =
            self.client.call("/etcdserverpb.Auth/UserList", Repeat::Yes, request).await?;
        Ok(response.users)
    }

    /// Adds a user. A user without a password authenticates with a client certificate.
    pub async fn add_user(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        let request = pb::AuthUserAddRequest {
            name: user.into(),
            password: password.unwrap_or_default().into(),
            options: Some(UserAddOptions { no_password: password.is_none() }),
            ..Default::default()
        };
        self.client.call("/etcdserverpb.Auth/UserAdd", Repeat::No, request).await
    }

    /// Deletes a user.
    pub async fn delete_user(&self, user: &str) -> Result<(), Error> {
        let request = pb::AuthUserDeleteRequest { name: user.into() };
        self.client.call("/etcdserverpb.Auth/UserDelete", Repeat::No, request).await
    }

    /// Changes a user's password. Clients that use the old one, including this one, must be replaced.
    pub async fn change_password(&self, user: &str, password: &str) -> Result<(), Error> {
        let request =
            pb::AuthUserChangePasswordRequest { name: user.into(), password: password.into(), ..Default::default() };
        self.client.call("/etcdserverpb.Auth/UserChangePassword", Repeat::No, request).await
    }

    /// Lists a user's roles.
    pub async fn user_roles(&self, user: &str) -> Result<Vec<String>, Error> {
        let request = pb::AuthUserGetRequest { name: user.into() };
        let response: pb::AuthUserGetResponse =
            self.client.call("/etcdserverpb.Auth/UserGet", Repeat::Yes, request).await?;
        Ok(response.roles)
    }

    /// Gives a role to a user.
    pub async fn grant_role(&self, user: &str, role: &str) -> Result<(), Error> {
        let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.client.call("/etcdserverpb.Auth/UserGrantRole", Repeat::No, request).await
    }

    /// Takes a role from a user.
    pub async fn revoke_role(&self, user: &str, role: &str) -> Result<(), Error> {
        let request = pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
        self.client.call("/etcdserverpb.Auth/UserRevokeRole", Repeat::No, request).await
    }

    /// Lists the role names.
    pub async fn roles(&self) -> Result<Vec<String>, Error> {
        let request = pb::AuthRoleListRequest {};
        let response: pb::AuthRoleListResponse =
            self.client.call("/etcdserverpb.Auth/RoleList", Repeat::Yes, request).await?;
        Ok(response.roles)
    }

    /// Adds a role without permissions.
    pub async fn add_role(&self, role: &str) -> Result<(), Error> {
        let request = pb::AuthRoleAddRequest { name: role.into() };
        self.client.call("/etcdserverpb.Auth/RoleAdd", Repeat::No, request).await
    }

    /// Deletes a role and takes it from all users.
    pub async fn delete_role(&self, role: &str) -> Result<(), Error> {
        let request = pb::AuthRoleDeleteRequest { role: role.into() };
        self.client.call("/etcdserverpb.Auth/RoleDelete", Repeat::No, request).await
    }

    /// Lists a role's permissions.
    pub async fn permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let request = pb::AuthRoleGetRequest { role: role.into() };
        let response: pb::AuthRoleGetResponse =
            self.client.call("/etcdserverpb.Auth/RoleGet", Repeat::Yes, request).await?;
        Ok(response.perm)
    }

    /// Gives a role access to a range, replacing any permission for exactly that range.
    pub async fn grant_permission(&self, role: &str, access: Access, keys: Keys) -> Result<(), Error> {
        let permission = Permission { perm_type: access.into(), key: keys.key, range_end: keys.end };
        let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission) };
        self.client.call("/etcdserverpb.Auth/RoleGrantPermission", Repeat::No, request).await
    }

    /// Removes a role's permission for exactly this range.
    pub async fn revoke_permission(&self, role: &str, keys: Keys) -> Result<(), Error> {
        let request = pb::AuthRoleRevokePermissionRequest { role: role.into(), key: keys.key, range_end: keys.end };
        self.client.call("/etcdserverpb.Auth/RoleRevokePermission", Repeat::No, request).await
    }
}
