//! An authenticated caller and the services that it may read and change.

use std::{collections::HashMap, sync::Arc};

use conclave_registry::service_prefix;
use conclave_state::{
    auth::{self, Access, Account, FixedToken},
    mvcc::ReadView,
};
use conclave_storage::types::LogIndex;
use conclave_wire::conclave::raft::v1::Caller;

use crate::policy::all_services::WideGrants;

/// The most users and passwords that one thread remembers.
pub(super) const MAX_CACHED: usize = 4_096;

/// A user's permissions at one auth revision.
#[derive(Default)]
pub(super) struct Grants {
    pub(super) caller: Caller,
    /// The auth revision of the user's password. Credentials that were checked earlier are invalid.
    password_since: u64,
    /// `None` for a caller without any permission.
    account: Option<Arc<Account>>,
    /// The permissions on all services and on the nodes, as opposed to those on one service.
    wide_reads: WideGrants,
    wide_writes: WideGrants,
}

impl Grants {
    fn allow(&self, access: Access, service: &str) -> bool {
        let Some(account) = &self.account else { return false };
        let wide = if access == Access::Read { self.wide_reads } else { self.wide_writes };
        account.is_root || wide.cover(account.permitted(access), &service_prefix(service))
    }
}

/// The caller of a request, with its permissions at the time of the check.
#[derive(Clone)]
pub struct Principal {
    /// `None` while authentication is disabled.
    pub(super) grants: Option<Arc<Grants>>,
    pub(super) fixed_token: Option<Arc<FixedToken>>,
}

impl Principal {
    pub(crate) const UNRESTRICTED: Self = Self { grants: None, fixed_token: None };

    /// A caller without any permission.
    pub(super) fn nobody() -> Self {
        Self { grants: Some(Arc::default()), fixed_token: None }
    }

    /// Returns `None` if the user does not exist or has changed its password since the caller was authenticated.
    pub(crate) fn load(view: &ReadView, caller: Caller) -> Option<Self> {
        let account = auth::account(&view.view, &caller.user);
        let user = account.user.as_ref().filter(|user| user.since <= caller.auth_revision)?;
        let wide = |access| WideGrants::of(view, user, access, account.permitted(access));
        let grants = Grants {
            caller,
            password_since: user.since,
            account: Some(Arc::clone(&account)),
            wide_reads: wide(Access::Read),
            wide_writes: wide(Access::Write),
        };
        Some(Self { grants: Some(Arc::new(grants)), fixed_token: None })
    }

    #[must_use]
    pub fn may_read(&self, service: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow(Access::Read, service))
    }

    #[must_use]
    pub fn may_write(&self, service: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow(Access::Write, service))
    }

    /// Returns the caller's name and record, if its credentials are valid in `view`.
    #[must_use]
    pub fn user_in(&self, view: &ReadView) -> Option<(&str, auth::User)> {
        let caller = self.caller()?;
        let user = auth::user(&view.view, &caller.user)?;
        // A fixed token is stored as a role of its user, so it survives a change of the password.
        let is_valid = match self.fixed_token() {
            Some(token) => user.roles.contains(&token.role()),
            None => user.since <= caller.auth_revision,
        };
        is_valid.then_some((caller.user.as_str(), user))
    }

    /// The token that the caller presented, if it is one that never expires.
    #[must_use]
    pub fn fixed_token(&self) -> Option<&FixedToken> {
        self.fixed_token.as_deref()
    }

    /// `None` while authentication is disabled.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        self.grants.as_ref().map(|grants| &grants.caller)
    }
}

/// Caches permissions until the auth revision changes, so that a DNS query reads nothing from the store.
#[derive(Default)]
pub(super) struct PrincipalCache {
    /// The applied index at which `auth_revision` was last read.
    applied: Option<LogIndex>,
    auth_revision: u64,
    by_user: HashMap<String, Principal>,
}

impl PrincipalCache {
    /// `verified_at` is the auth revision at which the user's password was checked, if one was.
    pub(super) fn get(&mut self, view: &ReadView, user: &str, verified_at: Option<u64>) -> Option<Principal> {
        if self.applied != Some(view.applied) {
            self.applied = Some(view.applied);
            let revision = auth::status(&view.view).revision;
            if self.auth_revision != revision {
                self.auth_revision = revision;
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
        let password_since = principal.grants.as_ref()?.password_since;
        let has_password_changed = verified_at.is_some_and(|revision| revision < password_since);
        if has_password_changed { None } else { Some(principal.clone()) }
    }
}
