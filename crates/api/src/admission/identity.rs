//! Finds the user behind the credentials that a front end received.
//!
//! A token is `USER:PASSWORD`, a token from etcd's `Authenticate` or from an OpenID Connect issuer, or a *fixed* token,
//! which never expires. A client certificate counts only if there is no token.

use std::{
    cell::RefCell,
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
};

use conclave_net::tls::PresentedCertificate;
use conclave_node::handle::Handle;
use conclave_state::{
    auth::{self, FixedToken},
    error::{Code, Error},
    mvcc::ReadView,
    state::Request,
};
use conclave_wire::etcdserverpb::AuthenticateRequest;

use super::{
    credentials::Credentials,
    principal::{Principal, PrincipalCache, TokenRole},
    request::{Operation, OperationKind, Protocol},
    ticket::Ticket,
};
use crate::{
    Api, Method, Status,
    pipeline::{codec, metadata::Metadata},
    policy::{accepted_passwords::Fingerprint, audit::Record, identification::Credential, pre_auth::AUTH_IS_OFF},
};

/// A whole fleet must fit, or each of its requests would count as a login.
const MAX_VERIFIED: usize = 65_536;

const NO_CREDENTIALS: Status = Status::new(
    Code::Unauthenticated,
    "conclave: the request has no credentials, and --registry-anonymous-user names no user",
);
const BAD_CREDENTIALS: Status =
    Status::new(Code::Unauthenticated, "conclave: the credentials are invalid or have expired");

/// One thread's known users.
pub(super) struct Identities {
    api: Rc<Api>,
    principals: RefCell<PrincipalCache>,
    /// Each accepted `USER:PASSWORD` with its sender, and the auth revision at which it was checked. If any sender got
    /// this quick answer, it could tell a wrong guess from the lack of one, without waiting for bcrypt.
    verified: RefCell<HashMap<(Fingerprint, Option<IpAddr>), u64>>,
}

impl Identities {
    pub(super) fn new(api: Rc<Api>) -> Self {
        Self { api, principals: RefCell::default(), verified: RefCell::default() }
    }

    fn handle(&self) -> &Handle {
        &self.api.handle
    }

    /// Returns the user of requests without credentials.
    pub(super) fn anonymous(&self) -> Result<Principal, Status> {
        self.api.check_ready()?;
        if !self.api.is_auth_enabled() {
            return self.without_auth(None);
        }
        self.anonymous_user().ok_or(NO_CREDENTIALS)
    }

    fn anonymous_user(&self) -> Option<Principal> {
        self.principal(self.api.registry.options().anonymous_user.as_deref()?, None)
    }

    pub(super) async fn authenticate(
        &self,
        credentials: &Credentials,
        Operation { protocol, kind, .. }: Operation<'_>,
    ) -> Result<Principal, Status> {
        self.api.check_ready()?;
        let Credentials { token, presented, origin } = credentials;
        if !self.api.is_auth_enabled() {
            return self.without_auth(presented.as_ref());
        }

        // An agent sends Consul's anonymous token for a program without one, which must not act as the agent's certificate.
        let is_anonymous = protocol == Protocol::Consul && token.as_deref() == Some("anonymous");
        let certified = presented.as_ref().and_then(PresentedCertificate::user);
        let given = if is_anonymous { (None, None) } else { (token.as_ref(), certified) };
        match given {
            (Some(token), _) => match token.split_once(':') {
                Some((user, password)) => Box::pin(self.by_password(user, password, *origin, kind)).await,
                None => {
                    self.api.wait_for_token_key(token.as_bytes()).await?;
                    Box::pin(self.by_token(token, Ticket::new(protocol, *origin))).await.ok_or(BAD_CREDENTIALS)
                }
            },
            (None, Some(user)) => self.principal(user, None).ok_or(BAD_CREDENTIALS),
            // Consul filters its lists instead of rejecting the caller, and clients' health checks rely on that.
            (None, None) if protocol == Protocol::Consul && kind == OperationKind::Read => {
                Ok(self.anonymous_user().unwrap_or_else(Principal::nobody))
            }
            (None, None) => self.anonymous(),
        }
    }

    /// Returns the current permissions of a caller that has been waiting.
    ///
    /// - If authentication is off now, the caller is unrestricted. But if only some certificates are served in that
    ///   state (`pre_auth`), a former user is rejected, because its certificate is not available here to check.
    /// - If authentication was enabled during the wait, the caller has no user, and must ask again.
    /// - If the key of its signed token was replaced, or its issuer withdrawn, it must ask again too.
    /// - Otherwise its fixed token or binding must still be valid or, without one, its password must be unchanged.
    ///   After a new password it must ask again too.
    pub(super) fn refresh(&self, principal: &Principal) -> Result<Principal, Status> {
        if !self.api.is_auth_enabled() {
            if principal.caller().is_some() && !self.api.limits.pre_auth.admits_all() {
                return Err(AUTH_IS_OFF);
            }
            return Ok(Principal::UNRESTRICTED);
        }

        if principal.is_nobody() {
            return Ok(principal.clone());
        }
        let caller = principal.caller().ok_or(Error::LoginOutdated)?;
        let jwt_key = principal.jwt_key;
        if jwt_key.is_some_and(|key| !self.api.is_jwt_key(key))
            || principal.bound_user().is_some_and(|bound| bound.is_issuer_withdrawn())
        {
            return Err(Error::LoginOutdated.into());
        }

        if let Some(role) = &principal.token_role {
            return self.by_token_role(&caller.user, role.clone()).ok_or(BAD_CREDENTIALS);
        }
        let current = self.principal(&caller.user, Some(caller.auth_revision));
        current.map(|current| Principal { jwt_key, ..current }).ok_or_else(|| {
            let still_exists = self.principal(&caller.user, None).is_some();
            if still_exists { Error::LoginOutdated.into() } else { BAD_CREDENTIALS }
        })
    }

    /// Handles a request while authentication is off, when `--pre-auth-users` may still keep its client out.
    fn without_auth(&self, presented: Option<&PresentedCertificate>) -> Result<Principal, Status> {
        if self.api.limits.pre_auth.admits(presented) { Ok(Principal::UNRESTRICTED) } else { Err(AUTH_IS_OFF) }
    }

    /// Returns `None` if the user does not exist, or has changed its password after the auth revision `verified_at`.
    fn principal(&self, user: &str, verified_at: Option<u64>) -> Option<Principal> {
        self.principals.borrow_mut().get(&self.handle().published().load(), user, verified_at)
    }

    /// Returns a linearizable view, which includes credentials that another member has just issued. Falls back to the
    /// local view if there is no leader or the read fails.
    async fn freshest_view(&self) -> Arc<ReadView> {
        if self.handle().status().leader.is_some()
            && let Ok(view) = self.handle().linearizable().await
        {
            return view;
        }
        self.handle().read_view()
    }

    fn by_token_role(&self, user: &str, role: TokenRole) -> Option<Principal> {
        self.principal(user, None)?.with_token_role(role)
    }

    /// Tries the token as etcd's API would, and then as a fixed one. If both fail, catches up and tries again.
    async fn by_token(&self, token: &str, sender: Ticket) -> Option<Principal> {
        let metadata =
            Metadata { token: Some(token.parse().ok()?), ticket: Some(Rc::new(sender)), ..Metadata::default() };
        let identify = |view: Arc<ReadView>| {
            let Ok(Some(caller)) = self.api.authorize_in_view(&view, &metadata, &Request::AnyUser) else {
                let fixed = Arc::new(FixedToken::find(&view.view, token)?);
                return self.by_token_role(&fixed.user, TokenRole::Fixed(Arc::clone(&fixed)));
            };
            let jwt_key = match metadata.credential.get() {
                Some(Credential::IssuedToken(bound)) => {
                    return self.by_token_role(&caller.user, TokenRole::Binding(Arc::clone(bound)));
                }
                Some(Credential::SignedToken(key)) => Some(*key),
                _ => None,
            };
            Some(Principal { jwt_key, ..self.principal(&caller.user, Some(caller.auth_revision))? })
        };
        match identify(self.handle().read_view()) {
            Some(principal) => Some(principal),
            None => identify(self.freshest_view().await),
        }
    }

    /// Returns the user if the password is correct in `view`, and the auth revision of `view`.
    async fn check_password(
        &self,
        view: Arc<ReadView>,
        user: &str,
        password: &str,
    ) -> Result<Option<(Principal, u64)>, Status> {
        let revision = auth::status(&view.view).revision;
        let stored = auth::user(&view.view, user).filter(|user| !user.no_password);
        drop(view);

        let is_correct = self.api.passwords.verify(user, stored, password.to_owned()).await?;
        match self.principal(user, Some(revision)) {
            Some(principal) if is_correct => Ok(Some((principal, revision))),
            _ => Ok(None),
        }
    }

    /// Checks a password. It comes with every request, and only a machine's first counts as a login, which needs a
    /// fresh view and an audit record. Later requests are accepted until the user changes the password.
    async fn by_password(
        &self,
        user: &str,
        password: &str,
        origin: Option<SocketAddr>,
        kind: OperationKind,
    ) -> Result<Principal, Status> {
        let key = (self.api.passwords.fingerprint(user, password), origin.map(|origin| origin.ip()));
        let verified_at = self.verified.borrow().get(&key).copied();
        if let Some(principal) = verified_at.and_then(|revision| self.principal(user, Some(revision))) {
            return Ok(principal);
        }

        // Getting a fresh view means waiting until other clients' writes are applied. A *sign of life*, which renews a
        // session or health check, could expire during that wait. So its password is first checked against the local
        // view, and against a fresh view only if that fails.
        let mut checked = None;
        if kind == OperationKind::SignOfLife {
            checked = self.check_password(self.handle().read_view(), user, password).await?;
        }
        if checked.is_none() {
            checked = self.check_password(self.freshest_view().await, user, password).await?;
        }

        // The audit log shows the check as a call of `Authenticate`.
        let outcome = checked.ok_or(BAD_CREDENTIALS);
        if let Some(record) = Record::begin(&self.api, Method::Authenticate, origin) {
            record.record_request(&codec::encode(&AuthenticateRequest { name: user.to_owned(), ..Default::default() }));
            record.end(outcome.as_ref().map(|_| ()));
        }
        let (principal, revision) = outcome?;

        let mut verified = self.verified.borrow_mut();
        if verified.len() >= MAX_VERIFIED {
            verified.clear();
        }
        verified.insert(key, revision);
        Ok(principal)
    }
}
