//! An authenticated caller and the services that it may read.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use conclave_registry::service_prefix;
use conclave_state::{
    auth::{self, Access, PermittedRanges},
    mvcc::ReadView,
    state::prefix_end,
};
use conclave_storage::types::LogIndex;
use conclave_wire::conclave::raft::v1::Caller;

/// The most users and passwords that one thread remembers.
pub(super) const MAX_CACHED: usize = 4_096;

/// A user's permissions at one auth revision.
pub(super) struct Grants {
    pub(super) caller: Caller,
    /// The auth revision of the user's password. Credentials that were checked earlier are invalid.
    since: u64,
    /// `None` for the root role.
    readable: Option<PermittedRanges>,
}

/// The caller of a request, with its permissions at the time of the check.
#[derive(Clone)]
pub struct Principal {
    /// `None` while authentication is disabled.
    pub(super) grants: Option<Arc<Grants>>,
    pub(super) origin: Option<SocketAddr>,
}

impl Principal {
    pub(crate) const UNRESTRICTED: Self = Self { grants: None, origin: None };

    /// Returns `None` if the user does not exist or has changed its password since the caller was authenticated.
    pub(crate) fn load(view: &ReadView, caller: Caller) -> Option<Self> {
        let user = auth::user(&view.view, &caller.user).filter(|user| user.since <= caller.auth_revision)?;
        let readable = (!user.is_root()).then(|| PermittedRanges::of(&view.view, &user, Access::Read));
        Some(Self { grants: Some(Arc::new(Grants { caller, since: user.since, readable })), origin: None })
    }

    #[must_use]
    pub fn may_read(&self, service: &str) -> bool {
        self.readable().is_none_or(|readable| {
            let prefix = service_prefix(service);
            readable.cover(&prefix, &prefix_end(&prefix))
        })
    }

    #[must_use]
    pub fn may_read_all(&self) -> bool {
        self.readable().is_none()
    }

    fn readable(&self) -> Option<&PermittedRanges> {
        self.grants.as_ref()?.readable.as_ref()
    }

    pub(super) fn caller(&self) -> Option<&Caller> {
        self.grants.as_ref().map(|grants| &grants.caller)
    }
}

/// Caches permissions until the auth revision changes, so that a DNS query reads nothing from the store.
#[derive(Default)]
pub(super) struct PrincipalCache {
    applied: Option<LogIndex>,
    auth_revision: u64,
    by_user: HashMap<String, Principal>,
}

impl PrincipalCache {
    /// `verified_at` is the auth revision at which the user's password was checked, if one was.
    pub(super) fn get(&mut self, view: &ReadView, user: &str, verified_at: Option<u64>) -> Option<Principal> {
        if self.applied.replace(view.applied) != Some(view.applied) {
            let revision = auth::status(&view.view).revision;
            if std::mem::replace(&mut self.auth_revision, revision) != revision {
                self.by_user.clear();
            }
        }
        if !self.by_user.contains_key(user) {
            let principal = Principal::load(view, Caller { user: user.to_owned(), auth_revision: self.auth_revision })?;
            if self.by_user.len() >= MAX_CACHED {
                self.by_user.clear();
            }
            self.by_user.insert(user.to_owned(), principal);
        }
        let principal = self.by_user.get(user)?;
        let since = principal.grants.as_ref()?.since;
        verified_at.is_none_or(|revision| revision >= since).then(|| principal.clone())
    }
}
