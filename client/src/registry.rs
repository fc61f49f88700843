//! Managed service instances, whose health the cluster tracks.
//!
//! Unlike a [`Registration`](crate::Registration), a managed instance outlives the process that registered it. While it
//! is healthy, [`Discovery`](crate::Discovery), DNS and the other front ends return it.
//!
//! ```no_run
//! # async fn run(client: &conclave_client::Client) -> Result<(), conclave_client::Error> {
//! use conclave_client::registry::{Health, InstanceCheck, ServiceInstance};
//!
//! let checks = vec![InstanceCheck { ttl_ms: 15_000, ..Default::default() }];
//! let web = ServiceInstance { service: "web".into(), host: "10.0.0.7".into(), port: 8080, checks, ..Default::default() };
//! let instance = client.registry().register(web).await?;
//! // Repeat this every few seconds.
//! instance.set_check("ttl", Health::Passing, "").await?;
//! # Ok(()) }
//! ```

use std::net::{IpAddr, SocketAddr};

use conclave_proto::conclave::v1 as pb;
use prost::Message;
use tokio::time::Instant;
use tonic::Code;

use crate::{Client, Error, Keys, Record, call::Repeat};

pub use pb::{Absence, Health, InstanceCheck, ServiceInstance, ServiceSummary};

/// Under this prefix, one key per service names an additional prefix from which the servers read its records.
const EXPOSED_PREFIX: &str = "conclave/services/";

/// The cluster's service registry. It ignores the client's namespace, and etcd does not have it.
///
/// Every method fails with [`Error::Refused`] if the server rejects the request, or with the errors of any call.
#[derive(Clone, Debug)]
pub struct Registry {
    client: Client,
}

impl Client {
    /// Returns the service registry.
    #[must_use]
    pub fn registry(&self) -> Registry {
        Registry { client: self.without_namespace() }
    }

    /// Shows operators for 10 seconds why an instance has no [`Registration`](crate::Registration). It gets no traffic.
    /// [`Absence::Unspecified`] removes the report. The client's namespace applies, as it does to a registration.
    ///
    /// Returns the reason for maintenance, if an operator wants the instance to stay unregistered. Pass it to the next
    /// call as `maintenance`, so that it outlasts an outage.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Code::NotFound`] if the registry serves no such records, and with
    /// [`Code::Unimplemented`] if the server is etcd.
    pub async fn report_absence(
        &self,
        service: &str,
        record: &Record,
        absence: Absence,
        reason: &str,
        maintenance: Option<String>,
    ) -> Result<Option<String>, Error> {
        let request = pb::ReportAbsenceRequest {
            key: self.namespace.name(&format!("{service}/{}", record.address)).into(),
            record: record.encode().into(),
            absence: absence.into(),
            reason: reason.into(),
            maintenance_reason: maintenance,
        };
        let response: pb::ReportAbsenceResponse =
            self.without_namespace().call("/conclave.v1.Registry/ReportAbsence", Repeat::Yes, request).await?;
        Ok(response.maintenance_reason)
    }
}

impl Registry {
    /// Adds or replaces an instance. Its ID defaults to `HOST:PORT`.
    pub async fn register(&self, mut instance: ServiceInstance) -> Result<ManagedInstance, Error> {
        if instance.id.is_empty() {
            instance.id = address(&instance);
        }
        let managed = self.instance(&instance.service, &instance.id).on_node(&instance.node);
        let request = pb::RegisterRequest { instance: Some(instance), keep_other_checks: false };
        managed.update("/conclave.v1.Registry/Register", request).await?;
        Ok(managed)
    }

    /// Refers to an instance that is already registered.
    #[must_use]
    pub fn instance(&self, service: &str, id: &str) -> ManagedInstance {
        ManagedInstance { client: self.client.clone(), service: service.into(), id: id.into(), node: String::new() }
    }

    /// Lists the services that the user may read.
    pub async fn services(&self) -> Result<Vec<ServiceSummary>, Error> {
        let mut request = pb::ListServicesRequest::default();
        let mut all = Vec::new();
        loop {
            let page: pb::ListServicesResponse =
                self.client.call("/conclave.v1.Registry/ListServices", Repeat::Yes, request.clone()).await?;
            all.extend(page.services);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Lists a service's instances in any state, including those that are not managed.
    pub async fn instances(&self, service: &str) -> Result<Vec<ServiceInstance>, Error> {
        self.list(pb::ListInstancesRequest { service: service.into(), ..Default::default() }).await
    }

    /// Lists a service's supervised programs that are starting or failing, and so get no traffic.
    pub async fn absent_instances(&self, service: &str) -> Result<Vec<ServiceInstance>, Error> {
        let request = pb::ListInstancesRequest { service: service.into(), absent_only: true, ..Default::default() };
        self.list(request).await
    }

    async fn list(&self, mut request: pb::ListInstancesRequest) -> Result<Vec<ServiceInstance>, Error> {
        let mut all = Vec::new();
        loop {
            let page: pb::ListInstancesResponse =
                self.client.call("/conclave.v1.Registry/ListInstances", Repeat::Yes, request.clone()).await?;
            all.extend(page.instances);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Serves the records under `prefix` as instances of `service`, in addition to those under `SERVICE/`. A final slash
    /// is added if it is missing. Needs the root role.
    pub async fn expose(&self, service: &str, prefix: &str) -> Result<(), Error> {
        if prefix.is_empty() {
            return Err(Error::BadArgument("the prefix must not be empty".to_owned()));
        }
        // This listing serves only to have the server validate the name.
        self.instances(service).await?;
        let value = serde_json::json!({ "prefix": format!("{}/", prefix.strip_suffix('/').unwrap_or(prefix)) });
        self.client.put(format!("{EXPOSED_PREFIX}{service}"), value.to_string()).await.map(drop)
    }

    /// Undoes [`expose`](Self::expose). Fails with [`Error::NoSuch`] if the service has no exposed prefix.
    pub async fn unexpose(&self, service: &str) -> Result<(), Error> {
        match self.client.delete(&Keys::one(format!("{EXPOSED_PREFIX}{service}"))).await? {
            0 => Err(Error::NoSuch(format!("exposed prefix of service {service:?}"))),
            _ => Ok(()),
        }
    }
}

/// Returns an instance's `HOST:PORT`, with an IPv6 address in brackets.
#[must_use]
pub fn address(instance: &ServiceInstance) -> String {
    match (instance.host.parse::<IpAddr>(), u16::try_from(instance.port)) {
        (Ok(ip), Ok(port)) => SocketAddr::new(ip, port).to_string(),
        _ => format!("{}:{}", instance.host, instance.port),
    }
}

/// A reference to a managed instance. Dropping it has no effect.
///
/// Every method fails with [`Error::Refused`] and [`Code::NotFound`] if the instance or check does not exist.
#[derive(Clone, Debug)]
pub struct ManagedInstance {
    client: Client,
    service: String,
    id: String,
    node: String,
}

impl ManagedInstance {
    /// Refers to the instance with this ID on `node`, its machine. Instances on different nodes may share an ID.
    #[must_use]
    pub fn on_node(self, node: &str) -> Self {
        Self { node: node.into(), ..self }
    }

    /// Reports the status of a TTL check and restarts its timer. `check` may be empty if there is only one.
    pub async fn set_check(&self, check: &str, status: Health, output: &str) -> Result<(), Error> {
        let Self { service, id, node, .. } = self.clone();
        let request = pb::SetCheckRequest {
            service,
            id,
            node,
            check_id: check.into(),
            status: status.into(),
            output: output.into(),
        };
        self.update("/conclave.v1.Registry/SetCheck", request).await
    }

    /// Takes the instance out of service for a reason, or puts it back with `None`.
    pub async fn set_maintenance(&self, reason: Option<&str>) -> Result<(), Error> {
        let Self { service, id, node, .. } = self.clone();
        let enable = reason.is_some();
        let request =
            pb::SetMaintenanceRequest { service, id, node, enable, reason: reason.unwrap_or_default().into() };
        self.update("/conclave.v1.Registry/SetMaintenance", request).await
    }

    /// Adds a check, or replaces the one with the same ID.
    pub async fn add_check(&self, check: InstanceCheck) -> Result<(), Error> {
        let Self { service, id, node, .. } = self.clone();
        self.update("/conclave.v1.Registry/AddCheck", pb::AddCheckRequest { service, id, node, check: Some(check) })
            .await
    }

    /// Removes a check.
    pub async fn remove_check(&self, check: &str) -> Result<(), Error> {
        let Self { service, id, node, .. } = self.clone();
        let request = pb::RemoveCheckRequest { service, id, node, check_id: check.into() };
        self.remove("/conclave.v1.Registry/RemoveCheck", request).await
    }

    /// Removes the instance.
    pub async fn deregister(&self) -> Result<(), Error> {
        let Self { service, id, node, .. } = self.clone();
        self.remove("/conclave.v1.Registry/Deregister", pb::DeregisterRequest { service, id, node }).await
    }

    async fn update(&self, path: &'static str, request: impl Message + Clone + 'static) -> Result<(), Error> {
        self.client.call::<_, pb::RegistryResponse>(path, Repeat::Yes, request).await.map(|_| ())
    }

    async fn remove(&self, path: &'static str, request: impl Message + Clone + 'static) -> Result<(), Error> {
        let until = Instant::now() + self.client.options().deadline;
        let mut retried = false;
        match self
            .client
            .call_noting_retry::<_, pb::RegistryResponse>(path, Repeat::Yes, request, until, None, &mut retried)
            .await
        {
            // An earlier attempt may have removed it.
            Err(Error::Refused { code: Code::NotFound, .. }) if retried => Ok(()),
            outcome => outcome.map(|_| ()),
        }
    }
}
