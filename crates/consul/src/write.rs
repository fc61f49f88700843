//! The routes that change the registry. Consul names an instance by ID alone, so most look up its service first.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::{Principal, Status};
use conclave_registry::{
    Catalog, Change, Check, CheckKind, HEARTBEAT_VIEW_TIMEOUT, Health, Instance, NODES, truncated,
};
use http::{Response, StatusCode};

use crate::{
    Consul,
    caller::Caller,
    catalog::denied,
    catalog_entry::{Deregistration, Registration},
    json::{NODE_MAINTENANCE, SERVICE_MAINTENANCE},
    params::Params,
    registration,
    reply::{self, Error, Reply},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRoute {
    Register,
    Deregister,
    Maintenance,
    NodeMaintenance,
    AddCheck,
    RemoveCheck,
    SetCheck(Health),
    UpdateCheck,
    CatalogRegister,
    CatalogDeregister,
}

pub(crate) struct Writer<'a> {
    pub(crate) consul: &'a Consul,
    pub(crate) principal: Principal,
    pub(crate) caller: Caller,
}

impl<'a> Writer<'a> {
    pub(crate) async fn run(mut self, route: WriteRoute, id: &str, params: &Params, body: &[u8]) -> Reply {
        let catalog = self.catalog_for(route, id).await?;
        self.caller = self.caller.identify(Some(catalog));

        let datacenter = &self.consul.options.datacenter;
        let heartbeat =
            |status, output: &str| Change::Heartbeat { check: id.into(), status, output: truncated(output) };
        match route {
            WriteRoute::Register => {
                let mut instance = registration::agent_service(body, &self.caller)?;
                instance.checks.iter_mut().try_for_each(|check| self.authorize_alias(catalog, check))?;
                self.send(&instance, register(instance.clone(), !params.replace_checks)).await?;
                self.remove_replaced(catalog, &instance).await?;
            }
            WriteRoute::Deregister => self.change(catalog, id, Change::Deregister).await?,
            WriteRoute::Maintenance => {
                self.change(catalog, id, Change::Maintenance(maintenance(params, "service")?)).await?
            }
            WriteRoute::NodeMaintenance => {
                self.change_node(catalog, Change::Maintenance(maintenance(params, "node")?)).await?
            }
            WriteRoute::AddCheck => self.add_check(catalog, body).await?,
            WriteRoute::RemoveCheck => self.remove_check(catalog, id).await?,
            WriteRoute::SetCheck(status) => self.change(catalog, id, heartbeat(status, &params.note)).await?,
            WriteRoute::UpdateCheck => {
                let (status, output) = registration::check_update(body)?;
                self.change(catalog, id, heartbeat(status, &output)).await?;
            }
            WriteRoute::CatalogRegister => {
                self.catalog_register(catalog, Registration::parse(body, datacenter)?).await?;
                return Ok(reply::json("true"));
            }
            WriteRoute::CatalogDeregister => {
                self.catalog_deregister(catalog, Deregistration::parse(body, datacenter)?).await?;
                return Ok(reply::json("true"));
            }
        }
        Ok(Response::default())
    }

    /// Returns a current catalog. A heartbeat does not wait long for it, if this member already knows the check.
    async fn catalog_for(&self, route: WriteRoute, id: &str) -> Result<&'a Catalog, Status> {
        let access = &self.consul.access;
        if matches!(route, WriteRoute::SetCheck(_) | WriteRoute::UpdateCheck)
            && let Ok(local) = access.catalog()
            && !self.find_by_check(local, id).is_empty()
        {
            return tokio::time::timeout(HEARTBEAT_VIEW_TIMEOUT, access.linearizable()).await.unwrap_or(Ok(local));
        }
        access.linearizable().await
    }

    /// Even if all callers share the IDs of instances, each has its own node.
    fn find_by_check(&self, catalog: &Catalog, id: &str) -> Vec<Arc<Instance>> {
        let found = catalog.find_by_check(self.caller.node(), id);
        if found.is_empty() { catalog.find_by_check(&self.caller.host, id) } else { found }
    }

    /// An ID moves to the service that it was last registered for, unless the old instance belongs to another user.
    pub(crate) async fn remove_replaced(&self, catalog: &Catalog, instance: &Instance) -> Result<(), Error> {
        let same_id = catalog.find_instances(&instance.node, &instance.id);
        let registered_at =
            same_id.iter().find(|one| one.service == instance.service).map_or(0, |one| one.create_revision);
        for old in
            same_id.iter().filter(|old| old.create_revision < registered_at && self.principal.may_write(&old.service))
        {
            match self.send(old, Change::Deregister).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Changes the caller's instance with this service ID or check ID.
    async fn change(&self, catalog: &Catalog, id: &str, change: Change) -> Result<(), Error> {
        let (kind, found) = match change {
            Change::RemoveCheck(_) | Change::Heartbeat { .. } => ("check", self.find_by_check(catalog, id)),
            _ => ("service", catalog.find_instances(self.caller.node(), id)),
        };
        for instance in self.permitted(found).ok_or_else(|| self.caller.unknown(kind, id))? {
            self.send(&instance, change.clone()).await?;
        }
        Ok(())
    }

    async fn add_check(&self, catalog: &Catalog, body: &[u8]) -> Result<(), Error> {
        let (service_id, check) = registration::agent_check(body)?;
        let addition = |owner: &Instance| -> Result<Change, Error> {
            let mut check = check.build(&self.caller, &owner.host)?;
            self.authorize_alias(catalog, &mut check)?;
            Ok(Change::AddCheck(check))
        };
        if service_id.is_empty() {
            return self.change_node(catalog, addition(&self.own_node()?)?).await;
        }

        let found = self.permitted(catalog.find_instances(self.caller.node(), &service_id));
        for instance in found.ok_or_else(|| self.caller.unknown("service", &service_id))? {
            self.send(&instance, addition(&instance)?).await?;
        }
        Ok(())
    }

    /// An alias check reveals the health of its target, so it is bound to a service that the caller may read.
    fn authorize_alias(&self, catalog: &Catalog, check: &mut Check) -> Result<(), Error> {
        let (CheckKind::Alias(alias), Some(_)) = (&mut check.kind, self.principal.caller()) else { return Ok(()) };
        if alias.instance_id.is_empty() {
            return if self.principal.may_read(NODES) { Ok(()) } else { Err(denied("read", NODES)) };
        }

        let Some(target) = alias.find(catalog).into_iter().find(|one| self.principal.may_read(&one.service)) else {
            let id = &alias.instance_id;
            let text = format!(
                "Permission denied: AliasService {id:?} must be registered first, and be readable by the caller"
            );
            return Err(Error::new(StatusCode::FORBIDDEN, text));
        };
        alias.service = Some(target.service.clone());
        Ok(())
    }

    /// Clients see maintenance as a check, and may end it by removing that check.
    async fn remove_check(&self, catalog: &Catalog, id: &str) -> Result<(), Error> {
        match id.strip_prefix(SERVICE_MAINTENANCE) {
            _ if !self.find_by_check(catalog, id).is_empty() => {
                self.change(catalog, id, Change::RemoveCheck(id.into())).await
            }
            Some(service_id) => self.change(catalog, service_id, Change::Maintenance(None)).await,
            None if id == NODE_MAINTENANCE => self.change_node(catalog, Change::Maintenance(None)).await,
            None => Err(self.caller.unknown("check", id)),
        }
    }

    /// The caller's node gets a record when it first needs one.
    async fn change_node(&self, catalog: &Catalog, change: Change) -> Result<(), Error> {
        if let Some(record) = catalog.node_record(&self.caller.host) {
            return self.send(&record, change).await;
        }

        let mut node = self.own_node()?;
        match change {
            Change::AddCheck(check) => node.checks = [check].into(),
            Change::Maintenance(reason @ Some(_)) => node.maintenance = reason,
            _ => return Ok(()),
        }
        self.send(&node, register(node.clone(), true)).await
    }

    fn own_node(&self) -> Result<Instance, Error> {
        registration::node(&self.caller.host, &self.caller.address, BTreeMap::new())
    }

    /// Different users may choose the same ID, so a denial is an error only if it applies to all of the instances.
    /// Returns `None` if there are none.
    fn permitted(&self, mut found: Vec<Arc<Instance>>) -> Option<Vec<Arc<Instance>>> {
        if found.len() > 1 && found.iter().any(|instance| self.principal.may_write(&instance.service)) {
            found.retain(|instance| self.principal.may_write(&instance.service));
        }
        (!found.is_empty()).then_some(found)
    }

    async fn send(&self, instance: &Instance, change: Change) -> Result<(), Error> {
        Ok(Box::pin(self.consul.access.write(&self.principal, instance, change)).await?)
    }
}

pub(crate) fn register(instance: Instance, keep_other_checks: bool) -> Change {
    Change::Register { instance: instance.into(), keep_other_checks }
}

/// Returns the reason, or `None` to end maintenance. `subject` is `node` or `service`.
fn maintenance(params: &Params, subject: &str) -> Result<Option<Box<str>>, Error> {
    let reason = match params.note.as_str() {
        "" => format!(
            "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
        )
        .into(),
        given => truncated(given),
    };
    Ok(params.enable.ok_or_else(|| Error::invalid("Missing value for enable"))?.then_some(reason))
}
