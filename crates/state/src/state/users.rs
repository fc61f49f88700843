//! Applies changes to users, roles and permissions, and issues tokens.

use conclave_wire::conclave::raft::v1::{Authenticate, command::Kind};

use super::{Reply, work::Work};
use crate::{
    auth::{self, Issued, TokenHash},
    error::Error,
};

/// Applies a command to the auth table.
pub(super) fn change(work: &mut Work<'_>, kind: &Kind) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        let level = work.level();
        let batch = work.batch();
        match kind {
            Kind::AuthEnable(_) => auth::enable(batch)?,
            Kind::AuthDisable(_) => auth::disable(batch),
            Kind::UserAdd(r) => auth::add_user(batch, &r.name, r.no_password, &r.password_hash)?,
            Kind::UserDelete(r) => auth::delete_user(batch, &r.name, level)?,
            Kind::UserPassword(r) => auth::set_password(batch, &r.name, &r.password_hash)?,
            Kind::UserGrantRole(r) => auth::grant_role(batch, &r.user, &r.role)?,
            Kind::UserRevokeRole(r) => auth::revoke_role(batch, &r.name, &r.role)?,
            Kind::RoleAdd(r) => auth::add_role(batch, &r.name)?,
            Kind::RoleDelete(r) => auth::delete_role(batch, &r.role)?,
            Kind::RoleGrantPermission(r) => auth::grant_permission(batch, &r.name, r.perm.as_ref())?,
            Kind::RoleRevokePermission(r) => auth::revoke_permission(batch, &r.role, &r.key, &r.range_end)?,
            _ => unreachable!("only user and role commands reach this function"),
        }
    }
    work.end_op();
    Ok(Reply::Done)
}

/// Issues a token. Every member learns it, but none stores it in the state.
pub(super) fn authenticate(work: &mut Work<'_>, r: &Authenticate) -> Result<Reply, Error> {
    auth::may_authenticate(work.read(), &r.user, r.auth_revision)?;
    // A hash of any other length could never match a token.
    let hash = TokenHash::try_from(&r.token_hash[..]).map_err(|_| Error::AuthFailed)?;
    let revision = auth::status(work.read()).revision;
    let index = work.index();
    work.issued = Some(Issued { hash, user: r.user.clone(), revision, index });
    Ok(Reply::Authenticated(index))
}
