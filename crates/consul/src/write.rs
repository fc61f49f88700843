//! The routes that change the registry. Consul names an instance by ID alone, so most look up its service first.

use std::sync::Arc;

use conclave_api::{Method, Principal, Status};
use conclave_registry::{Catalog, HEARTBEAT_VIEW_TIMEOUT, Instance};
use conclave_state::error::Code;
use conclave_wire::conclave::v1::{self as pb, Health};
use http::Response;

use crate::{
    Consul,
    caller::Caller,
    json::node_name,
    listing::instances,
    params::Params,
    registration::{self, Deregistration},
    reply::{self, Error, Reply},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRoute {
    Register,
    Deregister,
    Maintenance,
    AddCheck,
    RemoveCheck,
    SetCheck(Health),
    UpdateCheck,
    CatalogRegister,
    CatalogDeregister,
}

/// A change to an existing instance.
enum Change<'a> {
    Deregister,
    Maintenance { enable: bool, reason: &'a str },
    AddCheck(&'a pb::InstanceCheck),
    RemoveCheck(&'a str),
    SetCheck { check_id: &'a str, status: Health, output: &'a str },
}

pub(crate) struct Writer<'a> {
    pub(crate) consul: &'a Consul,
    pub(crate) principal: Principal,
    pub(crate) caller: Caller,
}

impl Writer<'_> {
    pub(crate) async fn run(self, route: WriteRoute, id: &str, params: &Params, body: &[u8]) -> Reply {
        let datacenter = &self.consul.options.datacenter;
        match route {
            WriteRoute::Register => {
                self.register(registration::agent_service(body, &self.caller)?, params.replace_checks).await?;
            }
            WriteRoute::Deregister => self.change(id, Change::Deregister).await?,
            WriteRoute::Maintenance => {
                let enable =
                    params.enable.ok_or_else(|| Error::invalid("?enable=true or ?enable=false is required"))?;
                self.change(id, Change::Maintenance { enable, reason: &params.note }).await?;
            }
            WriteRoute::AddCheck => {
                let (service_id, check) = registration::agent_check(body)?;
                self.change(&service_id, Change::AddCheck(&check)).await?;
            }
            WriteRoute::RemoveCheck => self.change(id, Change::RemoveCheck(id)).await?,
            WriteRoute::SetCheck(status) => {
                self.change(id, Change::SetCheck { check_id: id, status, output: &params.note }).await?;
            }
            WriteRoute::UpdateCheck => {
                let (status, output) = registration::check_update(body)?;
                self.change(id, Change::SetCheck { check_id: id, status, output: &output }).await?;
            }
            WriteRoute::CatalogRegister => {
                self.register(registration::catalog_service(body, datacenter)?, false).await?;
                return Ok(reply::json("true"));
            }
            WriteRoute::CatalogDeregister => {
                self.remove_from_node(registration::catalog_deregistration(body, datacenter)?).await?;
                return Ok(reply::json("true"));
            }
        }
        Ok(Response::default())
    }

    async fn register(&self, instance: pb::ServiceInstance, replace_checks: bool) -> Result<(), Status> {
        let mut replaced = self.consul.access.linearizable().await?.find_instances(&instance.node, &instance.id);
        replaced.retain(|old| *old.service != instance.service);
        let request = pb::RegisterRequest { instance: Some(instance), keep_other_checks: !replace_checks };
        self.send(Method::RegistryRegister, request).await?;
        // The ID has moved to another service, unless the old instance belongs to another user.
        match self.apply_to_permitted(&replaced, &Change::Deregister).await {
            Err(status) if matches!(status.code, Code::NotFound | Code::PermissionDenied) => Ok(()),
            result => result,
        }
    }

    /// Changes the caller's instance with this service ID or check ID.
    async fn change(&self, id: &str, change: Change<'_>) -> Result<(), Error> {
        let catalog = self.catalog_for(&change).await?;
        let node = self.caller.node();
        let (kind, found) = match change {
            Change::RemoveCheck(_) | Change::SetCheck { .. } => ("check", catalog.find_by_check(node, id)),
            _ => ("service", catalog.find_instances(node, id)),
        };
        if found.is_empty() {
            return Err(self.caller.unknown(kind, id));
        }
        Ok(self.apply_to_permitted(&found, &change).await?)
    }

    /// Returns a current catalog. A heartbeat does not wait long for it, if this member already knows the check.
    async fn catalog_for(&self, change: &Change<'_>) -> Result<&Catalog, Status> {
        let access = &self.consul.access;
        if let Change::SetCheck { check_id, .. } = change
            && let Ok(local) = access.catalog()
            && !local.find_by_check(self.caller.node(), check_id).is_empty()
        {
            return tokio::time::timeout(HEARTBEAT_VIEW_TIMEOUT, access.linearizable()).await.unwrap_or(Ok(local));
        }
        access.linearizable().await
    }

    async fn remove_from_node(
        &self,
        Deregistration { node, service_id, check_id }: Deregistration,
    ) -> Result<(), Status> {
        let only_check = service_id.is_empty() && !check_id.is_empty();
        let change = if only_check { Change::RemoveCheck(&check_id) } else { Change::Deregister };
        let services = self.consul.access.linearizable().await?.services();
        let named = instances(&services)
            .filter(|instance| service_id.is_empty() || *instance.id == service_id)
            .filter(|instance| !only_check || instance.checks.iter().any(|check| *check.id == check_id))
            .filter(|instance| instance.managed && node_name(instance) == node);
        for instance in named {
            match self.apply(instance, &change).await {
                Err(status) if status.code == Code::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Different users may choose the same ID, so a denial is an error only if it applies to all of the instances.
    async fn apply_to_permitted(&self, instances: &[Arc<Instance>], change: &Change<'_>) -> Result<(), Status> {
        let mut remaining = instances.len();
        for instance in instances {
            match self.apply(instance, change).await {
                Err(status) if status.code == Code::PermissionDenied && remaining > 1 => remaining -= 1,
                result => result?,
            }
        }
        Ok(())
    }

    async fn apply(&self, instance: &Instance, change: &Change<'_>) -> Result<(), Status> {
        let [service, id, node] = [&instance.service, &instance.id, &instance.node].map(|text| text.to_string());
        match *change {
            Change::Deregister => {
                self.send(Method::RegistryDeregister, pb::DeregisterRequest { service, id, node }).await
            }
            Change::Maintenance { enable, reason } => {
                let request = pb::SetMaintenanceRequest { service, id, node, enable, reason: reason.to_owned() };
                self.send(Method::RegistrySetMaintenance, request).await
            }
            Change::AddCheck(check) => {
                let check = Some(registration::for_caller(check.clone(), &self.caller, &instance.host.to_string()));
                self.send(Method::RegistryAddCheck, pb::AddCheckRequest { service, id, node, check }).await
            }
            Change::RemoveCheck(check_id) => {
                let request = pb::RemoveCheckRequest { service, id, node, check_id: check_id.to_owned() };
                self.send(Method::RegistryRemoveCheck, request).await
            }
            Change::SetCheck { check_id, status, output } => {
                let (check_id, status, output) = (check_id.to_owned(), status.into(), output.to_owned());
                self.send(Method::RegistrySetCheck, pb::SetCheckRequest { service, id, node, check_id, status, output })
                    .await
            }
        }
    }

    async fn send(&self, method: Method, request: impl prost::Message) -> Result<(), Status> {
        self.consul.access.write(&self.principal, method, &request).await
    }
}
