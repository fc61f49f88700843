//! The Auth service: users, roles and tokens.
//!
//! Changes go through the log, and reads are linearizable. Passwords leave this module only as hashes; no command has a
//! plaintext field.

use base64::Engine as _;
use bytes::Bytes;
use conclave_node::ProposalResult;
use conclave_state::{
    auth::{self, ROOT},
    error::{Code, Error},
    state::{Reply, Request},
};
use conclave_wire::{
    authpb::{Permission, permission},
    conclave::{
        admin::v1::UserOptionsResponse,
        raft::v1::{Authenticate, UserAdd, UserPassword, command::Kind},
    },
    etcdserverpb as pb,
};

use crate::{
    Api, Method,
    pipeline::{codec, metadata::Metadata, status::Status},
    policy::{authz::Consistency, oidc, tokens},
};

/// etcd's error for a missing password, or a password given for a user without one.
const NO_PASSWORD: Status =
    Status::new(Code::Unknown, "auth: authentication failed, password was given for no password user");

const VERIFY_ONLY: Status = Status::new(Code::Unknown, "auth: token signing attempted with verify-only key");

/// Maximum password checks when the auth state keeps changing concurrently.
const MAX_PASSWORD_CHECKS: usize = 5;

/// Decodes a request, proposes it as a command, and responds with a header.
macro_rules! change {
    ($api:expr, $metadata:expr, $message:expr, $response:ident, $command:expr) => {{
        let command = $command(codec::decode($message)?);
        let header = Some(propose($api, $metadata, command).await?);
        Ok(codec::encode(&pb::$response { header }))
    }};
}

/// Dispatches this service's methods. Any other method is unimplemented.
pub(crate) async fn call(api: &Api, method: Method, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    match method {
        Method::Authenticate => authenticate(api, message, &metadata).await,
        Method::AuthEnable => enable(api, message, metadata).await,
        Method::AuthDisable => disable(api, message, metadata).await,
        Method::AuthStatus => status(api, message).await,
        Method::UserAdd => user_add(api, message, metadata).await,
        Method::UserGet => user_get(api, message, metadata).await,
        Method::UserList => user_list(api, message, metadata).await,
        Method::UserDelete => user_delete(api, message, metadata).await,
        Method::UserChangePassword => user_change_password(api, message, metadata).await,
        Method::UserGrantRole => user_grant_role(api, message, metadata).await,
        Method::UserRevokeRole => user_revoke_role(api, message, metadata).await,
        Method::RoleAdd => role_add(api, message, metadata).await,
        Method::RoleGet => role_get(api, message, metadata).await,
        Method::RoleList => role_list(api, message, metadata).await,
        Method::RoleDelete => role_delete(api, message, metadata).await,
        Method::RoleGrantPermission => grant_permission(api, message, metadata).await,
        Method::RoleRevokePermission => revoke_permission(api, message, metadata).await,
        other => Err(Status::not_built(&format!("{}/{}", other.service(), other.name()))),
    }
}

async fn propose(api: &Api, metadata: Metadata, command: Kind) -> Result<pb::ResponseHeader, Status> {
    let ProposalResult { revision, term, .. } = api.handle.propose_for(metadata.caller, command, Bytes::new()).await?;
    Ok(api.header(revision, term))
}

async fn enable(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthEnableResponse, Kind::AuthEnable)
}

async fn disable(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthDisableResponse, Kind::AuthDisable)
}

async fn user_delete(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthUserDeleteResponse, Kind::UserDelete)
}

async fn user_grant_role(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthUserGrantRoleResponse, Kind::UserGrantRole)
}

async fn user_revoke_role(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthUserRevokeRoleResponse, Kind::UserRevokeRole)
}

async fn role_add(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthRoleAddResponse, Kind::RoleAdd)
}

async fn role_delete(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthRoleDeleteResponse, Kind::RoleDelete)
}

async fn grant_permission(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthRoleGrantPermissionResponse, Kind::RoleGrantPermission)
}

async fn revoke_permission(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    change!(api, metadata, message, AuthRoleRevokePermissionResponse, Kind::RoleRevokePermission)
}

async fn user_add(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::AuthUserAddRequest = codec::decode(message)?;
    let no_password = request.options.is_some_and(|options| options.no_password);
    let password_hash = if no_password { Bytes::new() } else { api.passwords.hash(request.password).await? };
    let command = Kind::UserAdd(UserAdd { name: request.name, no_password, password_hash });
    let header = Some(propose(api, metadata, command).await?);
    Ok(codec::encode(&pb::AuthUserAddResponse { header }))
}

/// Serves Admin.UserOptions. `policy::authz` has already required the root role.
pub(crate) async fn user_options(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::AuthUserGetRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await?;
    let user = auth::user(&view.view, &request.name).ok_or(Error::UserNotFound)?;
    Ok(codec::encode(&UserOptionsResponse { header: Some(api.current_header()), no_password: user.no_password }))
}

/// As in etcd, a request may give a hash instead of a password. With neither, the user can no longer log in by
/// password.
async fn user_change_password(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::AuthUserChangePasswordRequest = codec::decode(message)?;
    let password_hash = if request.password.is_empty() {
        let decoded = base64::engine::general_purpose::STANDARD.decode(request.hashed_password);
        Bytes::from(decoded.map_err(|_| NO_PASSWORD)?)
    } else {
        api.passwords.hash(request.password).await?
    };
    let command = Kind::UserPassword(UserPassword { name: request.name, password_hash });
    let header = Some(propose(api, metadata, command).await?);
    Ok(codec::encode(&pb::AuthUserChangePasswordResponse { header }))
}

/// Checks a password against a linearizable view and issues a token. The check is repeated if the password changes
/// before the token is applied.
async fn authenticate(api: &Api, message: Bytes, metadata: &Metadata) -> Result<Bytes, Status> {
    let request: pb::AuthenticateRequest = codec::decode(message)?;
    api.wait_for_token_key(request.password.as_bytes()).await?;

    for _ in 0..MAX_PASSWORD_CHECKS {
        let view = api.handle.linearizable().await?;
        let status = auth::status(&view.view);
        if !status.enabled {
            return Err(Error::AuthNotEnabled.into());
        }

        // An issuer's token is returned as it is, because a simple token would live on with each use. If it is refused,
        // it fails below like any wrong password.
        let password = request.password.as_bytes();
        if oidc::names_issuer(password) && api.oidc.logs_in(&view, &request.name, password, metadata.origin()) {
            let token = String::from_utf8_lossy(password.trim_ascii()).into_owned();
            return Ok(codec::encode(&pb::AuthenticateResponse { header: Some(api.current_header()), token }));
        }

        let user = auth::user(&view.view, &request.name);
        if user.as_ref().is_some_and(|user| user.no_password) {
            return Err(if oidc::names_issuer(password) { Error::AuthFailed.into() } else { NO_PASSWORD });
        }
        if !api.passwords.verify(&request.name, user, request.password.clone()).await? {
            return Err(Error::AuthFailed.into());
        }

        // A JWT needs no stored state. A simple token is replicated, so that every member accepts it.
        if let Some(jwt) = &api.jwt {
            let token = jwt.sign(&request.name, status.revision).ok_or(VERIFY_ONLY)?;
            let header = Some(api.header(view.position.revision, api.handle.status().term));
            return Ok(codec::encode(&pb::AuthenticateResponse { header, token }));
        }
        let (random, hash) = tokens::draw();
        let command = Authenticate {
            user: request.name.clone(),
            token_hash: Bytes::copy_from_slice(&hash),
            auth_revision: status.revision,
        };
        match api.handle.propose(Kind::Authenticate(command), Bytes::new()).await {
            Ok(ProposalResult { reply: Reply::Authenticated(index), revision, term, .. }) => {
                let header = Some(api.header(revision, term));
                return Ok(codec::encode(&pb::AuthenticateResponse {
                    header,
                    token: tokens::format_token(&random, index),
                }));
            }
            Ok(_) => unreachable!("applying Authenticate returns a token index"),
            Err(Error::AuthOldRevision) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::AuthOldRevision.into())
}

async fn status(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::AuthStatusRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await?;
    let status = auth::status(&view.view);
    let header = Some(api.header(view.position.revision, api.handle.status().term));
    let response = pb::AuthStatusResponse { header, enabled: status.enabled, auth_revision: status.revision };
    Ok(codec::encode(&response))
}

async fn user_get(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::AuthUserGetRequest = codec::decode(message)?;
    let view = api.permit_read(&metadata, Consistency::Linearizable, &Request::User(&request.name)).await?;
    let user = auth::user(&view.view, &request.name).ok_or(Error::UserNotFound)?;
    let header = Some(api.header(view.position.revision, api.handle.status().term));
    Ok(codec::encode(&pb::AuthUserGetResponse { header, roles: user.roles }))
}

async fn role_get(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::AuthRoleGetRequest = codec::decode(message)?;
    let view = api.permit_read(&metadata, Consistency::Linearizable, &Request::Role(&request.role)).await?;
    let mut perm = auth::role(&view.view, &request.role).ok_or(Error::RoleNotFound)?;
    if request.role == ROOT {
        // The root role has full access regardless of its grants.
        let perm_type = permission::Type::Readwrite.into();
        perm = vec![Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(&[0]) }];
    }
    let header = Some(api.header(view.position.revision, api.handle.status().term));
    Ok(codec::encode(&pb::AuthRoleGetResponse { header, perm }))
}

async fn user_list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let _: pb::AuthUserListRequest = codec::decode(message)?;
    let view = api.permit_read(&metadata, Consistency::Linearizable, &Request::Root).await?;
    let header = Some(api.header(view.position.revision, api.handle.status().term));
    let users = api.readers.run(move || auth::users(&view.view)).await?;
    Ok(codec::encode(&pb::AuthUserListResponse { header, users }))
}

async fn role_list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let _: pb::AuthRoleListRequest = codec::decode(message)?;
    let view = api.permit_read(&metadata, Consistency::Linearizable, &Request::Root).await?;
    let header = Some(api.header(view.position.revision, api.handle.status().term));
    let roles = api.readers.run(move || auth::roles(&view.view)).await?;
    Ok(codec::encode(&pb::AuthRoleListResponse { header, roles }))
}
