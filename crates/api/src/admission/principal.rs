//! An authenticated caller and the services and nodes that it may read and change.
//!
//! Rights come from key permissions and from [`ConsulRules`]. For a caller without rules, reading an instance includes
//! its node. A caller with rules needs both rights, as in Consul.

use std::{collections::HashMap, sync::Arc};

use conclave_registry::{Instance, NODES, Service, service_prefix};
use conclave_state::{
    auth::{self, Access, Account, FixedToken},
    mvcc::ReadView,
};
use conclave_storage::types::LogIndex;
use conclave_wire::conclave::raft::v1::Caller;

use crate::policy::{all_services::WideGrants, consul_rules::ConsulRules, jwt::KeyId, oidc::BoundUser};

/// The most users that one thread remembers.
const MAX_CACHED: usize = 4_096;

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
    rules: Option<Arc<ConsulRules>>,
}

impl Grants {
    fn allow(&self, access: Access, service: &str) -> bool {
        let Some(account) = &self.account else { return false };
        let wide = if access == Access::Read { self.wide_reads } else { self.wide_writes };
        account.is_root
            || wide.cover(account.permitted(access), &service_prefix(service))
            || (service != NODES && self.rules.as_ref().is_some_and(|rules| rules.services.allow(access, service)))
    }

    fn allow_node(&self, access: Access, node: &str) -> bool {
        self.rules.as_ref().is_some_and(|rules| rules.nodes.allow(access, node)) || self.allow(access, NODES)
    }

    /// Encodes all that [`Self::allow_node`] depends on for a read. Users with equal rights get the same bytes.
    fn readable_nodes(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.allow(Access::Read, NODES))];
        for bound in self.rules.iter().flat_map(|rules| rules.nodes.readable_bounds()) {
            bytes.extend(bound.len().to_le_bytes());
            bytes.extend_from_slice(bound);
        }
        bytes
    }

    /// Whether an instance of a readable service can be hidden because of its node.
    fn hide_nodes(&self) -> bool {
        !self.wide_reads.nodes && self.rules.as_ref().is_some_and(|rules| !rules.nodes.allow_reading_all())
    }
}

/// The caller of a request, with its permissions at the time of the check.
#[derive(Clone)]
pub struct Principal {
    /// `None` while authentication is disabled.
    pub(super) grants: Option<Arc<Grants>>,
    pub(super) token_role: Option<TokenRole>,
    /// The key that verified the caller's token, if a member signed it.
    pub(super) jwt_key: Option<KeyId>,
}

/// A credential that is valid while its user has a certain role, whatever happens to the password.
#[derive(Clone)]
pub(super) enum TokenRole {
    Fixed(Arc<FixedToken>),
    Binding(Arc<BoundUser>),
}

impl TokenRole {
    fn holds(&self, user: &auth::User) -> bool {
        match self {
            Self::Fixed(token) => user.roles.contains(&token.role()),
            Self::Binding(bound) => bound.holds(Some(user)),
        }
    }
}

impl Principal {
    pub(crate) const UNRESTRICTED: Self = Self { grants: None, token_role: None, jwt_key: None };

    /// A caller without any permission.
    pub(crate) fn nobody() -> Self {
        let grants = Grants { rules: Some(Arc::default()), ..Grants::default() };
        Self { grants: Some(Arc::new(grants)), token_role: None, jwt_key: None }
    }

    /// Whether the request has no user although authentication is enabled.
    #[must_use]
    pub fn is_nobody(&self) -> bool {
        self.grants.as_ref().is_some_and(|grants| grants.account.is_none())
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
            rules: ConsulRules::of(view, &account).map(Arc::new),
        };
        Some(Self { grants: Some(Arc::new(grants)), token_role: None, jwt_key: None })
    }

    #[must_use]
    pub fn may_read(&self, service: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow(Access::Read, service))
    }

    #[must_use]
    pub fn may_write(&self, service: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow(Access::Write, service))
    }

    #[must_use]
    pub fn may_read_node(&self, node: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow_node(Access::Read, node))
    }

    #[must_use]
    pub fn may_write_node(&self, node: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| grants.allow_node(Access::Write, node))
    }

    /// Whether the caller may change an instance, or the record of a node.
    #[must_use]
    pub fn may_change(&self, instance: &Instance) -> bool {
        if instance.is_node() { self.may_write_node(&instance.node) } else { self.may_write(&instance.service) }
    }

    /// Whether lookups show the caller an instance, or the record of a node.
    #[must_use]
    pub fn may_see(&self, instance: &Instance) -> bool {
        self.may_see_node_of(instance) && (instance.is_node() || self.may_read(&instance.service))
    }

    /// Whether lookups may use this instance to describe its node, and that node's own checks.
    #[must_use]
    pub fn may_see_node_of(&self, instance: &Instance) -> bool {
        if self.rules().is_none() {
            return self.may_read(&instance.service);
        }
        self.may_read_node(&instance.described_node().unwrap_or(instance).node_name())
    }

    /// Whether lookups hide nothing from the caller.
    #[must_use]
    pub fn may_see_all(&self) -> bool {
        let Some(grants) = &self.grants else { return true };
        grants.account.as_ref().is_some_and(|account| account.is_root)
            || grants.wide_reads.all_services
            || (!grants.hide_nodes() && self.rules().is_some_and(|rules| rules.services.allow_reading_all()))
    }

    /// Removes the instances on hidden nodes from a service that the caller may read. Returns `None` if none is left.
    #[must_use]
    pub fn visible_part(&self, service: Arc<Service>) -> Option<Arc<Service>> {
        match self.grants.as_ref().filter(|grants| grants.hide_nodes()) {
            Some(grants) => service.shared_part(|| grants.readable_nodes(), |instance| self.may_see_node_of(instance)),
            None => Some(service),
        }
    }

    /// `None` if the caller's rights follow from key permissions alone.
    #[must_use]
    pub fn rules(&self) -> Option<&ConsulRules> {
        self.grants.as_ref()?.rules.as_deref()
    }

    /// Like [`Self::rules`], in a `view` in which the caller has `account`.
    #[must_use]
    pub fn rules_in(&self, view: &ReadView, account: &Account) -> Option<Arc<ConsulRules>> {
        let grants = self.grants.as_ref()?;
        let is_current = grants.account.as_ref().is_none_or(|own| own.status.revision == account.status.revision);
        if is_current { grants.rules.clone() } else { ConsulRules::of(view, account).map(Arc::new) }
    }

    /// Returns the caller's name and record, if its credentials are valid in `view`.
    #[must_use]
    pub fn user_in(&self, view: &ReadView) -> Option<(&str, auth::User)> {
        let caller = self.caller()?;
        let user = auth::user(&view.view, &caller.user)?;
        let is_valid = match &self.token_role {
            Some(role) => role.holds(&user),
            None => user.since <= caller.auth_revision,
        };
        is_valid.then_some((caller.user.as_str(), user))
    }

    /// The token that the caller presented, if it is one that never expires.
    #[must_use]
    pub fn fixed_token(&self) -> Option<&FixedToken> {
        match self.token_role.as_ref()? {
            TokenRole::Fixed(token) => Some(token),
            TokenRole::Binding(_) => None,
        }
    }

    /// The user, if the caller presented an issuer's token.
    pub(crate) fn bound_user(&self) -> Option<Arc<BoundUser>> {
        match self.token_role.as_ref()? {
            TokenRole::Binding(user) => Some(Arc::clone(user)),
            TokenRole::Fixed(_) => None,
        }
    }

    /// Returns `None` if the credential is not valid in the state from which these permissions were read.
    pub(super) fn with_token_role(self, role: TokenRole) -> Option<Self> {
        let user = self.grants.as_ref()?.account.as_ref()?.user.as_ref()?;
        role.holds(user).then(|| Self { token_role: Some(role), ..self })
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
