//! Ends a stream or a waiting call when its access is withdrawn.
//!
//! The *user* is checked again, not the token: etcd's clients never renew the token of a stream, so neither its expiry
//! nor a change to another user may end anything. Nothing is checked until users, roles, the JWT key or the issuers change.
//!
//! | Change | Effect |
//! |---|---|
//! | Authentication is enabled, or a token's user gets a new password or is deleted | [`Error::LoginOutdated`], on which clients reconnect and log in again |
//! | The JWT key is replaced, or a token's issuer is removed or left without keys | The same |
//! | The binding of an issuer's token is removed | `InvalidAuthToken` |
//! | A permission is lost | `PermissionDenied`. A watch stream loses only that watcher (`services::watch::access`) |

use std::sync::Arc;

use conclave_state::{
    auth::Account,
    error::Error,
    mvcc::ReadView,
    state::{self, Request},
};
use conclave_wire::conclave::raft::v1::Caller;

use super::authz::without_auth;
use crate::{Api, pipeline::metadata::Metadata};

impl Api {
    /// Returns the present account of a call that was admitted as `caller`, or `None` while authentication is off.
    /// `caller` is `None` if authentication was off at the admission.
    pub(crate) fn admitted_account(
        &self,
        view: &ReadView,
        metadata: &Metadata,
        caller: Option<&Caller>,
    ) -> Result<Option<Arc<Account>>, Error> {
        if !view.is_auth_enabled {
            return without_auth(metadata).map(|_| None);
        }

        if metadata.anonymous.as_ref().is_some_and(|call| !call.has_user_in(view)) {
            return Err(Error::LoginOutdated);
        }
        let caller = caller.ok_or(Error::LoginOutdated)?;
        self.current_account(view, metadata, caller).map(Some).map_err(|error| {
            let is_unbound = metadata.bound_user().is_some_and(|bound| !bound.is_issuer_withdrawn());
            if is_unbound { error } else { Error::LoginOutdated }
        })
    }

    /// Fails if the caller that `metadata` remembers could no longer make `request`.
    pub(crate) fn check_access(&self, metadata: &Metadata, request: &Request<'_>) -> Result<(), Error> {
        let view = self.handle.read_view();
        if self.admitted_account(&view, metadata, metadata.caller.as_ref())?.is_none() {
            return Ok(());
        }
        state::authorize(&view.view, self.caller_or_anonymous(&view, metadata)?.as_ref(), request)
    }

    /// Completes when [`Self::check_access`] fails.
    pub(crate) async fn until_withdrawn(&self, metadata: &Metadata, request: &Request<'_>) -> Error {
        loop {
            let seen = self.auth_changes.status();
            if let Err(error) = self.check_access(metadata, request) {
                if let Some(record) = &metadata.audit_record {
                    record.record_authorization(request, Some(error));
                }
                return error;
            }
            self.auth_changes.until_other_than(seen).await;
        }
    }

    /// Runs `work` for as long as the caller that `metadata` remembers could make `request`.
    pub(crate) async fn while_permitted<T, E: From<Error>>(
        &self,
        metadata: &Metadata,
        request: &Request<'_>,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            biased;
            error = self.until_withdrawn(metadata, request) => Err(error.into()),
            outcome = work => outcome,
        }
    }
}
