//! A caller's rights to Consul's keys and sessions.
//!
//! Keys follow the permissions below `/consul/kv/`. Sessions follow the caller's [`ConsulRules`]. A caller without such
//! rules may list sessions if it may read some key, and create and use its own if it may write some key.

use std::sync::Arc;

use conclave_api::{ConsulRules, Principal};
use conclave_registry::consul_records::{Session, Table};
use conclave_state::{
    auth::{self, Access, Account, PermittedRanges},
    mvcc::ReadView,
    state::prefix_end,
};

use crate::reply::Error;

pub(crate) enum Permissions {
    /// The caller has the root role, or authentication is off.
    All,
    Limited {
        user: String,
        account: Arc<Account>,
        rules: Option<Arc<ConsulRules>>,
    },
}

impl Permissions {
    /// Reads the permissions from the view that they protect.
    pub(crate) fn load(view: &ReadView, principal: &Principal) -> Result<Self, Error> {
        let is_auth_enabled = view.is_auth_enabled;
        if !is_auth_enabled {
            return Ok(Self::All);
        }

        if principal.is_nobody() {
            // No user can have the empty name, so this account has no permissions.
            return Ok(Self::Limited { user: String::new(), account: auth::account(&view.view, ""), rules: None });
        }

        let (name, user) =
            principal.user_in(view).ok_or_else(|| Error::denied("the credentials are no longer valid"))?;
        if user.is_root() {
            return Ok(Self::All);
        }
        let account = auth::account(&view.view, name);
        Ok(Self::Limited { user: name.to_owned(), rules: principal.rules_in(view, &account), account })
    }

    /// Returns the user's name, or `None` if the caller may access everything. Callers with the same result may read
    /// the same keys, so they can share a reply.
    pub(super) fn limited_user(&self) -> Option<&str> {
        match self {
            Self::All => None,
            Self::Limited { user, .. } => Some(user),
        }
    }

    /// Returns the permitted key ranges, or `None` if there is no limit.
    fn ranges(&self, access: Access) -> Option<&PermittedRanges> {
        match self {
            Self::All => None,
            Self::Limited { account, .. } => Some(account.permitted(access)),
        }
    }

    pub(super) fn allow_key(&self, access: Access, key: &[u8]) -> bool {
        self.ranges(access).is_none_or(|ranges| ranges.cover(&Table::Values.key(key), &[]))
    }

    pub(super) fn allow_tree(&self, access: Access, prefix: &[u8]) -> bool {
        let from = Table::Values.key(prefix);
        self.ranges(access).is_none_or(|ranges| ranges.cover(&from, &prefix_end(&from)))
    }

    pub(crate) fn rules(&self) -> Option<&ConsulRules> {
        match self {
            Self::All => None,
            Self::Limited { rules, .. } => rules.as_deref(),
        }
    }

    /// Whether the caller may list or create the sessions of a node.
    pub(crate) fn allow_sessions(&self, access: Access, node: &str) -> bool {
        if let Some(rules) = self.rules() {
            return rules.sessions.allow(access, node);
        }
        let from = Table::Values.prefix();
        let end = prefix_end(from);
        self.ranges(access).is_none_or(|ranges| ranges.within(from, Some(&end[..])).next().is_some())
    }

    /// Whether the caller may renew and destroy the session. A session that was created while authentication
    /// was off has an empty owner, and is open to every caller that may create sessions.
    pub(crate) fn allow_session(&self, session: &Session) -> bool {
        let is_owner = self.limited_user().is_none_or(|user| session.owner.is_empty() || session.owner == user);
        (is_owner || self.rules().is_some()) && self.allow_sessions(Access::Write, &session.node)
    }
}
