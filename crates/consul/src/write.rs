//! The routes that change the registry. Consul names an instance by ID alone, so most look up its service first.
//!
//! The routes under `agent/` act on the caller's *node* ([`Caller`]). A
//! node's own checks and maintenance are stored in its *record*, an [`Instance`] of the hidden service `_nodes`.
//! Lookups use the *catalog*, this member's in-memory copy of all services. A *heartbeat* updates a TTL check.
//!
//! `Writer::caller` says where a request comes from, and `Writer::principal` what its user may read and write.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::{Principal, Status};
use conclave_registry::{Catalog, Change, Check, CheckKind, HEARTBEAT_VIEW_TIMEOUT, Health, Instance, truncated};
use http::{Response, StatusCode};

use crate::{
    Consul,
    caller::Caller,
    catalog::node_denied,
    catalog_entry::{Deregistration, Registration},
    json::{NODE_MAINTENANCE, SERVICE_MAINTENANCE},
    params::Params,
    registration,
    reply::{self, Error, Reply},
    write_rights::{check_may_take_id, is_kept_from_node},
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
    ForceLeave,
}

pub(crate) struct Writer<'a> {
    pub(crate) consul: &'a Consul,
    pub(crate) principal: Principal,
    pub(crate) caller: Caller,
}

impl<'a> Writer<'a> {
    /// Serves a write. `id` is the service ID, check ID or node name in the path, if the route has one.
    pub(crate) async fn run(mut self, route: WriteRoute, id: &str, params: &Params, body: &[u8]) -> Reply {
        let catalog = self.catalog_for(route, id).await?;
        // Fail if this member was cut off from the leader during the request. The client may have continued at
        // another member, and this write could undo its later ones.
        self.consul.access.check_not_overtaken()?;
        // The caller's node was first looked up in a catalog that may have been stale.
        self.caller = self.caller.identify(Some(catalog));

        let datacenter = &self.consul.options.datacenter;
        let heartbeat =
            |status, output: &str| Change::Heartbeat { check: id.into(), status, output: truncated(output) };
        match route {
            WriteRoute::Register => self.register_instance(catalog, params, body).await?,
            WriteRoute::Deregister => self.change_by_id(catalog, id, Change::Deregister).await?,
            WriteRoute::Maintenance => {
                self.change_by_id(catalog, id, Change::Maintenance(maintenance(params, "service")?)).await?
            }
            WriteRoute::NodeMaintenance => {
                self.change_node(catalog, Change::Maintenance(maintenance(params, "node")?)).await?
            }
            WriteRoute::AddCheck => self.add_check(catalog, body).await?,
            WriteRoute::RemoveCheck => self.remove_check(catalog, id).await?,
            WriteRoute::SetCheck(status) => self.change_by_id(catalog, id, heartbeat(status, &params.note)).await?,
            WriteRoute::UpdateCheck if params.as_node => self.report_as_node(catalog, id, body).await?,
            WriteRoute::UpdateCheck => {
                let (status, output) = registration::check_update(body)?;
                self.change_by_id(catalog, id, heartbeat(status, &output)).await?;
            }
            WriteRoute::ForceLeave => {
                let whole_node =
                    Deregistration { node: id.to_owned(), service_id: String::new(), check_id: String::new() };
                self.catalog_deregister(catalog, whole_node).await?;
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

    /// Returns a catalog that includes every acknowledged write.
    ///
    /// The exception is a heartbeat for a check that this member already knows. The check's TTL could run out during a
    /// long wait for the leader, so after a short wait the heartbeat uses the local catalog, which may be stale.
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

    /// Returns the caller's instances that have this check. If none has it, looks in the record of the caller's node.
    ///
    /// Instances are stored under `caller.node()`, and the record under `caller.node_name`. The two differ only with
    /// `--consul-id-scope=cluster`, where all callers share their IDs and `node()` is empty.
    fn find_by_check(&self, catalog: &Catalog, id: &str) -> Vec<Arc<Instance>> {
        let found = catalog.find_by_check(self.caller.node(), id);
        if found.is_empty() { catalog.find_by_check(&self.caller.node_name, id) } else { found }
    }

    async fn register_instance(&self, catalog: &Catalog, params: &Params, body: &[u8]) -> Result<(), Error> {
        let mut instance = registration::agent_service(body, &self.caller)?;
        check_may_take_id(&self.principal, catalog, &instance)?;
        instance.checks.iter_mut().try_for_each(|check| self.authorize_alias(catalog, check))?;
        let same_id = catalog.find_instances(&instance.node, &instance.id);

        // At another address, the instance is another process, whose health is unknown.
        let former =
            same_id.iter().find(|other| other.key() == instance.key() && other.address() == instance.address());
        if let Some(former) = former {
            instance.checks.iter_mut().for_each(|check| keep_healthy_status(check, former));
        }

        let keep_other_checks = !params.replace_checks;
        self.commit_change(&instance, register(instance.clone(), keep_other_checks)).await?;
        self.remove_replaced(catalog, &instance).await
    }

    /// After `instance` was registered, removes older instances of other services that have its node and ID.
    ///
    /// In Consul, an ID is unique on its node, so registering it for another service replaces the old instance. The
    /// registry stores instances by service, and would keep both. An old instance that the caller may not write stays.
    pub(crate) async fn remove_replaced(&self, catalog: &Catalog, instance: &Instance) -> Result<(), Error> {
        // The catalog is updated in place, and a write waits for it to catch up. So it lists the new instance, unless
        // that wait failed or the instance is gone again. Only instances created earlier are removed, so that two
        // concurrent registrations of one ID cannot remove each other.
        let same_id = catalog.find_instances(&instance.node, &instance.id);
        let Some(new) = same_id.iter().find(|other| other.service == instance.service) else { return Ok(()) };
        for old in same_id.iter().filter(|other| other.create_revision < new.create_revision) {
            if !self.principal.may_write(&old.service) {
                continue;
            }
            match self.commit_change(old, Change::Deregister).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Changes the caller's instance with this service ID or check ID.
    async fn change_by_id(&self, catalog: &Catalog, id: &str, change: Change) -> Result<(), Error> {
        let (kind, found) = match change {
            Change::RemoveCheck(_) | Change::Heartbeat { .. } => ("check", self.find_by_check(catalog, id)),
            _ => ("service", catalog.find_instances(self.caller.node(), id)),
        };
        let targets = self.write_targets(found).ok_or_else(|| self.caller.unknown_id_error(kind, id))?;
        for instance in targets {
            self.commit_change(&instance, change.clone()).await?;
        }
        Ok(())
    }

    /// Lets an agent continue a check whose token was revoked. The right to a node includes the removal of its instances,
    /// so it may keep or worsen their health, but not improve it.
    async fn report_as_node(&self, catalog: &Catalog, id: &str, body: &[u8]) -> Result<(), Error> {
        let (reported, _) = registration::check_update(body)?;
        let found = self.find_by_check(catalog, id);
        if found.is_empty() {
            return Err(self.caller.unknown_id_error("check", id));
        }
        for instance in &found {
            let Some(check) = instance.checks.iter().find(|check| *check.id == *id) else { continue };
            let status = reported.max(check.status);
            let output = if status == check.status { check.output.clone() } else { "reported by the node".into() };
            let change = Change::Heartbeat { check: id.into(), status, output };
            Box::pin(self.consul.access.write_for_node(&self.principal, instance, change)).await?;
        }
        Ok(())
    }

    /// Adds a check to the instance that the body names, or to the caller's node if the body names none.
    async fn add_check(&self, catalog: &Catalog, body: &[u8]) -> Result<(), Error> {
        let (service_id, definition) = registration::agent_check(body)?;
        let change_for = |owner: &Instance| -> Result<Change, Error> {
            let mut check = definition.build(&self.caller, &owner.host)?;
            self.authorize_alias(catalog, &mut check)?;
            keep_healthy_status(&mut check, owner);
            Ok(Change::AddCheck(check))
        };
        if service_id.is_empty() {
            // This record is not stored. It gives `change_for` the caller's address and the node's current checks.
            let mut node = self.new_node_record()?;
            if let Some(stored) = catalog.node_record(&self.caller.node_name) {
                node.checks.clone_from(&stored.checks);
            }
            return self.change_node(catalog, change_for(&node)?).await;
        }

        let found = self.write_targets(catalog.find_instances(self.caller.node(), &service_id));
        for instance in found.ok_or_else(|| self.caller.unknown_id_error("service", &service_id))? {
            self.commit_change(&instance, change_for(&instance)?).await?;
        }
        Ok(())
    }

    /// An *alias check* copies the health of another instance or node, so the caller must be allowed to read that
    /// target. This also records the target's service in the check, because another service could reuse the ID.
    fn authorize_alias(&self, catalog: &Catalog, check: &mut Check) -> Result<(), Error> {
        let CheckKind::Alias(alias) = &mut check.kind else { return Ok(()) };
        if self.principal.caller().is_none() {
            // Authentication is disabled.
            return Ok(());
        }
        if alias.instance_id.is_empty() {
            // The target is a node.
            let node = catalog.node_spelling(&alias.node).unwrap_or_else(|| alias.node.to_string());
            return if self.principal.may_read_node(&node) { Ok(()) } else { Err(node_denied("read", &node)) };
        }

        // An agent shows the instances of its own node without a right to that node.
        let is_readable = |target: &Arc<Instance>| {
            self.principal.may_see(target)
                || (*target.node == *self.caller.node() && self.principal.may_read(&target.service))
        };
        let Some(target) = alias.find(catalog).into_iter().find(is_readable) else {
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
        if !self.find_by_check(catalog, id).is_empty() {
            return self.change_by_id(catalog, id, Change::RemoveCheck(id.into())).await;
        }
        match id.strip_prefix(SERVICE_MAINTENANCE) {
            Some(service_id) => self.change_by_id(catalog, service_id, Change::Maintenance(None)).await,
            None if id == NODE_MAINTENANCE => self.change_node(catalog, Change::Maintenance(None)).await,
            None => Err(self.caller.unknown_id_error("check", id)),
        }
    }

    /// Changes the caller's node, which gets a record when it first needs one.
    async fn change_node(&self, catalog: &Catalog, change: Change) -> Result<(), Error> {
        if is_kept_from_node(&self.principal, catalog, &self.caller.node_name) {
            return Err(node_denied("write", &self.caller.node_name));
        }
        if let Some(record) = catalog.node_record(&self.caller.node_name) {
            return self.commit_change(&record, change).await;
        }

        let mut node = self.new_node_record()?;
        match change {
            Change::AddCheck(check) => node.checks = [check].into(),
            Change::Maintenance(reason @ Some(_)) => node.maintenance = reason,
            // A node without a record has no maintenance to end.
            _ => return Ok(()),
        }
        let keep_other_checks = true;
        self.commit_change(&node, register(node.clone(), keep_other_checks)).await
    }

    fn new_node_record(&self) -> Result<Instance, Error> {
        registration::node(&self.caller.node_name, &self.caller.address, BTreeMap::new())
    }

    /// Chooses which of the instances with one ID to change. Returns `None` if `found` is empty.
    ///
    /// Different users may choose the same ID, so instances that the caller may not write are skipped. If that would
    /// leave none, all are returned, so that the write fails with a denial.
    fn write_targets(&self, mut found: Vec<Arc<Instance>>) -> Option<Vec<Arc<Instance>>> {
        if found.len() > 1 && found.iter().any(|instance| self.principal.may_change(instance)) {
            found.retain(|instance| self.principal.may_change(instance));
        }
        (!found.is_empty()).then_some(found)
    }

    /// Makes the change through the Registry service, which authorizes and audits it.
    async fn commit_change(&self, instance: &Instance, change: Change) -> Result<(), Error> {
        Ok(Box::pin(self.consul.access.write(&self.principal, instance, change)).await?)
    }
}

pub(crate) fn register(instance: Instance, keep_other_checks: bool) -> Change {
    Change::Register { instance: instance.into(), keep_other_checks }
}

/// If `check` is a probe that replaces a healthy check of `owner`, makes it start in that check's status, as in Consul.
///
/// The registry starts a probe with a new target in the status of the request, which is critical by default. Changing a
/// URL would then take the instance out of service until the first result, and end the sessions that have the check.
fn keep_healthy_status(check: &mut Check, owner: &Instance) {
    if matches!(check.kind, CheckKind::Probe(_))
        && let Some(former) = owner.checks.iter().find(|former| former.id == check.id)
        && former.status.is_healthy()
    {
        check.status = former.status;
    }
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
    let enable = params.enable.ok_or_else(|| Error::invalid("Missing value for enable"))?;
    Ok(enable.then_some(reason))
}
