//! The single authorization check for all requests.
//!
//! [`authorize`] runs twice. The API calls it before any read or write, on the state that it responds from. Apply calls
//! it again as of the entry, because permissions may have changed. Every RPC and log command maps to a [`Request`] by
//! an exhaustive `match`, so a new one does not compile until it is classified.
//!
//! The rules follow etcd (`server/auth/store.go`, `apply/auth.go`), as does the order of errors: no user, old revision,
//! no permission. See `docs/etcd-compatibility.md` for differences.
//!
//! The *auth revision* counts the changes to users and roles, and a caller's credentials carry its value from when they
//! were issued. A check of key permissions needs the current auth revision. A check for root, or for the user's own
//! record, only needs one from `user.since` on, the auth revision at which the user got its current password.

use std::{cell::RefCell, collections::BTreeSet};

use conclave_storage::{engine::Read, types::LeaseId};
use conclave_wire::{
    conclave::raft::v1::Caller,
    etcdserverpb::{self as pb, request_op},
};

use super::query::prefix_end;
use crate::{
    auth::{self, Access, Account, PermittedRanges, RangeEnd},
    error::Error,
    lease,
};

/// The access that a request needs. Ranges are as the client sent them.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Needs no permission: it reveals no stored data, authenticates a user, or comes from a member.
    Open,
    /// Needs any authenticated user.
    AnyUser,
    Root,
    /// A log command that either has no caller, because a member proposed it, or comes from root.
    MemberOrRoot,
    /// A read or a watch.
    Range {
        key: &'a [u8],
        range_end: &'a [u8],
    },
    Put(&'a pb::PutRequest),
    /// A put of a key that is not known in advance, under this prefix.
    PutBelow(&'a pb::PutRequest),
    DeleteRange(&'a pb::DeleteRangeRequest),
    Txn(&'a pb::TxnRequest),
    /// Revoking or renewing a lease counts as writing its keys.
    WriteLease(LeaseId),
    /// Lists a lease's keys.
    ReadLease(LeaseId),
    /// Lists all leases.
    ReadLeases,
    /// Users may read their own record.
    User(&'a str),
    /// Users may read their own roles.
    Role(&'a str),
}

/// The result of an authorization check.
pub type Decision = Result<(), Error>;

/// Checks that `caller` may make the request in the state `read`. `None` is an anonymous caller.
pub fn authorize(read: &impl Read, caller: Option<&Caller>, request: &Request<'_>) -> Decision {
    if matches!((request, caller), (Request::Open, _) | (Request::MemberOrRoot, None)) {
        return Ok(());
    }
    let Some(caller) = caller else {
        return if auth::status(read).enabled { Err(Error::UserEmpty) } else { Ok(()) };
    };

    let account = auth::account(read, &caller.user);
    if !account.status.enabled {
        return Ok(());
    }
    Authorizer { read, caller, account: &account, checked_leases: RefCell::default() }.authorize(request)
}

/// Returns the keys that `caller` may read, for listings that omit the others. Rejects credentials as a range read does.
pub fn readable_ranges(read: &impl Read, caller: Option<&Caller>) -> Result<PermittedRanges, Error> {
    // In etcd's encoding, this range is the whole key space.
    match authorize(read, caller, &Request::Range { key: &[0], range_end: &[0] }) {
        Ok(()) => Ok(PermittedRanges::all()),
        Err(Error::PermissionDenied) => {
            let account = caller.map(|caller| auth::account(read, &caller.user));
            let account = account.filter(|account| account.user.is_some()).ok_or(Error::PermissionDenied)?;
            Ok(account.permitted(Access::Read).clone())
        }
        Err(error) => Err(error),
    }
}

struct Authorizer<'a, R> {
    read: &'a R,
    caller: &'a Caller,
    account: &'a Account,
    /// Leases that an earlier put of this request was checked for. A lease is added before its check, which is safe
    /// because a failed check rejects the whole request.
    checked_leases: RefCell<BTreeSet<i64>>,
}

impl<R: Read> Authorizer<'_, R> {
    fn authorize(&self, request: &Request<'_>) -> Decision {
        match *request {
            Request::Open | Request::AnyUser => Ok(()),
            Request::Root | Request::MemberOrRoot => self.require_root(),
            Request::Range { key, range_end } => self.check_range(key, range_end, Access::Read),
            Request::Put(request) => self.check_put(request),
            Request::PutBelow(request) => self.check_put_below(request),
            Request::DeleteRange(request) => self.check_delete_range(request),
            Request::Txn(request) => self.check_txn(request),
            Request::WriteLease(id) => self.check_lease(id, Access::Write),
            Request::ReadLease(id) => self.check_lease(id, Access::Read),
            Request::ReadLeases => self.check_all_leases(),
            Request::User(name) => self.require_root_or_owner(name == self.caller.user),
            Request::Role(name) => {
                let has_role =
                    self.account.user.as_ref().is_some_and(|user| user.roles.iter().any(|role| role == name));
                self.require_root_or_owner(has_role)
            }
        }
    }

    /// Allows root, or a user that asks for its own data. In both cases, the token must not predate a password change.
    fn require_root_or_owner(&self, is_own: bool) -> Decision {
        let outdated = self.account.user.as_ref().is_some_and(|user| self.caller.auth_revision < user.since);
        if is_own && !outdated { Ok(()) } else { self.require_root() }
    }

    /// Requires the root role. As in etcd, an old auth revision is accepted because the role is looked up now. A token
    /// that predates the current password is rejected.
    fn require_root(&self) -> Decision {
        match &self.account.user {
            None => Err(Error::UserNotFound),
            Some(user) if self.caller.auth_revision < user.since => Err(Error::AuthOldRevision),
            Some(_) if self.account.is_root => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    /// Returns the user's permissions if its credentials are from the current auth revision.
    fn permissions(&self, access: Access) -> Result<&PermittedRanges, Error> {
        if self.caller.auth_revision < self.account.status.revision {
            return Err(Error::AuthOldRevision);
        }
        if self.account.user.is_none() {
            return Err(Error::PermissionDenied);
        }
        Ok(self.account.permitted(access))
    }

    fn check_range(&self, key: &[u8], range_end: &[u8], access: Access) -> Decision {
        let permitted = self.permissions(access)?;
        if self.account.is_root || permitted.cover(key, range_end) {
            return Ok(());
        }
        Err(Error::PermissionDenied)
    }

    /// Attaching a key to a lease requires write access to the lease's other keys, as revoking it does.
    fn check_put(&self, request: &pb::PutRequest) -> Decision {
        self.check_range(&request.key, &[], Access::Write)?;
        if request.lease != 0 {
            let is_first_put_with_lease = self.checked_leases.borrow_mut().insert(request.lease);
            if is_first_put_with_lease {
                self.check_lease(LeaseId(request.lease), Access::Write)?;
            }
        }
        if request.prev_kv { self.check_range(&request.key, &[], Access::Read) } else { Ok(()) }
    }

    fn check_put_below(&self, request: &pb::PutRequest) -> Decision {
        self.check_range(&request.key, &prefix_end(&request.key), Access::Write)?;
        if request.lease == 0 { Ok(()) } else { self.check_lease(LeaseId(request.lease), Access::Write) }
    }

    fn check_delete_range(&self, request: &pb::DeleteRangeRequest) -> Decision {
        self.check_range(&request.key, &request.range_end, Access::Write)?;
        if request.prev_kv { self.check_range(&request.key, &request.range_end, Access::Read) } else { Ok(()) }
    }

    /// Checks both branches, because checking only the one taken would leak the comparison results.
    fn check_txn(&self, request: &pb::TxnRequest) -> Decision {
        for compare in &request.compare {
            self.check_range(&compare.key, &compare.range_end, Access::Read)?;
        }
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(request_op::Request::RequestRange(request)) => {
                    self.check_range(&request.key, &request.range_end, Access::Read)?
                }
                Some(request_op::Request::RequestPut(request)) => self.check_put(request)?,
                Some(request_op::Request::RequestDeleteRange(request)) => self.check_delete_range(request)?,
                Some(request_op::Request::RequestTxn(request)) => self.check_txn(request)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Requires access to every key of the lease. Any user passes for a lease that has no keys or does not exist.
    fn check_lease(&self, id: LeaseId, access: Access) -> Decision {
        if self.require_root().is_ok() || self.may_access_lease_keys(id, access)? {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// Returns whether the user may access all keys of the lease. Seeks once per permitted range, not per key.
    fn may_access_lease_keys(&self, id: LeaseId, access: Access) -> Result<bool, Error> {
        let mut from = Vec::new();
        // Take the lease's first key from `from` on, and skip to the end of the permitted range that contains it.
        while let Some((_, key)) = lease::attached_keys(self.read, &[id], &from, 1).pop() {
            match self.permissions(access)?.end_of_range_containing(&key) {
                Some(RangeEnd::Before(end)) => from.clone_from(end),
                Some(RangeEnd::Unbounded) => return Ok(true),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    fn check_all_leases(&self) -> Decision {
        if self.require_root().is_ok() {
            return Ok(());
        }
        for (id, _) in lease::all(self.read) {
            self.check_lease(id, Access::Read)?;
        }
        Ok(())
    }
}
