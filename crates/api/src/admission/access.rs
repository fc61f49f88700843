//! The methods through which the Consul, DNS, xDS and Prometheus front ends use the member.
//!
//! They belong to [`Admitted`], a request that has passed authentication and its user's rate limit, so a front end
//! cannot skip those checks. Reads use the *catalog*, this member's in-memory copy of all registered services. A write
//! runs as an internal call of the gRPC Registry service, which authorizes and audits it.

use std::rc::Rc;

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_registry::{Catalog, Change, Instance, Registry, Write};
use conclave_state::{
    error::{Code, Error},
    memory::{Backlog, Budget, Exhausted},
};
use conclave_wire::conclave::{admin::v1::ClientIdentity, v1 as pb};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    admitted::Admitted,
    principal::Principal,
    request::{OperationKind, Outcome},
};
use crate::{
    Call, Method, RequestCharge, Status,
    pipeline::{codec, note},
    policy::budget::MemoryWait,
};

impl Admitted {
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.api.handle
    }

    /// Describes the request's sender for the timeline. A front end's own writes are made as root, and do not tell.
    #[must_use]
    pub fn client(&self, principal: &Principal) -> ClientIdentity {
        note::sender(self.ticket.sender().origin, principal.caller())
    }

    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.api.memory
    }

    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.api.registry
    }

    /// Returns this member's catalog, which may be stale.
    ///
    /// # Errors
    /// `Unavailable` while the member is recovering or the catalog is loading.
    pub fn catalog(&self) -> Result<&Catalog, Status> {
        self.api.check_ready()?;
        Ok(self.api.registry.catalog()?)
    }

    /// Returns the catalog once it includes every write that was acknowledged before the call.
    ///
    /// # Errors
    /// As [`Self::catalog`], or if no leader is confirmed in time.
    pub async fn linearizable(&self) -> Result<&Catalog, Status> {
        self.api.check_ready()?;
        let revision = self.handle().linearizable().await?.position.revision;
        Ok(self.api.registry.catalog_at(revision).await?)
    }

    /// Returns the current permissions of a caller that has been waiting.
    ///
    /// # Errors
    /// `Unauthenticated` if the user or its token is gone. `Unavailable` after a new password or JWT key, a withdrawn
    /// issuer, or if authentication was enabled in the meantime.
    pub fn refresh(&self, principal: &Principal) -> Result<Principal, Status> {
        self.identities.refresh(principal)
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
        self.api.stopping().await;
    }

    /// Completes when the member stops serving clients because its data is wrong or too old, and returns the reason.
    pub async fn until_streams_must_end(&self) -> Status {
        self.api.until_streams_must_end().await
    }

    /// Runs `build` on this thread until its reply fits the memory budget.
    ///
    /// # Errors
    /// `ResourceExhausted` if the reply does not fit in time.
    pub async fn retry_for_memory<T>(&self, mut build: impl FnMut() -> Result<T, Exhausted>) -> Result<T, Status> {
        let mut wait = MemoryWait::new(&self.api);
        loop {
            match build() {
                Ok(built) => return Ok(built),
                Err(exhausted) => Box::pin(wait.until_free(exhausted)).await?,
            }
        }
    }

    /// Waits for the memory of a body that has not been read yet.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if it does not fit in time.
    pub async fn reserve_body(&self, bytes: usize, backlog: &Backlog) -> Result<RequestCharge, Status> {
        let mut charge = RequestCharge::new(&self.api.memory, backlog);
        charge.reserve(&self.api, bytes).await?;
        Ok(charge)
    }

    /// Changes an instance through the Registry service. The audit log records that internal call, in place of the
    /// front end's request.
    ///
    /// # Errors
    /// Returns the status of the call.
    pub async fn write(&self, principal: &Principal, instance: &Instance, change: Change) -> Result<(), Status> {
        if instance.is_node() {
            return self.write_for_node(principal, instance, change).await;
        }
        self.write_with(principal, instance, change, None).await
    }

    /// Like [`Self::write`], for a change that a Consul rule for the instance's node permits too.
    ///
    /// # Errors
    /// Returns the status of the call.
    pub async fn write_for_node(
        &self,
        principal: &Principal,
        instance: &Instance,
        change: Change,
    ) -> Result<(), Status> {
        // Rules depend on case, and nodes do not. The stored spelling decides, so that no other one evades a rule.
        let name = instance.node_name();
        let node = self.catalog()?.node_spelling(&name).unwrap_or_else(|| name.into_owned());
        self.write_with(principal, instance, change, Some(node.into())).await
    }

    async fn write_with(
        &self,
        principal: &Principal,
        instance: &Instance,
        change: Change,
        for_node: Option<Box<str>>,
    ) -> Result<(), Status> {
        let method = match change {
            Change::Register { .. } => Method::RegistryRegister,
            Change::Deregister => Method::RegistryDeregister,
            Change::Maintenance(_) => Method::RegistrySetMaintenance,
            Change::AddCheck(_) => Method::RegistryAddCheck,
            Change::RemoveCheck(_) => Method::RegistryRemoveCheck,
            _ => Method::RegistrySetCheck,
        };

        // The call needs a request message, from which the audit log reads the instance's name. The change itself is
        // passed separately, as a `Write`. Every request other than Register starts with the same fields as a
        // DeregisterRequest, so a DeregisterRequest can name the instance for all those methods.
        let [service, id, node] = [&instance.service, &instance.id, &instance.node].map(|text| text.to_string());
        let message = if method == Method::RegistryRegister {
            let instance =
                pb::ServiceInstance { service, id, node, host: instance.host.to_string(), ..Default::default() };
            codec::encode(&pb::RegisterRequest { instance: Some(instance), ..Default::default() })
        } else {
            codec::encode(&pb::DeregisterRequest { service, id, node })
        };

        let result =
            self.call_registry(principal, method, message, Write { key: instance.key(), change }, for_node).await;
        // Remember the outcome that the call has logged, so that the front end's request does not log it again.
        self.audited.set(Some(result.as_ref().map_or_else(Outcome::of_status, |()| Outcome::Ok)));
        result
    }

    async fn call_registry(
        &self,
        principal: &Principal,
        method: Method,
        message: Bytes,
        write: Write,
        for_node: Option<Box<str>>,
    ) -> Result<(), Status> {
        // A sign of life is a request that keeps a lease, session or check alive, such as the update of a TTL check.
        let is_sign_of_life = self.kind == OperationKind::SignOfLife;
        let mut call = Call::nested(Rc::clone(&self.api), method, &self.ticket, principal, is_sign_of_life)?;
        call.set_registry_write(write, for_node);
        match call.unary(message).await {
            // etcd's code for this error is `Unknown`, from which a front end could not tell that a limit was reached.
            Err(status) if status == Error::RequestTooManyRequests.into() => {
                Err(Status::new(Code::ResourceExhausted, Error::RequestTooManyRequests.text()))
            }
            outcome => outcome.map(drop),
        }
    }
}
