//! The authorization part of [`super::model`]: users, roles and permissions. It checks keys individually and shares
//! only types with the server.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_state::{auth::Access, error::Error, mvcc::KeyRange, state::Reply};
use conclave_wire::{
    authpb::permission::Type,
    conclave::raft::v1::{Authenticate, Caller, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
};

/// The user, and the role, that may do everything.
pub(super) const ROOT: &str = "root";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The auth revision at which the password was set.
    since: u64,
    pub roles: BTreeSet<String>,
}

/// Users, roles and permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthModel {
    pub enabled: bool,
    pub revision: u64,
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), i32>>,
}

impl Default for AuthModel {
    fn default() -> Self {
        Self { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl AuthModel {
    /// Returns whether the user may access this key. Assumes that authentication is on.
    #[must_use]
    pub fn may(&self, user: &str, key: &[u8], access: Access) -> bool {
        let Some(user) = self.users.get(user) else { return false };
        let gives = |kind: i32| match access {
            Access::Read => kind != Type::Write as i32,
            Access::Write => kind != Type::Read as i32,
        };
        let permissions = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let mut fits = permissions.filter(|(_, kind)| gives(**kind));
        user.roles.contains(ROOT) || fits.any(|((from, to), _)| KeyRange::parse(from, to).contains(key))
    }

    /// Access changes only at permission boundaries, so checks the first key and each boundary in the range.
    fn may_all(&self, user: &str, key: &Bytes, range_end: &Bytes, access: Access) -> bool {
        let range = KeyRange::parse(key, range_end);
        let ends = self.roles.values().flat_map(BTreeMap::keys).map(|(from, to)| match &to[..] {
            [] => Bytes::from([&from[..], &[0]].concat()),
            _ => to.clone(),
        });
        // Greater than every simulated key.
        let last = Bytes::from_static(&[0xff; 8]);
        let mut edges = ends.chain([last]).filter(|edge| range.contains(edge));
        self.may(user, key, access) && edges.all(|edge| self.may(user, &edge, access))
    }

    /// Authorizes a command. `keys` returns a lease's attached keys.
    pub(super) fn authorize(
        &self,
        caller: Option<&Caller>,
        kind: &Kind,
        keys: impl Fn(i64) -> Vec<Bytes>,
    ) -> Result<(), Error> {
        let by_members = matches!(
            kind,
            Kind::MemberPublish(_)
                | Kind::MemberJoin(_)
                | Kind::MemberVersion(_)
                | Kind::ClusterVersion(_)
                | Kind::AgreedLevel(_)
                | Kind::ReleaseValues(_)
                | Kind::LeaseExpire(_)
                | Kind::LeaseCheckpoint(_)
                | Kind::Zookeeper(_)
        );
        let automatic = match kind {
            Kind::Compact(r) => r.automatic,
            Kind::Alarm(r) => r.raised && caller.is_none(),
            _ => by_members,
        };
        if !self.enabled || automatic || matches!(kind, Kind::Authenticate(_)) {
            return Ok(());
        }
        let one = CallerChecks { auth: self, caller: caller.ok_or(Error::UserEmpty)?, keys: &keys };
        match kind {
            Kind::Put(r) => one.put(r),
            Kind::PutNumbered(r) => {
                let put = r.put.as_ref().expect("clients give one");
                // Check the full prefix. Simulated keys end in a letter or digit, so this cannot overflow.
                let mut end = put.key.to_vec();
                *end.last_mut().expect("missing key") += 1;
                one.range(&put.key, &end.into(), Access::Write)?;
                one.lease(put.lease)
            }
            Kind::DeleteRange(r) => one.delete(r),
            Kind::Txn(r) => one.txn(r),
            Kind::LeaseGrant(_) => Ok(()),
            Kind::LeaseRevoke(r) => one.lease(r.id),
            _ => one.root(),
        }
    }

    /// Checks a login whose password a member has verified. Only the logs of real clusters contain logins.
    pub(super) fn check_login(&self, login: &Authenticate) -> Result<(), Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }

        let user = self.users.get(&login.user).ok_or(Error::AuthFailed)?;
        if login.auth_revision < user.since { Err(Error::AuthOldRevision) } else { Ok(()) }
    }

    /// Applies an auth command. Every change except enabling increments the auth revision.
    pub(super) fn change(&mut self, kind: &Kind) -> Result<Reply, Error> {
        let before = self.clone();
        let next = self.revision + 1;
        match kind {
            Kind::AuthEnable(_) => {
                let root = self.users.get(ROOT).ok_or(Error::RootUserNotExist)?;
                self.enabled = root.roles.contains(ROOT).then_some(true).ok_or(Error::RootRoleNotExist)?;
                return Ok(Reply::Done);
            }
            Kind::UserAdd(r) if self.users.contains_key(&r.name) => return Err(Error::UserAlreadyExist),
            Kind::UserAdd(r) => drop(self.users.insert(r.name.clone(), User { since: next, ..User::default() })),
            Kind::UserPassword(r) => self.user(&r.name)?.since = next,
            Kind::UserGrantRole(r) => {
                let known = r.role == ROOT || self.roles.contains_key(&r.role);
                let user = self.user(&r.user)?;
                known.then_some(()).ok_or(Error::RoleNotFound)?;
                user.roles.insert(r.role.clone());
            }
            Kind::UserRevokeRole(r) => {
                self.user(&r.name)?.roles.remove(&r.role).then_some(()).ok_or(Error::RoleNotGranted)?;
            }
            Kind::RoleAdd(r) if self.roles.contains_key(&r.name) => return Err(Error::RoleAlreadyExist),
            Kind::RoleAdd(r) => drop(self.roles.insert(r.name.clone(), BTreeMap::new())),
            Kind::RoleGrantPermission(r) => {
                let given = r.perm.as_ref().expect("operators give one");
                let role = self.roles.get_mut(&r.name).ok_or(Error::RoleNotFound)?;
                role.insert((given.key.clone(), given.range_end.clone()), given.perm_type);
                self.revision = next;
                return Ok(Reply::Done);
            }
            Kind::RoleRevokePermission(r) => {
                let role = self.roles.get_mut(&r.role).ok_or(Error::RoleNotFound)?;
                role.remove(&(r.key.clone(), r.range_end.clone())).ok_or(Error::PermissionNotGranted)?;
            }
            _ => unimplemented!("the simulator never sends {kind:?}"),
        }
        if *self != before {
            self.revision = next;
        }
        Ok(Reply::Done)
    }

    fn user(&mut self, name: &str) -> Result<&mut User, Error> {
        self.users.get_mut(name).ok_or(Error::UserNotFound)
    }
}

/// Authorization checks for one caller.
struct CallerChecks<'a, K> {
    auth: &'a AuthModel,
    caller: &'a Caller,
    keys: &'a K,
}

impl<K: Fn(i64) -> Vec<Bytes>> CallerChecks<'_, K> {
    fn root(&self) -> Result<(), Error> {
        match self.auth.users.get(&self.caller.user) {
            None => Err(Error::UserNotFound),
            Some(user) if self.caller.auth_revision < user.since => Err(Error::AuthOldRevision),
            Some(user) if user.roles.contains(ROOT) => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    fn range(&self, key: &Bytes, range_end: &Bytes, access: Access) -> Result<(), Error> {
        if self.caller.auth_revision < self.auth.revision {
            return Err(Error::AuthOldRevision);
        }
        let may = self.auth.may_all(&self.caller.user, key, range_end, access);
        may.then_some(()).ok_or(Error::PermissionDenied)
    }

    fn lease(&self, id: i64) -> Result<(), Error> {
        if id == 0 || self.root().is_ok() {
            return Ok(());
        }
        (self.keys)(id).iter().try_for_each(|key| self.range(key, &Bytes::new(), Access::Write))
    }

    fn put(&self, r: &pb::PutRequest) -> Result<(), Error> {
        self.range(&r.key, &Bytes::new(), Access::Write)?;
        self.lease(r.lease)?;
        if r.prev_kv { self.range(&r.key, &Bytes::new(), Access::Read) } else { Ok(()) }
    }

    fn delete(&self, r: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.range(&r.key, &r.range_end, Access::Write)?;
        if r.prev_kv { self.range(&r.key, &r.range_end, Access::Read) } else { Ok(()) }
    }

    fn txn(&self, r: &pb::TxnRequest) -> Result<(), Error> {
        for compare in &r.compare {
            self.range(&compare.key, &compare.range_end, Access::Read)?;
        }
        for op in r.success.iter().chain(&r.failure) {
            match op.request.as_ref().expect("an operation") {
                Request::RequestRange(r) => self.range(&r.key, &r.range_end, Access::Read)?,
                Request::RequestPut(r) => self.put(r)?,
                Request::RequestDeleteRange(r) => self.delete(r)?,
                Request::RequestTxn(r) => self.txn(r)?,
            }
        }
        Ok(())
    }
}
