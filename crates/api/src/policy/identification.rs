//! Finds the user behind a call's token or certificate, and remembers which kind of credential it was.

use std::{sync::Arc, time::Instant};

use conclave_state::{
    auth::{self, Account},
    error::Error,
    mvcc::ReadView,
};
use conclave_wire::conclave::raft::v1::Caller;

use super::{
    authz::without_auth,
    jwt::KeyId,
    oidc::{BoundUser, without_scheme},
    tokens,
};
use crate::{Api, pipeline::metadata::Metadata};

/// How a caller has proved who it is.
#[derive(Clone, Debug)]
pub(crate) enum Credential {
    Certificate,
    /// Obtained with a password. A member forgets it when it restarts.
    SimpleToken,
    /// Obtained with a password, and signed with this key of `--auth-token`.
    SignedToken(KeyId),
    /// A token of an OpenID Connect issuer. For the rest of the call, only its issuer and binding must remain.
    IssuedToken(Arc<BoundUser>),
}

impl Api {
    /// Waits briefly if `credential` is an issuer's token whose key may be new.
    ///
    /// Fails if this member was cut off during the wait, because the client may since have written through another one.
    pub(crate) async fn wait_for_token_key(&self, credential: &[u8]) -> Result<(), Error> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        let Some(fetch) = self.oidc.fetch_missing_key(credential) else { return Ok(()) };

        let started = Instant::now();
        fetch.await;
        if self.handle.may_be_overtaken(started.elapsed()) { Err(Error::NoLeader) } else { Ok(()) }
    }

    /// Returns the caller, or `None` if there are no credentials or authentication is disabled.
    ///
    /// A caller identified at the start of the call is reused, because a waiting call may outlive its token.
    /// Its password and permissions are still checked at the current auth revision.
    pub(crate) fn caller(&self, view: &ReadView, metadata: &Metadata) -> Result<Option<Caller>, Error> {
        if !view.is_auth_enabled {
            return without_auth(metadata);
        }
        if let Some(bound) = metadata.bound_user() {
            return bound_caller(view, bound).map(Some);
        }
        if let Some(known) = &metadata.caller {
            let auth_revision = self.current_account(view, metadata, known)?.status.revision;
            return Ok(Some(Caller { auth_revision, ..known.clone() }));
        }

        let Some((caller, credential)) = self.identify(view, metadata)? else { return Ok(None) };
        metadata.credential.get_or_init(|| credential);
        Ok(Some(caller))
    }

    fn identify(&self, view: &ReadView, metadata: &Metadata) -> Result<Option<(Caller, Credential)>, Error> {
        let Some(token) = &metadata.token else {
            // The certificate applies only without a token. It never makes up for an invalid one.
            let auth_revision = auth::status(&view.view).revision;
            let user = metadata.certificate_user.clone();
            return Ok(user.map(|user| (Caller { user, auth_revision }, Credential::Certificate)));
        };

        let token = without_scheme(token.as_bytes());
        if let Some(jwt) = &self.jwt {
            // Read before the token is verified, so that a new key is never recorded for an old token.
            let key = jwt.key_id();
            // The first test spares each request with an issuer's token a signature check that would fail.
            if !self.oidc.has_verified(token)
                && let Some(caller) = jwt.verify(token)
            {
                return Ok(Some((caller, Credential::SignedToken(key))));
            }
        } else if let Some((hash, index)) = tokens::parse(token) {
            let issued = self.handle.use_token(&hash, index).ok_or(Error::InvalidAuthToken)?;
            let account = auth::account(&view.view, &issued.user);
            // The token is invalid if, since it was issued, authentication was disabled, or its user was deleted or
            // given a new password.
            if !issued.holds(account.status, account.user.as_ref()) {
                return Err(Error::InvalidAuthToken);
            }
            let caller = Caller { user: issued.user, auth_revision: account.status.revision };
            return Ok(Some((caller, Credential::SimpleToken)));
        }

        let bound = self.oidc.identify(view, token, metadata.origin()).ok_or(Error::InvalidAuthToken)?;
        Ok(Some((bound_caller(view, &bound)?, Credential::IssuedToken(bound))))
    }

    /// Restarts the TTL of the simple token of a call whose caller is remembered.
    pub(crate) fn extend_token(&self, metadata: &Metadata) {
        if matches!(metadata.credential.get(), Some(Credential::SimpleToken))
            && let Some(token) = &metadata.token
            && let Some((hash, index)) = tokens::parse(without_scheme(token.as_bytes()))
        {
            // The token may have expired already, which ends nothing.
            let _ = self.handle.use_token(&hash, index);
        }
    }

    /// Returns the account of a caller that was identified earlier, unless its password, its binding, its issuer or the
    /// key of its signed token has been withdrawn since.
    pub(super) fn current_account(
        &self,
        view: &ReadView,
        metadata: &Metadata,
        known: &Caller,
    ) -> Result<Arc<Account>, Error> {
        let account = auth::account(&view.view, &known.user);
        let user = account.user.as_ref();
        let has_same_password =
            || user.is_some_and(|user| known.auth_revision >= user.since.max(account.status.tokens_since));
        let holds = match metadata.credential.get() {
            Some(Credential::SimpleToken) => has_same_password(),
            Some(Credential::SignedToken(key)) => has_same_password() && self.is_jwt_key(*key),
            Some(Credential::IssuedToken(bound)) => bound.holds(user),
            Some(Credential::Certificate) | None => true,
        };
        if holds { Ok(account) } else { Err(Error::InvalidAuthToken) }
    }

    /// Whether `key` still verifies this member's tokens.
    pub(crate) fn is_jwt_key(&self, key: KeyId) -> bool {
        self.jwt.as_ref().is_some_and(|jwt| jwt.key_id() == key)
    }
}

fn bound_caller(view: &ReadView, bound: &BoundUser) -> Result<Caller, Error> {
    let account = auth::account(&view.view, bound.name());
    if !bound.holds(account.user.as_ref()) {
        return Err(Error::InvalidAuthToken);
    }
    Ok(Caller { user: bound.name().to_owned(), auth_revision: account.status.revision })
}
