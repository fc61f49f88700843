//! Admits the requests of the front ends that do not speak etcd's API.

use std::{net::SocketAddr, rc::Rc};

use conclave_state::memory::Budget;

use super::{
    admitted::Admitted,
    credentials::Credentials,
    identity::Identities,
    principal::Principal,
    refusals::{Refusal, Refusals},
    request::{Operation, OperationKind},
};
use crate::{Api, Status};

/// One thread's entrance to the member. It gives no access to the store by itself.
#[derive(Clone)]
pub struct Gate {
    api: Rc<Api>,
    identities: Rc<Identities>,
}

impl Gate {
    /// Returns whether clients that need the leader should move to another member.
    #[must_use]
    pub fn sheds_sessions(&self) -> bool {
        self.api.handle.readiness().get().sheds_sessions()
    }

    /// Returns why readiness probes fail, or `None` if they may pass.
    #[must_use]
    pub fn probe_failure(&self) -> Option<&'static str> {
        self.api.handle.readiness().get().probe_failure()
    }

    #[must_use]
    pub fn new(api: Rc<Api>) -> Self {
        Self { identities: Rc::new(Identities::new(Rc::clone(&api))), api }
    }

    /// Identifies the sender of a request and charges its rate. A rejection is recorded like any other outcome.
    ///
    /// # Errors
    /// `Unauthenticated`, `ResourceExhausted` at the user's rate limit, or `Unavailable` while the member is recovering.
    pub async fn admit(&self, credentials: &Credentials, operation: Operation<'_>) -> Result<Admitted, Status> {
        let request = Admitted::begin(&self.api, &self.identities, credentials, operation);
        let principal = match operation.kind {
            OperationKind::Public => Ok(Principal::nobody()),
            _ => request.serve(std::pin::pin!(self.identities.authenticate(credentials, operation))).await,
        };
        request.decide(principal)
    }

    /// Admits a request of a protocol that has no credentials.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn admit_anonymous(&self, origin: SocketAddr, operation: Operation<'_>) -> Result<Admitted, Status> {
        let credentials = Credentials { origin: Some(origin), ..Credentials::default() };
        Admitted::begin(&self.api, &self.identities, &credentials, operation).decide(self.identities.anonymous())
    }

    /// Logs a refused registration, and remembers it for `conclavectl doctor`. The request need not have been admitted.
    pub fn record_refusal(&self, refusal: Refusal, origin: Option<SocketAddr>) {
        self.api.record_refusal(refusal, origin);
    }

    #[must_use]
    pub fn refusals(&self) -> &Refusals {
        &self.api.admission.refusals
    }

    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.api.memory
    }

    /// Completes when the member shuts down.
    pub async fn stopping(&self) {
        self.api.stopping().await;
    }
}
