//! The interface through which DNS, xDS and the other front ends use the service registry.
//!
//! # Invariants
//!
//! - Reads are authorized against this member's state, so they continue without a leader.
//! - Writes pass through the same pipeline as gRPC calls.
//! - Invalid credentials are rejected. They never fall back to the anonymous user.

mod credentials;
mod json_reply;
mod principal;

use std::{cell::RefCell, collections::HashMap, net::SocketAddr, rc::Rc, sync::Arc, time::Instant};

use conclave_net::tls::PresentedCertificate;
use conclave_node::handle::Handle;
use conclave_registry::Catalog;
use conclave_state::{
    auth,
    error::{Code, Error},
    memory::Budget,
    mvcc::ReadView,
    state::Request,
};
use conclave_wire::etcdserverpb::AuthenticateRequest;
use http::request::Parts;
use ring::digest::{SHA256, digest};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    Api, Call, InFlightWrites, Method, Origin, Status,
    pipeline::{codec, metadata::Metadata},
    policy::{audit::Record, pre_auth::AUTH_IS_OFF},
};
use principal::{MAX_CACHED, PrincipalCache};

pub use credentials::Credentials;
pub use json_reply::JsonReply;
pub use principal::Principal;

const NO_CREDENTIALS: Status = Status::new(
    Code::Unauthenticated,
    "conclave: the request has no credentials, and --registry-anonymous-user names no user",
);
const BAD_CREDENTIALS: Status =
    Status::new(Code::Unauthenticated, "conclave: the credentials are invalid or have expired");
const RATE_LIMITED: Status = Status::new(Code::ResourceExhausted, "conclave: the user exceeds --max-requests-per-user");

/// One thread's access to the registry.
pub struct RegistryAccess {
    api: Rc<Api>,
    principals: RefCell<PrincipalCache>,
    /// The digest of each `USER:PASSWORD` that bcrypt accepted, and the auth revision at which it did.
    verified: RefCell<HashMap<Vec<u8>, u64>>,
}

impl RegistryAccess {
    #[must_use]
    pub fn new(api: Rc<Api>) -> Self {
        Self { api, principals: RefCell::default(), verified: RefCell::default() }
    }

    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.api.handle
    }

    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.api.memory
    }

    /// Returns this member's catalog, which may be stale.
    ///
    /// # Errors
    /// `Unavailable` while the member is recovering or the catalog is loading.
    pub fn catalog(&self) -> Result<&Catalog, Status> {
        self.check_ready()?;
        Ok(self.api.registry.catalog()?)
    }

    /// Returns the catalog once it includes every write that was acknowledged before the call.
    ///
    /// # Errors
    /// As [`Self::catalog`], or if no leader is confirmed in time.
    pub async fn linearizable(&self) -> Result<&Catalog, Status> {
        self.check_ready()?;
        let revision = self.handle().linearizable().await?.position.revision;
        Ok(self.api.registry.catalog_at(revision).await?)
    }

    fn check_ready(&self) -> Result<(), Status> {
        let gate = self.handle().readiness();
        let obstacle = if gate.is_open() { None } else { gate.get().obstacle() };
        obstacle.map_or(Ok(()), |reason| Err(Status::with(Code::Unavailable, format!("conclave: {reason}"))))
    }

    /// Admits a request without credentials.
    ///
    /// # Errors
    /// `Unauthenticated` if there is no anonymous user, or `ResourceExhausted` at its rate limit.
    pub fn anonymous(&self) -> Result<Principal, Status> {
        self.check_ready()?;
        if !self.api.is_guarded() {
            return self.without_auth(None);
        }
        let user = self.api.registry.options().anonymous_user.as_deref();
        self.charge(user.and_then(|user| self.principal(user, None)).ok_or(NO_CREDENTIALS)?)
    }

    /// Admits a request.
    ///
    /// # Errors
    /// `Unauthenticated`, or `ResourceExhausted` at the user's rate limit.
    pub async fn authenticate(&self, credentials: &Credentials) -> Result<Principal, Status> {
        self.check_ready()?;
        let Credentials { token, presented, origin } = credentials;
        let principal = match (token, presented.as_ref().and_then(PresentedCertificate::user)) {
            _ if !self.api.is_guarded() => self.without_auth(presented.as_ref())?,
            (Some(token), _) => self.charge(match token.split_once(':') {
                Some((user, password)) => Box::pin(self.by_password(user, password, *origin)).await?,
                None => Box::pin(self.by_token(token)).await.ok_or(BAD_CREDENTIALS)?,
            })?,
            (None, Some(user)) => self.charge(self.principal(user, None).ok_or(BAD_CREDENTIALS)?)?,
            (None, None) => self.anonymous()?,
        };
        Ok(Principal { origin: *origin, ..principal })
    }

    /// Returns the current permissions of a caller that has been waiting.
    ///
    /// # Errors
    /// `Unauthenticated` if the user or its password is gone, or if authentication was enabled in the meantime.
    pub fn refresh(&self, principal: &Principal) -> Result<Principal, Status> {
        let current = match principal.caller() {
            Some(_) if !self.api.is_guarded() && !self.api.limits.pre_auth.admits_all() => return Err(AUTH_IS_OFF),
            _ if !self.api.is_guarded() => Some(Principal::UNRESTRICTED),
            Some(caller) => self.principal(&caller.user, Some(caller.auth_revision)),
            None => None,
        };
        Ok(Principal { origin: principal.origin, ..current.ok_or(BAD_CREDENTIALS)? })
    }

    fn without_auth(&self, presented: Option<&PresentedCertificate>) -> Result<Principal, Status> {
        if self.api.limits.pre_auth.admits(presented) { Ok(Principal::UNRESTRICTED) } else { Err(AUTH_IS_OFF) }
    }

    fn principal(&self, user: &str, verified_at: Option<u64>) -> Option<Principal> {
        self.principals.borrow_mut().get(&self.handle().published().load(), user, verified_at)
    }

    fn charge(&self, principal: Principal) -> Result<Principal, Status> {
        if let Some(caller) = principal.caller() {
            self.api.rate_limiter.take(&caller.user, Instant::now()).map_err(|_| RATE_LIMITED)?;
        }
        Ok(principal)
    }

    /// Returns a view with the credentials that another member has just issued, unless there is no leader.
    async fn freshest_view(&self) -> Arc<ReadView> {
        if self.handle().status().leader.is_some()
            && let Ok(view) = self.handle().linearizable().await
        {
            return view;
        }
        self.handle().read_view()
    }

    async fn by_token(&self, token: &str) -> Option<Principal> {
        let metadata = Metadata { token: Some(token.parse().ok()?), ..Metadata::default() };
        let identify = |view: Arc<ReadView>| {
            let caller = self.api.authorize_in_view(&view, &metadata, &Request::AnyUser).ok()??;
            self.principal(&caller.user, Some(caller.auth_revision))
        };
        match identify(self.handle().read_view()) {
            Some(principal) => Some(principal),
            None => identify(self.freshest_view().await),
        }
    }

    async fn by_password(&self, user: &str, password: &str, origin: Option<SocketAddr>) -> Result<Principal, Status> {
        let key = digest(&SHA256, format!("{user}:{password}").as_bytes()).as_ref().to_vec();
        let verified_at = self.verified.borrow().get(&key).copied();
        if let Some(principal) = verified_at.and_then(|revision| self.principal(user, Some(revision))) {
            return Ok(principal);
        }
        let (revision, stored) = {
            let view = self.freshest_view().await;
            (auth::status(&view.view).revision, auth::user(&view.view, user).filter(|user| !user.no_password))
        };
        let fits = self.api.passwords.fits(stored, password.to_owned()).await?;
        let outcome = self.principal(user, Some(revision)).filter(|_| fits).ok_or(BAD_CREDENTIALS);
        if let Some(record) = Record::begin(&self.api, Method::Authenticate, &parts_from(origin)) {
            record.record_request(&codec::encode(&AuthenticateRequest { name: user.to_owned(), ..Default::default() }));
            record.end(outcome.as_ref().map(|_| ()));
        }
        if outcome.is_ok() {
            let mut verified = self.verified.borrow_mut();
            if verified.len() >= MAX_CACHED {
                verified.clear();
            }
            verified.insert(key, revision);
        }
        outcome
    }

    /// Counts a blocking query or stream until the permit is dropped.
    ///
    /// # Errors
    /// `ResourceExhausted` at `--registry-max-watchers`.
    pub fn watch_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        Ok(self.api.registry.watch_permit()?)
    }

    /// Completes when the member shuts down.
    pub async fn stopping(&self) {
        // A dropped sender means that the member has stopped.
        let _ = self.api.signals.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Calls a method of `conclave.v1.Registry` that changes an instance.
    ///
    /// # Errors
    /// Returns the status of the call.
    pub async fn write(&self, who: &Principal, method: Method, request: &impl prost::Message) -> Result<(), Status> {
        let mut call = Call::start(Rc::clone(&self.api), method, &parts_from(who.origin), InFlightWrites::default())?;
        call.set_caller(who.caller().cloned());
        match call.unary(codec::encode(request)).await {
            // etcd's code for this error is `Unknown`.
            Err(status) if status == Error::RequestTooManyRequests.into() => {
                Err(Status::new(Code::ResourceExhausted, Error::RequestTooManyRequests.text()))
            }
            outcome => outcome.map(drop),
        }
    }
}

/// The head of an internal call that is made for a client at `origin`.
fn parts_from(origin: Option<SocketAddr>) -> Parts {
    let (mut parts, ()) = http::Request::new(()).into_parts();
    if let Some(origin) = origin {
        parts.extensions.insert(Origin(origin));
    }
    parts
}
