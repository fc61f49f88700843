//! Sets and revokes the passwords that come from Secrets.

use conclave_wire::etcdserverpb as pb;
use tonic::{Code, Status};

use super::{
    Credentials,
    permissions::{auth_client, change_access},
};
use crate::access::{PASSWORD_ROLE, ROOT, recreate_user};

/// A password that is never shown or stored in clear.
pub(super) fn unguessable() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Sets a user's password, or revokes it if `password` is None. Authentication must be enabled. A password that is already
/// correct is not written again, because that would invalidate the user's tokens.
///
/// # Errors
/// If the leader rejects a request or does not respond.
pub async fn set_password(
    leader_url: &str,
    tls: Option<&Credentials>,
    user: &str,
    password: Option<&str>,
) -> Result<(), Status> {
    let mut client = auth_client(leader_url, tls).await?;
    let name = || user.to_owned();
    let role = || PASSWORD_ROLE.to_owned();
    let change = |password| pb::AuthUserChangePasswordRequest { name: name(), password, ..Default::default() };
    let Some(password) = password else {
        client.user_change_password(change(unguessable())).await?;
        return client.user_revoke_role(pb::AuthUserRevokeRoleRequest { name: name(), role: role() }).await.map(drop);
    };

    // Mark the user first, so that a crash cannot leave a password that is never revoked.
    let mut roles = client.user_get(pb::AuthUserGetRequest { name: name() }).await?.into_inner().roles;
    if !roles.contains(&role()) {
        if !client.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles.contains(&role()) {
            client.role_add(pb::AuthRoleAddRequest { name: role() }).await?;
        }
        client.user_grant_role(pb::AuthUserGrantRoleRequest { user: name(), role: role() }).await?;
        roles.push(role());
    }

    match check_password(leader_url, tls, user, password).await? {
        PasswordCheck::Correct => return Ok(()),
        PasswordCheck::Wrong => {}
        PasswordCheck::UserHasNone => recreate(leader_url, tls, user, &roles).await?,
    }
    client.user_change_password(change(password.to_owned())).await.map(drop)
}

pub(crate) enum PasswordCheck {
    Correct,
    Wrong,
    UserHasNone,
}

/// Tries to log in.
pub(crate) async fn check_password(
    leader_url: &str,
    tls: Option<&Credentials>,
    user: &str,
    password: &str,
) -> Result<PasswordCheck, Status> {
    let login = pb::AuthenticateRequest { name: user.to_owned(), password: password.to_owned() };
    match auth_client(leader_url, tls).await?.authenticate(login).await {
        Ok(_) => Ok(PasswordCheck::Correct),
        Err(status) if status.message().contains("no password user") => Ok(PasswordCheck::UserHasNone),
        Err(status) if status.code() == Code::InvalidArgument => Ok(PasswordCheck::Wrong),
        Err(status) => Err(status),
    }
}

/// Deletes the user and creates it again. As in etcd, a user that was created without a password can never get one.
async fn recreate(leader_url: &str, tls: Option<&Credentials>, user: &str, roles: &[String]) -> Result<(), Status> {
    if user == ROOT {
        return Err(Status::failed_precondition(
            "root was created without a password; set `auth: Disabled`, run `conclavectl user delete root`, then set `auth: Enabled`",
        ));
    }
    change_access(leader_url, tls, recreate_user(user, roles)).await
}
