//! A caller's rights to Consul's keys and sessions, which follow from its permissions below `/consul/kv/`.

use std::sync::Arc;

use conclave_api::Principal;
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
    },
}

impl Permissions {
    /// Reads the permissions from the view that they protect.
    pub(crate) fn load(view: &ReadView, principal: &Principal) -> Result<Self, Error> {
        let is_auth_enabled = view.is_auth_enabled;
        if !is_auth_enabled {
            return Ok(Self::All);
        }

        let (name, user) =
            principal.user_in(view).ok_or_else(|| Error::denied("the credentials are no longer valid"))?;
        if user.is_root() {
            return Ok(Self::All);
        }
        Ok(Self::Limited { user: name.to_owned(), account: auth::account(&view.view, name) })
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

    /// A caller may list sessions if it may read some key, and create them if it may write some key.
    pub(crate) fn allow_sessions(&self, access: Access) -> bool {
        let from = Table::Values.prefix();
        let end = prefix_end(from);
        self.ranges(access).is_none_or(|ranges| ranges.within(from, Some(&end[..])).next().is_some())
    }

    /// Whether the caller may lock with, renew and destroy the session. A session that was created while authentication
    /// was off has an empty owner, and is open to every caller that may create sessions.
    pub(crate) fn allow_session(&self, session: &Session) -> bool {
        self.limited_user().is_none_or(|user| session.owner.is_empty() || session.owner == user)
            && self.allow_sessions(Access::Write)
    }
}
