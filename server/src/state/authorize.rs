//! The one door: whether somebody may have what is asked for.
//!
//! [`authorize`] is asked twice. The api asks before anything is done or read, on the state from which it answers; apply asks
//! again, on the state as of the entry, because rights may have changed between. Both give it a [`Request`], a closed list:
//! each call of the wire contract and each command of the log is one of them by a `match` without a wildcard, so that what
//! is new does not compile before somebody decided.
//!
//! The rules are etcd's (its `server/auth/store.go`, `apply/auth.go`), and so is the order of the refusals: nobody, an old
//! revision, no right. What is different is in `docs/etcd-compatibility.md`.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeSet,
};

use conclave_proto::{
    conclave::raft::v1::{Caller, command::Kind},
    etcdserverpb::{self as pb, request_op},
};

use super::query::behind;
use crate::{
    auth::{self, Access, Rights, Status, User},
    engine::Read,
    error::Error,
    lease,
    mutants::{self, Mutant},
    types::LeaseId,
};

/// What is asked for, as far as rights go. Ranges are as the client sent them.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Needs no right: it tells nothing that is kept, or is how one comes to a right, or a member asks.
    Open,
    /// Needs a user, whichever.
    AnyUser,
    Root,
    /// A read or a watch.
    Range {
        key: &'a [u8],
        range_end: &'a [u8],
    },
    Put(&'a pb::PutRequest),
    /// Of a key that begins so; which one, nobody knows before.
    PutBelow(&'a pb::PutRequest),
    DeleteRange(&'a pb::DeleteRangeRequest),
    Txn(&'a pb::TxnRequest),
    /// To end a lease, or to keep it alive, is to write the keys on it.
    WriteLease(LeaseId),
    /// To be told the keys on a lease.
    ReadLease(LeaseId),
    /// To be told which leases there are.
    ReadLeases,
    /// Users may look at themselves.
    User(&'a str),
    /// Users may look at roles that they have.
    Role(&'a str),
}

impl<'a> Request<'a> {
    /// What a command of the log asks for. No call leads to the commands of members; where both propose the same command,
    /// a field that only members set tells them apart.
    #[must_use]
    pub fn of(kind: &'a Kind, caller: Option<&Caller>) -> Self {
        match kind {
            Kind::Put(r) => Self::Put(r),
            Kind::PutNumbered(r) => r.put.as_ref().map_or(Self::Root, Self::PutBelow),
            Kind::DeleteRange(r) => Self::DeleteRange(r),
            Kind::Txn(r) => Self::Txn(r),
            Kind::Compact(r) if r.automatic => Self::Open,
            Kind::LeaseGrant(_) => Self::AnyUser,
            Kind::LeaseRevoke(r) => Self::WriteLease(LeaseId(r.id)),
            // Members raise alarms without a caller. To clear one, they act as root.
            Kind::Alarm(r) if r.raised && caller.is_none() => Self::Open,
            Kind::MemberPublish(_)
            | Kind::MemberJoin(_)
            | Kind::MemberVersion(_)
            | Kind::ClusterVersion(_)
            | Kind::AgreedLevel(_)
            | Kind::LeaseExpire(_)
            | Kind::LeaseCheckpoint(_)
            | Kind::Authenticate(_) => Self::Open,
            Kind::Compact(_)
            | Kind::Alarm(_)
            | Kind::MemberAdd(_)
            | Kind::MemberRemove(_)
            | Kind::MemberUpdate(_)
            | Kind::MemberPromote(_)
            | Kind::MemberReplace(_)
            | Kind::Downgrade(_)
            | Kind::AuthEnable(_)
            | Kind::AuthDisable(_)
            | Kind::UserAdd(_)
            | Kind::UserDelete(_)
            | Kind::UserPassword(_)
            | Kind::UserGrantRole(_)
            | Kind::UserRevokeRole(_)
            | Kind::RoleAdd(_)
            | Kind::RoleDelete(_)
            | Kind::RoleGrantPermission(_)
            | Kind::RoleRevokePermission(_)
            | Kind::QuotaSet(_)
            | Kind::QuotaCount(_) => Self::Root,
        }
    }
}

/// Why not, if not.
pub type Decision = Result<(), Error>;

/// Whether `caller` may have what is asked for, in the state that `read` shows. No caller: nobody said who it is.
pub fn authorize(read: &impl Read, caller: Option<&Caller>, request: &Request<'_>) -> Decision {
    let status = auth::status(read);
    if !status.enabled || matches!(request, Request::Open) {
        return Ok(());
    }
    let caller = caller.ok_or(Error::UserEmpty)?;
    let user = auth::user(read, &caller.user);
    let is_root = user.as_ref().is_some_and(User::is_root);
    let (reads, writes, checked_leases) = Default::default();
    Judge { read, caller, user, is_root, status, reads, writes, checked_leases }.judge(request)
}

struct Judge<'a, R> {
    read: &'a R,
    caller: &'a Caller,
    /// None: there is no such user any more.
    user: Option<User>,
    is_root: bool,
    status: Status,
    /// Made once, though a txn asks for each of its operations.
    reads: OnceCell<Rights>,
    writes: OnceCell<Rights>,
    /// Leases that an earlier put of this request was checked for.
    checked_leases: RefCell<BTreeSet<i64>>,
}

impl<R: Read> Judge<'_, R> {
    fn judge(&self, request: &Request<'_>) -> Decision {
        match *request {
            Request::Open | Request::AnyUser => Ok(()),
            Request::Root => self.root(),
            Request::Range { key, range_end } => self.range(key, range_end, Access::Read),
            Request::Put(r) => self.put(r),
            Request::PutBelow(r) => self.put_below(r),
            Request::DeleteRange(r) => self.delete_range(r),
            Request::Txn(r) => self.txn(r),
            Request::WriteLease(id) => self.lease(id, Access::Write),
            Request::ReadLease(id) => self.lease(id, Access::Read),
            Request::ReadLeases => self.leases(),
            Request::User(name) => self.root().or_else(|why| self.allow(name == self.caller.user, why)),
            Request::Role(name) => {
                let has = self.user.as_ref().is_some_and(|user| user.roles.iter().any(|role| role == name));
                self.root().or_else(|why| self.allow(has, why))
            }
        }
    }

    /// A user looks at what is its own. A token from before its password was changed shows nobody.
    fn allow(&self, own: bool, otherwise: Error) -> Decision {
        let outdated = self.user.as_ref().is_some_and(|user| self.caller.auth_revision < user.since);
        if own && !outdated { Ok(()) } else { Err(otherwise) }
    }

    /// As in etcd an old revision is good enough here, since the role is looked up now; but not one from before the user got
    /// the password that it has, which a token may outlive.
    fn root(&self) -> Decision {
        match &self.user {
            None => Err(Error::UserNotFound),
            Some(user) if self.caller.auth_revision < user.since => Err(Error::AuthOldRevision),
            Some(_) if self.is_root => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    /// The user, if what it shows was made in the present auth revision.
    fn present(&self) -> Result<&User, Error> {
        if self.caller.auth_revision < self.status.revision {
            return Err(Error::AuthOldRevision);
        }
        self.user.as_ref().ok_or(Error::PermissionDenied)
    }

    fn rights(&self, user: &User, access: Access) -> &Rights {
        let made = match access {
            Access::Read => &self.reads,
            Access::Write => &self.writes,
        };
        made.get_or_init(|| Rights::of(self.read, user, access))
    }

    fn range(&self, key: &[u8], range_end: &[u8], access: Access) -> Decision {
        let user = self.present()?;
        if self.is_root || self.rights(user, access).cover(key, range_end) {
            return Ok(());
        }
        Err(Error::PermissionDenied)
    }

    /// Whoever hangs a key on a lease could not revoke the lease if another key on it were not his to write.
    fn put(&self, r: &pb::PutRequest) -> Decision {
        self.range(&r.key, &[], Access::Write)?;
        if r.lease != 0 && self.checked_leases.borrow_mut().insert(r.lease) {
            self.lease(LeaseId(r.lease), Access::Write)?;
        }
        if r.prev_kv && !mutants::is(Mutant::PrevKvUnasked) { self.range(&r.key, &[], Access::Read) } else { Ok(()) }
    }

    fn put_below(&self, r: &pb::PutRequest) -> Decision {
        self.range(&r.key, &behind(&r.key), Access::Write)?;
        if r.lease == 0 { Ok(()) } else { self.lease(LeaseId(r.lease), Access::Write) }
    }

    fn delete_range(&self, r: &pb::DeleteRangeRequest) -> Decision {
        self.range(&r.key, &r.range_end, Access::Write)?;
        if r.prev_kv { self.range(&r.key, &r.range_end, Access::Read) } else { Ok(()) }
    }

    /// All of it, whichever branch will be taken: which one is would tell what the compares found.
    fn txn(&self, r: &pb::TxnRequest) -> Decision {
        for compare in &r.compare {
            self.range(&compare.key, &compare.range_end, Access::Read)?;
        }
        for op in r.success.iter().chain(&r.failure) {
            match &op.request {
                Some(request_op::Request::RequestRange(r)) => self.range(&r.key, &r.range_end, Access::Read)?,
                Some(request_op::Request::RequestPut(r)) => self.put(r)?,
                Some(request_op::Request::RequestDeleteRange(r)) => self.delete_range(r)?,
                Some(request_op::Request::RequestTxn(_)) if mutants::is(Mutant::NestedUnasked) => {}
                Some(request_op::Request::RequestTxn(r)) => self.txn(r)?,
                None => {}
            }
        }
        Ok(())
    }

    fn lease(&self, id: LeaseId, access: Access) -> Decision {
        if self.root().is_ok() || self.holds_keys(id, access)? { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// Whether all keys on the lease are the user's. Goes from one permitted range to the next, not from key to key.
    fn holds_keys(&self, id: LeaseId, access: Access) -> Result<bool, Error> {
        let mut from = Vec::new();
        while let Some((_, key)) = lease::held(self.read, &[id], &from, 1).pop() {
            match self.rights(self.present()?, access).reach(&key) {
                None => return Ok(false),
                Some(None) => return Ok(true),
                Some(Some(end)) => from = end.to_vec(),
            }
        }
        Ok(true)
    }

    fn leases(&self) -> Decision {
        if self.root().is_ok() {
            return Ok(());
        }
        for (id, _) in lease::all(self.read) {
            self.lease(id, Access::Read)?;
        }
        Ok(())
    }
}
